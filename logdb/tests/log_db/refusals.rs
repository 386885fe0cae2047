//! Directories that must fail to open, and corruption that must not be mistaken for a torn tail.

use crate::driver::{Driver, Stopped};
use crate::scenarios::churn;
use crate::support::*;
use crate::workload::seeded_steps;
use longboat_io::RealDisk;
use longboat_io::sim::SimDisk;
use longboat_logdb::{KeyValue, OpenError, SharedLog, SharedLogConfig, Update};
use longboat_raft::HostId;
use longboat_raft::crc::crc32c;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Asserts that the store is refused as corrupt, for a reason that contains `part`.
#[track_caller]
fn assert_corrupt(host: &mut SimHost, part: &str) {
    let e = refused(host);
    assert!(matches!(&e, OpenError::Corrupt(why) if why.contains(part)), "{e}");
}

/// A store with three records of one block each in its first segment.
fn three_records() -> (SimHost, SimDisk, PathBuf) {
    let (mut host, mut log) = SimHost::new(5).start();
    let disk = host.disk.clone();
    for i in 1..=3 {
        write(&mut host, &mut *log, vec![append(1, hard(1, 0, 0), i, &[b"payload"])]);
    }
    drop(log);
    disk.kill();
    let first = segments(&disk).pop().expect("a segment in use");
    (host, disk, first)
}

#[test]
fn a_directory_with_something_else_in_it_is_refused_and_left_alone() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    std::fs::write(dir.path().join("precious"), b"data").expect("written");
    let config = SharedLogConfig { key_value: KeyValue::Memory, ..SharedLogConfig::new(dir.path(), HOST) };
    let e = SharedLog::open(Arc::new(RealDisk), config).map(|_| ()).expect_err("foreign");
    assert!(matches!(&e, OpenError::Format(why) if why.contains("precious")), "{e}");
    assert_eq!(std::fs::read(dir.path().join("precious")).expect("still there"), b"data");
}

#[test]
fn an_identity_of_another_kind_version_or_host_is_refused() {
    let (mut host, disk, _) = three_records();
    let store = Path::new("/host/store");
    let other = SharedLogConfig { host_id: HostId(8), ..host.config.clone() };
    let e = SharedLog::open(disk.process(), other).map(|_| ()).expect_err("another host");
    assert!(matches!(e, OpenError::HostMismatch { expected: HostId(8), found: HOST }), "{e}");
    for (byte, is_format) in [(0, true), (8, true), (12, false), (20, false), (39, false)] {
        flip(&disk, store, byte);
        let e = refused(&mut host);
        assert_eq!(matches!(e, OpenError::Format(_)), is_format, "byte {byte}: {e}");
        assert!(is_format || matches!(e, OpenError::Corrupt(_)), "byte {byte}: {e}");
        flip(&disk, store, byte);
    }
    host.open().expect("whole again");
}

#[test]
fn an_older_store_is_raised_to_level_4_and_keeps_its_entries_wherever_the_power_fails() {
    let store = Path::new("/host/store");
    let (written, ..) = three_records();
    for old_version in 3..7 {
        for changes in 0.. {
            let mut host = written.fork();
            host.disk.damage(store, |bytes| bytes[8] = old_version).expect("there");
            assert_eq!(longboat_logdb::finalized_level(&host.disk.process(), Path::new("/host"), HOST).ok(), Some(4));
            host.disk.reseed(changes);
            host.disk.stop_after(changes);
            let has_opened = host.open().is_ok();
            host.disk.power_loss();
            let version = |host: &SimHost| host.disk.contents(store).expect("there")[8];
            assert!(version(&host) == 7 || (!has_opened && version(&host) == old_version), "{changes} changes");
            let (_log, _, groups) = host.open().expect("opens");
            assert_eq!((version(&host), groups[0].last.index.0), (7, 3), "{changes} changes");
            if has_opened {
                break;
            }
        }
    }
}

#[test]
fn a_second_host_on_the_same_directory_is_refused() {
    for mut host in [Box::new(SimHost::new(1)) as Box<dyn Host>, Box::new(RealHost::new(KeyValue::Memory))] {
        let first = host.open().expect("opens");
        let e = refused(&mut *host);
        assert!(matches!(e, OpenError::Locked(_)), "{e}");
        drop(first);
        host.open().expect("free again");
    }
}

