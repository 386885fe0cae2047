//! The steps of merges, interleaved with each other and with splits, moves, retries and reads.

use crate::merge_remedies::await_catalog_voters;
use crate::support::*;
use longboat::RangeState::{Frozen, Merging, Retired, Serving};
use longboat_ranges::Kv;
use longboat_ranges::testing::ManualMerge;
use longboat_ranges::testing::MergeStep::*;
use std::time::Duration;
use testkit::{Hosts, TIMEOUT, until, wait_for};

#[test]
fn the_first_decision_wins_and_late_steps_change_nothing() {
    let hosts = start(1, |_| manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 1);
    divide(&kv, "m");
    kv.put("x", "old").wait().unwrap();

    // Freeze arrives after Thaw.
    let unfrozen = plan(&kv, "m");
    send(&unfrozen, &kv, &[Reserve, Abort, Thaw, FinishAbort]);
    assert_eq!(send(&unfrozen, &kv, &[Freeze]), Some(Serving));
    assert_eq!(send(&unfrozen, &kv, &[Reserve]), Some(Serving));

    // One driver aborts, and the other commits.
    let aborted = plan(&kv, "m");
    send(&aborted, &kv, &[Reserve, Freeze, Abort, Commit]);
    assert_eq!(send(&aborted, &kv, &[FinishCommit]), Some(Merging));
    send(&aborted, &kv, &[Thaw, FinishAbort]);
    kv.put("x", "new").wait().unwrap();

    // The steps of the aborted merge arrive during a later merge.
    let merge = plan(&kv, "m");
    send(&merge, &kv, &[Reserve, Freeze]);
    send(&aborted, &kv, &[Commit, Abort]);
    assert_eq!(send(&aborted, &kv, &[Thaw, Retire]), Some(Frozen));
    send(&merge, &kv, &[Commit, Abort]);
    assert_eq!(send(&merge, &kv, &[FinishAbort]), Some(Merging));
    assert_eq!(send(&merge, &kv, &[Retire, FinishCommit]), Some(Serving));
    assert_eq!((starts(&kv).len(), kv.get("x").wait().unwrap()), (1, Some("new".into())));
}

#[test]
fn of_three_neighbours_the_middle_one_takes_part_in_one_merge() {
    let hosts = start(3, |_| manual_store(NEVER));
    let first = create::<Kv>(&hosts, "kv", 3);
    let rows = fill(&first, 0..10, 10);
    (1..10).for_each(|boundary| divide(&first, &key(boundary)));
    let (left, right) = (plan(&first, &key(1)), plan(&first, &key(2)));
    send(&right, &first, &[Reserve]);
    assert_eq!(send(&left, &first, &[Reserve, Freeze]), Some(Merging));
    send(&left, &first, &[Abort, Thaw, FinishAbort]);
    send(&right, &first, &[Freeze, Commit, Retire, FinishCommit]);

    // Two drivers for every boundary, all at once.
    let handles = [2, 3].map(|id| kv(&hosts[id]));
    let calls = Vec::from_iter((1..10).flat_map(|boundary| handles.each_ref().map(|kv| kv.merge_at(key(boundary)))));
    calls.into_iter().for_each(|call| call.wait().unwrap());
    assert_eq!((at_rest(&hosts[1], Retired).len(), collect(first.scan(..))), (1, rows));
    verify(&hosts, &first);
}

#[test]
fn a_split_or_a_fixed_boundary_stops_a_planned_merge() {
    let hosts = start(1, |_| manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 1);
    divide(&kv, "m");
    for (boundary, step) in [("f", Reserve), ("s", Freeze), ("m", Freeze)] {
        let merge = plan(&kv, "m");
        kv.split_at(boundary).wait().unwrap();
        assert_eq!(send(&merge, &kv, &[step]), Some(Serving), "{boundary}");
    }
}

#[test]
fn the_leaders_end_a_merge_that_its_driver_has_left_at_any_step() {
    let hosts = start(3, |_| manual_store(Duration::from_millis(100)));
    let kv = create::<Kv>(&hosts, "kv", 3);
    let left = [&[Reserve][..], &[Reserve, Freeze], &[Reserve, Freeze, Commit], &[Reserve, Freeze, Abort]];
    let rows = fill(&kv, 0..2 * left.len(), 10);
    (1..2 * left.len()).for_each(|boundary| divide(&kv, &key(boundary)));
    for (pair, steps) in left.into_iter().enumerate() {
        send(&ManualMerge::plan(&kv, &key(2 * pair + 1), Duration::from_secs(1)).wait().unwrap(), &kv, steps);
    }
    at_rest(&hosts[1], Serving);
    assert_eq!(collect(kv.scan(..)), rows);
}

#[test]
fn a_lagging_target_replays_its_commit_beside_a_later_child() {
    let (mut hosts, stores) = start_in_memory(3, manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 3);
    divide(&kv, "m");
    kv.put("x", "in the source").wait().unwrap();
    verify(&hosts, &kv);
    hosts[3].stop_replica(range_of(&kv, "").group).unwrap();
    kv.merge_at("m").wait().unwrap();
    kv.put("x", "in the target").wait().unwrap();
    kv.split_at("m").wait().unwrap();
    kv.put("x", "in the child").wait().unwrap();
    let child = range_of(&kv, "x").group;
    wait_for("the child", || hosts[3].replicas().iter().any(|it| it.group == child && !it.applied.is_zero()));

    hosts.abort(3);
    stores[3].lose_power(|unsynced| unsynced / 2);
    hosts.open(3);
    verify(&hosts, &kv);
    assert_eq!(crate::support::kv(&hosts[3]).get("x").wait().unwrap(), Some("in the child".into()));
}

