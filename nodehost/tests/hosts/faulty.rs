//! A state machine error or panic stops at most its own replica, among a thousand others.

use crate::cluster::{PATIENCE, until};
use crate::stalls::Told;
use crate::trap::{At, Beside, Counter, GROUPS, Hall, Stored, Trap, Trapped};
use longboat::*;
use std::sync::Arc;

/// Groups whose state machines fail here or there.
const APPLY: u64 = 1;
const LOOKUP: u64 = 2;
const SAVE: u64 = 3;
const RECOVER: u64 = 4;
/// Begins from what `RECOVER` exported.
const NEW: u64 = GROUPS + 1;

/// `fails` says how: with an error, or with a panic.
fn fails_anywhere_and_reaches_no_other_group<M: Trapped>(fails: fn(&Trap, At)) {
    let told = Arc::<Told>::default();
    let hall = Hall::<M>::open_with(Threads::Auto, told.listeners());
    assert!(hall.add_one(1..=GROUPS).into_iter().all(|count| count == 1));

    fails(hall.trap(APPLY), At::Apply);
    let group = hall.group(APPLY);
    let error = group.propose(1, PATIENCE).unwrap().wait().expect_err("it fails");
    assert!(matches!(error, RequestError::MachineFailed { .. }) && error.may_have_applied(), "{error}");
    until("the replica to stop", || hall.host.replica(group.id()).is_err().then_some(()));

    fails(hall.trap(LOOKUP), At::Lookup);
    let group = hall.group(LOOKUP);
    let error = group.read((), PATIENCE).unwrap().wait().expect_err("it fails");
    assert!(matches!(error, RequestError::LookupFailed(_)), "{error}");
    fails(hall.trap(LOOKUP), At::Nowhere);
    assert_eq!(group.read((), PATIENCE).unwrap().wait(), Ok(1));

    fails(hall.trap(SAVE), At::Save);
    let error = hall.export(SAVE).expect_err("it fails");
    assert!(matches!(error, RequestError::Snapshot(_)), "{error}");
    fails(hall.trap(SAVE), At::Nowhere);
    let saved = hall.group(SAVE).request_snapshot(SnapshotOptions::default(), PATIENCE).unwrap().wait();
    assert!(matches!(saved, Ok(SnapshotOutcome::Saved { .. })), "{saved:?}");

    hall.export(RECOVER).expect("exported");
    fails(hall.trap(NEW), At::Recover);
    let group = hall.begin_from(RECOVER, NEW);
    until("the replica to stop", || hall.host.replica(group.id()).is_err().then_some(()));

    assert_eq!(hall.host.info().machine_failures, 2);
    until("events", || (told.failed(APPLY) && told.failed(NEW)).then_some(()));
    let counts = hall.add_one((1..=GROUPS).filter(|&g| g != APPLY));
    assert_eq!(counts, vec![2; GROUPS as usize - 1]);
    hall.close();
}

#[test]
fn a_state_machine_that_returns_an_error_anywhere_reaches_no_other_group() {
    fails_anywhere_and_reaches_no_other_group::<Counter>(Trap::fails);
}

#[test]
fn a_state_machine_on_disk_that_returns_an_error_anywhere_reaches_no_other_group() {
    fails_anywhere_and_reaches_no_other_group::<OnDisk<Stored>>(Trap::fails);
}

#[test]
fn a_state_machine_that_panics_anywhere_reaches_no_other_group() {
    fails_anywhere_and_reaches_no_other_group::<Counter>(Trap::panics);
}

#[test]
fn a_concurrent_state_machine_that_panics_anywhere_reaches_no_other_group() {
    fails_anywhere_and_reaches_no_other_group::<Concurrent<Beside>>(Trap::panics);
}

#[test]
fn a_state_machine_on_disk_that_panics_anywhere_reaches_no_other_group() {
    fails_anywhere_and_reaches_no_other_group::<OnDisk<Stored>>(Trap::panics);
}
