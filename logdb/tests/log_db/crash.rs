//! Kills, power losses and failed syncs at every disk operation of a workload.
//!
//! After each fault, every batch reported durable is present in full, nothing is present that was not submitted, and
//! the recovered state survives another immediate power loss.

use crate::scenarios::{Course, Crash, fail_everywhere, stop_everywhere};
use crate::support::*;
use longboat_io::sim::SimOp;
use std::io;

/// The workloads of this file's tests, each with its seed.
fn courses(from: u64) -> impl Iterator<Item = (u64, Course)> {
    let random = (from..from + 3).map(|seed| (seed, Course::AsRows(80)));
    let archiving = (from..from + 2).map(|seed| (seed, Course::InPlace(120)));
    random.chain(archiving).chain([(from, Course::KeepAndLetGo)])
}

#[test]
fn a_kill_at_any_change_loses_nothing_durable() {
    let stops: u64 = courses(1).map(|(seed, course)| stop_everywhere(seed, course, Crash::Kill)).sum();
    assert!(stops > 600, "only {stops} changes");
}

#[test]
fn a_power_loss_at_any_change_loses_nothing_durable() {
    let stops: u64 = courses(11).map(|(seed, course)| stop_everywhere(seed, course, Crash::PowerLoss)).sum();
    assert!(stops > 600, "only {stops} changes");
}

#[test]
fn a_failed_sync_is_final_and_loses_nothing_durable_after_a_kill() {
    let failed: u64 = courses(21).map(|(seed, course)| fail_everywhere(SimOp::Sync, seed, course, Crash::Kill)).sum();
    assert!(failed > 300, "only {failed} syncs");
}

#[test]
fn a_failed_sync_is_final_and_loses_nothing_durable_after_a_power_loss() {
    let fail = |(seed, course)| fail_everywhere(SimOp::Sync, seed, course, Crash::PowerLoss);
    let failed: u64 = courses(31).map(fail).sum();
    assert!(failed > 300, "only {failed} syncs");
}

#[test]
fn a_failed_write_or_directory_change_loses_nothing_durable() {
    for (op, from) in [(SimOp::Write, 41), (SimOp::Metadata, 51)] {
        let courses = [(from, Course::AsRows(80)), (from + 1, Course::AsRows(80)), (from, Course::KeepAndLetGo)];
        let failed = courses.map(|(seed, course)| fail_everywhere(op, seed, course, Crash::PowerLoss));
        assert!(failed.iter().sum::<u64>() > 30, "only {failed:?} calls");
    }
}

#[test]
fn failed_syncs() {
    for seed in 41..44 {
        fail_everywhere(SimOp::Sync, seed, Course::AsRows(40), Crash::Kill);
    }
}

#[test]
fn failed_syncs_and_a_later_power_loss() {
    for seed in 41..44 {
        fail_everywhere(SimOp::Sync, seed, Course::AsRows(80), Crash::KillAndPowerLossLater);
    }
}

#[test]
fn lose_power() {
    stop_everywhere(1, Course::AsRows(80), Crash::PowerLoss);
}

/// Archives, frees and reuses segments, with a power loss after every change.
#[test]
fn archive_and_lose_power() {
    stop_everywhere(61, Course::KeepAndLetGo, Crash::PowerLoss);
}

#[test]
fn the_first_failure_is_latched_and_nothing_is_written_after_it() {
    let (mut host, mut log) = SimHost::new(1).start();
    write(&mut host, &mut *log, vec![append(1, hard(1, 0, 0), 1, &[b"1"])]);
    host.disk.inject(SimOp::Sync, 0, io::ErrorKind::Other);
    log.submit(vec![append(1, hard(1, 0, 0), 2, &[b"2"])]);
    let first = drain(&mut host, &mut *log).expect_err("the sync fails").to_string();
    let changes = host.disk.changes();
    log.submit(vec![append(1, hard(1, 0, 0), 3, &[b"3"])]);
    for _ in 0..3 {
        assert_eq!(log.poll().expect_err("latched").to_string(), first);
        assert_eq!(log.idle().expect_err("latched").to_string(), first);
        assert!(log.background_job().is_none());
    }
    assert_eq!(log.close().expect_err("latched").to_string(), first);
    assert_eq!(host.disk.changes(), changes, "not a byte more");
    assert!(read(&*log.reader(), 1, 1, 1, 99).is_ok(), "what was durable can still be read");
}

#[test]
fn a_full_disk_fails_the_store_with_its_reason_when_a_segment_can_not_be_made() {
    let (mut host, mut log) = SimHost::new(1).start();
    host.disk.set_capacity(0);
    let big = vec![1; 40_000];
    let mut failed = None;
    for i in 1..20 {
        log.submit(vec![append(1, hard(1, 0, 0), i, &[&big])]);
        if let Err(e) = drain(&mut host, &mut *log) {
            failed = Some(e.to_string());
            break;
        }
    }
    assert!(failed.is_some_and(|e| e.contains("no storage space")), "the two segments hold two of these records");
    drop(log);
    host.disk.set_capacity(u64::MAX);
    let (_log, _, groups) = host.open().expect("opens once there is room");
    assert_eq!(groups[0].last.index.0, 2);
}

