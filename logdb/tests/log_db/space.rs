//! Tests that freeing journal space early loses no data, writes only what fits on the disk, and terminates.

use crate::driver::Driver;
use crate::support::*;
use crate::workload::steps;
use longboat_io::JobState;
use longboat_logdb::{KeyValue, LogDb, Update};
use longboat_raft::{GroupId, Index};
use proptest::prelude::*;

/// A store with a journal far below its limit. Group 1 has `entries` entries of 8 KB, of which `commit` are committed.
fn filled(entries: u64, commit: u64) -> (SimHost, Box<dyn LogDb>) {
    let mut host = SimHost::new(1);
    host.config.journal_bytes_max = 100 * SEGMENT_BYTES;
    let (mut log, _, _) = host.open().expect("opens");
    for index in 1..=entries {
        write(&mut host, &mut *log, vec![append(1, hard(1, 0, commit.min(index)), index, &[&[7; 7800]])]);
    }
    log.set_space_low(true);
    (host, log)
}

/// Polls for background work 200 times. Returns the groups that were reported as pinning a segment.
fn poll(log: &mut dyn LogDb) -> Vec<GroupId> {
    let mut pinned = Vec::new();
    for _ in 0..200 {
        housekeep(log);
        pinned.extend(log.pinned());
    }
    log.poll().expect("the store has not failed");
    pinned
}

#[test]
fn checkpoint_waits_for_space_and_archives_segments_it_cannot_copy() {
    let (host, mut log) = filled(60, 60);
    let segments = log.stats().segments;
    host.disk.fill_to(0);
    poll(&mut *log);
    assert_eq!(log.stats().segments, segments);
    host.disk.fill_to(4 * SEGMENT_BYTES);
    poll(&mut *log);
    let stats = log.stats();
    assert!(stats.segments == 1 && stats.archived_segments > 0, "{stats:?}");
    assert_eq!(read(&*log.reader(), 1, 1, 60, 1 << 16).expect("kept").len(), 60);
}

#[test]
fn a_tail_that_would_pin_as_much_as_it_releases_is_not_rewritten() {
    let (_host, mut log) = filled(30, 0);
    assert_eq!(poll(&mut *log), []);
}

#[test]
fn a_pin_is_reported_again_while_nothing_is_written() {
    let (mut host, mut log) = filled(1, 0);
    for index in 1..=20 {
        write(&mut host, &mut *log, vec![append(2, hard(1, 0, index), index, &[&[7; 7800]])]);
    }
    assert_eq!(poll(&mut *log), [GroupId(1); 4]);
    let rewrite = Update { cut_tail: Some(Index(1)), ..append(1, hard(1, 0, 0), 1, &[&[7; 7800]]) };
    write(&mut host, &mut *log, vec![rewrite]);
    assert_eq!((poll(&mut *log), log.stats().segments), (vec![], 1));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 6, ..ProptestConfig::default() })]

    #[test]
    fn reclaiming_and_interrupting_it_loses_nothing(steps in steps(100..200), seed in any::<u64>()) {
        let (mut simulated, mut real) = (SimHost::tiny(seed).keeping(), RealHost::new(KeyValue::RocksDb).keeping());
        let disk = simulated.disk.clone();
        for host in [&mut simulated as &mut dyn Host, &mut real] {
            let mut driver = Driver::new(host);
            driver.open().expect("a new store opens");
            for (n, step) in steps.iter().enumerate() {
                driver.step(step).expect("nothing fails");
                let log = driver.log.as_mut().expect("open");
                log.set_space_low(n % 64 < 32);
                if n % 8 == 0 {
                    let mut reclaim = log.reader().reclaim().expect("the store has a job");
                    if (0..step.a % 64).all(|_| reclaim.step(1000).expect("nothing fails") != JobState::Done) {
                        disk.power_loss();
                        drop(reclaim);
                        driver.open().expect("it opens again");
                    }
                }
            }
            driver.open().expect("it opens again");
        }
    }
}
