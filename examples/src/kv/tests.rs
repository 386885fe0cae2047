//! The rules of a data group, on the in-memory state machine, and the recovery of the on-disk one.

#![allow(clippy::unwrap_used)]

use super::*;
use crate::slots::{SLOTS, slot};
use longboat::{DiskMachine, GroupId, Index, ReplicaId, SavePart, Split, StateMachine, StopSignal};

fn set(key: &'static str, value: &'static str, when: When) -> Command {
    Command::Set { key: key.into(), value: value.into(), when }
}

fn apply(kv: &mut Kv, command: Command) -> Output {
    kv.apply(Index(1), command).unwrap()
}

fn get(kv: &Kv, key: &'static str) -> Option<Bytes> {
    match kv.lookup(Query::Get(key.into())).unwrap() {
        Answer::Value(value) => value,
        other => unreachable!("a get is answered by {other:?}"),
    }
}

#[test]
fn set_keeps_to_its_condition() {
    let mut kv = Kv::default();
    assert_eq!(apply(&mut kv, set("k", "1", When::Present)), Output::NotSet);
    assert_eq!(get(&kv, "k"), None);
    assert_eq!(apply(&mut kv, set("k", "2", When::Absent)), Output::Set);
    assert_eq!(apply(&mut kv, set("k", "3", When::Absent)), Output::NotSet);
    assert_eq!(get(&kv, "k"), Some("2".into()));
    assert_eq!(apply(&mut kv, set("k", "4", When::Present)), Output::Set);
    assert_eq!(apply(&mut kv, set("k", "5", When::Always)), Output::Set);
    assert_eq!(get(&kv, "k"), Some("5".into()));
}

#[test]
fn incr_counts_from_zero_and_refuses_non_numbers() {
    let mut kv = Kv::default();
    let incr = || Command::Incr { key: "n".into(), by: 1 };
    assert_eq!(apply(&mut kv, incr()), Output::Number(1));
    assert_eq!(apply(&mut kv, incr()), Output::Number(2));
    assert_eq!(get(&kv, "n"), Some("2".into()));
    for no_number in ["", "x", "1.5", "9223372036854775807", "9223372036854775808"] {
        apply(&mut kv, set("n", no_number, When::Always));
        assert_eq!(apply(&mut kv, incr()), Output::NoNumber, "{no_number}");
        assert_eq!(get(&kv, "n"), Some(no_number.into()));
    }
}

#[test]
fn del_and_exists_and_count_agree() {
    let mut kv = Kv::default();
    apply(&mut kv, set("a", "1", When::Always));
    apply(&mut kv, set("b", "1", When::Always));
    assert_eq!(kv.lookup(Query::Count).unwrap(), Answer::Number(2));
    assert_eq!(apply(&mut kv, Command::Del { key: "a".into() }), Output::Number(1));
    assert_eq!(apply(&mut kv, Command::Del { key: "a".into() }), Output::Number(0));
    assert_eq!(kv.lookup(Query::Exists("a".into())).unwrap(), Answer::Number(0));
    assert_eq!(kv.lookup(Query::Exists("b".into())).unwrap(), Answer::Number(1));
    assert_eq!(kv.lookup(Query::Count).unwrap(), Answer::Number(1));
}

#[test]
fn a_recovered_map_equals_the_saved_one_and_replaces_all() {
    let mut kv = Kv::default();
    for (key, value) in [("a", "1"), ("", "empty key"), ("empty value", "")] {
        apply(&mut kv, set(key, value, When::Always));
    }
    let mut saved = Vec::new();
    kv.save(&mut saved).unwrap();
    let mut other = Kv::default();
    apply(&mut other, set("left over", "1", When::Always));
    other.recover(&mut &saved[..]).unwrap();
    assert_eq!(other, kv);
    for length in 0..saved.len() {
        assert!(other.recover(&mut &saved[..length]).is_err(), "{length} bytes");
        assert_eq!(other, kv, "a failed recovery changes nothing");
    }
}

#[test]
fn every_accepted_value_is_recovered() {
    let large = Bytes::from(vec![7; 15 << 20]);
    let mut kv = Kv::default();
    apply(&mut kv, Command::Set { key: large.clone(), value: "1".into(), when: When::Always });
    apply(&mut kv, Command::Set { key: "k".into(), value: large, when: When::Always });
    let mut saved = Vec::new();
    kv.save(&mut saved).unwrap();
    let mut other = Kv::default();
    other.recover(&mut &saved[..]).unwrap();
    assert!(other == kv);
}