#[test]
fn full_disk_accumulates_no_files_and_is_retried_with_backoff() {
    let (mut host, mut log) = SimHost::new(1).start();
    for i in 1..=2 {
        write(&mut host, &mut *log, vec![append(1, hard(1, 0, 0), i, &[&[1; 40_000]])]);
    }
    host.disk.set_capacity(0);
    let (files, changes) = (host.disk.files(), host.disk.changes());
    let looks = (0..1000).filter(|_| housekeep(&mut *log)).count();
    assert!((5..=10).contains(&looks), "{looks} attempts");
    assert!(host.disk.changes() > changes);
    assert_eq!(host.disk.files(), files);
    host.disk.set_capacity(u64::MAX);
    housekeep_times(&mut *log, 200);
    assert_eq!(host.disk.files().len(), files.len() + 2, "once there is room, two files are made ahead");
}

#[test]
fn unused_files_are_removed_at_opening_and_not_preallocated() {
    let mut host = SimHost::new(1);
    drop(host.open().expect("opens"));
    let process = host.disk.process();
    for number in 10..60 {
        process.create(std::path::Path::new(&format!("/host/journal/{number:08}.seg"))).expect("made");
    }
    host.disk.set_capacity(0);
    let (log, _, _) = host.open().expect("opens on a full disk");
    assert_eq!(log.stats().free_segments, 1);
    let left = segment_files(&host.disk).len();
    assert_eq!(left, 2, "the one in use, and one ahead");
}

#[test]
fn closing_a_store_that_failed_still_ends_its_jobs() {
    let (mut host, mut log) = SimHost::new(1).start();
    for i in 1..=20 {
        write(&mut host, &mut *log, vec![append(1, hard(1, 0, i), i, &[&[1; 20_000]])]);
    }
    let mut job = log.background_job().expect("a pass is due");
    assert_eq!(job.step(1), longboat_io::JobState::Again);
    host.disk.inject(SimOp::Sync, 0, io::ErrorKind::Other);
    log.submit(vec![append(1, hard(1, 0, 0), 21, &[b"fails"])]);
    drain(&mut host, &mut *log).expect_err("the sync fails");
    log.close().expect_err("latched");
    let changes = host.disk.changes();
    assert_eq!(job.step(1 << 20), longboat_io::JobState::Done);
    assert_eq!(host.disk.changes(), changes);
}

#[test]
fn failure_to_remove_a_surplus_file_is_not_fatal() {
    let (mut host, mut log) = SimHost::new(4).start();
    for i in 1..=20 {
        write(&mut host, &mut *log, vec![append(1, hard(1, 0, i), i, &[&[1; 40_000]])]);
    }
    // Run the checkpoint passes one by one. The first pass begins with metadata calls that give the rows' file its
    // name, and the injected fault must skip those calls.
    let (mut failed, mut names) = (0, 3);
    while log.stats().pressure_percent > 50 {
        let mut job = log.background_job().expect("a pass is due");
        loop {
            let fork = log.stats().checkpointed_entries;
            host.disk.clear_faults();
            host.disk.inject(SimOp::Metadata, names, io::ErrorKind::Other);
            let state = job.step(1 << 20);
            failed += u64::from(host.disk.has_faulted() && log.stats().checkpointed_entries > fork);
            if state == longboat_io::JobState::Done {
                break;
            }
        }
        names = 0;
    }
    host.disk.clear_faults();
    assert!(failed > 0, "the fault struck no removal");
    log.poll().expect("nothing failed");
    assert_eq!(read(&*log.reader(), 1, 1, 20, 1000).expect("kept").len(), 20);
}

#[test]
fn batches_wait_through_a_stall_and_are_durable_after_it() {
    let (mut host, mut log) = SimHost::new(1).start();
    host.disk.stall_until(longboat_raft::Time(60_000_000_000));
    let first = log.submit(vec![append(1, hard(1, 0, 0), 1, &[b"1"])]);
    for i in 2..=9 {
        assert!(log.poll().expect("nothing fails").in_flight);
        log.submit(vec![append(1, hard(1, 0, 0), i, &[b"x"])]);
    }
    host.disk.set_now(longboat_raft::Time(59_000_000_000));
    assert!(log.poll().expect("nothing fails").durable_through < first);
    let syncs = log.stats().syncs;
    drain(&mut host, &mut *log).expect("nothing fails");
    assert_eq!(log.stats().syncs, syncs + 2, "the one that stalled, and one for all that gathered meanwhile");
}
