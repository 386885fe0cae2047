//! Crashes at points that random workloads rarely hit.

use crate::support::*;
use longboat_io::sim::SimDisk;
use longboat_logdb::{LogDb, ReadError, Update};
use longboat_raft::ReplicaId;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Groups with an entry in every batch: their footer is more than a page long.
const MANY_GROUPS: u64 = 200;

fn footers(disk: &SimDisk) -> usize {
    let starts = |bytes: &[u8]| bytes.chunks(4096).filter(|block| block.starts_with(b"LBFT")).count();
    disk.files().iter().map(|path| starts(&disk.contents(path).expect("there"))).sum()
}

#[test]
fn a_footer_that_is_torn_ends_the_journal_before_it() {
    let mut host = SimHost::new(1);
    (host.config.segment_bytes, host.config.journal_bytes_max) = (256 << 10, 2 << 20);
    let disk = host.disk.clone();
    let (mut log, _, _) = host.open().expect("opens");
    let mut torn = 0;
    for i in 1..=40u64 {
        let sealed = footers(&disk);
        log.submit((1..=MANY_GROUPS).map(|g| append(g, hard(1, 0, i), i, &[b"payload"])).collect());
        while log.poll().expect("nothing fails").in_flight {
            let tries = if footers(&disk) > sealed { 24 } else { 1 };
            for seed in 0..tries {
                torn += u64::from(tries > 1);
                let fork = disk.fork();
                fork.reseed(i * 1000 + seed);
                if seed % 2 == 0 {
                    fork.power_loss()
                } else {
                    fork.kill()
                }
                goes_on(SimHost { disk: fork, config: host.config.clone() }, i, seed / 2 % 2);
            }
            host.advance();
        }
    }
    assert!(torn > 100, "only {torn} crashes while a footer was written");
}

/// Opens a store that crashed while batch `i` was in flight, continues writing, and cuts the power during a write.
fn goes_on(mut host: SimHost, i: u64, writes: u64) {
    let (mut log, _, groups) = host.open().unwrap_or_else(|e| panic!("batch {i}: {e}"));
    let last = groups.first().map_or(0, |g| g.last.index.0);
    assert!((i - 1..=i).contains(&last), "batch {i}: the last entry is {last}");
    assert!(groups.iter().all(|g| g.last.index.0 == last), "batch {i}: a part of it is there");
    log.submit((1..=MANY_GROUPS).map(|g| append(g, hard(2, 0, last), last + 1, &[b"after"])).collect());
    log.poll().expect("nothing fails");
    // If the segment is full, the writes in flight are the next segment's header and then the footer.
    for _ in 0..writes {
        host.advance();
        log.poll().expect("nothing fails");
    }
    host.disk.power_loss();
    drop(log);
    let (mut log, _, groups) = host.open().unwrap_or_else(|e| panic!("batch {i}, again: {e}"));
    let last = groups.first().map_or(0, |g| g.last.index.0);
    assert!(last + 1 >= i, "batch {i}, again: the last entry is {last}");
    for more in 1..=3 {
        let batch = (1..=MANY_GROUPS).map(|g| append(g, hard(3, 0, last), last + more, &[b"more"])).collect();
        write(&mut host, &mut *log, batch);
    }
    drop(log);
    host.disk.power_loss();
    let (_log, _, groups) = host.open().unwrap_or_else(|e| panic!("batch {i}, at the end: {e}"));
    assert!(groups.iter().all(|g| g.last.index.0 == last + 3));
}

