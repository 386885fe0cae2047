//! Archived segments and their garbage collection.

use crate::support::*;
use longboat_logdb::{LogDb, OpenError, ReadError, Update};
use longboat_raft::Index;
use std::path::PathBuf;

/// Enough polls for housekeeping to finish whatever is due.
const POLLS: u32 = 100;

fn large(group: u64, i: u64) -> Vec<u8> {
    [vec![group as u8; 9000], i.to_le_bytes().to_vec()].concat()
}

fn small(group: u64, i: u64) -> Vec<u8> {
    [vec![group as u8; 500], i.to_le_bytes().to_vec()].concat()
}

/// Updates that append and commit entry `i` in two groups: a large entry in group 1, and a small entry in group 2.
fn both(i: u64) -> Vec<Update> {
    vec![append(1, hard(1, 0, i), i, &[&large(1, i)]), append(2, hard(1, 0, i), i, &[&small(2, i)])]
}

/// Writes entries `from..=to` of both groups, with housekeeping.
fn fill(host: &mut dyn Host, log: &mut dyn LogDb, from: u64, to: u64) {
    for i in from..=to {
        write(host, log, both(i));
        housekeep(log);
    }
}

/// Compacts a group's log through index `to`.
fn compact(host: &mut dyn Host, log: &mut dyn LogDb, group: u64, commit: u64, to: u64) {
    write(host, log, vec![Update { compact_to: Some(pos(1, to)), ..state(group, hard(1, 0, commit)) }]);
}

fn entries(group: u64, from: u64, to: u64, payload: impl Fn(u64, u64) -> Vec<u8>) -> Vec<Seen> {
    (from..=to).map(|i| (1, i, payload(group, i))).collect()
}

/// A simulated host with 60 entries of two groups, most of them in archived segments.
fn archived() -> (SimHost, Box<dyn LogDb>) {
    let (mut host, mut log) = SimHost::new(1).keeping().start();
    fill(&mut host, &mut *log, 1, 60);
    let stats = log.stats();
    assert!(stats.archived_segments >= 5 && stats.checkpointed_entries == 0, "{stats:?}");
    (host, log)
}

/// Flips a bit in entry 3 of group 2.
fn corrupt_small_entry(host: &SimHost) {
    let (path, bytes, _) = first_segment(host);
    let entry = small(2, 3);
    let at = bytes.windows(entry.len()).position(|w| w == entry).expect("it is there");
    host.disk.damage(&path, |bytes| bytes[at + 7] ^= 1).expect("there");
}

/// The oldest segment in use, which is sealed: its path, its bytes and the offset of its footer.
fn first_segment(host: &SimHost) -> (PathBuf, Vec<u8>, usize) {
    let path = used_segments(&host.disk).remove(0);
    let bytes = host.disk.contents(&path).expect("there");
    let footer = footer_of(&bytes);
    (path, bytes, footer)
}

#[test]
fn archived_entries_are_read_in_place() {
    for mut host in [
        Box::new(SimHost::new(1).keeping()) as Box<dyn Host>,
        Box::new(RealHost::new(longboat_logdb::KeyValue::RocksDb).keeping()),
    ] {
        let (mut log, _, _) = host.open().expect("opens");
        fill(&mut *host, &mut *log, 1, 60);
        let stats = log.stats();
        assert!(stats.archived_segments >= 5 && stats.checkpointed_entries == 0, "{stats:?}");
        assert!(stats.pressure_percent <= 75, "archived segments are not the journal's: {stats:?}");
        for _ in 0..2 {
            let reader = log.reader();
            assert_eq!(read(&*reader, 1, 1, 60, 20_000).expect("kept"), entries(1, 1, 60, large));
            assert_eq!(read(&*reader, 2, 7, 55, 1).expect("kept"), entries(2, 7, 55, small));
            drop((log, reader));
            let (again, _, groups) = host.open().expect("opens");
            log = again;
            assert_eq!(groups[0].last, pos(1, 60));
            assert!(log.stats().archived_segments >= 5);
        }
    }
}

