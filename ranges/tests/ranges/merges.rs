//! Merges on request and by size, and what clients and operators see of them.

use crate::support::*;
use longboat::view::FindingKind;
use longboat::{GroupId, GroupState, RangeState};
use longboat_ranges::testing::MergeStep::*;
use longboat_ranges::{ErrorKind, Kv, KvCommand, Watch};
use std::collections::BTreeSet;
use std::time::Duration;
use testkit::{Hosts, TIMEOUT, assert_has, until, wait_for};

const SOON: Duration = Duration::from_millis(100);

#[test]
fn a_merge_keeps_every_row_and_deletes_its_source() {
    let mut hosts = start(3, |_| manual_store(SOON));
    let first = create::<Kv>(&hosts, "kv", 3);
    let rows = fill(&first, 0..30, 1_000);
    [10, 20].into_iter().for_each(|boundary| divide(&first, &key(boundary)));
    let (other, source) = (kv(&hosts[2]), range_of(&first, &key(10)).group);
    let (mut forward, mut backward) = (other.scan(..).page_rows(4), other.scan(..).page_rows(4).reverse());
    let read = [&mut forward, &mut backward].map(|scan| Vec::from_iter(scan.take(11).map(Result::unwrap)));

    (0..2).for_each(|_| first.merge_at(key(10)).wait().unwrap());
    assert_eq!(starts(&other), ["".to_owned(), key(20)]);
    wait_for("the deletion", || hosts.holders(source).is_empty());
    assert_eq!([read[0].clone(), collect(forward)].concat(), rows);
    assert!([read[1].clone(), collect(backward)].concat().iter().rev().eq(&rows));
    (1..=3).for_each(|id| hosts.restart(id));
    assert_eq!(collect(kv(&hosts[3]).scan(..)), rows);
    verify(&hosts, &kv(&hosts[3]));
}

#[test]
fn a_merge_that_cannot_happen_says_why_and_changes_nothing() {
    let hosts = start(1, |_| manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 1);
    let rows = fill(&kv, 0..5, 500_000);
    let refusal = |key: String| {
        let error = kv.merge_at(key).wait().unwrap_err();
        assert!(!error.may_have_applied, "{error}");
        error.kind
    };
    kv.split_at(key(4)).wait().unwrap();
    assert_eq!([refusal(key(4)), refusal(String::new())], [ErrorKind::Invalid; 2]);
    kv.release_boundary(key(4)).wait().unwrap();
    assert_eq!(refusal(key(4)), ErrorKind::TooLarge);
    // The rows of the next two ranges fit into one range, but not into a command of these hosts.
    divide(&kv, &key(1));
    assert_eq!(refusal(key(1)), ErrorKind::TooLarge);
    assert_eq!((starts(&kv).len(), collect(kv.scan(..)) == rows), (3, true));

    // The target grows after the driver has weighed it.
    kv.delete(key(1)).wait().unwrap();
    let merge = plan(&kv, &key(4));
    send(&merge, &kv, &[Reserve, Freeze]);
    fill(&kv, 1..4, 600_000);
    send(&merge, &kv, &[Commit, Thaw]);
    assert_eq!(send(&merge, &kv, &[FinishAbort]), Some(RangeState::Serving));
    assert_eq!(range_of(&kv, &key(4)).group, merge.source);
}

#[test]
fn emptied_ranges_merge_up_to_a_fixed_boundary_and_a_host_that_was_down_keeps_only_those() {
    let (mut hosts, stores) = start_in_memory(3, store().split_bytes(16 << 10).merge_delay(SOON));
    let kv = create::<Kv>(&hosts, "kv", 3);
    kv.split_at(key(50)).wait().unwrap();
    let rows = fill(&kv, 0..100, 1_000);
    wait_for("splits", || starts(&kv).len() >= 8);
    hosts.abort(3);
    kv.delete_span(key(1)..key(50)).wait().unwrap();
    (50..99).for_each(|number| assert!(kv.delete(key(number)).wait().unwrap()));
    wait_for("merges", || starts(&kv) == ["".to_owned(), key(50)]);
    let live = BTreeSet::from_iter(kv.list(..).wait().unwrap().iter().map(|range| range.group));
    let groups =
        |hosts: &Hosts, id: u64| BTreeSet::<GroupId>::from_iter(hosts[id].replicas().iter().map(|it| it.group));
    wait_for("deletions", || groups(&hosts, 1) == live);

    hosts.open(3);
    wait_for("the live ranges", || groups(&hosts, 3) == live && stores[3].bytes() < 10_000);
    verify(&hosts, &kv);
    assert_eq!(collect(kv.scan(..)), [rows[0].clone(), rows[99].clone()]);
}