/// Only the front of a footer reaches the disk. The next footer at that offset has the same list, but continues in
/// another segment use. All of that footer except its front reaches the disk.
#[test]
fn start_of_a_torn_footer_is_never_combined_with_a_later_list() {
    const SECTOR: usize = 512;
    let (mut host, mut log) = SimHost::new(1).start();
    let (disk, path) = (host.disk.clone(), Path::new("/host/journal/00000001.seg"));
    // With this many groups, the footer's list reaches beyond the first sector.
    write(&mut host, &mut *log, (1..=50).map(|g| append(g, hard(1, 0, 0), 1, &[b"payload"])).collect());
    write(&mut host, &mut *log, vec![append(1, hard(1, 0, 0), 2, &[&[1; 20_000]])]);
    let bytes = disk.contents(path).expect("in use");
    let mut records = bytes.chunks(4096).enumerate().filter(|(_, block)| block.starts_with(b"LBRC"));
    let at = (records.next_back().expect("there are two").0 + 5) * 4096;
    let (front, list) = (at..at + SECTOR, at + SECTOR..at + 2 * SECTOR);
    // The next record does not fit in the segment.
    let seal = |host: &mut SimHost, log: &mut dyn LogDb| {
        log.submit(vec![append(1, hard(1, 0, 0), 3, &[&[1; 40_000]])]);
        while disk.contents(path).expect("in use")[list.clone()] == [0; SECTOR] {
            assert!(log.poll().expect("nothing fails").in_flight, "it is sealed before it is written");
            host.advance();
        }
    };
    seal(&mut host, &mut *log);
    drop(log);
    disk.kill();
    disk.damage(path, |bytes| bytes[at + SECTOR..].fill(0)).expect("in use");
    let (mut log, _, _) = host.open().expect("the footer is torn");
    let left = disk.contents(path).expect("in use")[front.clone()].to_vec();
    seal(&mut host, &mut *log);
    drop(log);
    disk.kill();
    disk.damage(path, |bytes| bytes[front].copy_from_slice(&left)).expect("in use");
    let (log, _, groups) = host.open().expect("that footer is torn, too");
    assert_eq!((groups.len(), read_all(&*log.reader(), &groups[0]).len()), (50, 2));
}

/// Found by seed 16512 of the simulator. Only the front of a record reaches the disk. The next record at that offset
/// has the same run but another commit index, and all of it except the front reaches the disk.
#[test]
fn a_torn_record_never_comes_back_with_the_runs_of_a_later_one() {
    let (mut host, mut log) = SimHost::new(1).start();
    let (disk, path) = (host.disk.clone(), Path::new("/host/journal/00000001.seg"));
    write(&mut host, &mut *log, vec![append(1, hard(1, 0, 0), 1, &[b"first"])]);
    write(&mut host, &mut *log, vec![append(1, hard(1, 0, 0), 2, &[&[7; 20_000]])]);
    drop(log);
    disk.kill();
    let bytes = disk.contents(path).expect("in use");
    let mut records = bytes.chunks(BLOCK).enumerate().filter(|(_, block)| block.starts_with(b"LBRC"));
    let at = records.next_back().expect("there are two").0 * BLOCK;
    disk.damage(path, |bytes| bytes[at + BLOCK..].fill(0)).expect("in use");
    let (mut log, _, groups) = host.open().expect("the record is torn");
    assert_eq!(groups[0].last.index.0, 1);
    let front = disk.contents(path).expect("in use")[at..at + BLOCK].to_vec();
    write(&mut host, &mut *log, vec![append(1, hard(1, 0, 1), 2, &[&[7; 20_000]])]);
    drop(log);
    disk.kill();
    disk.damage(path, |bytes| bytes[at..at + BLOCK].copy_from_slice(&front)).expect("in use");
    let (_log, _, groups) = host.open().expect("that one is torn, too");
    assert_eq!(groups[0].last.index.0, 1, "what an earlier opening has dropped is back");
}

/// Lists the files with a valid segment header, sorted by use number. The flag tells whether a record follows the
/// header.
fn uses(disk: &SimDisk) -> Vec<(u64, PathBuf, bool)> {
    let mut uses: Vec<_> = disk
        .files()
        .into_iter()
        .map(|path| (disk.contents(&path).expect("there"), path))
        .filter(|(bytes, _)| bytes.starts_with(b"LONGBJNL"))
        .map(|(bytes, path)| {
            let number = use_number(&bytes);
            (number, path, bytes[4096..].starts_with(b"LBRC"))
        })
        .collect();
    uses.sort();
    uses
}

/// Submits one entry and stops the machine after some of its changes, the first time that `wanted` holds.
fn stop_while_writing(host: &mut SimHost, next: u64, payload: &[u8], wanted: impl Fn(&SimDisk) -> bool) {
    for (changes, seed) in (0..40).flat_map(|changes| (0..8).map(move |seed| (changes, seed))) {
        let disk = host.disk.fork();
        disk.reseed(seed);
        let mut there = SimHost { disk: disk.clone(), config: host.config.clone() };
        let (mut log, _, _) = there.open().expect("opens");
        disk.stop_after(changes);
        log.submit(vec![append(1, hard(next, next, next), next, &[payload])]);
        let _ = drain(&mut there, &mut *log);
        drop(log);
        disk.kill();
        if wanted(&disk) {
            host.disk = disk;
            return;
        }
    }
    panic!("it never looks like that");
}