#[test]
fn an_archived_segment_is_free_as_soon_as_nothing_in_it_is_kept() {
    let (mut host, mut log) = archived();
    let before = log.stats();
    for group in [1, 2] {
        compact(&mut host, &mut *log, group, 60, 58);
    }
    // Nothing more is written, so no checkpoint covers these compactions for a long time.
    housekeep_times(&mut *log, POLLS);
    let after = log.stats();
    assert_eq!((after.archived_segments, after.archived_file_bytes), (0, 0), "{before:?} {after:?}");
    let files = segment_files(&host.disk).len() as u64;
    assert_eq!(files, after.segments + after.free_segments, "files beyond the bound are removed");
    let (log, groups) = host.reopen_after_power_loss(log);
    assert_eq!((groups[0].start, groups[1].start), (pos(1, 58), pos(1, 58)));
    assert_eq!(read_all(&*log.reader(), &groups[0]), entries(1, 59, 60, large));
}

#[test]
fn partial_compaction_leaves_the_rest_of_a_span_in_place() {
    let (mut host, mut log) = archived();
    for to in [2, 3, 4, 9, 17, 33] {
        compact(&mut host, &mut *log, 1, 60, to);
        housekeep_times(&mut *log, POLLS);
        assert_eq!(read(&*log.reader(), 1, to + 1, 60, 1 << 20).expect("kept"), entries(1, to + 1, 60, large));
        assert!(matches!(read(&*log.reader(), 1, to, to, 1), Err(ReadError::Compacted(first)) if first.0 == to + 1));
    }
    let (log, groups) = reopen(&mut host, log);
    assert_eq!(read_all(&*log.reader(), &groups[0]), entries(1, 34, 60, large));
    assert_eq!(read_all(&*log.reader(), &groups[1]), entries(2, 1, 60, small));
}

#[test]
fn nearly_empty_segments_become_rows() {
    let (mut host, mut log) = archived();
    compact(&mut host, &mut *log, 1, 60, 59);
    housekeep_times(&mut *log, POLLS);
    let stats = log.stats();
    // Garbage may take up to half of the journal's size limit.
    assert!(stats.archived_file_bytes <= 3 * SEGMENT_BYTES, "{stats:?}");
    assert!(stats.archived_segments > 0, "the rest waits for its own end: {stats:?}");
    for _ in 0..2 {
        assert_eq!(read(&*log.reader(), 2, 1, 60, 1000).expect("kept"), entries(2, 1, 60, small));
        log = host.reopen_after_power_loss(log).0;
    }
    compact(&mut host, &mut *log, 2, 60, 59);
    housekeep_times(&mut *log, POLLS);
    assert_eq!(log.stats().archived_segments, 0);
}

/// A host with archived segments of 4 MiB, and two groups with `entries` entries each. In each segment, group 2 has
/// about 600 KiB that stay live, and group 1 has entries that the test compacts.
fn remnants_of_several_rows(entries: u64) -> (SimHost, Box<dyn LogDb>) {
    let mut host = SimHost::new(1).keeping();
    (host.config.segment_bytes, host.config.journal_bytes_max) = (4 << 20, 16 << 20);
    let (mut log, _, _) = host.open().expect("opens");
    let gone = vec![1; 90_000];
    for i in 1..=entries {
        let batch = vec![append(1, hard(1, 0, i), i, &[&gone]), append(2, hard(1, 0, i), i, &[&kept(i)])];
        write(&mut host, &mut *log, batch);
        housekeep(&mut *log);
    }
    let stats = log.stats();
    assert!(stats.archived_segments >= 4 && stats.checkpointed_entries == 0, "{stats:?}");
    (host, log)
}

fn kept(i: u64) -> Vec<u8> {
    [vec![2; 15_000], i.to_le_bytes().to_vec()].concat()
}

/// One group's live entries in a segment need several rows. Checks that all the entries are copied and the file is
/// freed. With `dropped_after`, jobs are dropped after that many small steps, and later jobs must resume the copy.
fn several_rows_are_moved(dropped_after: Option<u32>) {
    const ENTRIES: u64 = 300;
    let (mut host, mut log) = remnants_of_several_rows(ENTRIES);
    let before = log.stats();
    compact(&mut host, &mut *log, 1, ENTRIES, ENTRIES - 1);
    for _ in 0..100 {
        let Some(steps) = dropped_after else { break };
        let Some(mut job) = log.background_job() else { continue };
        for _ in 0..steps {
            job.step(1);
        }
    }
    housekeep_times(&mut *log, POLLS);
    let after = log.stats();
    // Garbage may take up to half of the journal's size limit.
    assert!(after.archived_file_bytes <= 3 * (4 << 20), "{before:?} {after:?}");
    assert!(log.background_job().is_none(), "nothing more is due");
    let all: Vec<Seen> = (1..=ENTRIES).map(|i| (1, i, kept(i))).collect();
    for _ in 0..2 {
        assert!(read(&*log.reader(), 2, 1, ENTRIES, 100_000).expect("kept") == all, "the entries are what was written");
        log = host.reopen_after_power_loss(log).0;
    }
}

