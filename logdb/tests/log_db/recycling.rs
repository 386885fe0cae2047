//! Segment recycling: checkpoints, pinned segments and size limits.

use crate::driver::Driver;
use crate::scenarios::churn;
use crate::support::*;
use crate::workload::{reseal, seeded_steps};
use longboat_io::JobState;
use longboat_io::sim::SimOp;
use longboat_logdb::{LogStats, ReadError, Update};
use longboat_raft::{GroupId, Index, ReplicaId};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// A group votes and then writes nothing more, while the journal is recycled many times.
#[test]
fn votes_survive_any_number_of_recyclings() {
    let (mut host, mut log) = SimHost::new(1).start();
    write(&mut host, &mut *log, vec![bootstrap(1, 11), state(1, hard(41, 3, 0))]);
    write(&mut host, &mut *log, vec![state(1, hard(42, 7, 0))]);
    let mut next = 1;
    churn(&mut host, &mut *log, &mut next, 400);
    let stats = log.stats();
    assert!(stats.journal_bytes_written > 20 * SEGMENT_BYTES, "{stats:?}");
    assert!(stats.segments + stats.free_segments <= 5, "files are used again: {stats:?}");
    assert_eq!(stats.checkpointed_entries, 0, "what is compacted in time is never written twice");
    let (_log, groups) = host.reopen_after_power_loss(log);
    assert_eq!(groups[0].hard_state, hard(42, 7, 0));
    assert_eq!(groups[0].bootstrap.replica.0, 11);
}

#[test]
fn only_a_tombstone_is_forgotten_and_a_crash_at_any_time_leaves_it_or_nothing() {
    for records in (0..200).step_by(10).chain([400]) {
        let (mut host, mut log) = SimHost::new(records).start();
        let next = &mut 1;
        for group in 1..=5 {
            write(&mut host, &mut *log, vec![bootstrap(group, 11), append(group, hard(1, 0, 1), 1, &[b"one"])]);
        }
        churn(&mut host, &mut *log, next, 100);
        write(&mut host, &mut *log, vec![append(1, hard(1, 0, 2), 2, &[b"two"])]);
        write(&mut host, &mut *log, (1..=4).map(|group| removal(group, 11)).collect());
        for (group, replica) in [(1, 11), (2, 11), (3, 12), (5, 11)] {
            log.reader().forget(GroupId(group), ReplicaId(replica));
        }
        write(&mut host, &mut *log, vec![bootstrap(2, 12), removal(2, 12)]);
        churn(&mut host, &mut *log, next, records);
        let (_log, groups) = host.reopen_after_power_loss(log);
        let mut found = Vec::from_iter(groups.iter().map(|state| (state.group.0, state.removed)));
        found.retain(|group| *group != (1, true) || records == 400);
        assert_eq!(found[..4], [(2, true), (3, true), (4, true), (5, false)], "{records} records");
    }
}

/// A later term overwrites entries within one segment, and the journal is then recycled many times.
#[test]
fn entries_overwritten_before_a_checkpoint_stay_overwritten() {
    let (mut host, mut log) = SimHost::new(2).start();
    write(&mut host, &mut *log, vec![bootstrap(1, 11)]);
    write(&mut host, &mut *log, vec![append(1, hard(1, 0, 1), 1, &[b"one", b"two", b"three"])]);
    let cut_tail = Some(Index(2));
    write(&mut host, &mut *log, vec![Update { cut_tail, ..append(1, hard(3, 0, 2), 2, &[b"other"]) }]);
    write(&mut host, &mut *log, vec![append(1, hard(3, 0, 4), 3, &[b"third", b"fourth"])]);
    churn(&mut host, &mut *log, &mut 1, 400);
    let (log, groups) = host.reopen_after_power_loss(log);
    let (state, entries) = (&groups[0], read(&*log.reader(), 1, 1, 4, 100).expect("kept"));
    assert_eq!((state.last, &state.terms[..]), (pos(3, 4), &[pos(1, 1), pos(3, 2)][..]));
    assert_eq!(entries.iter().map(|e| &e.2[..]).collect::<Vec<_>>(), [&b"one"[..], b"other", b"third", b"fourth"]);
}