/// A segment was prepared but never written. The journal continued in another segment with the same first record, and
/// is checkpointed up to that record.
#[test]
fn a_use_that_was_prepared_before_a_crash_is_not_where_the_journal_starts() {
    let mut host = SimHost::tiny(1);
    host.config.journal_bytes_max = 2 * host.config.segment_bytes;
    let (mut log, _, _) = host.open().expect("opens");
    let small = vec![1; 3000];
    for next in 1..=5 {
        write(&mut host, &mut *log, vec![append(1, hard(next, next, next), next, &[&small])]);
    }
    drop(log);
    host.disk.kill();
    stop_while_writing(&mut host, 6, &[1; 30_000], |disk| {
        matches!(&uses(disk)[..], [(1, _, true), (2, _, false)]) && footers(disk) == 1
    });
    stop_while_writing(&mut host, 6, &[1; 60_000], |disk| {
        matches!(&uses(disk)[..], [(1, _, true), (2, _, false), (3, _, false)]) && footers(disk) == 1
    });
    let (mut log, _, _) = host.open().expect("opens");
    // This entry is larger than the file of the prepared segment.
    write(&mut host, &mut *log, vec![append(1, hard(6, 6, 6), 6, &[&[1; 90_000]])]);
    while housekeep(&mut *log) {}
    assert!(log.stats().checkpointed_entries > 0);
    drop(log);
    host.disk.kill();
    assert!(uses(&host.disk).iter().any(|(number, _, written)| *number == 3 && !written), "what was prepared is there");
    let (_log, _, groups) = host.open().expect("opens");
    assert_eq!((groups[0].hard_state, groups[0].last), (hard(6, 6, 6), pos(6, 6)));
}

/// Two incarnations each write a record of the same shape at the same place, and crash during the write. Whichever
/// blocks of the two records the disk ends up with, the next incarnation sees one complete record, or none.
#[test]
fn blocks_that_an_earlier_opening_left_go_with_no_record_of_a_later_one() {
    const BLOCKS: usize = 4;
    let mut host = SimHost::new(3);
    let disk = host.disk.clone();
    let (mut log, _, _) = host.open().expect("opens");
    write(&mut host, &mut *log, vec![append(1, hard(1, 0, 0), 1, &[b"before"])]);
    drop(log);
    disk.kill();
    // The frames of the groups fill a block each, the first one together with the record's header and directory.
    let front = 64 + BLOCKS * 16;
    let record = |term: u64, byte: u8| -> Vec<Update> {
        let payload = |group: usize| vec![byte; 4096 - 48 - 56 - 16 - if group == 0 { front } else { 0 }];
        let update = |group: usize| append(group as u64 + 10, hard(term, term, 0), 1, &[&payload(group)]);
        (0..BLOCKS).map(update).collect()
    };
    let path = Path::new("/host/journal/00000001.seg");
    let (from, to) = (2 * 4096, (2 + BLOCKS) * 4096);
    let before = disk.contents(path).expect("in use");
    let written = |host: &mut SimHost, term, byte| {
        let (mut log, _, groups) = host.open().expect("opens");
        assert_eq!(groups.len(), 1, "the record under way is dropped");
        write(host, &mut *log, record(term, byte));
        drop(log);
        disk.kill();
        disk.contents(path).expect("in use")[from..to].to_vec()
    };
    let put = |disk: &SimDisk, blocks: &[&[u8]]| {
        disk.damage(path, |bytes| bytes[from..to].copy_from_slice(&blocks.concat())).expect("in use");
    };
    fn block(bytes: &[u8], at: usize) -> &[u8] {
        &bytes[at * 4096..(at + 1) * 4096]
    }
    let old = written(&mut host, 2, 0xaa);
    // The first record's last block did not reach the disk.
    put(&disk, &[&old[..3 * 4096], block(&before[from..to], 3)]);
    let new = written(&mut host, 3, 0xbb);
    for mask in 0..1u32 << BLOCKS {
        let of = |at: usize| block(if mask & 1 << at == 0 { &old } else { &new }, at);
        put(&disk, &(0..BLOCKS).map(of).collect::<Vec<_>>());
        let mut there = SimHost { disk: disk.fork(), config: host.config.clone() };
        let (mut log, _, groups) = there.open().unwrap_or_else(|e| panic!("blocks {mask:04b}: {e}"));
        let terms: Vec<u64> = groups.iter().skip(1).map(|g| g.hard_state.term.0).collect();
        let whole = [vec![2; BLOCKS], vec![3; BLOCKS]].contains(&terms);
        assert!(terms.is_empty() || whole, "blocks {mask:04b}: the groups are in terms {terms:?}");
        assert_eq!(terms.is_empty(), mask != 0 && mask + 1 != 1 << BLOCKS, "blocks {mask:04b}");
        write(&mut there, &mut *log, record_after(groups.len()));
        drop(log);
        there.disk.power_loss();
        there.open().unwrap_or_else(|e| panic!("blocks {mask:04b}, later: {e}"));
    }
}

