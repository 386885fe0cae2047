//! Tests of each simulated fault.

use super::*;
use crate::disk::DiskFile;

const PATH: &str = "/d/f";

fn disk(seed: u64) -> SimDisk {
    SimDisk::new(seed, SimDiskConfig::default())
}

/// A durable file of zeros.
fn file(disk: &SimDisk, len: u64) -> Box<dyn DiskFile> {
    let process = disk.process();
    process.create_dir_all(Path::new("/d")).expect("made");
    let mut file = process.create(Path::new(PATH)).expect("made");
    file.allocate(len).expect("reserved");
    file.sync_data().expect("synced");
    process.sync_dir(Path::new("/d")).expect("synced");
    process.sync_dir(Path::new("/")).expect("synced");
    file
}

fn contents(disk: &SimDisk) -> Vec<u8> {
    disk.contents(Path::new(PATH)).expect("the file exists")
}

/// Counts the seeds, out of 64, for which the file satisfies `what` after a power loss.
fn seeds_with(prepare: impl Fn(&SimDisk, &mut dyn DiskFile), what: impl Fn(&[u8]) -> bool) -> usize {
    let after = |seed| {
        let disk = disk(seed);
        let mut file = file(&disk, 8192);
        prepare(&disk, &mut *file);
        disk.power_loss();
        contents(&disk)
    };
    (0..64).filter(|seed| what(&after(*seed))).count()
}

#[test]
fn a_submitted_write_completes_at_its_time_and_is_durable_then() {
    let disk = disk(1);
    let mut file = file(&disk, 8192);
    file.submit_write_sync(0, &[&[7; 1000], &[8; 1000]]);
    assert!(file.poll_write_sync().is_none());
    let at = disk.next_completion().expect("in flight");
    disk.set_now(at);
    assert!(matches!(file.poll_write_sync(), Some(Ok(()))));
    assert_eq!(disk.next_completion(), None);
    disk.power_loss();
    assert_eq!((contents(&disk)[999], contents(&disk)[1000], contents(&disk)[2000]), (7, 8, 0));
}

#[test]
fn write_to_a_closed_file_blocks_no_other() {
    let disk = disk(1);
    let mut left = file(&disk, 4096);
    left.submit_write_sync(0, &[b"left"]);
    drop(left);
    assert_eq!(disk.next_completion(), None, "a write that cannot be polled must not stay pending");
    disk.power_loss();
}

#[test]
fn a_stalled_disk_completes_nothing_before_its_end() {
    let disk = disk(1);
    let mut file = file(&disk, 8192);
    file.submit_write_sync(0, &[&[7; 10]]);
    disk.stall_until(Time(60_000_000_000));
    assert_eq!(disk.next_completion(), Some(Time(60_000_000_000)));
    disk.set_now(Time(59_999_999_999));
    assert!(file.poll_write_sync().is_none());
    disk.set_now(Time(60_000_000_000));
    assert!(matches!(file.poll_write_sync(), Some(Ok(()))));
}

#[test]
fn a_power_loss_keeps_any_subset_of_the_sectors_that_were_not_synced() {
    let write = |_: &SimDisk, f: &mut dyn DiskFile| f.write_all_at(&[9; 4096], 0).expect("written");
    assert!(seeds_with(write, |b| b[..4096] == [0; 4096]) > 0, "no seed lost every sector");
    assert!(seeds_with(write, |b| b[..4096] == [9; 4096]) > 0, "no seed kept every sector");
    assert!(seeds_with(write, |b| b[0] == 0 && b[4095] == 9) > 0, "no seed kept the last sector without the first");
    assert_eq!(seeds_with(write, |b| b.chunks(512).any(|s| s.iter().any(|x| *x != s[0]))), 0, "a sector was torn");
    let synced = |d: &SimDisk, f: &mut dyn DiskFile| {
        write(d, f);
        f.sync_data().expect("synced");
    };
    assert_eq!(seeds_with(synced, |b| b[..4096] == [9; 4096]), 64, "synced sectors were lost");
}

#[test]
fn file_is_torn_if_its_in_flight_write_partly_survives() {
    let mut seen = std::collections::BTreeSet::new();
    for seed in 0..64 {
        let disk = disk(seed);
        let mut file = file(&disk, 8192);
        // An earlier unsynced write does not count as torn.
        file.write_all_at(&[1; 4096], 4096).expect("written");
        file.submit_write_sync(0, &[&[9; 2048]]);
        disk.power_loss();
        let kept = contents(&disk)[..2048].iter().filter(|b| **b == 9).count();
        let torn = disk.torn_files();
        let expected = if (1..2048).contains(&kept) { vec![PathBuf::from(PATH)] } else { vec![] };
        assert_eq!(torn, expected, "seed {seed}, {kept} bytes");
        seen.insert(kept);
    }
    assert_eq!(seen, [0, 512, 1024, 1536, 2048].into());
    let whole = disk(1);
    drop(file(&whole, 8192));
    whole.power_loss();
    assert!(whole.torn_files().is_empty(), "reported a torn file without a write in flight");
}

