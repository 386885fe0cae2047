//! The encodings of a lineage and of a deleted group's remains.

use super::*;
use crate::cursor::check_tables;
use longboat_raft::{History, ReplicaId, StoreId};

/// The encoded lineage of a child of group 7, with two children of its own and an empty session table. Never regenerate
/// it.
const FIXTURE: &[u8] = include_bytes!("../../corpus/cursors/version-3");
/// The encoded remains of a deleted group with the children 8 and 300, whose cursor `a` had acknowledged its whole log
/// of 10 entries. Never regenerate it.
const REMAINS: &[u8] = include_bytes!("../../corpus/cursors/remains");
const NO_SESSIONS: &[u8] = b"\x01\0\0\0\0\0\0\0";

#[test]
fn the_fixture_is_read_and_written_unchanged() {
    let mut lineage = Lineage::default().of_child(GroupId(7), Index(5), 0);
    [(300, 20), (8, 10), (300, 20)].into_iter().for_each(|(child, index)| lineage.add(GroupId(child), Index(index), 0));
    assert_eq!(lineage.prepend_to(NO_SESSIONS.to_vec()), FIXTURE);
    assert_eq!(Lineage::split_off(FIXTURE).expect("valid"), (lineage, NO_SESSIONS));
    assert_eq!(check_tables(FIXTURE).expect("valid"), 0);
}

#[test]
fn a_lease_setting_is_read_and_written_unchanged() {
    const FIXTURE: &[u8] = include_bytes!("../../corpus/cursors/version-4");
    let mut lineage = Lineage::default();
    lineage.set_lease_nanos(500_000_000);
    assert_eq!(lineage.prepend_to(Vec::new()), FIXTURE);
    assert_eq!(Lineage::split_off(FIXTURE).expect("valid").0, lineage);
    (1..FIXTURE.len()).for_each(|at| assert!(check_tables(&FIXTURE[..at]).is_err(), "{at} bytes"));
    lineage.set_lease_nanos(0);
    assert!(lineage.is_empty());
}

#[test]
fn nonces_and_ancestors_are_stored() {
    let mut lineage = Lineage::default().of_child(GroupId(6), Index(2), 0).of_child(GroupId(7), Index(5), 76);
    assert!(lineage.ancestors().map(|link| link.parent.0).eq([7, 6]));
    lineage.forget_prior_splits();
    lineage.add(GroupId(8), Index(10), 77);
    lineage.add(GroupId(300), Index(20), 78);
    let section = lineage.prepend_to(NO_SESSIONS.to_vec());
    assert!(section.starts_with(&NONCE_VERSION) && check_tables(&section).is_ok());
    assert_eq!(Lineage::split_off(&section).expect("valid"), (lineage, NO_SESSIONS));
}

#[test]
fn prior_splits_are_inherited_and_stored() {
    const FIXTURE: &[u8] = include_bytes!("../../corpus/cursors/version-9");
    let mut parent = Lineage::default().of_child(GroupId(6), Index(2), 71);
    for (child, index, nonce) in [(8, 3, 72), (9, 5, 73), (10, 6, 74)] {
        parent.add(GroupId(child), Index(index), nonce);
    }
    let lineage = parent.of_child(GroupId(7), Index(5), 73);
    assert_eq!(lineage.prior_splits(), [71, 72, 73]);
    assert_eq!(lineage.prepend_to(Vec::new()), FIXTURE);
    assert_eq!(Lineage::split_off(FIXTURE).expect("valid").0, lineage);
    (1..FIXTURE.len()).for_each(|at| assert!(check_tables(&FIXTURE[..at]).is_err(), "{at} bytes"));

    (100..1000).for_each(|nonce| parent.add(GroupId(nonce.into()), Index(nonce.into()), nonce));
    assert_eq!(parent.of_child(GroupId(7), Index(1000), 1000).prior_splits(), Vec::from_iter(745..=1000));
}

#[test]
fn a_truncated_unordered_or_nested_lineage_is_invalid() {
    let end = FIXTURE.len() - NO_SESSIONS.len();
    (VERSION.len()..end).for_each(|at| assert!(check_tables(&FIXTURE[..at]).is_err(), "{at} bytes"));
    let mut unordered = FIXTURE.to_vec();
    unordered[end - 8] = 10;
    assert!(check_tables(&unordered).is_err());
    assert!(check_tables(&[&FIXTURE[..end], FIXTURE].concat()).is_err());
}

#[test]
fn a_refused_split_leaves_no_trace() {
    let mut lineage = Lineage::default();
    lineage.add(GroupId(8), Index(10), 0);
    lineage.remove(Index(10));
    assert_eq!(lineage.prepend_to(NO_SESSIONS.to_vec()), NO_SESSIONS);
}

#[test]
fn the_remains_fixture_is_read_and_written_unchanged() {
    let remains = Remains::decode(REMAINS).expect("valid");
    assert_eq!(Vec::from_iter(remains.children()), [GroupId(8), GroupId(300)]);
    assert!(remains.is_consumed("a") && !remains.is_consumed("b"));
    assert_eq!(remains.to_bytes(), REMAINS);
}

#[test]
fn the_stores_of_the_members_are_read_and_written_unchanged() {
    const STORES: &[u8] = b"\x29\x01\x00\x00\x00\x00\x00\x00\x00\x32\x0b\x08\x02\x11\xb1\x07\xa2\x3f\x50\xc8\xd8\xb5";
    let on = |store| MemberStores::new(History(1), [(ReplicaId(2), StoreId(store))]);
    assert_eq!(on(6).to_bytes(), STORES);
    let stored = [REMAINS, STORES].concat();
    assert!(!on(6).contradict(&stored) && on(7).contradict(&stored));
    assert!(Remains::decode(&stored) == Remains::decode(REMAINS));
}
