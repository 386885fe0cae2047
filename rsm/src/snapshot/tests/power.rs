//! Process crashes and power losses at every step, on the simulated disk.

use super::*;
use longboat_io::sim::{SimDisk, SimDiskConfig};

/// The number of seeds per step. Each seed selects which data survives a power loss.
const SEEDS: u64 = 8;

fn store_on(disk: &SimDisk) -> SnapshotStore {
    SnapshotStore::new(disk.process(), PathBuf::from("/data/snapshots"))
}

fn new_disk(seed: u64) -> SimDisk {
    let disk = SimDisk::new(seed, SimDiskConfig::default());
    disk.process().create_dir_all(Path::new("/data")).unwrap();
    disk.process().sync_dir(Path::new("/")).unwrap();
    disk
}

/// Lets the sync that is under way complete.
fn pass_time(disk: &SimDisk) {
    if let Some(at) = disk.next_completion() {
        disk.set_now(at);
    }
}

/// Saves a snapshot on a simulated disk. Returns whether the snapshot was reported durable.
fn save_on(disk: &SimDisk, index: u64, bytes: &[u8]) -> bool {
    let stop = Arc::new(AtomicBool::new(false));
    let (sender, outcome) = crossbeam_channel::unbounded();
    let mut job = SaveJob::new(SaveTask {
        prepared: prepared(&machine(bytes.to_vec(), Trouble::None, &stop)),
        export_to: None,
        header: header(index),
        replica: REPLICA,
        store: store_on(disk),
        stop,
        on_done: Box::new(move |saved| sender.send(saved.is_ok()).unwrap()),
    });
    while job.step(1 << 20) != JobState::Done {
        pass_time(disk);
    }
    outcome.recv().unwrap()
}

/// Receives a snapshot on a simulated disk. Returns `Ok` if the snapshot was reported durable.
fn receive_on(disk: &SimDisk, index: u64, file: &[u8]) -> Result<(), SnapshotError> {
    let mut incoming = IncomingSnapshot::begin(&store_on(disk), REPLICA, key(index, file))?;
    for (n, data) in file.chunks(64 << 10).enumerate() {
        incoming.append(((n * 64) << 10) as u64, data)?;
    }
    while incoming.finish()? != JobState::Done {
        pass_time(disk);
    }
    Ok(())
}

/// Interrupts `make` at each of its disk changes, by a kill or a power loss. The disk already has a snapshot at
/// index 3. Afterwards, every snapshot on the disk must be intact, and every snapshot that was reported durable must
/// exist.
fn check_every_step(make: impl Fn(&SimDisk) -> bool, bytes: &[u8]) {
    let (mut found_unreported, mut lost_unreported) = (0, 0);
    for changes in 0.. {
        let mut reported = 0;
        for seed in 0..SEEDS {
            let disk = new_disk(seed);
            assert!(save_on(&disk, 3, bytes));
            disk.stop_after(changes);
            let made = make(&disk);
            let cut_off = disk.is_stopped();
            match seed % 2 {
                0 => disk.kill(),
                _ => disk.power_loss(),
            }
            let store = store_on(&disk);
            let found = store.list(GROUP, REPLICA).unwrap();
            assert!(found.contains(&Index(3)), "the older one is gone: {changes} changes, seed {seed}");
            for index in &found {
                let (_, state) = recover(&store, index.0, Trouble::None).unwrap();
                assert!(state == bytes, "snapshot {index}: {changes} changes, seed {seed}");
            }
            let is_found = found.contains(&Index(5));
            assert!(!made || is_found, "reported and gone: {changes} changes, seed {seed}");
            found_unreported += u32::from(is_found && !made);
            lost_unreported += u32::from(!is_found);
            store.remove_orphans(GROUP, REPLICA, &[Index(3)]).unwrap();
            let left = disk.process().list(Path::new("/data/snapshots/7/2")).unwrap();
            assert_eq!(left, [Path::new("snapshot-3")], "{changes} changes, seed {seed}");
            reported += u64::from(made && !cut_off);
        }
        if reported == SEEDS {
            break;
        }
    }
    assert!(found_unreported > 0 && lost_unreported > 0, "cuts before and after the rename were tried");
}

#[test]
fn a_save_cut_off_at_any_step_leaves_a_whole_snapshot_or_none() {
    let bytes = state(BLOCK_BYTES + 10);
    check_every_step(|disk| save_on(disk, 5, &bytes), &bytes);
}

#[test]
fn an_install_cut_off_at_any_step_leaves_a_whole_snapshot_or_none() {
    let dir = TempDir::new().unwrap();
    let bytes = state(BLOCK_BYTES + 10);
    save(&real_store(&dir), 5, bytes.clone());
    let file = std::fs::read(file_path(&dir, 5)).unwrap();
    check_every_step(|disk| receive_on(disk, 5, &file).is_ok(), &bytes);
}

#[test]
fn the_first_snapshot_of_a_group_survives_a_power_loss_with_all_its_directories() {
    for seed in 0..SEEDS {
        let disk = new_disk(seed);
        assert!(save_on(&disk, 5, &state(10)));
        disk.power_loss();
        assert_eq!(recover(&store_on(&disk), 5, Trouble::None).unwrap().1, state(10), "seed {seed}");
    }
}

#[test]
fn temporary_snapshot_left_by_a_read_only_disk_is_deleted_by_the_next_save() {
    let disk = new_disk(1);
    let store = store_on(&disk);
    let begin = |index| IncomingSnapshot::begin(&store, REPLICA, key(index, &[1; 1000]));
    let broken_off = begin(3).unwrap();
    disk.set_read_only(true);
    drop(broken_off);
    assert!(begin(4).is_err());
    let files = || disk.files().len();
    assert_eq!(files(), 1, "nothing can be removed");
    disk.lift_limits();
    let next = begin(5).unwrap();
    assert_eq!(files(), 1, "only that of the new one is there");
    drop(next);
    assert_eq!(files(), 0);
}