#[test]
fn remnants_of_several_rows_are_moved_to_the_last() {
    several_rows_are_moved(None);
}

#[test]
fn interrupted_move_resumes() {
    for steps in [5, 6, 7] {
        several_rows_are_moved(Some(steps));
    }
}

/// The archive has more segments than the limit on open files. Old and new entries are read before and after a restart.
#[test]
fn of_a_long_archive_few_files_stay_open() {
    let (mut host, mut log) = SimHost::new(1).keeping().start();
    let payload = |i: u64| [vec![3; 40_000], i.to_le_bytes().to_vec()].concat();
    for i in 1..=110 {
        write(&mut host, &mut *log, vec![append(1, hard(1, 0, i), i, &[&payload(i)])]);
        while housekeep(&mut *log) {}
    }
    for _ in 0..2 {
        assert!(log.stats().archived_segments > 90, "{:?}", log.stats());
        for i in (1..=110).chain([1, 50, 1]) {
            assert_eq!(read(&*log.reader(), 1, i, i, 1).expect("kept"), [(1, i, payload(i))]);
        }
        // The limit covers the journal's segments, its free files, the rows' file, the lock file and 64 archived
        // segments.
        let (stats, handles) = (log.stats(), host.disk.handles() as u64);
        assert!(handles <= 64 + stats.segments + stats.free_segments + 4, "{handles} handles: {stats:?}");
        drop(log);
        host.disk.kill();
        log = host.open().expect("opens").0;
    }
    compact(&mut host, &mut *log, 1, 110, 109);
    while housekeep(&mut *log) {}
    assert_eq!(log.stats().archived_segments, 0);
    for i in 111..=150 {
        write(&mut host, &mut *log, vec![append(1, hard(1, 0, i), i, &[&payload(i)])]);
    }
    assert_eq!(read(&*log.reader(), 1, 140, 140, 1).expect("kept"), [(1, 140, payload(140))]);
}

/// A group's unreadable entries keep their segment in the archive. All other work continues, and nothing is retried
/// forever.
#[test]
fn remnants_that_can_not_be_read_stay_and_are_not_tried_for_ever() {
    const ENTRIES: u64 = 300;
    let (mut host, mut log) = remnants_of_several_rows(ENTRIES);
    // Choose an entry of the first segment, among the live entries.
    let wanted = kept(20)[14_990..].to_vec();
    let holds = |bytes: &[u8]| bytes.windows(wanted.len()).position(|w| w == wanted);
    let files = segment_files(&host.disk).into_iter();
    let found = files.filter_map(|path| Some((holds(&host.disk.contents(&path).expect("there"))?, path))).next();
    let (at, path) = found.expect("it was written");
    host.disk.damage(&path, |bytes| bytes[at] ^= 1).expect("there");
    compact(&mut host, &mut *log, 1, ENTRIES, ENTRIES - 1);
    housekeep_times(&mut *log, POLLS);
    log.poll().expect("nothing failed");
    let stats = log.stats();
    assert!(stats.archived_file_bytes <= 4 * (4 << 20), "the others are free: {stats:?}");
    assert!(matches!(read(&*log.reader(), 2, 20, 20, 1), Err(ReadError::Damaged(_))));
    for (from, to) in [(1, 19), (21, ENTRIES)] {
        let all: Vec<Seen> = (from..=to).map(|i| (1, i, kept(i))).collect();
        assert!(read(&*log.reader(), 2, from, to, 1).expect("kept") == all, "the entries are what was written");
    }
}