#[test]
fn injected_os_error_is_returned_by_every_operation() {
    let disk = disk(1);
    let mut file = file(&disk, 8192);
    for op in [SimOp::Read, SimOp::Write, SimOp::Sync] {
        disk.inject_code(op, 0, Errno::IO.raw_os_error());
    }
    let code = |result: io::Result<()>| result.expect_err("the fault fires").raw_os_error();
    assert_eq!(code(file.read_exact_at(&mut [0; 8], 0)), Some(5));
    assert_eq!(code(file.write_all_at(&[1], 0)), Some(5));
    file.submit_write_sync(0, &[&[9; 10]]);
    disk.set_now(disk.next_completion().expect("in flight"));
    assert_eq!(file.poll_write_sync().map(code), Some(Some(5)), "a submitted write must report the same error");
}

#[test]
fn kill_keeps_the_page_cache_and_a_prefix_of_the_in_flight_write() {
    let after = |seed| {
        let disk = disk(seed);
        let mut file = file(&disk, 64 << 10);
        file.write_all_at(&[1; 100], 60_000).expect("written");
        file.submit_write_sync(0, &[&[7; 3 * 4096]]);
        disk.kill();
        assert!(matches!(file.poll_write_sync(), Some(Err(_))), "the handle must be invalid after a kill");
        assert!(file.len().is_err());
        let now = contents(&disk);
        assert_eq!(now[60_000], 1, "a completed write must stay in the page cache");
        now[..3 * 4096].iter().filter(|b| **b == 7).count() / 4096
    };
    let lengths: std::collections::BTreeSet<_> = (0..64).map(after).collect();
    assert_eq!(lengths, [0, 1, 2, 3].into());
}

#[test]
fn a_failed_sync_is_reported_once_and_its_pages_are_lost_at_a_power_loss() {
    let fail = |d: &SimDisk, f: &mut dyn DiskFile| {
        d.inject(SimOp::Sync, 0, io::ErrorKind::Other);
        f.submit_write_sync(0, &[&[9; 4096]]);
        d.set_now(d.next_completion().expect("in flight"));
        assert!(matches!(f.poll_write_sync(), Some(Err(_))));
        assert_eq!(contents(d)[0], 9, "the pages must stay readable");
        f.sync_data().expect("the error was reported already");
    };
    assert_eq!(seeds_with(fail, |b| b[..4096] == [0; 4096]), 64, "the pages must be lost");
    let rewritten = |d: &SimDisk, f: &mut dyn DiskFile| {
        fail(d, f);
        f.write_all_at(&[9; 4096], 0).expect("written");
        f.sync_data().expect("synced");
    };
    assert_eq!(seeds_with(rewritten, |b| b[..4096] == [9; 4096]), 64, "rewritten pages must be durable");
}

#[test]
fn bad_sector_is_unreadable_until_rewritten() {
    let read = |file: &dyn DiskFile, at| file.read_exact_at(&mut [0; 512], at).map_err(|e| e.raw_os_error());
    let mut seen = std::collections::BTreeSet::new();
    for seed in 0..64 {
        let disk = disk(seed);
        let mut file = file(&disk, 8192);
        disk.wear_out(Path::new(PATH), 700..701).expect("the file exists");
        for _ in 0..3 {
            assert_eq!([0, 511, 512, 1023, 1024].map(|at| read(&*file, at).is_ok()), [true, false, false, false, true]);
        }
        assert_eq!(read(&*file, 512), Err(Some(5)));
        file.write_all_at(&[7; 512], 512).expect("written");
        assert_eq!(read(&*file, 512), Ok(()), "the sector must be readable from the page cache");
        disk.power_loss();
        let file = disk.process().open(Path::new(PATH)).expect("the file exists");
        let survived = contents(&disk)[512] == 7;
        assert_eq!(read(&*file, 512).is_ok(), survived, "seed {seed}");
        seen.insert(survived);
    }
    assert_eq!(seen.len(), 2, "the write must survive with some seeds but not all");
}

#[test]
fn names_are_durable_once_their_directory_is_synced() {
    let mut seen = std::collections::BTreeSet::new();
    for seed in 0..64 {
        let disk = disk(seed);
        drop(file(&disk, 512));
        let process = disk.process();
        process.rename(Path::new(PATH), Path::new("/d/g")).expect("renamed");
        process.create(Path::new("/d/new")).expect("made").sync_data().expect("synced");
        disk.power_loss();
        seen.insert(disk.files());
    }
    let paths = |names: &[&str]| names.iter().map(|n| Path::new("/d").join(n)).collect::<Vec<_>>();
    assert_eq!(seen, [&["f"][..], &["g"], &["f", "new"], &["g", "new"]].map(paths).into());
    let disk = disk(1);
    drop(file(&disk, 512));
    let process = disk.process();
    process.rename(Path::new(PATH), Path::new("/d/g")).expect("renamed");
    process.sync_dir(Path::new("/d")).expect("synced");
    disk.power_loss();
    assert_eq!(disk.files(), paths(&["g"]));
}