#[test]
fn a_range_that_stays_frozen_is_a_finding_until_it_thaws() {
    let hosts = start(1, |_| manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 1);
    divide(&kv, "m");
    let merge = plan(&kv, "m");
    let findings = || {
        let mut findings = hosts[1].cluster().health(TIMEOUT).wait().unwrap().findings;
        findings.retain(|finding| matches!(finding.kind, FindingKind::RangePaused | FindingKind::KeyOwnership));
        Vec::from_iter(findings.into_iter().map(|finding| (finding.kind, finding.groups)))
    };
    send(&merge, &kv, &[Reserve, Freeze]);
    assert_eq!(findings(), [(FindingKind::RangePaused, vec![merge.source])]);
    let states = hosts[1].cluster().ranges(TIMEOUT).wait().unwrap().ranges.into_iter().map(|it| it.descriptor.state);
    assert_eq!(Vec::from_iter(states), [RangeState::Merging, RangeState::Frozen]);
    until("a refusal", || {
        kv.with_timeout(SOON).get("x").wait().unwrap_err().detail.contains("is merging").then_some(())
    });
    kv.put("a", "the target serves").wait().unwrap();

    let waiting = kv.put("x", "1");
    send(&merge, &kv, &[Abort, Thaw, FinishAbort]);
    waiting.wait().unwrap();
    assert_eq!(findings(), []);
    let merge = plan(&kv, "m");
    send(&merge, &kv, &[Reserve, Freeze]);
    for step in [Commit, Retire, FinishCommit] {
        send(&merge, &kv, &[step]);
        assert_eq!(findings(), [], "{step:?}");
    }
}