#[test]
fn a_group_that_was_removed_and_made_anew_has_none_of_its_old_entries() {
    let (mut host, mut log) = archived();
    write(&mut host, &mut *log, vec![Update { hard_state: hard(1, 0, 0), ..removal(1, 0) }]);
    write(&mut host, &mut *log, vec![bootstrap(1, 5)]);
    let new = |group: u64, i: u64| [vec![9 + group as u8; 8000], i.to_le_bytes().to_vec()].concat();
    let mut next = 1;
    for rounds in [3, 30] {
        for i in next..next + rounds {
            write(&mut host, &mut *log, vec![append(1, hard(1, 0, i), i, &[&new(1, i)])]);
            housekeep(&mut *log);
        }
        next += rounds;
        assert_eq!(read(&*log.reader(), 1, 1, next - 1, 1 << 16).expect("kept"), entries(1, 1, next - 1, new));
        assert!(matches!(read(&*log.reader(), 1, 1, next, 1), Err(ReadError::Unavailable)));
        log = host.reopen_after_power_loss(log).0;
        assert_eq!(read(&*log.reader(), 1, 1, next - 1, 1 << 16).expect("kept"), entries(1, 1, next - 1, new));
        assert_eq!(read(&*log.reader(), 2, 1, 60, 1 << 16).expect("kept"), entries(2, 1, 60, small));
    }
}

#[test]
fn installed_snapshot_releases_archived_entries() {
    let (mut host, mut log) = archived();
    for group in [1, 2] {
        write(&mut host, &mut *log, vec![snapshot(group, hard(2, 0, 500), pos(2, 500), true)]);
    }
    housekeep_times(&mut *log, POLLS);
    assert_eq!(log.stats().archived_segments, 0);
    write(&mut host, &mut *log, vec![append(1, hard(2, 0, 500), 501, &[b"after"])]);
    let (log, groups) = reopen(&mut host, log);
    assert_eq!(read_all(&*log.reader(), &groups[0]), [(2, 501, b"after".to_vec())]);
}

#[test]
fn corrupt_frame_of_an_archived_segment_affects_only_its_group() {
    let (mut host, mut log) = archived();
    corrupt_small_entry(&host);
    let refused =
        |read: Result<Vec<Seen>, ReadError>| matches!(read, Err(ReadError::Damaged(why)) if why.contains("checksum"));
    for _ in 0..2 {
        assert!(refused(read(&*log.reader(), 2, 3, 3, 1)));
        assert_eq!(read(&*log.reader(), 2, 4, 60, 1).expect("whole"), entries(2, 4, 60, small));
        assert_eq!(read(&*log.reader(), 1, 1, 60, 1 << 20).expect("whole"), entries(1, 1, 60, large));
        drop(log);
        log = host.open().expect("one group's damage is not the host's").0;
    }
    // The entry that cannot be copied keeps its file in the archive. All other work continues.
    compact(&mut host, &mut *log, 1, 60, 59);
    housekeep_times(&mut *log, POLLS);
    log.poll().expect("nothing failed");
    assert!(refused(read(&*log.reader(), 2, 3, 3, 1)));
    assert_eq!(read(&*log.reader(), 2, 4, 60, 1000).expect("whole"), entries(2, 4, 60, small));
    compact(&mut host, &mut *log, 2, 60, 59);
    housekeep_times(&mut *log, POLLS);
    assert_eq!(log.stats().archived_segments, 0, "and goes with its last entry");
}

#[test]
fn corrupt_list_of_an_archived_segment_is_never_used() {
    let (mut host, log) = archived();
    drop(log);
    let (first, _, footer) = first_segment(&host);
    // The footer has two group items, and then the frame list with each frame's index, offset and length.
    for byte in footer + 64 + 32..footer + 64 + 32 + 64 {
        for bit in [1, 0x40] {
            host.disk.damage(&first, |bytes| bytes[byte] ^= bit).expect("there");
            let (log, _, _) = host.open().expect("opens");
            let e = read(&*log.reader(), 1, 1, 60, 1).expect_err("the list has a checksum");
            assert!(matches!(e, ReadError::Damaged(_)), "byte {byte}: {e}");
            host.disk.damage(&first, |bytes| bytes[byte] ^= bit).expect("there");
        }
    }
}