#[test]
fn both_ranges_move_between_all_steps() {
    let (hosts, _) = start_in_memory(2, manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 1);
    let rows = fill(&kv, 0..4, 100);
    divide(&kv, &key(2));
    let merge = plan(&kv, &key(2));
    for (step, (from, to)) in
        [Reserve, Freeze, Commit, Retire, FinishCommit].into_iter().zip([(1, 2), (2, 1)].into_iter().cycle())
    {
        send(&merge, &kv, &[step]);
        [merge.target, merge.source].into_iter().for_each(|group| move_replica(&hosts[1], group, from, to));
    }
    assert_eq!((at_rest(&hosts[1], Retired), collect(kv.scan(..))), (vec![merge.target], rows));
}

#[test]
fn neither_a_lease_nor_a_bound_lets_a_frozen_range_answer() {
    let hosts = Hosts::start(3, |setup| {
        setup.builder(|builder| {
            builder.extension(manual_store(NEVER)).read_leases(Duration::from_millis(500), |_| true)
        });
    });
    let writer = create::<Kv>(&hosts, "kv", 3);
    divide(&writer, "m");
    writer.put("x", "old").wait().unwrap();
    let bound = Duration::from_millis(20);
    let readers = Vec::from_iter(hosts.iter().flat_map(|host| [kv(host), kv(host).with_staleness(bound)]));
    let merge = plan(&writer, "m");
    readers.iter().for_each(|reader| drop(reader.get("x").wait().unwrap()));
    send(&merge, &writer, &[Reserve, Freeze, Commit]);
    writer.put("x", "new").wait().unwrap();
    std::thread::sleep(bound);
    readers.iter().for_each(|reader| assert_eq!(reader.get("x").wait().unwrap(), Some("new".into())));
}

#[test]
fn a_retry_gets_its_output_from_the_merged_range() {
    let hosts = Hosts::in_memory(2, |setup| {
        if setup.id == 1 {
            install(setup, manual_store(NEVER).space::<Lists>("lists"));
        }
    });
    hosts.connected();
    let (local, remote) = (create::<Lists>(&hosts, "lists", 1), handle::<Lists>(&hosts[2], "lists"));
    divide(&local, "m");
    let merge = plan(&local, "m");
    assert_eq!(remote.write(("x".into(), 1)).wait().unwrap(), 1);
    hosts.network().intercept(|from, _, _| from == 1);
    let applied = remote.write(("x".into(), 2));
    wait_for("the command", || local.read("x".into()).wait().unwrap() == [1, 2]);
    send(&merge, &local, &[Reserve, Freeze]);
    let refused = remote.write(("x".into(), 4));
    send(&merge, &local, &[Commit, Retire, FinishCommit]);
    assert_eq!(local.write(("x".into(), 3)).wait().unwrap(), 3);
    hosts.network().intercept(|_, _, _| false);
    assert_eq!([applied.wait().unwrap(), refused.wait().unwrap()], [2, 4]);
    assert_eq!(remote.read("x".into()).wait().unwrap(), [1, 2, 3, 4]);
}

#[test]
fn a_merge_does_not_finish_without_a_source_whose_host_is_not_discovered() {
    let mut hosts = Hosts::start(3, |setup| {
        setup.options.discovery.gossip = false;
        install(setup, manual_store(NEVER));
    });
    hosts.connected();
    let first = create::<Kv>(&hosts, "kv", 1);
    await_catalog_voters(&hosts);
    let far = hosts.add_host();
    hosts.connected();
    divide(&first, "m");
    // This waits for the new host's registration.
    await_catalog_voters(&hosts);
    move_replica(&hosts[1], range_of(&first, "m").group, 1, far);
    let merge = plan(&first, "m");
    send(&merge, &first, &[Reserve, Freeze, Commit]);
    (1..=far).for_each(|id| hosts.abort(id));
    (1..far).for_each(|id| hosts.open(id));

    let kv = kv(&hosts[1]);
    kv.put("x", "new").wait().unwrap();
    assert!(merge.conclude(&kv.with_timeout(Duration::from_secs(5))).wait().is_err());
    hosts.open(far);
    until("the end of the merge", || merge.conclude(&kv).wait().ok());
    assert_eq!(at_rest(&hosts[1], Retired), [merge.target]);
}

#[test]
fn a_merge_whose_source_all_hosts_deny_finishes_once_that_is_deleted() {
    let mut hosts = start(3, |_| manual_store(NEVER));
    hosts.connected();
    let kv = create::<Kv>(&hosts, "kv", 1);
    await_catalog_voters(&hosts);
    kv.put("x", "moved").wait().unwrap();
    divide(&kv, "m");
    move_replica(&hosts[1], range_of(&kv, "m").group, 1, 3);
    let merge = plan(&kv, "m");
    send(&merge, &kv, &[Reserve, Freeze, Commit]);
    hosts.wipe(3);
    hosts.open(3);
    hosts.connected();

    until("a refusal that names the remedy", || {
        merge.conclude(&kv).wait().unwrap_err().detail.contains("delete-group").then_some(())
    });
    until("the deletion", || hosts[1].cluster().delete_group(merge.source, TIMEOUT).wait().ok());
    until("the end of the merge", || merge.conclude(&kv).wait().ok());
    assert_eq!(at_rest(&hosts[1], Serving), [merge.target]);
    assert_eq!(kv.get("x").wait().unwrap(), Some("moved".into()));
}