fn next_value(watch: &mut Watch<Kv>) -> String {
    match watch.next_timeout(TIMEOUT).unwrap().unwrap().command {
        Some(KvCommand::Put { value, .. }) => String::from_utf8(value).unwrap(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_watch_has_each_change_once_and_in_order_across_merges() {
    let hosts = start(3, |_| manual_store(SOON));
    let kv = create::<Kv>(&hosts, "kv", 3);
    let put = |value: &str| kv.put("p", value).wait().unwrap();
    let mut watch = kv.watch("w", "b".."x").wait().unwrap();
    for end in ["b", "x"] {
        assert_has(&kv.merge_at(end).wait().unwrap_err().to_string(), "ends there");
    }
    put("1");
    divide(&kv, "m");
    put("2");
    let source = range_of(&kv, "p").group;
    assert_eq!([(); 2].map(|()| next_value(&mut watch)), ["1", "2"]);
    assert_eq!(kv.with_timeout(SOON).merge_at("m").wait().unwrap_err().kind, ErrorKind::Timeout);
    watch.ack().wait().unwrap();
    kv.merge_at("m").wait().unwrap();
    wait_for("the deletion", || hosts.holders(source).is_empty());
    put("3");
    assert_eq!(next_value(&mut watch), "3");
    watch.ack().wait().unwrap();

    // A child merges back and is deleted before the consumer has seen its split.
    drop(watch);
    divide(&kv, "m");
    let source = range_of(&kv, "p").group;
    kv.merge_at("m").wait().unwrap();
    wait_for("the deletion", || hosts.holders(source).is_empty());
    put("4");
    divide(&kv, "m");
    put("5");
    let mut watch = kv.watch("w", "b".."x").wait().unwrap();
    assert_eq!([(); 2].map(|()| next_value(&mut watch)), ["4", "5"]);
    assert_eq!(watch.next_timeout(5 * SOON), None);
    watch.ack().wait().unwrap();

    kv.unwatch("w", "b".."x").wait().unwrap();
    ["b", "m", "x"].into_iter().for_each(|boundary| kv.merge_at(boundary).wait().unwrap());
    assert_eq!(starts(&kv), [""]);
}

#[test]
fn a_watch_that_begins_during_a_merge_has_only_its_span() {
    let hosts = start(1, |_| manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 1);
    divide(&kv, "m");
    let merge = plan(&kv, "m");
    send(&merge, &kv, &[Reserve, Freeze]);
    let (mut left, right) = (kv.watch("left", .."m").wait().unwrap(), kv.watch("right", "m"..));
    send(&merge, &kv, &[Commit, Retire, FinishCommit]);
    let mut right = right.wait().unwrap();
    [("x", "right"), ("a", "left")].into_iter().for_each(|(key, value)| kv.put(key, value).wait().unwrap());
    assert_eq!([next_value(&mut left), next_value(&mut right)], ["left", "right"]);
    let outside = range_of(&kv, "x").group;
    wait_for("only its own cursor", || hosts[1].cursors(outside, TIMEOUT).wait().unwrap().len() == 1);
}

#[test]
fn lineage_cursors_and_the_catalog_level_off() {
    let mut hosts = start(1, |_| manual_store(SOON));
    let first = create::<Kv>(&hosts, "kv", 1);
    let (root, mut watch, mut child) =
        (range_of(&first, "").group, first.watch("w", ..).wait().unwrap(), GroupId::ZERO);
    for round in 0..70 {
        divide(&first, "m");
        child = range_of(&first, "m").group;
        first.put("x", round.to_string()).wait().unwrap();
        assert_eq!(next_value(&mut watch), round.to_string());
        watch.ack().wait().unwrap();
        first.merge_at("m").wait().unwrap();
    }
    // A split that has failed may keep its ID reserved.
    let records = |hosts: &Hosts| {
        let catalog = hosts[1].cluster().catalog(TIMEOUT).wait().unwrap();
        catalog.groups.values().filter(|record| record.state != GroupState::Reserved).count()
    };
    wait_for("the deletions", || records(&hosts) == 1);
    for group in [root, hosts[1].cluster().record().unwrap().group] {
        testkit::snapshot(&hosts[1].replica(group).unwrap());
    }

    hosts.restart(1);
    assert_eq!(hosts[1].cursors(root, TIMEOUT).wait().unwrap()[0].children.len(), 64);
    assert_eq!(hosts[1].replica(root).unwrap().children().len(), 64);
    assert_eq!(records(&hosts), 1);
    let reused = hosts[1].cluster().split_group(root, child, "ranges.kv", b"m", TIMEOUT).wait().unwrap_err();
    assert_has(&reused.to_string(), "is already used");
    assert!(hosts[1].cluster().group_record(child, TIMEOUT).wait().unwrap().unwrap().is_deleted());
}

#[test]
#[ignore = "splits and merges 4,110 times"]
fn a_key_is_found_behind_thousands_of_retired_ranges() {
    const RETIRED: usize = 4_110;
    let hosts = start(1, |_| manual_store(NEVER));
    let first = create::<Kv>(&hosts, "kv", 1);
    first.put(key(RETIRED), "kept").wait().unwrap();
    let for_level = |power: u32, call: &dyn Fn(String) -> longboat_ranges::Call<()>| {
        for keys in Vec::from_iter((1 << power..=RETIRED).step_by(2 << power).map(key)).chunks(32) {
            Vec::from_iter(keys.iter().cloned().map(call)).into_iter().for_each(|call| call.wait().unwrap());
        }
    };
    (0..13).rev().for_each(|power| for_level(power, &|key| first.split_at(key)));
    (0..13).for_each(|power| for_level(power, &|key| first.release_boundary(key)));
    (0..13).for_each(|power| for_level(power, &|key| first.merge_at(key)));
    assert_eq!(kv(&hosts[1]).get(key(RETIRED)).wait().unwrap(), Some("kept".into()));
}
