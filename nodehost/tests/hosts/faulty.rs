//! A state machine error or panic stops at most its own replica, among a thousand others.

use crate::many_groups::{GROUPS, ManyGroups, Summing};
use longboat::*;
use testkit::*;

/// The groups whose state machines fail, each in a different call.
const APPLY: u64 = 1;
const LOOKUP: u64 = 2;
const SAVE: u64 = 3;
const RECOVER: u64 = 4;
/// The group that starts from the export of `RECOVER`.
const NEW: u64 = GROUPS + 1;

/// `fails` makes a state machine call fail, either with an error or with a panic.
fn fails_anywhere_and_reaches_no_other_group<M: Summing>(fails: fn(&Probe, Call)) {
    let events = Events::default();
    let many = ManyGroups::<M>::open(Threads::Auto, |host| host.listeners = events.listeners());
    assert!(many.add_one(1..=GROUPS).into_iter().all(|count| count == 1));

    fails(many.probe(APPLY), Call::Apply);
    let group = many.group(APPLY);
    let error = group.propose(1, TIMEOUT).unwrap().wait().expect_err("it fails");
    assert!(matches!(error, RequestError::MachineFailed { .. }) && error.may_have_applied(), "{error}");
    wait_for("the replica to stop", || many.host.replica(group.id()).is_err());

    fails(many.probe(LOOKUP), Call::Lookup);
    let group = many.group(LOOKUP);
    let error = group.read((), TIMEOUT).unwrap().wait().expect_err("it fails");
    assert!(matches!(error, RequestError::LookupFailed(_)), "{error}");
    many.probe(LOOKUP).clear();
    assert_eq!(group.read((), TIMEOUT).unwrap().wait(), Ok(1));

    fails(many.probe(SAVE), Call::Save);
    let error = many.export(SAVE).expect_err("it fails");
    assert!(matches!(error, RequestError::Snapshot(_)), "{error}");
    many.probe(SAVE).clear();
    snapshot(&many.group(SAVE));

    many.export(RECOVER).expect("exported");
    fails(many.probe(NEW), Call::Recover);
    let group = many.begin_from(RECOVER, NEW);
    wait_for("the replica to stop", || many.host.replica(group.id()).is_err());

    assert_eq!(many.host.info().machine_failures, 2);
    let failed = |group| events.of(group).iter().any(|event| matches!(event, ReplicaEvent::MachineFailed { .. }));
    wait_for("events", || failed(APPLY) && failed(NEW));
    let counts = many.add_one((1..=GROUPS).filter(|&g| g != APPLY));
    assert_eq!(counts, vec![2; GROUPS as usize - 1]);
    many.close();
}

#[test]
fn a_state_machine_that_returns_an_error_anywhere_reaches_no_other_group() {
    fails_anywhere_and_reaches_no_other_group::<Sum>(Probe::fail);
}

#[test]
fn a_state_machine_on_disk_that_returns_an_error_anywhere_reaches_no_other_group() {
    fails_anywhere_and_reaches_no_other_group::<Filed<Sum>>(Probe::fail);
}

#[test]
fn a_state_machine_that_panics_anywhere_reaches_no_other_group() {
    fails_anywhere_and_reaches_no_other_group::<Sum>(Probe::panic);
}

#[test]
fn a_concurrent_state_machine_that_panics_anywhere_reaches_no_other_group() {
    fails_anywhere_and_reaches_no_other_group::<Viewed<Sum>>(Probe::panic);
}

#[test]
fn a_state_machine_on_disk_that_panics_anywhere_reaches_no_other_group() {
    fails_anywhere_and_reaches_no_other_group::<Filed<Sum>>(Probe::panic);
}