#[test]
fn a_configuration_out_of_its_limits_is_refused_by_name() {
    let good = small(Path::new("/never"), KeyValue::Memory);
    let bad = [
        ("host_id", SharedLogConfig { host_id: HostId(0), ..good.clone() }),
        ("segment_bytes", SharedLogConfig { segment_bytes: 4096, ..good.clone() }),
        ("segment_bytes", SharedLogConfig { segment_bytes: SEGMENT_BYTES + 1, ..good.clone() }),
        ("journal_bytes_max", SharedLogConfig { journal_bytes_max: SEGMENT_BYTES, ..good.clone() }),
        ("settle_segments", SharedLogConfig { settle_segments: 0, ..good.clone() }),
    ];
    for (field, config) in bad {
        let disk = SimDisk::new(1, Default::default());
        let e = SharedLog::open(disk.process(), config).map(|_| ()).expect_err("out of limits");
        assert!(matches!(&e, OpenError::Config(why) if why.starts_with(field)), "{field}: {e}");
        assert_eq!(disk.changes(), 0);
    }
}

#[test]
fn torn_last_record_is_dropped_and_the_log_continues() {
    for damaged_byte in [0, 5, 20, 70, 100, 150] {
        let (mut host, disk, segment) = three_records();
        flip(&disk, &segment, 3 * 4096 + damaged_byte);
        let (mut log, _, groups) = host.open().expect("a torn tail is no damage");
        assert_eq!(groups[0].last.index.0, 2, "byte {damaged_byte}");
        write(&mut host, &mut *log, vec![append(1, hard(1, 0, 0), 3, &[b"again"])]);
        let (log, groups) = reopen(&mut host, log);
        assert_eq!(read_all(&*log.reader(), &groups[0])[2].2, b"again");
    }
}

#[test]
fn corrupt_header_or_directory_in_the_middle_is_refused() {
    for record in [1, 2] {
        for damaged_byte in [0, 5, 20, 70] {
            let (mut host, disk, segment) = three_records();
            flip(&disk, &segment, record * 4096 + damaged_byte);
            let e = refused(&mut host);
            assert!(matches!(e, OpenError::Corrupt(_)), "record {record}, byte {damaged_byte}: {e}");
        }
    }
}

#[test]
fn corrupt_last_record_is_detected_after_an_idle_period() {
    let (mut host, disk, segment) = three_records();
    let (mut log, _, _) = host.open().expect("opens");
    rest(&mut host, &mut *log);
    drop(log);
    disk.kill();
    let fork = disk.fork();
    fork.kill();
    flip(&disk, &segment, 3 * 4096 + 70);
    assert_corrupt(&mut host, "");
    flip(&fork, &segment, 3 * 4096 + 100);
    let (_log, _, groups) = SimHost { disk: fork, ..host }.open().expect("its directory is whole");
    assert_eq!(groups[0].quarantined, Some(3), "the last record is not taken for one that was torn");
}

/// A store that filled several segments, and then crashed with no write in flight.
fn several_segments() -> (SimHost, SimDisk) {
    let mut host = SimHost::new(9);
    host.config.journal_bytes_max = 64 * SEGMENT_BYTES;
    let disk = host.disk.clone();
    Driver::run(&mut host, &seeded_steps(3, 150));
    disk.kill();
    assert!(segments(&disk).len() > 5);
    (host, disk)
}

#[test]
fn a_segment_that_is_missing_or_has_a_corrupt_header_is_refused() {
    let (host, disk) = several_segments();
    for segment in segments(&disk) {
        let in_use = disk.contents(&segment).expect("there")[..8] == *b"LONGBJNL";
        for lost in [false, true] {
            let disk = disk.fork();
            disk.kill();
            if lost {
                disk.process().remove_file(&segment).expect("there");
            } else {
                flip(&disk, &segment, 48);
            }
            let mut host = SimHost { disk, config: host.config.clone() };
            let opened = host.open();
            assert_eq!(opened.is_err(), in_use, "{} lost: {lost}", segment.display());
            if let Err(e) = opened {
                assert!(matches!(e, OpenError::Corrupt(_)), "{e}");
            }
        }
    }
}

#[test]
fn a_corrupt_footer_is_refused() {
    let (mut host, disk) = several_segments();
    let segment = used_segments(&disk).remove(0);
    let bytes = disk.contents(&segment).expect("there");
    let footer = footer_of(&bytes);
    for byte in [0, 5, 10, 30, 45, 66, 90] {
        flip(&disk, &segment, footer + byte);
        let e = refused(&mut host);
        assert!(matches!(e, OpenError::Corrupt(_)), "byte {byte}: {e}");
        flip(&disk, &segment, footer + byte);
    }
    host.open().expect("whole again");
}

