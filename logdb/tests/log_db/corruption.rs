//! Corrupt frames quarantine their own groups and no others.

use crate::damage::*;
use crate::support::*;
use longboat_io::RealDisk;
use longboat_logdb::{KeyValue, OpenError, ReadError};
use longboat_raft::ReplicaId;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;

#[test]
fn every_byte_of_a_journal_is_refused_or_quarantines_the_groups_that_it_belongs_to() {
    every_byte_rots();
}

#[test]
fn quarantine_survives_journal_recycling_and_spares_other_groups() {
    let quarantined = rot_and_go_on(0..150);
    assert!(quarantined > 30, "only {quarantined} groups were hit where it matters");
}

#[test]
fn a_quarantine_survives_a_crash_at_every_moment() {
    let hits = (0..24).filter(|seed| rot_and_stop_everywhere(*seed)).count();
    assert!(hits > 5, "only {hits} stores were damaged where it matters");
}

#[test]
fn lost_block_costs_its_groups_or_the_host_if_they_are_unknown() {
    every_block_is_lost();
}

#[test]
fn a_last_record_without_one_of_its_blocks_is_not_dropped_as_torn_wherever_the_machine_stops() {
    lost_and_stopped_everywhere();
}

#[test]
fn unused_blocks_can_be_lost_and_are_overwritten() {
    let mut host = one_group(vec![vec![bootstrap(1, 4)], vec![append(1, hard(1, 0, 0), 1, &[b"old"])]], &[]);
    let [used, free] = ["/host/journal/00000001.seg", "/host/journal/00000002.seg"].map(Path::new);
    // Behind the three records only the block stays in which the next one would begin.
    host.disk.wear_out(used, 5 * 4096..SEGMENT_BYTES as usize).expect("there");
    host.disk.wear_out(free, 0..SEGMENT_BYTES as usize).expect("there");
    let (mut log, _, _) = host.open().expect("opens");
    for i in 2..=9 {
        write(&mut host, &mut *log, vec![append(1, hard(1, 0, 0), i, &[&[i as u8; 9000]])]);
    }
    assert!(log.stats().segments > 2, "{:?}", log.stats());
    drop(log);
    host.disk.power_loss();
    let (log, _, found) = host.open().expect("opens");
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
    let e = host.open().map(|_| ()).expect_err("refused");
    assert!(matches!(&e, OpenError::Io(e) if e.raw_os_error() == Some(5)), "{e}");
}

#[test]
fn the_replica_of_a_corrupt_frame_is_known_only_where_no_corrupt_frame_can_have_begun_it() {
    who_was_here();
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
    // Its late frames mean nothing.
    write(&mut host, &mut *log, vec![append(1, hard(9, 9, 0), 2, &[b"late"])]);
    write(&mut host, &mut *log, vec![removal(1, 4)]);
    drop(log);
    host.disk.power_loss();
    let found = states(&mut host).expect("opens");
    assert!(found[0].removed && found[0].quarantined.is_none(), "{found:?}");
    assert_eq!(found[0].bootstrap.gone, BTreeSet::from([ReplicaId(4)]), "it never comes back");
    let (mut log, _, _) = host.open().expect("opens");
    write(&mut host, &mut *log, vec![bootstrap(1, 5)]);
    write(&mut host, &mut *log, vec![append(1, hard(3, 0, 0), 1, &[b"new"])]);
    drop(log);
    host.disk.power_loss();
    let found = states(&mut host).expect("opens");
    assert_eq!((found[0].quarantined, found[0].hard_state, found[0].last), (None, hard(3, 0, 0), pos(3, 1)));
}

#[test]
fn no_removal_ends_the_quarantine_of_a_group_whose_replica_is_not_known() {
    let mut host = one_group(vec![vec![bootstrap(1, 4)], vec![append(1, hard(1, 0, 0), 1, &[b"old"])]], &[0]);
    let (mut log, _, _) = host.open().expect("opens");
    write(&mut host, &mut *log, vec![removal(1, 4)]);
    drop(log);
    host.disk.power_loss();
    let found = states(&mut host).expect("opens");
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

/// RocksDB has checksums of its own. The host is refused, or the entries in a damaged block are, and nothing is ever read as
/// anything else than what was written.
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
    assert!(log.stats().settled_entries > 20, "{:?}", log.stats());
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
