//! Corrupt frames quarantine their own groups and no others.

use crate::driver::Driver;
use crate::model::{ModelGroup, ModelGroups};
use crate::support::*;
use crate::workload::seeded_steps;
use longboat_io::RealDisk;
use longboat_logdb::{GroupState, KeyValue, OpenError, REPLICA_NOT_KNOWN, ReadError, Update};
use longboat_raft::{GroupId, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A record in a segment: where it is, and where its frames are.
struct RecordAt {
    all: Range<usize>,
    frames: Vec<(Range<usize>, u64)>,
}

/// The records of a segment, one after the other.
fn records(bytes: &[u8]) -> Vec<RecordAt> {
    let mut records = Vec::new();
    let mut at = BLOCK;
    while bytes[at..].starts_with(b"LBRC") {
        let (length, frames) = (word(bytes, at + 16), word(bytes, at + 40) & 0xffff_ffff);
        let frame = |n: usize| {
            let item = at + 64 + 16 * n;
            let place = word(bytes, item + 8);
            let from = at + (place & 0xffff_ffff);
            (from..from + (place >> 32), word(bytes, item) as u64)
        };
        records.push(RecordAt { all: at..at + length, frames: (0..frames).map(frame).collect() });
        at += length.next_multiple_of(BLOCK);
    }
    records
}

fn states(host: &mut dyn Host) -> Result<Vec<GroupState>, OpenError> {
    host.open().map(|(_, _, groups)| groups)
}

/// Whether `state` is the quarantined form of the group state `before`.
fn is_quarantined(state: &GroupState, before: &GroupState) -> bool {
    let (b, ids) = (&state.bootstrap, [before.bootstrap.replica, REPLICA_NOT_KNOWN]);
    let kept = (state.group, b.gone.is_subset(&before.bootstrap.gone), ids.contains(&b.replica));
    let nothing = GroupState { quarantined: state.quarantined, ..GroupState::default() };
    let rest = GroupState { group: nothing.group, bootstrap: Default::default(), ..state.clone() };
    state.quarantined.is_some() && kept == (before.group, true, true) && rest == nothing
}

/// Three groups in five records and a seal, in one segment.
fn three_groups() -> (SimHost, PathBuf) {
    let (mut host, mut log) = SimHost::new(5).start();
    write(&mut host, &mut *log, (1..=3).map(|g| bootstrap(g, 10 + g)).collect());
    for i in 1..=3 {
        write(&mut host, &mut *log, (1..=3).map(|g| append(g, hard(i, g, i - 1), i, &[b"payload"])).collect());
    }
    write(&mut host, &mut *log, vec![state(2, hard(7, 3, 3))]);
    rest(&mut host, &mut *log);
    killed(host, log)
}

/// Kills a store, and returns it with its only segment that has records.
fn killed(host: SimHost, log: Log) -> (SimHost, PathBuf) {
    drop(log);
    host.disk.kill();
    let has_records = |path: &PathBuf| host.disk.contents(path).expect("there")[BLOCK..].starts_with(b"LBRC");
    let path = segment_files(&host.disk).into_iter().find(has_records).expect("one is in use");
    (host, path)
}

/// Writes three groups in one small record, and then in two records whose frames span several blocks. With `sealed`, a
/// seal proves that the last record is durable.
fn large_frames(sealed: bool) -> (SimHost, PathBuf) {
    let (mut host, mut log) = SimHost::new(5).start();
    write(&mut host, &mut *log, (1..=3).map(|g| bootstrap(g, 10 + g)).collect());
    for i in 1..=2 {
        let entry = |g: u64| append(g, hard(i, g, i - 1), i, &[&[g as u8; 6000]]);
        write(&mut host, &mut *log, (1..=3).map(entry).collect());
    }
    if sealed {
        rest(&mut host, &mut *log);
    }
    killed(host, log)
}

fn block(at: usize) -> Range<usize> {
    at * BLOCK..(at + 1) * BLOCK
}

/// Returns the groups that have a frame in this block of a segment. Returns `None` if losing the block must make the
/// store fail to open. That is the case for the segment's header, for a record's first block, and for the block after
/// the last record.
fn with_a_frame_in(records: &[RecordAt], block: &Range<usize>) -> Option<BTreeSet<GroupId>> {
    let end = records.last().expect("there are some").all.end.next_multiple_of(BLOCK);
    let mut fronts = records.iter().map(|r| r.all.start).chain([0, end]);
    if fronts.any(|front| front == block.start) {
        return None;
    }
    let frames = records.iter().flat_map(|r| &r.frames);
    let hit = frames.filter(|(frame, _)| frame.start < block.end && block.start < frame.end);
    Some(hit.map(|(_, group)| GroupId(*group)).collect())
}

/// Asserts that the groups in `hit` are quarantined, and that all other groups are unchanged.
fn only_these_are_quarantined(found: &[GroupState], before: &[GroupState], hit: &BTreeSet<GroupId>, what: &str) {
    assert_eq!(found.len(), before.len(), "{what}");
    for (state, before) in found.iter().zip(before) {
        let as_expected = if hit.contains(&state.group) { is_quarantined(state, before) } else { state == before };
        assert!(as_expected, "{what}, groups {hit:?} are hit: {state:?}, it was {before:?}");
    }
}

/// The model's state after the groups in `hit` were corrupted.
fn damaged(groups: &ModelGroups, found: &[GroupState], hit: &BTreeSet<GroupId>) -> ModelGroups {
    let group = |state: &GroupState| {
        let before = &groups[&state.group];
        if *state == before.expected() {
            return (state.group, before.clone());
        }
        assert!(hit.contains(&state.group), "{state:?} was not hit, and was {:?}", before.expected());
        assert!(is_quarantined(state, &before.expected()), "{state:?}, it was {:?}", before.expected());
        (state.group, ModelGroup { state: state.clone(), entries: BTreeMap::new() })
    };
    assert_eq!(found.len(), groups.len());
    found.iter().map(group).collect()
}

/// Runs random steps on a store, and then corrupts one or two frames. Returns the store and its expected contents.
fn corrupted(seed: u64) -> (SimHost, ModelGroups) {
    let mut host = if seed.is_multiple_of(2) { SimHost::new(seed) } else { SimHost::tiny(seed) };
    let mut driver = Driver::run(&mut host, &seeded_steps(seed, 60 + seed as usize % 90));
    let log = driver.log.as_mut().expect("open");
    log.idle().expect("nothing fails");
    driver.drain().expect("nothing fails");
    while driver.log.as_mut().expect("open").poll().expect("nothing fails").in_flight {
        driver.host.advance();
    }
    let groups = driver.groups().clone();
    drop(driver);
    let disk = host.disk.clone();
    disk.kill();
    let (mut hit, mut next) = (BTreeSet::new(), seed as usize);
    for _ in 0..1 + seed % 3 / 2 {
        let paths = segment_files(&disk);
        let path = &paths[next % paths.len()];
        let bytes = disk.contents(path).expect("there");
        let frames: Vec<_> = records(&bytes).into_iter().flat_map(|r| r.frames).collect();
        next = next.wrapping_mul(0x9E37_79B9) + 11;
        if let Some((range, group)) = frames.get(next % frames.len().max(1)) {
            flip(&disk, path, range.start + next / 7 % range.len());
            hit.insert(GroupId(*group));
        }
    }
    let found = states(&mut host).unwrap_or_else(|e| panic!("seed {seed}: {e}"));
    let groups = damaged(&groups, &found, &hit);
    (host, groups)
}

/// Opens corrupt stores, and keeps writing until the corrupt segments are reused. Returns the number of quarantined
/// groups.
fn corrupt_and_continue(seeds: Range<u64>) -> usize {
    let mut quarantined = 0;
    for seed in seeds {
        let (mut host, groups) = corrupted(seed);
        quarantined += groups.values().filter(|g| g.state.quarantined.is_some()).count();
        let disk = host.disk.clone();
        let mut driver = Driver::resumed(&mut host, groups);
        for (n, step) in seeded_steps(seed + 500, 120).into_iter().enumerate() {
            if n % 30 == 0 {
                driver.log = None;
                disk.power_loss();
                driver.open().unwrap_or_else(|e| panic!("seed {seed}, step {n}: {e:?}"));
            }
            driver.step(&step).unwrap_or_else(|e| panic!("seed {seed}, step {n}: {e:?}"));
        }
        driver.drain().expect("nothing fails");
        driver.log = None;
        disk.power_loss();
        driver.open().unwrap_or_else(|e| panic!("seed {seed}, at the end: {e:?}"));
    }
    quarantined
}

/// Opens a corrupt store and runs a few steps, with a crash after each disk change in turn. Returns whether the
/// corruption affected any group.
fn corrupt_and_stop_everywhere(seed: u64) -> bool {
    let (host, groups) = corrupted(seed);
    if groups.values().all(|g| g.state.quarantined.is_none()) {
        return false;
    }
    host.disk.kill();
    for changes in 0.. {
        let disk = host.disk.fork();
        disk.reseed(seed * 1_000_003 + changes);
        disk.stop_after(changes);
        let mut there = SimHost { disk: disk.clone(), config: host.config.clone() };
        let mut driver = Driver::resumed(&mut there, groups.clone());
        let gone = driver.open().and_then(|()| seeded_steps(seed, 6).iter().try_for_each(|s| driver.step(s)));
        if gone.is_ok() && driver.drain().is_ok() {
            assert!(changes > 5, "only {changes} changes");
            break;
        }
        driver.log = None;
        disk.clear_faults();
        disk.power_loss();
        driver.open().unwrap_or_else(|e| panic!("seed {seed}, change {changes}: {e:?}"));
    }
    true
}

/// A store of one group, whose frames in the `damaged` records are corrupt.
fn one_group(batches: Vec<Vec<Update>>, damaged: &[usize]) -> SimHost {
    let (mut host, mut log) = SimHost::new(7).start();
    for batch in batches {
        write(&mut host, &mut *log, batch);
    }
    write(&mut host, &mut *log, vec![bootstrap(99, 1)]);
    drop(log);
    host.disk.kill();
    for path in segment_files(&host.disk) {
        let bytes = host.disk.contents(&path).expect("there");
        for (n, record) in records(&bytes).iter().enumerate().filter(|(n, _)| damaged.contains(n)) {
            let at = record.frames.first().unwrap_or_else(|| panic!("record {n} has a frame")).0.start;
            flip(&host.disk, &path, at + 9);
        }
    }
    host
}

/// Changes every byte of a journal in turn.
#[test]
fn every_byte_of_a_journal_is_refused_or_quarantines_the_groups_that_it_belongs_to() {
    let (mut host, path) = three_groups();
    let before = states(&mut host).expect("whole");
    host.disk.kill();
    let bytes = host.disk.contents(&path).expect("there");
    let records = records(&bytes);
    let end = records.last().expect("there are some").all.end;
    let (mut refused, mut quarantined) = (0, 0);
    for byte in (0..64).chain(BLOCK..end + 8) {
        let disk = host.disk.fork();
        disk.kill();
        flip(&disk, &path, byte);
        let record = records.iter().position(|r| r.all.contains(&byte));
        let hit = record.and_then(|r| records[r].frames.iter().find(|(range, _)| range.contains(&byte)));
        // No later write proves that the journal's final seal was durable, and the seal holds no group's data.
        let may_open = record.map_or(byte >= 64, |r| hit.is_some() || r + 1 == records.len());
        match states(&mut SimHost { disk, config: host.config.clone() }) {
            Err(e) => {
                assert!(!may_open, "byte {byte}: {e}");
                assert!(matches!(e, OpenError::Corrupt(_) | OpenError::Format(_)), "byte {byte}: {e}");
                refused += 1;
            }
            Ok(found) => {
                assert!(may_open, "byte {byte}: {found:?}");
                quarantined += u32::from(hit.is_some());
                let hit = hit.iter().map(|(_, group)| GroupId(*group)).collect();
                only_these_are_quarantined(&found, &before, &hit, &format!("byte {byte}"));
            }
        }
    }
    assert!(refused > 300 && quarantined > 1000, "refused {refused}, quarantined {quarantined}");
}

#[test]
fn quarantine_survives_journal_recycling_and_spares_other_groups() {
    let quarantined = corrupt_and_continue(0..150);
    assert!(quarantined > 30, "only {quarantined} groups were hit where it matters");
}

#[test]
fn a_quarantine_survives_a_crash_at_every_moment() {
    let hits = (0..24).filter(|seed| corrupt_and_stop_everywhere(*seed)).count();
    assert!(hits > 5, "only {hits} stores were damaged where it matters");
}

/// The disk loses every block of a journal in turn.
#[test]
fn lost_block_costs_its_groups_or_the_host_if_they_are_unknown() {
    for sealed in [false, true] {
        let (mut host, used) = large_frames(sealed);
        let before = states(&mut host).expect("whole");
        host.disk.kill();
        let records = records(&host.disk.contents(&used).expect("there"));
        let (mut refused, mut quarantined) = (0, 0);
        let blocks = SEGMENT_BYTES as usize / BLOCK;
        let places =
            segment_files(&host.disk).into_iter().flat_map(|path| (0..blocks).map(move |at| (path.clone(), at)));
        for (path, at) in places {
            let what = format!("sealed: {sealed}, block {at} of {}", path.display());
            let hit = if path == used { with_a_frame_in(&records, &block(at)) } else { Some(BTreeSet::new()) };
            let mut there = host.fork();
            there.disk.wear_out(&path, block(at)).expect("there");
            let Some(hit) = hit else {
                let e = states(&mut there).expect_err(&what);
                assert!(matches!(e, OpenError::Corrupt(_)), "{what}: {e}");
                refused += 1;
                continue;
            };
            quarantined += hit.len();
            // The quarantine that the first open reports is durable, so the second open reports it too.
            for _ in 0..2 {
                let found = states(&mut there).unwrap_or_else(|e| panic!("{what}: {e}"));
                only_these_are_quarantined(&found, &before, &hit, &what);
                there.disk.power_loss();
            }
        }
        assert_eq!(refused, 5 + usize::from(sealed), "the segment's front, the records', and the next one's");
        assert!(quarantined >= 8, "{quarantined} groups");
    }
}

/// The journal's last record has lost a block, and no later write proves that the record was durable. The machine
/// crashes after each disk change of the recovery in turn.
#[test]
fn a_last_record_without_one_of_its_blocks_is_not_dropped_as_torn_wherever_the_machine_stops() {
    let (mut host, path) = large_frames(false);
    let before = states(&mut host).expect("whole");
    host.disk.kill();
    let records = records(&host.disk.contents(&path).expect("there"));
    let lost = block(records.last().expect("there are some").all.start / BLOCK + 1);
    let hit = with_a_frame_in(&records, &lost).expect("it has no front");
    host.disk.wear_out(&path, lost).expect("there");
    for changes in 0.. {
        let disk = host.disk.fork();
        disk.reseed(changes);
        disk.stop_after(changes);
        let mut there = SimHost { disk: disk.clone(), config: host.config.clone() };
        let is_through = states(&mut there).is_ok();
        disk.power_loss();
        let found = states(&mut there).unwrap_or_else(|e| panic!("change {changes}: {e}"));
        only_these_are_quarantined(&found, &before, &hit, &format!("change {changes}"));
        if is_through {
            assert!(changes > 5, "only {changes} changes");
            return;
        }
    }
}

#[test]
fn unused_blocks_can_be_lost_and_are_overwritten() {
    let mut host = one_group(vec![vec![bootstrap(1, 4)], vec![append(1, hard(1, 0, 0), 1, &[b"old"])]], &[]);
    let [used, free] = ["/host/journal/00000001.seg", "/host/journal/00000002.seg"].map(Path::new);
    // After the three records, only the block in which a fourth record would begin stays readable.
    host.disk.wear_out(used, 5 * 4096..SEGMENT_BYTES as usize).expect("there");
    host.disk.wear_out(free, 0..SEGMENT_BYTES as usize).expect("there");
    let (mut log, _, _) = host.open().expect("opens");
    for i in 2..=9 {
        write(&mut host, &mut *log, vec![append(1, hard(1, 0, 0), i, &[&[i as u8; 9000]])]);
    }
    assert!(log.stats().segments > 2, "{:?}", log.stats());
    let (log, found) = host.reopen_after_power_loss(log);
    assert_eq!(read_all(&*log.reader(), &found[0]).len(), 9);
}

#[test]
fn a_disk_that_can_read_little_of_a_segment_is_refused_for_that_and_not_as_corrupt() {
    const BYTES: usize = 2 << 20;
    let mut host = SimHost::new(5);
    (host.config.segment_bytes, host.config.journal_bytes_max) = (BYTES as u64, 4 * BYTES as u64);
    let (mut log, _, _) = host.open().expect("opens");
    write(&mut host, &mut *log, vec![append(1, hard(1, 0, 0), 1, &[b"payload"])]);
    drop(log);
    host.disk.kill();
    host.disk.wear_out(Path::new("/host/journal/00000001.seg"), 3 * 4096..BYTES).expect("there");
    let e = refused(&mut host);
    assert!(matches!(&e, OpenError::Io(e) if e.raw_os_error() == Some(5)), "{e}");
}

/// The quarantined replica's ID is known only if no corrupt frame can have changed that ID.
#[test]
fn the_replica_of_a_corrupt_frame_is_known_only_where_no_corrupt_frame_can_have_begun_it() {
    let entry = |i: u64| vec![append(1, hard(1, 0, 0), i, &[b"payload"])];
    let cases = [
        (vec![vec![bootstrap(1, 4)], entry(1), entry(2)], vec![1], ReplicaId(4)),
        // The corrupt frame is the replica's bootstrap.
        (vec![vec![bootstrap(1, 4)], entry(1), entry(2)], vec![0], REPLICA_NOT_KNOWN),
        // The first corrupt frame may have removed the replica, and the second may have bootstrapped another replica.
        (vec![vec![bootstrap(1, 4)], entry(1), entry(2), entry(3)], vec![1, 2], REPLICA_NOT_KNOWN),
        // The corrupt frame is the bootstrap of the next replica.
        (vec![vec![bootstrap(1, 4)], entry(1), vec![removal(1, 4)], vec![bootstrap(1, 5)]], vec![3], REPLICA_NOT_KNOWN),
    ];
    for (batches, damaged, expected) in cases {
        let mut host = one_group(batches, &damaged);
        for _ in 0..2 {
            let found = states(&mut host).expect("opens");
            assert!(found[0].quarantined.is_some(), "{found:?}");
            assert_eq!(found[0].bootstrap.replica, expected, "records {damaged:?} are damaged: {found:?}");
            host.disk.power_loss();
        }
    }
}

#[test]
fn replica_recreated_after_corruption_is_intact() {
    let again = [vec![removal(1, 4)], vec![bootstrap(1, 5)], vec![append(1, hard(2, 0, 0), 1, &[b"new"])]];
    let batches = [vec![bootstrap(1, 4)], vec![append(1, hard(1, 0, 0), 1, &[b"old"])]];
    let mut host = one_group(batches.into_iter().chain(again).collect(), &[1]);
    let (log, _, found) = host.open().expect("opens");
    assert_eq!((found[0].quarantined, found[0].bootstrap.replica), (None, ReplicaId(5)), "{found:?}");
    assert_eq!(read_all(&*log.reader(), &found[0])[0].2, b"new");
}

#[test]
fn the_data_of_a_quarantined_group_is_removed_and_another_replica_begun() {
    let batches = vec![vec![bootstrap(1, 4)], vec![append(1, hard(1, 0, 0), 1, &[b"old"])]];
    let mut host = one_group(batches, &[1]);
    let (mut log, _, _) = host.open().expect("opens");
    // Late frames of the quarantined group are ignored.
    write(&mut host, &mut *log, vec![append(1, hard(9, 9, 0), 2, &[b"late"])]);
    write(&mut host, &mut *log, vec![removal(1, 4)]);
    let (_, found) = host.reopen_after_power_loss(log);
    assert!(found[0].removed && found[0].quarantined.is_none(), "{found:?}");
    assert_eq!(found[0].bootstrap.gone, BTreeSet::from([ReplicaId(4)]), "it never comes back");
    let (mut log, _, _) = host.open().expect("opens");
    write(&mut host, &mut *log, vec![bootstrap(1, 5)]);
    write(&mut host, &mut *log, vec![append(1, hard(3, 0, 0), 1, &[b"new"])]);
    let (_, found) = host.reopen_after_power_loss(log);
    assert_eq!((found[0].quarantined, found[0].hard_state, found[0].last), (None, hard(3, 0, 0), pos(3, 1)));
}

#[test]
fn no_removal_ends_the_quarantine_of_a_group_whose_replica_is_not_known() {
    let mut host = one_group(vec![vec![bootstrap(1, 4)], vec![append(1, hard(1, 0, 0), 1, &[b"old"])]], &[0]);
    let (mut log, _, _) = host.open().expect("opens");
    write(&mut host, &mut *log, vec![removal(1, 4)]);
    let (_, found) = host.reopen_after_power_loss(log);
    assert!(found[0].quarantined.is_some() && !found[0].removed, "{found:?}");
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("made");
    for entry in fs::read_dir(from).expect("listed") {
        let entry = entry.expect("listed");
        let to = to.join(entry.file_name());
        match entry.path().is_dir() {
            true => copy(&entry.path(), &to),
            false => assert!(fs::copy(entry.path(), to).is_ok()),
        }
    }
}

/// RocksDB has its own checksums. Either the store fails to open, or reads of the entries in a corrupt block fail. No
/// read ever returns wrong data.
#[test]
fn corrupt_rocksdb_data_is_never_used() {
    const ENTRIES: u64 = 60;
    let payload = |i: u64| i.to_le_bytes().repeat(700);
    let mut host = RealHost::new(KeyValue::RocksDb);
    let (mut log, _, _) = host.open().expect("opens");
    for i in 1..=ENTRIES {
        write(&mut host, &mut *log, vec![append(1, hard(1, 2, i), i, &[&payload(i)])]);
        housekeep(&mut *log);
    }
    assert!(log.stats().checkpointed_entries > 20, "{:?}", log.stats());
    drop(log);
    let (log, _, before) = host.open().expect("whole");
    drop(log);
    let (mut refused, mut damaged) = (0, 0);
    let tables = fs::read_dir(host.config.data_dir.join("kv")).expect("listed").map(|e| e.expect("listed").path());
    for table in tables.filter(|p| p.extension().is_some_and(|e| e == "sst")) {
        let len = fs::metadata(&table).expect("there").len() as usize;
        for at in (0..8).map(|n| n * len / 8 + 5) {
            let dir = tempfile::tempdir().expect("a temporary directory");
            copy(&host.config.data_dir, dir.path());
            let there = dir.path().join("kv").join(table.file_name().expect("a file's"));
            let mut bytes = fs::read(&there).expect("there");
            bytes[at] ^= 0x10;
            fs::write(&there, bytes).expect("written");
            let config = longboat_logdb::SharedLogConfig { data_dir: dir.path().to_owned(), ..host.config.clone() };
            let (log, found) = match open_shared(Arc::new(RealDisk), &config) {
                Ok((log, _, found)) => (log, found),
                Err(e) => {
                    assert!(matches!(e, OpenError::KeyValue(_)), "{} at {at}: {e}", table.display());
                    refused += 1;
                    continue;
                }
            };
            assert_eq!(found, before, "{} at {at}", table.display());
            for i in 1..=ENTRIES {
                match read(&*log.reader(), 1, i, i, 1) {
                    Ok(seen) => assert_eq!(seen, [(1, i, payload(i))], "{} at {at}", table.display()),
                    Err(ReadError::Damaged(_)) => damaged += 1,
                    Err(e) => panic!("{} at {at}, entry {i}: {e}", table.display()),
                }
            }
        }
    }
    assert!(refused > 0 && damaged > 0, "refused {refused}, {damaged} entries damaged");
}