/// Repairs the checksum of a segment header.
fn seal_header(bytes: &mut [u8]) {
    let sum = crc32c(0, &bytes[16..64]);
    bytes[12..16].copy_from_slice(&sum.to_le_bytes());
}

/// Repairs the checksum of the footer header at `at`.
fn seal_footer(bytes: &mut [u8], at: usize) {
    let sum = crc32c(crc32c(0, &bytes[48..56]), &bytes[at + 8..at + 64]);
    bytes[at + 4..at + 8].copy_from_slice(&sum.to_le_bytes());
}

/// Repairs the checksum of the single-run frame in the record at `record`.
fn seal_frame(bytes: &mut [u8], record: usize) {
    let frame = record + 64 + 16;
    let seed = crc32c(crc32c(0, &bytes[48..56]), &bytes[record + 48..record + 56]);
    bytes[frame..frame + 4].copy_from_slice(&seed.to_le_bytes());
    let sum = crc32c(0, &bytes[frame..frame + 48 + 56]);
    bytes[frame..frame + 4].copy_from_slice(&sum.to_le_bytes());
}

fn add(bytes: &mut [u8], at: usize, count: u64) {
    let sum = word(bytes, at) as u64 + count;
    bytes[at..at + 8].copy_from_slice(&sum.to_le_bytes());
}

/// Changes a segment.
type Contradict<'a> = &'a dyn Fn(&mut [u8]);