#[test]
fn corrupt_list_never_yields_an_overwritten_entry() {
    let (mut host, mut log) = SimHost::new(1).keeping().start();
    let (old, new) = (vec![b'o'; 3000], vec![b'n'; 3000]);
    write(&mut host, &mut *log, vec![append(1, hard(1, 0, 6), 1, &[&old[..]; 10])]);
    // A new leader overwrites the entries from index 7 on. Both frames lie in the first segment.
    let cut = Update { cut_tail: Some(Index(7)), ..append(1, hard(2, 0, 12), 7, &[&new[..]; 6]) };
    write(&mut host, &mut *log, vec![cut]);
    for i in 1..=60 {
        write(&mut host, &mut *log, vec![append(2, hard(1, 0, i), i, &[&large(2, i)])]);
        housekeep(&mut *log);
    }
    assert!(log.stats().archived_segments >= 3, "{:?}", log.stats());
    let good = read(&*log.reader(), 1, 1, 12, 1 << 20).expect("kept");
    assert!(good[6..].iter().all(|(term, _, payload)| *term == 2 && *payload == new));
    drop(log);
    let (first, bytes, footer) = first_segment(&host);
    // The item of the second frame: index 7, then offset and length.
    let list = footer + 64;
    let item =
        (list..bytes.len()).step_by(16).find(|at| bytes[*at..].starts_with(&7u64.to_le_bytes())).expect("listed");
    for bit in [8, 16, 128] {
        host.disk.damage(&first, |bytes| bytes[item] ^= bit).expect("there");
        let (log, _, _) = host.open().expect("opens");
        let e = read(&*log.reader(), 1, 1, 12, 1 << 20).expect_err("refused");
        assert!(matches!(e, ReadError::Damaged(_)), "{e}");
        host.disk.damage(&first, |bytes| bytes[item] ^= bit).expect("there");
    }
}

#[test]
fn an_archived_segment_that_is_missing_or_has_a_corrupt_header_or_footer_is_refused() {
    let (host, log) = archived();
    drop(log);
    host.disk.kill();
    let (first, _, footer) = first_segment(&host);
    for byte in [None, Some(0), Some(45), Some(50), Some(footer), Some(footer + 9), Some(footer + 20)] {
        let mut host = host.fork();
        match byte {
            Some(byte) => host.disk.damage(&first, |bytes| bytes[byte] ^= 4).expect("there"),
            None => host.disk.process().remove_file(&first).expect("there"),
        }
        let e = refused(&mut host);
        assert!(matches!(&e, OpenError::Corrupt(why) if why.contains("archived segment 1 ")), "{byte:?}: {e}");
    }
}

#[test]
fn of_an_archived_segment_the_disk_may_lose_frames_and_neither_header_nor_footer() {
    let (host, log) = archived();
    drop(log);
    host.disk.kill();
    let (first, _, footer) = first_segment(&host);
    let without = |at: usize| {
        let there = host.fork();
        there.disk.wear_out(&first, at..at + 4096).expect("there");
        there
    };
    for at in [0, footer] {
        let e = refused(&mut without(at));
        assert!(matches!(&e, OpenError::Corrupt(why) if why.contains("archived segment 1 ")), "block at {at}: {e}");
    }
    let (log, _, _) = without(2 * 4096).open().expect("one group's damage is not the host's");
    assert!(matches!(read(&*log.reader(), 1, 1, 1, 1), Err(ReadError::Damaged(_))));
    assert_eq!(read(&*log.reader(), 1, 2, 60, 1 << 20).expect("whole"), entries(1, 2, 60, large));
    assert_eq!(read(&*log.reader(), 2, 1, 60, 1 << 20).expect("whole"), entries(2, 1, 60, small));
}

#[test]
fn unreadable_entry_keeps_its_segment_and_does_not_fail_the_checkpoint() {
    let (mut host, mut log) = SimHost::new(1).start();
    for i in 1..=10 {
        write(&mut host, &mut *log, both(i));
    }
    corrupt_small_entry(&host);
    fill(&mut host, &mut *log, 11, 60);
    let stats = log.stats();
    assert!(stats.archived_segments == 1 && stats.checkpointed_entries > 40, "{stats:?}");
    for _ in 0..2 {
        assert!(matches!(read(&*log.reader(), 2, 3, 3, 1), Err(ReadError::Damaged(_))));
        assert_eq!(read(&*log.reader(), 2, 1, 2, 1).expect("whole"), entries(2, 1, 2, small));
        assert_eq!(read(&*log.reader(), 2, 4, 60, 1).expect("whole"), entries(2, 4, 60, small));
        assert_eq!(read(&*log.reader(), 1, 1, 60, 1 << 20).expect("whole"), entries(1, 1, 60, large));
        log = reopen(&mut host, log).0;
    }
}

#[test]
fn small_spans_become_rows_and_large_ones_stay() {
    for (bytes, archives) in [(9_000, true), (60_000, false)] {
        let mut host = SimHost::new(1);
        host.config.archive_span_bytes_min = bytes;
        let (mut log, _, _) = host.open().expect("opens");
        fill(&mut host, &mut *log, 1, 60);
        let stats = log.stats();
        assert_eq!((stats.archived_segments > 0, stats.checkpointed_entries > 0), (archives, !archives), "{stats:?}");
    }
}