/// The batch that is written after a recovery, whether or not the recovery found the previous record.
fn record_after(groups: usize) -> Vec<Update> {
    vec![append(100, hard(4, 0, 0), 1, &[&vec![1; groups * 1000]])]
}

#[test]
fn a_new_store_is_durable_with_all_directories_that_lead_to_it() {
    for seed in 0..20 {
        let mut host = SimHost::new(seed);
        host.config.data_dir = PathBuf::from("/made/on/the/way/host");
        host.config.journal_dir = Some(PathBuf::from("/also/made/journal"));
        let (mut log, store, _) = host.open().expect("opens");
        write(&mut host, &mut *log, vec![append(1, hard(1, 0, 0), 1, &[b"1"])]);
        drop(log);
        host.disk.power_loss();
        let (_log, found, groups) = host.open().expect("opens");
        assert_eq!((found, groups.len()), (store, 1), "seed {seed}");
    }
}

/// A replica's removal may reach a host twice. The second removal may arrive after another replica has replaced the
/// first.
#[test]
fn a_removal_that_comes_late_leaves_the_next_replica_alone() {
    let (mut host, mut log) = SimHost::new(1).start();
    write(&mut host, &mut *log, vec![bootstrap(1, 4)]);
    write(&mut host, &mut *log, vec![removal(1, 4)]);
    let (mut log, groups) = reopen(&mut host, log);
    assert!(groups[0].removed && groups[0].bootstrap.gone == BTreeSet::from([ReplicaId(4)]), "{groups:?}");
    write(&mut host, &mut *log, vec![bootstrap(1, 5)]);
    write(&mut host, &mut *log, vec![append(1, hard(1, 5, 0), 1, &[b"its own"])]);
    write(&mut host, &mut *log, vec![removal(1, 4)]);
    let (log, groups) = reopen(&mut host, log);
    assert_eq!(
        (groups[0].removed, groups[0].bootstrap.replica, groups[0].hard_state),
        (false, ReplicaId(5), hard(1, 5, 0))
    );
    assert_eq!(read_all(&*log.reader(), &groups[0]), [(1, 1, b"its own".to_vec())]);
}

#[test]
fn a_snapshot_that_arrives_after_a_removal_brings_nothing_back() {
    let (mut host, mut log) = SimHost::new(1).start();
    write(&mut host, &mut *log, vec![bootstrap(1, 11)]);
    write(&mut host, &mut *log, vec![Update { hard_state: hard(1, 0, 0), ..removal(1, 11) }]);
    write(&mut host, &mut *log, vec![snapshot(1, hard(2, 0, 9), pos(2, 9), true)]);
    write(&mut host, &mut *log, vec![append(1, hard(2, 0, 9), 10, &[b"late"])]);
    assert!(matches!(read(&*log.reader(), 1, 10, 10, 99), Err(ReadError::Unavailable)));
    let (_log, groups) = reopen(&mut host, log);
    assert!(groups[0].removed && groups[0].snapshot.is_none() && groups[0].last == pos(0, 0), "{groups:?}");
}

#[test]
fn corrupt_footer_is_detected_before_its_segment_is_checkpointed() {
    let (mut host, mut log) = SimHost::new(1).start();
    for i in 1..=3 {
        write(&mut host, &mut *log, vec![append(1, hard(1, 0, 0), i, &[&[1; 40_000]])]);
    }
    let sealed = uses(&host.disk)[0].1.clone();
    host.disk
        .damage(&sealed, |bytes| {
            let footer = footer_of(bytes);
            bytes[footer + 64] ^= 2;
        })
        .expect("there");
    while housekeep(&mut *log) {}
    assert!(log.pinned().is_empty(), "the group is not recognised");
    let e = log.poll().expect_err("damaged").to_string();
    assert!(e.contains("footer"), "{e}");
}