#[test]
fn committed_entries_survive_their_segments() {
    for mut host in
        [Box::new(SimHost::new(2)) as Box<dyn Host>, Box::new(RealHost::new(longboat_logdb::KeyValue::RocksDb))]
    {
        let (mut log, _, _) = host.open().expect("opens");
        for i in 1..=40u64 {
            let payload = i.to_le_bytes();
            write(&mut *host, &mut *log, vec![append(1, hard(1 + i / 10, 0, i), i, &[&payload])]);
        }
        let mut next = 1;
        churn(&mut *host, &mut *log, &mut next, 200);
        assert!(log.stats().checkpointed_entries >= 40, "{:?}", log.stats());
        let wanted: Vec<Seen> = (1..=40u64).map(|i| (1 + i / 10, i, i.to_le_bytes().to_vec())).collect();
        assert_eq!(read(&*log.reader(), 1, 1, 40, 100).expect("settled"), wanted);
        // The later entries are in segments, so a read spans both rows and segments.
        write(&mut *host, &mut *log, vec![append(1, hard(9, 0, 40), 41, &[b"late"])]);
        assert_eq!(read(&*log.reader(), 1, 39, 41, 1 << 20).expect("kept").len(), 3);
        let (mut log, groups) = reopen(&mut *host, log);
        assert_eq!((groups[0].last, groups[0].terms.len()), (pos(9, 41), 6));
        assert_eq!(read(&*log.reader(), 1, 1, 40, 100).expect("settled"), wanted);
        // Log compaction also removes the entries that a checkpoint has moved into rows.
        write(&mut *host, &mut *log, vec![Update { compact_to: Some(pos(4, 35)), ..state(1, hard(9, 0, 41)) }]);
        churn(&mut *host, &mut *log, &mut next, 200);
        assert_eq!(read(&*log.reader(), 1, 36, 41, 100).expect("kept").len(), 6);
        assert!(read(&*log.reader(), 1, 35, 35, 100).is_err());
    }
}

#[test]
fn uncommitted_tail_is_reported_and_unpins_once_rewritten() {
    let (mut host, mut log) = SimHost::new(3).start();
    let mut driver_model = crate::model::ModelGroups::new();
    let batch = vec![append(1, hard(1, 0, 1), 1, &[b"committed", b"not", b"yet"])];
    crate::model::apply(&mut driver_model, &batch);
    write(&mut host, &mut *log, batch);
    let mut next = 1;
    let mut reports = 0;
    for _ in 0..150 {
        churn(&mut host, &mut *log, &mut next, 1);
        let pinned = log.pinned();
        if !pinned.is_empty() {
            reports += 1;
            assert_eq!(pinned, [GroupId(1)]);
            assert!(log.pinned().is_empty(), "reported once");
            assert!(log.stats().pressure_percent > 50);
            write(&mut host, &mut *log, vec![reseal(&driver_model[&GroupId(1)])]);
        }
    }
    assert!(reports > 2, "each time round the journal: {reports}");
    let stats = log.stats();
    assert!(stats.segments + stats.free_segments <= 6, "{stats:?}");
    assert_eq!(read(&*log.reader(), 1, 1, 3, 100).expect("kept").len(), 3);
    let (log, groups) = host.reopen_after_power_loss(log);
    assert_eq!(groups[0].last, pos(1, 3));
    assert_eq!(read(&*log.reader(), 1, 1, 3, 100).expect("kept")[2].2, b"yet");
}

#[test]
fn pinned_journal_grows_past_its_bound_and_reports_it() {
    let (mut host, mut log) = SimHost::new(4).start();
    write(&mut host, &mut *log, vec![append(1, hard(1, 0, 0), 1, &[b"never committed"])]);
    let mut next = 1;
    churn(&mut host, &mut *log, &mut next, 200);
    let stats = log.stats();
    assert!(stats.segments > 4 && stats.pressure_percent > 100, "{stats:?}");
    let reseal = Update { cut_tail: Some(Index(1)), ..append(1, hard(1, 0, 0), 1, &[b"never committed"]) };
    write(&mut host, &mut *log, vec![reseal]);
    for _ in 0..20 {
        while housekeep(&mut *log) {}
    }
    let stats = log.stats();
    assert!(stats.pressure_percent <= 50, "{stats:?}");
    assert!(stats.segments + stats.free_segments <= 4, "files beyond the bound are removed: {stats:?}");
    let (_log, groups) = reopen(&mut host, log);
    assert_eq!((groups[0].last, groups[1].last.index.0), (pos(1, 1), next - 1));
}

#[test]
fn many_steps_go_round_the_journal_and_agree_with_the_model() {
    for seed in 0..6 {
        let mut host = SimHost::new(seed);
        let mut driver = Driver::new(&mut host);
        driver.open().expect("opens");
        let mut settled = 0;
        for step in seeded_steps(seed, 1500) {
            if let Some(log) = &driver.log {
                settled += u64::from(log.stats().checkpointed_entries > 0);
            }
            driver.step(&step).expect("nothing fails");
        }
        assert!(settled > 0, "seed {seed} settled nothing");
    }
}

