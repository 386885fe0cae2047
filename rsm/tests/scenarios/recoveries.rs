//! Partly recovered state is never visible to lookups and is never resumed from.

use crate::support::*;
use longboat_rsm::snapshot::{Content, SharedMachine, SnapshotError};
use longboat_rsm::{Concurrent, OnDisk, RequestError};
use std::sync::Arc;
use tempfile::TempDir;

/// The commands at the indexes 1 to 3.
const BEFORE: [u64; 3] = [50, 51, 52];
/// The index of a snapshot of several blocks.
const LATER: u64 = 100_000;

/// A state machine that applied [`BEFORE`], and then tried to recover from a later snapshot whose last block is
/// corrupt. The store has an intact snapshot at index 3.
fn half_recovered(dir: &TempDir, new: fn() -> SharedMachine) -> SharedMachine {
    let (machine, ahead) = (new(), new());
    for each in [&machine, &ahead] {
        each.lock().apply_run(&commands(1, &BEFORE), None).unwrap();
    }
    save(&store(dir), &machine, 3, Content::Full);
    for indexes in Vec::from_iter(4..=LATER).chunks(1000) {
        ahead.lock().apply_run(&commands(indexes[0], indexes), None).unwrap();
    }
    save(&store(dir), &ahead, LATER, Content::Full);
    damage_last_block(dir, LATER);
    let failed = recover(&store(dir), &machine, LATER);
    assert!(matches!(failed, Err(SnapshotError::Corrupt(_))), "{failed:?}");
    machine
}

fn on_disk() -> SharedMachine {
    opened(&Arc::default(), false)
}

#[test]
fn a_read_behind_a_failed_recovery_is_refused_until_one_succeeds() {
    let dir = TempDir::new().unwrap();
    let machine = half_recovered(&dir, || shared(List::default()));
    assert_eq!(listed::<List>(&**machine.lock()), Err(RequestError::StateLost));
    recover(&store(&dir), &machine, 3).unwrap();
    assert_eq!(listed::<List>(&**machine.lock()).unwrap(), BEFORE);
}

#[test]
fn lookups_see_the_view_of_before_until_a_recovery_is_whole() {
    let dir = TempDir::new().unwrap();
    let machine = half_recovered(&dir, || shared(Concurrent(Versions::default())));
    let seen = || listed::<Concurrent<Versions>>(&**machine.lock()).unwrap();
    assert_eq!(seen(), BEFORE);
    machine.lock().recover(&mut &7_u64.to_le_bytes()[..]).unwrap();
    assert_eq!(seen(), BEFORE, "its files are yet to come");
    save(&store(&dir), &shared(List(vec![7])), 9, Content::Full);
    recover(&store(&dir), &machine, 9).unwrap();
    assert_eq!(seen(), [7]);
}

#[test]
fn lookups_keep_their_reader_when_a_recovery_fails() {
    let machine = half_recovered(&TempDir::new().unwrap(), on_disk);
    assert_eq!(listed::<OnDisk<DiskList>>(&**machine.lock()).unwrap(), BEFORE);
}

#[test]
fn storage_whose_recovery_failed_resumes_only_from_a_full_snapshot() {
    let dir = TempDir::new().unwrap();
    let machine = half_recovered(&dir, on_disk);
    // The state machine does not resume even from a snapshot that requires no command. The storage may hold commands,
    // which would be applied again.
    let empty = on_disk();
    empty.lock().apply_run(&run_of(1, &[Entry::Empty]), None).unwrap();
    save(&store(&dir), &empty, 1, Content::Metadata);
    let refused = recover(&store(&dir), &machine, 1);
    assert!(matches!(refused, Err(SnapshotError::Behind(_))), "{refused:?}");
    // The storage had all of this full snapshot's commands, but is still recovered from it.
    recover(&store(&dir), &machine, 3).unwrap();
    machine.lock().apply_run(&commands(4, &[53]), None).unwrap();
    assert_eq!(listed::<OnDisk<DiskList>>(&**machine.lock()).unwrap(), [50, 51, 52, 53]);
}