#[test]
fn last_spare_files_are_reserved_while_none_can_be_created() {
    let (mut host, mut log) = SimHost::new(1).start();
    housekeep_times(&mut *log, POLLS);
    assert_eq!(log.stats().free_segments, 2, "two files are there ahead");
    host.disk.set_capacity(0);
    for i in 1..=6 {
        write(&mut host, &mut *log, vec![append(1, hard(1, 0, i), i, &[&large(1, i)])]);
    }
    write(&mut host, &mut *log, vec![append(1, hard(1, 0, 7), 7, &[&large(1, 7)])]);
    housekeep_times(&mut *log, POLLS);
    assert!(log.stats().free_segments == 1 && log.stats().pressure_percent >= 1000, "{:?}", log.stats());
    write(&mut host, &mut *log, vec![state(1, hard(9, 3, 7))]);
    host.disk.set_capacity(u64::MAX);
    housekeep_times(&mut *log, POLLS);
    assert!(log.stats().free_segments == 2 && log.stats().pressure_percent <= 50, "{:?}", log.stats());
    assert_eq!(read(&*log.reader(), 1, 1, 7, 1).expect("kept").last().expect("seven").1, Index(7).0);
}

#[test]
fn of_large_frames_only_the_heads_are_needed_to_settle_them() {
    let (mut host, mut log) = SimHost::new(1).keeping().start();
    let (mut next, mut cut) = (1, None);
    for round in 1..=30u64 {
        // Several runs of several sizes, a snapshot record, a cut and a compaction in one frame of some ten kilobytes.
        let hs = hard(round, round % 4, next.max(2) - 2);
        let runs = [700, 12_000, 3, 4_000].map(|bytes: usize| {
            let payload = [vec![round as u8; bytes], next.to_le_bytes().to_vec()].concat();
            next += 1;
            run(round, next - 1, &[&payload])
        });
        let base = if round % 5 == 0 { snapshot(1, hs, pos(round, next - 5), false) } else { state(1, hs) };
        write(&mut host, &mut *log, vec![Update { runs: runs.into_iter().collect(), cut_tail: cut, ..base }]);
        housekeep(&mut *log);
        // The next round truncates the last entry.
        next -= 1;
        cut = Some(Index(next));
    }
    let stats = log.stats();
    assert!(stats.archived_segments > 0, "{stats:?}");
    let before = read(&*log.reader(), 1, 1, next, 30_000).expect("kept");
    assert_eq!(before.iter().map(|(_, _, p)| p.len()).max(), Some(12_008));
    let (log, groups) = host.reopen_after_power_loss(log);
    assert_eq!((groups[0].hard_state, groups[0].last), (hard(30, 2, next - 5), pos(30, next)));
    assert_eq!((groups[0].terms.len(), groups[0].snapshot.as_ref().map(|s| s.meta.pos.term.0)), (30, Some(30)));
    assert_eq!(read_all(&*log.reader(), &groups[0]), before);
}

#[test]
fn a_pass_that_is_dropped_half_way_leaves_no_reference_that_counts() {
    for steps in 1..40 {
        let (mut host, mut log) = SimHost::new(1).keeping().start();
        for i in 1..=20 {
            write(&mut host, &mut *log, both(i));
        }
        let mut job = log.background_job().expect("a pass is due");
        let done = (0..steps).any(|_| job.step(100) == longboat_io::JobState::Done);
        drop(job);
        // The first compaction changes where the next pass's references begin. The second removes most of the
        // referenced entries.
        for to in [2, 12] {
            compact(&mut host, &mut *log, 1, 20, to);
            compact(&mut host, &mut *log, 2, 20, to);
            housekeep_times(&mut *log, POLLS);
        }
        fill(&mut host, &mut *log, 21, 60);
        assert_eq!(read(&*log.reader(), 1, 13, 60, 1 << 20).expect("kept"), entries(1, 13, 60, large));
        log = reopen(&mut host, log).0;
        assert_eq!(read(&*log.reader(), 2, 13, 60, 1000).expect("kept"), entries(2, 13, 60, small));
        if done {
            assert!(steps > 3, "the pass was never dropped in the middle");
            return;
        }
    }
    panic!("the pass never came to its end");
}