#[test]
fn a_length_above_the_limit_is_refused_before_it_is_allocated() {
    let mut saved = 1_u64.to_le_bytes().to_vec();
    saved.extend_from_slice(&u32::MAX.to_le_bytes());
    saved.extend_from_slice(&0_u32.to_le_bytes());
    let error = Kv::default().recover(&mut &saved[..]).unwrap_err();
    assert!(error.to_string().contains("limit"), "{error}");
}

fn saved(kv: &Kv) -> Vec<u8> {
    let mut out = Vec::new();
    kv.save(&mut out).unwrap();
    out
}

fn recovered(mut bytes: &[u8]) -> Kv {
    let mut kv = Kv::default();
    kv.recover(&mut bytes).unwrap();
    kv
}

fn split_at(index: u64, operation: u64, slots: Range<u16>, at: u16) -> Split {
    Split::new(Index(index), GroupId(9), SplitPlan { operation, slots, at }.encode())
}

/// Returns the child.
fn split(parent: &mut Kv, split: &Split) -> Kv {
    parent.check_split(split).unwrap();
    let mut child = Vec::new();
    parent.save_split(split, &mut child).unwrap();
    parent.apply_split(split).unwrap();
    recovered(&child)
}

/// A group with `bar` in the lower half of the slots, and one with `foo` in the upper half.
fn halves() -> (Kv, Kv) {
    assert!(slot(b"bar") < 8192 && slot(b"foo") >= 8192);
    let mut parent = Kv::default();
    apply(&mut parent, set("bar", "1", When::Always));
    apply(&mut parent, set("foo", "2", When::Always));
    let child = split(&mut parent, &split_at(5, 3, 0..SLOTS, 8192));
    (parent, child)
}

#[test]
fn snapshots_keep_their_bytes() {
    let mut kv = Kv::default();
    apply(&mut kv, set("k", "vv", When::Always));
    assert_eq!(saved(&kv), b"\x01\0\0\0\0\0\0\0\x01\0\0\0\x02\0\0\0kvv", "release 0.1.0 reads this");

    let head = b"KVS2\xff\xff\xff\xff\0\0\0\0\0\0\0\0\0\0\0\0\x08\0\0\0\x01\0\x01\x05\x03\0\x80\x40";
    let bytes = [&head[..], b"\x03\0\0\0\x01\0\0\0bar1", &[0xff; 8]].concat();
    let (parent, _) = halves();
    assert_eq!((saved(&parent), recovered(&bytes)), (bytes.clone(), parent));
    (0..bytes.len())
        .for_each(|length| assert!(Kv::default().recover(&mut &bytes[..length]).is_err(), "{length} bytes"));
}

#[test]
fn after_a_split_each_group_refuses_the_keys_of_the_other() {
    let (parent, child) = halves();
    for (mut kv, own, other, slots) in [(parent, "bar", "foo", 0..8192), (child, "foo", "bar", 8192..SLOTS)] {
        let before = kv.clone();
        let both = [own, other].map(|key| Step::Write(set(key, "x", When::Always)));
        for command in
            [set(other, "x", When::Always), Command::Del { key: other.into() }, Command::Transaction(both.into())]
        {
            assert_eq!(apply(&mut kv, command), Output::Moved);
        }
        for query in [Query::Get(other.into()), Query::Exists(other.into()), Query::Count, Query::CountIn(0..SLOTS)] {
            assert_eq!(kv.lookup(query).unwrap(), Answer::Moved);
        }
        assert_eq!(kv, before);
        assert!(get(&kv, own).is_some());
        assert_eq!(kv.lookup(Query::CountIn(slots)).unwrap(), Answer::Number(1));
    }
}

#[test]
fn a_repeated_cancelled_or_misplaced_split_is_refused() {
    let (mut parent, _) = halves();
    apply(&mut parent, Command::Reshard { operation: 4, step: Reshard::Assign(0..8192) });
    for (operation, slots, at) in
        [(3, 0..SLOTS, 8192), (4, 0..8192, 9), (5, 0..SLOTS, 9), (5, 0..8192, 0), (5, 0..8192, 8192)]
    {
        assert!(parent.check_split(&split_at(7, operation, slots, at)).is_err());
    }
    assert!(parent.check_split(&Split::new(Index(7), GroupId(9), "text")).is_err());
    assert!(parent.check_split(&split_at(7, 5, 0..8192, 9)).is_ok());
}