/// Recovery compares the facts that the journal stores twice, even if both copies have valid checksums.
#[test]
fn a_journal_that_contradicts_itself_is_refused() {
    let (host, disk) = several_segments();
    let second = used_segments(&disk).remove(1);
    let bytes = disk.contents(&second).expect("there");
    let footer = footer_of(&bytes);
    let contradictions: [(&str, Contradict<'_>); 4] = [
        ("the number of the use", &|bytes| add(bytes, 40, 1000)),
        ("the first record of the use", &|bytes| add(bytes, 56, 1)),
        ("the last record", &|bytes| add(bytes, footer + 8, 1)),
        ("the groups", &|bytes| {
            add(bytes, footer + 64, 1000);
            let (end, seed) = (footer + word(bytes, footer + 16), crc32c(0, &bytes[48..56]));
            let sum = crc32c(crc32c(seed, &bytes[footer + 44..footer + 52]), &bytes[footer + 64..end]);
            bytes[footer + 40..footer + 44].copy_from_slice(&sum.to_le_bytes());
        }),
    ];
    for (what, contradict) in contradictions {
        let disk = disk.fork();
        disk.damage(&second, |bytes| {
            contradict(bytes);
            seal_header(bytes);
            seal_footer(bytes, footer);
        })
        .expect("there");
        let e = refused(&mut SimHost { disk, config: host.config.clone() });
        assert!(matches!(e, OpenError::Corrupt(_)), "{what}: {e}");
    }
}

/// A disk may write a block at the wrong offset, where the block's checksum is still valid.
#[test]
fn a_record_in_the_place_of_another_is_refused() {
    let (mut host, mut log) = SimHost::new(5).start();
    for term in 1..=3 {
        write(&mut host, &mut *log, vec![state(1, hard(term, term, 0))]);
    }
    drop(log);
    host.disk.kill();
    let segment = segments(&host.disk).pop().expect("a segment in use");
    host.disk.damage(&segment, |bytes| bytes.copy_within(2 * 4096..3 * 4096, 3 * 4096)).expect("there");
    assert_corrupt(&mut host, "");
}

#[test]
fn a_footer_with_a_length_that_can_not_be_is_refused() {
    for length in [0u64, 63, 64, 1 << 40, u64::MAX] {
        let (mut host, disk, segment) = three_records();
        disk.damage(&segment, |bytes| {
            let at = 4 * 4096;
            bytes[at..at + 64].fill(0);
            bytes[at..at + 4].copy_from_slice(b"LBFT");
            bytes[at + 8] = 3;
            bytes[at + 16..at + 24].copy_from_slice(&length.to_le_bytes());
            bytes[at + 32] = 1;
            seal_footer(bytes, at);
        })
        .expect("there");
        let e = refused(&mut host);
        assert!(matches!(&e, OpenError::Corrupt(why) if why.contains("length")), "{length}: {e}");
    }
}

#[test]
fn a_last_record_that_is_whole_and_not_understood_is_refused_and_not_dropped() {
    // The flags of the frame, the version of its run and the count of its entries.
    for byte in [5, 48, 48 + 4] {
        let (mut host, disk, segment) = three_records();
        disk.damage(&segment, |bytes| {
            let frame = 3 * 4096 + 64 + 16;
            bytes[frame + byte] ^= 1;
            if byte == 52 {
                // The count now has one entry less, so lengthen the payload by the size of that entry's descriptor.
                bytes[frame + 48 + 40] += 16;
            }
            seal_frame(bytes, 3 * 4096);
        })
        .expect("there");
        let e = refused(&mut host);
        assert!(matches!(e, OpenError::Format(_)), "byte {byte}: {e}");
    }
}

/// The key-value store is reverted to each of its earlier states. If the journal still has all later records, recovery
/// brings the store up to date. Otherwise the store is refused.
#[test]
fn rows_older_than_the_journal_are_brought_up_to_date_or_refused() {
    let (mut whole, mut refusals) = (0, 0);
    for seed in 0..12 {
        let mut host = if seed % 2 == 0 { SimHost::tiny(seed) } else { SimHost::tiny(seed).keeping() };
        // A pass frees one segment, and many are free.
        (host.config.settle_segments, host.config.journal_bytes_max) = (1, 8 * SEGMENT_BYTES);
        let (disk, config) = (host.disk.clone(), host.config.clone());
        let rows = || disk.contents(Path::new("/host/kv/rows")).expect("flushed when made");
        let mut driver = Driver::new(&mut host);
        driver.open().expect("opens");
        let mut before = vec![rows()];
        for step in seeded_steps(seed, 400) {
            driver.step(&step).expect("nothing fails");
            if before.last() != Some(&rows()) {
                before.push(rows());
            }
        }
        driver.drain().expect("nothing fails");
        let groups = driver.groups().clone();
        drop(driver);
        disk.kill();
        before.pop();
        for old in before {
            let disk = disk.fork();
            let (process, rows) = (disk.process(), Path::new("/host/kv/rows"));
            process.remove_file(rows).expect("there");
            process.create(rows).and_then(|mut f| f.write_all_at(&old, 0)).expect("put back");
            disk.kill();
            let mut there = SimHost { disk, config: config.clone() };
            match Driver::resumed(&mut there, groups.clone()).open() {
                Ok(()) => whole += 1,
                Err(Stopped::Open(OpenError::Corrupt(_))) => refusals += 1,
                Err(e) => panic!("seed {seed}: {e:?}"),
            }
        }
    }
    assert!(whole > 5 && refusals > 20, "{whole} brought up to date, {refusals} refused");
}

#[test]
fn a_journal_without_its_identity_is_refused_and_left_alone() {
    let (mut host, disk, segment) = three_records();
    disk.process().remove_file(Path::new("/host/store")).expect("there");
    let before = disk.contents(&segment).expect("there");
    assert_corrupt(&mut host, "");
    assert_eq!(disk.contents(&segment).expect("there"), before);
}

/// A checkpoint skipped entries that the last record had compacted, and then that record was lost.
#[test]
fn a_log_with_a_hole_is_refused() {
    const ENTRIES: u64 = 20;
    let (mut host, mut log) = SimHost::new(5).start();
    for i in 1..=ENTRIES {
        write(&mut host, &mut *log, vec![append(1, hard(1, 0, i), i, &[&[1; 20_000]])]);
    }
    let compact_to = Some(pos(1, ENTRIES));
    write(&mut host, &mut *log, vec![Update { compact_to, ..state(1, hard(1, 0, ENTRIES)) }]);
    let before = log.stats().segments;
    while housekeep(&mut *log) {}
    let stats = log.stats();
    assert!(stats.segments < before && stats.checkpointed_entries == 0, "{stats:?}");
    drop(log);
    host.disk.kill();
    let active = segments(&host.disk).pop().expect("a segment in use");
    host.disk
        .damage(&active, |bytes| {
            let last = (0..bytes.len()).step_by(4096).rfind(|at| bytes[*at..].starts_with(b"LBRC")).expect("a record");
            bytes[last + 20] ^= 1;
        })
        .expect("there");
    assert_corrupt(&mut host, "missing");
}

/// A key-value store has groups, but the journal and the identity file are both missing.
#[test]
fn groups_without_their_identity_are_refused_and_left_alone() {
    let (mut host, mut log) = SimHost::new(4).start();
    churn(&mut host, &mut *log, &mut 1, 100);
    drop(log);
    host.disk.kill();
    let process = host.disk.process();
    for path in segments(&host.disk).into_iter().chain([PathBuf::from("/host/store")]) {
        process.remove_file(&path).expect("there");
    }
    // The second attempt shows that the first attempt left the groups in place.
    for _ in 0..2 {
        assert_corrupt(&mut host, "groups");
    }
}

#[test]
fn the_rows_of_another_store_are_refused_as_such() {
    let (mut host, disk, _) = three_records();
    let (stranger, _) = SimHost::new(6).start();
    let rows = Path::new("/host/kv/rows");
    let foreign = stranger.disk.contents(rows).expect("flushed when made");
    let process = disk.process();
    process.remove_file(rows).expect("there");
    process.create(rows).and_then(|mut f| f.write_all_at(&foreign, 0)).expect("put there");
    assert_corrupt(&mut host, "another store");
}

#[test]
fn a_segment_of_another_store_is_refused() {
    let (mut host, disk, segment) = three_records();
    let (stranger, _) = SimHost::new(6).start();
    let foreign = segments(&stranger.disk).pop().expect("a segment in use");
    let bytes = stranger.disk.contents(&foreign).expect("there");
    disk.damage(&segment, |b| b[..4096].copy_from_slice(&bytes[..4096])).expect("there");
    let e = refused(&mut host);
    assert!(matches!(&e, OpenError::Format(why) if why.contains("another") || why.contains("belongs")), "{e}");
}

/// A configuration with a separate journal directory.
fn apart(data_dir: &str, seed: u64) -> SharedLogConfig {
    let journal_dir = Some(PathBuf::from("/fast"));
    SharedLogConfig { journal_dir, seed: Some(seed), ..small(Path::new(data_dir), KeyValue::Memory) }
}

#[test]
fn a_journal_set_apart_is_refused_while_it_holds_anything_that_is_not_its_own() {
    for name in ["notes", "1.seg", "backup.seg", "00000009.seg.old"] {
        let disk = SimDisk::new(1, Default::default());
        let (process, path) = (disk.process(), Path::new("/fast").join(name));
        process.create_dir_all(Path::new("/fast")).expect("made");
        process.create(&path).and_then(|mut f| f.write_all_at(b"precious", 0)).expect("written");
        let e = SharedLog::open(disk.process(), apart("/one", 1)).map(|_| ()).expect_err("foreign");
        assert!(matches!(&e, OpenError::Format(why) if why.contains(name)), "{e}");
        assert_eq!(disk.contents(&path).expect("still there"), b"precious");
    }
}

#[test]
fn a_journal_directory_without_the_journal_is_named_and_loses_nothing() {
    let disk = SimDisk::new(1, Default::default());
    let together = || SharedLogConfig { journal_dir: None, ..apart("/one", 1) };
    SharedLog::open(disk.process(), together()).map(|_| ()).expect("opens");
    disk.process().create_dir_all(Path::new("/fast")).expect("made");
    let e = SharedLog::open(disk.process(), apart("/one", 1)).map(|_| ()).expect_err("has no journal");
    assert!(e.to_string().contains("/fast contains no journal") && e.to_string().contains("journal_dir"), "{e}");
    SharedLog::open(disk.process(), together()).map(|_| ()).expect("opens as before");
}

#[test]
fn a_new_store_takes_no_journal_of_another_and_removes_none_of_it() {
    let disk = SimDisk::new(1, Default::default());
    let first = SharedLog::open(disk.process(), apart("/one", 1)).map_err(|e| e.to_string()).expect("opens");
    let e = SharedLog::open(disk.process(), apart("/two", 2)).map(|_| ()).expect_err("taken");
    assert!(matches!(&e, OpenError::Locked(path) if path == Path::new("/fast")), "{e}");
    drop(first);
    let files = disk.files();
    let e = SharedLog::open(disk.process(), apart("/two", 2)).map(|_| ()).expect_err("not its own");
    assert!(matches!(&e, OpenError::Format(why) if why.contains("belongs")), "{e}");
    assert!(files.iter().all(|path| disk.files().contains(path)), "nothing was removed");
    SharedLog::open(disk.process(), apart("/one", 1)).map(|_| ()).expect("opens as before");
}

#[test]
fn a_real_journal_set_apart_is_locked_and_opens_again() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let config = SharedLogConfig {
        journal_dir: Some(dir.path().join("fast")),
        ..small(&dir.path().join("data"), KeyValue::Memory)
    };
    for _ in 0..2 {
        let first = SharedLog::open(Arc::new(RealDisk), config.clone()).map_err(|e| e.to_string()).expect("opens");
        let other = SharedLogConfig { data_dir: dir.path().join("other"), ..config.clone() };
        let e = SharedLog::open(Arc::new(RealDisk), other).map(|_| ()).expect_err("taken");
        assert!(matches!(e, OpenError::Locked(_)), "{e}");
        drop(first);
    }
}