#[test]
fn the_journal_grows_into_files_that_were_written_ahead() {
    let (mut host, mut log) = SimHost::new(6).keeping().start();
    let payload = vec![1u8; 20_000];
    for i in 1..=40 {
        write(&mut host, &mut *log, vec![append(1, hard(1, 0, i), i, &[&payload])]);
        // Enough polls for the writer to count as idle, so that whole files are filled.
        housekeep_times(&mut *log, 8);
    }
    let stats = log.stats();
    assert!(stats.archived_segments > 5 && stats.unfilled_segments == 0, "{stats:?}");
    // Without polls for background work, no file is zero-filled, so the writer takes unfilled files.
    for i in 41..=60 {
        write(&mut host, &mut *log, vec![append(1, hard(1, 0, i), i, &[&payload])]);
    }
    assert!(log.stats().unfilled_segments > 0, "{:?}", log.stats());
    assert_eq!(read(&*log.reader(), 1, 1, 60, 1000).expect("kept").len(), 60);
}

#[test]
fn zeros_are_written_at_the_pace_of_the_records() {
    const SEGMENT_BYTES: u64 = 2 << 20;
    let mut host = SimHost::new(6);
    (host.config.segment_bytes, host.config.journal_bytes_max) = (SEGMENT_BYTES, 100 * SEGMENT_BYTES);
    let (mut log, _, _) = host.open().expect("opens");
    let mut jobs = 0;
    for i in 1..=200 {
        write(&mut host, &mut *log, vec![append(1, hard(1, 0, i), i, &[&[1; 50_000]])]);
        jobs += u32::from(housekeep(&mut *log));
    }
    // Filling each file at once would take five jobs, and filling after each record two hundred.
    let stats = log.stats();
    assert!((25..60).contains(&jobs) && stats.segments >= 5 && stats.unfilled_segments == 0, "{jobs} jobs, {stats:?}");
}

#[test]
fn a_job_that_is_dropped_half_way_leaves_nothing_behind() {
    let (mut host, mut log) = SimHost::new(5).start();
    let payload = vec![1u8; 20_000];
    for i in 1..=20 {
        write(&mut host, &mut *log, vec![append(1, hard(1, 0, i), i, &[&payload])]);
    }
    for steps in 1.. {
        let Some(mut job) = log.background_job() else { panic!("a pass is due") };
        let others: Vec<_> = std::iter::from_fn(|| log.background_job()).take(3).collect();
        assert!(others.len() <= 1, "one pass at a time, and one job that makes files");
        if (0..steps).any(|_| job.step(30_000) == JobState::Done) {
            break;
        }
    }
    assert!(log.stats().checkpointed_entries > 0);
    assert_eq!(read(&*log.reader(), 1, 1, 20, 1000).expect("kept").len(), 20);
    let (log, groups) = reopen(&mut host, log);
    assert_eq!(read_all(&*log.reader(), &groups[0]).len(), 20);
}

#[test]
fn readers_on_other_threads_see_whole_entries_while_segments_are_used_again() {
    read_beside(RealHost::new(longboat_logdb::KeyValue::RocksDb), |stats| stats.checkpointed_entries > 500);
}

#[test]
fn readers_on_other_threads_see_whole_entries_while_archived_segments_are_used_again() {
    let host = RealHost::new(longboat_logdb::KeyValue::RocksDb).keeping();
    read_beside(host, |stats| (1..40).contains(&stats.archived_segments));
}

fn read_beside(mut host: RealHost, went_round: fn(&LogStats) -> bool) {
    let (mut log, _, _) = host.open().expect("opens");
    let reader = log.reader();
    let (durable, done) = (AtomicU64::new(0), AtomicBool::new(false));
    let payload = |i: u64| i.to_le_bytes().repeat(1 + (i % 200) as usize);
    std::thread::scope(|scope| {
        let readers: Vec<_> = (0..2u64)
            .map(|n| {
                let (reader, durable, done) = (&reader, &durable, &done);
                scope.spawn(move || {
                    let (mut reads, mut x) = (0u64, n);
                    while !done.load(Ordering::Acquire) || reads == 0 {
                        let hi = durable.load(Ordering::Acquire);
                        x = x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                        let lo = 1 + (x >> 33) % hi.max(1);
                        if hi == 0 {
                            std::thread::yield_now();
                            continue;
                        }
                        match read(&**reader, 1, lo, hi.min(lo + 50), 5000) {
                            Ok(seen) => assert!(seen.iter().all(|(_, i, p)| *p == payload(*i)), "from {lo}"),
                            Err(ReadError::Compacted(first)) => assert!(first.0 > lo),
                            Err(e) => panic!("entries from {lo}: {e}"),
                        }
                        reads += 1;
                    }
                    reads
                })
            })
            .collect();
        for i in 1..=2000u64 {
            let entry = append(1, hard(1, 0, i), i, &[&payload(i)]);
            let compact_to = (i % 700 == 0).then(|| pos(1, i - 600));
            write(&mut host, &mut *log, vec![Update { compact_to, ..entry }]);
            durable.store(i, Ordering::Release);
            if let Some(mut job) = log.background_job() {
                scope.spawn(move || while job.step(20_000) != JobState::Done {});
            }
        }
        done.store(true, Ordering::Release);
        assert!(readers.into_iter().all(|r| r.join().expect("no reader panicked") > 0));
    });
    while housekeep(&mut *log) {}
    assert!(went_round(&log.stats()), "{:?}", log.stats());
}