#[test]
fn lock_ends_with_its_process_and_does_not_affect_the_next() {
    let disk = disk(1);
    let process = disk.process();
    let lock = process.lock_dir(Path::new("/")).expect("free");
    assert_eq!(process.lock_dir(Path::new("/")).expect_err("held").kind(), io::ErrorKind::WouldBlock);
    disk.kill();
    assert!(process.lock_dir(Path::new("/")).is_err(), "a killed process took a lock");
    let next = disk.process();
    let _held = next.lock_dir(Path::new("/")).expect("free again");
    drop(lock);
    assert!(next.lock_dir(Path::new("/")).is_err(), "dropping a stale lock released the next process's lock");
}

#[test]
fn a_full_disk_refuses_to_grow_files_but_not_to_overwrite_them() {
    let disk = disk(1);
    let mut file = file(&disk, 8192);
    disk.set_capacity(8192);
    assert_eq!(disk.process().free_bytes(Path::new("/")).expect("known"), 0);
    assert_eq!(file.allocate(8193).expect_err("full").kind(), io::ErrorKind::StorageFull);
    assert_eq!(file.write_all_at(&[1; 2], 8191).expect_err("full").kind(), io::ErrorKind::StorageFull);
    file.write_all_at(&[1; 8192], 0).expect("overwritten");
}

#[test]
fn machine_stops_partway_through_a_change() {
    let disk = disk(1);
    let mut file = file(&disk, 8192);
    disk.stop_after(1);
    file.write_all_at(&[1; 512], 0).expect("allowed");
    assert!(file.write_all_at(&[2; 512], 512).is_err());
    assert!(disk.is_stopped() && file.sync_data().is_err() && disk.process().list(Path::new("/d")).is_err());
    disk.kill();
    assert_eq!((contents(&disk)[0], contents(&disk)[512]), (1, 2), "the interrupted write must reach the page cache");
}

#[test]
fn equal_seeds_and_calls_leave_equal_disks() {
    let digest = |seed| {
        let disk = disk(seed);
        let mut file = file(&disk, 64 << 10);
        file.submit_write_sync(0, &[&[7; 40_000]]);
        disk.power_loss();
        disk.digest()
    };
    assert_eq!(digest(3), digest(3));
    assert!((0..16).any(|seed| digest(seed) != digest(3)));
}

#[test]
fn opening_past_the_descriptor_limit_fails_without_changes() {
    let disk = disk(1);
    let mut open = file(&disk, 4096);
    let process = disk.process();
    disk.set_handles_max(1);
    let other = Path::new("/d/g");
    let failures = [
        process.open(Path::new(PATH)).map(drop),
        process.create(other).map(drop),
        process.list(Path::new("/d")).map(drop),
        process.sync_dir(Path::new("/d")),
        process.lock_dir(Path::new("/d")).map(drop),
    ];
    for failure in failures {
        assert_eq!(failure.expect_err("the handle limit is reached").raw_os_error(), Some(24));
    }
    assert!(!process.exists(other).expect("running"));
    open.write_all_at(b"goes on", 0).expect("an open file stays writable");
    drop(open);
    process.create(other).expect("a handle is free");
}

#[test]
fn a_read_only_file_system_is_read_and_not_changed() {
    let disk = disk(1);
    let mut open = file(&disk, 4096);
    let process = disk.process();
    disk.set_read_only(true);
    let path = Path::new(PATH);
    open.submit_write_sync(0, &[b"new"]);
    let failures = [
        open.poll_write_sync().expect("refused at once"),
        open.write_all_at(b"new", 0),
        open.allocate(8192),
        open.sync_data(),
        process.open(path).map(drop),
        process.create(Path::new("/d/g")).map(drop),
        process.rename(path, Path::new("/d/g")),
        process.remove_file(path),
        process.sync_dir(Path::new("/d")),
    ];
    for failure in failures {
        assert_eq!(failure.expect_err("the file system is read-only").raw_os_error(), Some(30));
    }
    let mut bytes = [1; 3];
    open.read_exact_at(&mut bytes, 0).expect("reads succeed");
    process.open_read(path).expect("for that alone").read_exact_at(&mut bytes, 0).expect("reads succeed");
    assert_eq!((bytes, process.list(Path::new("/d")).expect("listed").len()), ([0; 3], 1));
    disk.lift_limits();
    process.open(path).expect("the file system is writable again");
}