#[test]
fn a_merge_shows_no_key_early_and_ignores_late_steps() {
    let (mut target, mut source) = halves();
    let step = |step| Command::Reshard { operation: 4, step };
    apply(&mut source, step(Reshard::Assign(0..0)));
    assert_eq!(source.lookup(Query::Get("foo".into())).unwrap(), Answer::Moved);
    let Answer::Page(pairs) = source.lookup(Query::Page(None)).unwrap() else { unreachable!() };
    let import = step(Reshard::Import(pairs));
    let activate = step(Reshard::Activate { source: 9, slots: 0..SLOTS, at: 8192, keys: 1 });

    apply(&mut target, import.clone());
    let mut target = recovered(&saved(&target));
    let Answer::Shard(progress) = target.lookup(Query::Describe).unwrap() else { unreachable!() };
    assert_eq!((progress.imported(), progress.keys()), (Some(&b"foo"[..]), 1));
    assert_eq!(target.lookup(Query::Get("foo".into())).unwrap(), Answer::Moved);
    for command in [import.clone(), activate.clone(), set("foo", "new", When::Present), import, activate] {
        apply(&mut target, command);
    }
    assert_eq!((get(&target, "foo"), target.lookup(Query::Count).unwrap()), (Some("new".into()), Answer::Number(2)));
}

#[test]
fn a_group_tells_which_past_commands_it_accepted_until_it_forgets() {
    let (mut parent, _) = halves();
    let accepted = |kv: &Kv, index| {
        let Answer::Shard(shard) = kv.lookup(Query::Describe).unwrap() else { unreachable!() };
        shard.ownership_at(Index(index)).map(|ownership| ownership.accepts(&set("foo", "", When::Always)))
    };
    assert_eq!([accepted(&parent, 4), accepted(&parent, 6)], [Some(true), Some(false)]);
    for operation in 10..100 {
        parent.apply(Index(operation), Command::Reshard { operation, step: Reshard::Assign(0..8192) }).unwrap();
    }
    assert_eq!([accepted(&parent, 4), accepted(&parent, 99)], [None, Some(false)]);
}

#[test]
fn on_disk_state_is_replaced_whole_and_deleted_per_replica() {
    let (dir, mut kv) = (tempfile::tempdir().unwrap(), Kv::default());
    for n in 0..40 {
        let value = vec![n; 50_000].into();
        apply(&mut kv, Command::Set { key: format!("{{foo}}{n}").into(), value, when: When::Always });
    }
    let mut bytes = Vec::new();
    kv.save_split(&split_at(5, 3, 0..SLOTS, 8192), &mut bytes).unwrap();
    let database = Database::new(dir.path().to_owned());
    let open = |replica| {
        let mut shard = database.shard(GroupId(9), ReplicaId(replica)).unwrap();
        let applied = shard.open(&StopSignal::default()).unwrap();
        (shard, applied)
    };
    let save = |shard: &mut DiskShard| {
        let (mut view, mut out) = (shard.prepare().unwrap(), Vec::new());
        while DiskShard::save_part(&mut view, &mut out).unwrap() == SavePart::More {}
        out
    };
    let (mut first, mut second) = (open(1).0, open(2).0);
    first.recover(&mut &bytes[..]).unwrap();
    assert!(first.recover(&mut &bytes[..bytes.len() / 2]).is_err());
    assert!(save(&mut open(1).0) == bytes, "an interrupted recovery leaves the old state");

    let small = saved(&halves().0);
    second.recover(&mut &bytes[..]).unwrap();
    first.recover(&mut &small[..]).unwrap();
    assert_eq!(save(&mut first), small);

    database.delete(GroupId(9), ReplicaId(1)).unwrap();
    assert_eq!(DiskShard::lookup(&open(1).0.reader(), Query::Page(None)).unwrap(), Answer::Page(Vec::new()));
    assert_eq!(open(2).1, Index(5));
    assert!(save(&mut second) == bytes);
}