#[test]
fn a_file_that_could_not_be_made_is_no_pressure_any_more_once_none_is_wanted() {
    let mut host = SimHost::new(1);
    // The journal's limit allows only two files.
    host.config.journal_bytes_max = 2 * SEGMENT_BYTES;
    let (mut log, _, _) = host.open().expect("opens");
    for i in 1..=2 {
        write(&mut host, &mut *log, vec![append(1, hard(1, 0, 0), i, &[&[1; 40_000]])]);
    }
    host.disk.inject(SimOp::Metadata, 0, io::ErrorKind::Other);
    // First a pass that finds the entries uncommitted.
    housekeep_times(&mut *log, 2);
    assert!(host.disk.has_faulted() && log.stats().pressure_percent >= 1000, "{:?}", log.stats());
    write(&mut host, &mut *log, vec![Update { compact_to: Some(pos(1, 2)), ..state(1, hard(1, 0, 2)) }]);
    housekeep(&mut *log);
    let stats = log.stats();
    assert_eq!((stats.segments, stats.free_segments, stats.pressure_percent), (1, 1, 50), "{stats:?}");
}

#[test]
fn a_segment_made_for_a_large_record_is_no_pressure_while_it_is_written() {
    let mut host = SimHost::new(1);
    let large = vec![1; 2 * host.config.journal_bytes_max as usize];
    let (mut log, _, _) = host.open().expect("opens");
    write(&mut host, &mut *log, vec![append(1, hard(1, 0, 0), 1, &[&large])]);
    // Nothing more is written, so the active segment never fills and is never checkpointed.
    housekeep_times(&mut *log, 200);
    assert!(log.stats().pressure_percent <= 50, "{:?}", log.stats());
}

/// An election storm: each of 150 groups votes or appends in every few records, and no job runs meanwhile.
#[test]
fn a_long_backlog_is_checkpointed_in_one_pass_of_few_steps() {
    const GROUPS: u64 = 150;
    const SEGMENTS: u64 = 200;
    let mut host = SimHost::tiny(1);
    host.config.settle_segments = 1;
    let (mut log, _, _) = host.open().expect("opens");
    let (mut term, mut tails) = (0, Vec::new());
    while log.stats().segments < SEGMENTS {
        term += 1;
        let mut batch: Vec<_> = (0..10).map(|n| state(1 + (term * 10 + n) % GROUPS, hard(term, 1, 0))).collect();
        if term % 50 == 0 {
            // Leaders that never commit, in groups of their own, pin segments all along the journal.
            tails.push(append(GROUPS + term, hard(term, 1, 0), 1, &[b"uncommitted"]));
            batch.extend(tails.last().cloned());
        }
        write(&mut host, &mut *log, batch);
    }
    let (mut passes, mut steps, mut reports) = (0, 0, 0);
    while log.stats().pressure_percent > 100 {
        let before = log.stats().segments;
        let mut job = log.background_job().expect("a pass is due");
        steps += (1..).find(|_| job.step(16 << 10) == JobState::Done).expect("it ends");
        drop(job);
        passes += u32::from(log.stats().segments < before);
        let pinned = log.pinned();
        reports += u32::from(!pinned.is_empty());
        let rewrites = tails.iter().filter(|tail| pinned.contains(&tail.group));
        write(&mut host, &mut *log, rewrites.map(|tail| Update { cut_tail: Some(Index(1)), ..tail.clone() }).collect());
    }
    // One checkpoint pass ends at the first pinned segment. The segments' footers are 5 KB each, and are read and
    // merged.
    assert!(passes <= 2 && reports == 1 && steps < SEGMENTS, "{passes} passes, {reports} reports, {steps} steps");
    let (log, groups) = host.reopen_after_power_loss(log);
    assert_eq!(groups.len(), GROUPS as usize + tails.len());
    let (voters, leaders) = groups.split_at(GROUPS as usize);
    assert!(voters.iter().all(|g| g.hard_state.term.0 > term - GROUPS / 10), "the last votes are kept");
    assert!(leaders.iter().all(|g| read_all(&*log.reader(), g).len() == 1));
}
