//! How backups, restores, reports and clients handle ranges that are lost, or that lag, after a merge.

use crate::merge_recovery::{
    back_up_available, catch_up, has_complete_backup, lose_hosts_2_and_3, merge_and_forget, recover, with_sources_apart,
};
use crate::support::*;
use longboat::view::FindingKind;
use longboat::{BackupOptions, GroupId};
use longboat::{GroupState, HostId, OnlineRestoreError, RangeState, RecoverOptions, ReplicaId};
use longboat_ranges::testing::MergeStep::*;
use longboat_ranges::{Kv, Ranges, Row};
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;
use testkit::{Hosts, TIMEOUT, restore_with_deleted, temp_dir, until, wait_for};

const SOON: Duration = Duration::from_millis(50);
const BRIEF: Duration = Duration::from_millis(300);

fn delete_range(hosts: &Hosts, kv: &Ranges<Kv>, key: &str) {
    hosts[1].cluster().delete_group(range_of(kv, key).group, TIMEOUT).wait().unwrap();
}

fn rows<const N: usize>(rows: [(&str, &str); N]) -> Vec<Row> {
    rows.map(|(key, value)| (key.into(), value.into())).into()
}

/// Waits until the catalog knows every host and can survive the loss of any host. Returns the catalog's group.
pub(crate) fn await_catalog_voters(hosts: &Hosts) -> GroupId {
    let catalog = hosts[1].cluster().record().unwrap().group;
    wait_for("three voters", || hosts[1].replica(catalog).is_ok_and(|it| it.membership().voters.len() >= 3));
    // Until all hosts are registered, a host that is down could hide a group from a backup.
    wait_for("the registrations", || {
        let known = hosts[1].cluster().catalog(TIMEOUT).wait().unwrap().summary.hosts;
        known.len() == hosts.ids().len() && known.values().all(|host| !host.store.is_zero())
    });
    catalog
}

/// Backs the cluster up, gives up all hosts, and returns the rows of a restore on a new host.
fn move_to_a_new_host(hosts: &mut Hosts) -> Vec<Row> {
    let dir = temp_dir();
    back_up_whole(hosts, dir.path());
    let id = hosts.add_closed();
    hosts.found_from(&[id], &dir);
    collect(kv(&hosts[id]).scan(..))
}

#[test]
fn a_backup_after_an_online_restore_across_a_merge_can_be_restored() {
    let (mut hosts, dir) = (start(1, |_| manual_store(SOON)), temp_dir());
    let kv = create::<Kv>(&hosts, "kv", 1);
    divide(&kv, "m");
    kv.put("a", "1").wait().unwrap();
    back_up_whole(&hosts, dir.path());
    merge_and_forget(&hosts, 1, "m");
    // The split gets a higher index than the restored parent has.
    (0..30).for_each(|_| kv.put("x", "2").wait().unwrap());
    divide(&kv, "m");
    delete_range(&hosts, &kv, "a");
    let _ = restore_with_deleted(&hosts[1], dir.path()).unwrap();
    kv.put("a", "3").wait().unwrap();
    assert_eq!(move_to_a_new_host(&mut hosts), rows([("a", "3"), ("x", "2")]));
}

#[test]
fn a_backup_after_a_survivor_has_yielded_can_be_restored() {
    let mut hosts = start(3, |_| manual_store(NEVER));
    let first = create::<Kv>(&hosts, "kv", 3);
    first.put("a", "old").wait().unwrap();
    verify(&hosts, &first);
    stop(&hosts, range_of(&first, "").group);
    let via = kv(&hosts[2]);
    (0..30).for_each(|_| via.put("x", "new").wait().unwrap());
    divide(&via, "m");
    catch_up(&hosts, range_of(&via, "x").group);
    lose_hosts_2_and_3(&mut hosts);
    recover(&hosts);
    kv(&hosts[1]).get("a").wait().unwrap();
    assert_eq!(move_to_a_new_host(&mut hosts), rows([("a", "old"), ("x", "new")]));
}

#[test]
fn a_restored_range_yields_to_one_that_has_split_off_since_unless_that_would_leave_a_gap() {
    let (hosts, dir) = (start(1, |_| manual_store(SOON)), temp_dir());
    let kv = create::<Kv>(&hosts, "kv", 1);
    divide(&kv, "m");
    ["a", "p", "x"].into_iter().for_each(|key| kv.put(key, "old").wait().unwrap());
    back_up_whole(&hosts, dir.path());
    merge_and_forget(&hosts, 1, "m");
    ["t", "y"].into_iter().for_each(|boundary| divide(&kv, boundary));
    kv.put("x", "new").wait().unwrap();
    let restore = || restore_with_deleted(&hosts[1], dir.path());
    delete_range(&hosts, &kv, "a");
    let _ = restore().unwrap();
    assert_eq!(collect(kv.scan(..)), rows([("a", "old"), ("p", "old"), ("x", "new")]));

    ["p", "z"].into_iter().for_each(|key| delete_range(&hosts, &kv, key));
    let refused = restore();
    assert!(matches!(refused, Err(OnlineRestoreError::KeysOwned { .. })), "{refused:?}");
}

#[test]
fn a_retired_range_without_a_quorum_stops_neither_a_write_nor_a_backup_nor_a_restore() {
    let (mut hosts, dir) = (with_sources_apart(&["m"]), temp_dir());
    let (first, stale) = (kv(&hosts[1]), kv(&hosts[2]));
    first.put("x", "1").wait().unwrap();
    back_up_whole(&hosts, dir.path());
    stale.put("m", "in the source").wait().unwrap();
    first.merge_at("m").wait().unwrap();
    let source = hosts[4].replicas()[0].group;
    hosts[4].stop_replica(source).unwrap();
    wait_for("the stop", || hosts[4].replica(source).is_err());
    stale.put("m", "new").wait().unwrap();
    wait_for("a complete backup", || back_up_available(&hosts, temp_dir().path(), BRIEF).is_complete());
    wait_for("a backup of one moment", || has_complete_backup(&hosts, BRIEF));

    hosts.abort(4);
    let _ = run_recovery(&hosts[1], RecoverOptions::new([HostId(4)])).unwrap();
    delete_range(&hosts, &first, "x");
    let _ = restore_with_deleted(&hosts[1], dir.path()).unwrap();
    assert_eq!(collect(first.scan(..)), rows([("m", "new"), ("x", "1")]));
}

#[test]
fn a_backup_is_complete_while_a_returning_host_has_merged_ranges() {
    let (mut hosts, _stores) = start_in_memory(3, manual_store(SOON));
    let first = create::<Kv>(&hosts, "kv", 3);
    ["m", "t"].into_iter().for_each(|boundary| divide(&first, boundary));
    verify(&hosts, &first);
    hosts.abort(3);
    ["m", "t"].into_iter().for_each(|boundary| merge_and_forget(&hosts, 1, boundary));
    hosts.open(3);
    let skipped = back_up_available(&hosts, temp_dir().path(), TIMEOUT / 8).skipped;
    assert!(skipped.iter().all(|it| it.group == range_of(&first, "").group), "{skipped:?}");
}

#[test]
fn keys_that_only_a_retired_range_has_are_a_fault_of_the_range_map() {
    let hosts = start(1, |_| manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 1);
    divide(&kv, "m");
    kv.merge_at("m").wait().unwrap();
    divide(&kv, "m");
    delete_range(&hosts, &kv, "x");
    wait_for("the fault", || hosts[1].cluster().ranges(TIMEOUT).wait().unwrap().faults.len() == 1);
}

#[test]
fn a_retired_range_is_no_finding_while_a_frozen_one_has_its_keys() {
    let hosts = start(1, |_| manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 1);
    divide(&kv, "m");
    kv.merge_at("m").wait().unwrap();
    divide(&kv, "m");
    let merge = plan(&kv, "m");
    send(&merge, &kv, &[Reserve, Freeze]);
    let findings = hosts[1].cluster().health(TIMEOUT).wait().unwrap().findings.into_iter();
    let paused = findings.filter(|it| it.kind == FindingKind::RangePaused).flat_map(|it| it.groups);
    assert_eq!(Vec::from_iter(paused), [merge.source]);
}

#[test]
fn a_watch_that_began_during_a_merge_leaves_no_cursor_on_a_grandchild_beyond_its_span() {
    let hosts = start(1, |_| manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 1);
    divide(&kv, "m");
    let merge = plan(&kv, "m");
    send(&merge, &kv, &[Reserve, Freeze]);
    let mut watch = kv.watch("w", .."m").wait().unwrap();
    send(&merge, &kv, &[Commit, Retire, FinishCommit]);
    ["m", "t"].into_iter().for_each(|boundary| divide(&kv, boundary));
    kv.put("a", "1").wait().unwrap();
    watch.next_timeout(TIMEOUT).unwrap().unwrap();
    let cursors = |key| hosts[1].cursors(range_of(&kv, key).group, TIMEOUT).wait().unwrap().len();
    wait_for("the deletion of the cursors", || cursors("m") == 0);
    assert_eq!(["a", "t"].map(cursors), [1, 0]);
}

#[test]
fn unwatch_removes_a_watch_that_began_during_a_merge() {
    let hosts = start(1, |_| manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 1);
    divide(&kv, "m");
    let merge = plan(&kv, "m");
    send(&merge, &kv, &[Reserve, Freeze]);
    drop(kv.watch("w", .."m").wait().unwrap());
    send(&merge, &kv, &[Commit, Retire, FinishCommit]);
    drop(kv.watch("w", .."m").wait().unwrap());
    divide(&kv, "t");
    kv.unwatch("w", .."m").wait().unwrap();
    ["m", "t"].into_iter().for_each(|boundary| kv.merge_at(boundary).wait().unwrap());
}

#[test]
fn a_recovery_names_no_owner_for_the_keys_of_a_gone_range() {
    let (mut hosts, _stores) = start_in_memory(3, manual_store(NEVER));
    let first = create::<Kv>(&hosts, "kv", 3);
    verify(&hosts, &first);
    stop(&hosts, range_of(&first, "").group);
    let via = kv(&hosts[2]);
    ["m", "f"].into_iter().for_each(|boundary| divide(&via, boundary));
    let (kept, gone) = (range_of(&via, "g").group, range_of(&via, "x").group);
    catch_up(&hosts, gone);
    until("a removal", || hosts[2].cluster().remove_replica(gone, ReplicaId(1), None, TIMEOUT).wait().ok());
    wait_for("the removal", || !hosts[1].has_replica(gone));
    [kept, hosts[1].cluster().record().unwrap().group].into_iter().for_each(|group| catch_up(&hosts, group));
    lose_hosts_2_and_3(&mut hosts);
    let report = run_recovery(&hosts[1], RecoverOptions::new([2, 3].map(HostId))).unwrap();
    let mut reasons = report.groups.iter().flat_map(|it| &it.reason);
    assert!(reasons.all(|reason| !reason.contains("owns its keys again")), "{report:?}");
}

/// If the write entered the retired range's log, it could race with the deletion of that range's group.
#[test]
fn a_write_through_an_old_route_stays_out_of_the_log_of_a_retired_range_on_another_host() {
    let hosts = with_sources_apart(&["m"]);
    let stale = [(); 3].map(|()| kv(&hosts[2]));
    stale.iter().for_each(|kv| kv.put("m", "in the source").wait().unwrap());
    let source = range_of(&stale[0], "m").group;
    kv(&hosts[1]).merge_at("m").wait().unwrap();
    let applied = || hosts[4].replicas().iter().find(|it| it.group == source).unwrap().applied;
    let stays_out = |kv: &Ranges<Kv>| {
        let before = applied();
        kv.put("m", "new").wait().unwrap();
        applied() == before
    };
    // A repeated step of the merge may still arrive.
    assert!(stale.iter().any(stays_out));
    assert_eq!(kv(&hosts[1]).get("m").wait().unwrap(), Some("new".into()));
}

/// Otherwise the check of the stale survivor would overlook the child while the child's hosts are unreachable.
#[test]
fn a_recovered_catalog_lists_the_ranges_of_all_survivors_before_any_is_recovered() {
    let (mut hosts, _stores) = start_in_memory(3, manual_store(NEVER));
    let first = create::<Kv>(&hosts, "kv", 3);
    let (parent, catalog) = (range_of(&first, "").group, hosts[1].cluster().record().unwrap().group);
    wait_for("three voters", || hosts[1].replica(catalog).is_ok_and(|it| it.membership().voters.len() == 3));
    verify(&hosts, &first);
    catch_up(&hosts, catalog);
    stop(&hosts, parent);
    hosts[1].close_replica(catalog).unwrap().wait().unwrap();
    let via = kv(&hosts[2]);
    divide(&via, "m");
    via.put("x", "new").wait().unwrap();
    let child = range_of(&via, "x").group;
    catch_up(&hosts, child);
    lose_hosts_2_and_3(&mut hosts);
    recover(&hosts);
    let record = hosts[1].cluster().group_record(child, TIMEOUT).wait().unwrap();
    assert_eq!(record.map(|record| record.state), Some(GroupState::Live));
    assert_eq!(collect(kv(&hosts[1]).scan(..)), rows([("x", "new")]));
}

#[test]
fn the_source_of_an_aborted_merge_serves_although_its_new_neighbour_was_frozen() {
    let (mut hosts, _stores) = start_in_memory(1, manual_store(SOON));
    let first = create::<Kv>(&hosts, "kv", 1);
    ["t", "m", "f"].into_iter().for_each(|boundary| divide(&first, boundary));
    first.put("x", "1").wait().unwrap();
    let aborted = plan(&first, "t");
    send(&aborted, &first, &[Reserve, Freeze]);
    stop(&hosts, aborted.source);
    send(&aborted, &first, &[Abort, FinishAbort]);
    merge_and_forget(&hosts, 1, "m");
    let next = plan(&first, "f");
    send(&next, &first, &[Reserve, Freeze]);
    hosts.restart(1);
    wait_for("the source's verdict", || {
        let ranges = hosts[1].cluster().ranges(TIMEOUT).wait().unwrap().ranges;
        ranges.iter().any(|it| it.group == aborted.source && it.descriptor.state != RangeState::Frozen)
    });
    let kv = kv(&hosts[1]);
    send(&next, &kv, &[Abort, Thaw, FinishAbort]);
    assert_eq!(kv.get("x").wait().unwrap(), Some("1".into()));
}

/// Makes a cluster whose host 1 has missed the merge at "m", and backs it up with a newer row and a split at
/// `boundary`. Recovers the cluster on host 1, and deletes the merge's target.
fn recover_before_a_merge(dir: &Path, boundary: Option<&str>) -> Hosts {
    let mut hosts = start(3, |_| manual_store(SOON));
    let first = create::<Kv>(&hosts, "kv", 3);
    divide(&first, "m");
    ["a", "x"].into_iter().for_each(|key| first.put(key, "old").wait().unwrap());
    verify(&hosts, &first);
    let [target, source] = ["a", "x"].map(|key| range_of(&first, key).group);
    let catalog = await_catalog_voters(&hosts);
    catch_up(&hosts, catalog);
    catch_up(&hosts, source);
    hosts.abort(1);

    let via = kv(&hosts[2]);
    via.merge_at("m").wait().unwrap();
    via.put("x", "new").wait().unwrap();
    boundary.into_iter().for_each(|boundary| divide(&via, boundary));
    let backup = || hosts[2].cluster().backup(dir, BackupOptions::default(), |_| ControlFlow::Continue(())).wait();
    let manifest = backup().unwrap().manifest;
    assert!(manifest.is_complete(), "{manifest:?}");
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    hosts.open(1);
    recover(&hosts);
    hosts[1].cluster().delete_group(target, TIMEOUT).wait().unwrap();
    assert_eq!(kv(&hosts[1]).get("x").wait().unwrap(), Some("old".into()));
    hosts
}

#[test]
fn a_restore_does_not_yield_newer_rows_to_a_range_that_has_missed_its_merge_or_to_its_children() {
    for boundary in [None, Some("m")] {
        let dir = temp_dir();
        let hosts = recover_before_a_merge(dir.path(), boundary);
        let survivor = kv(&hosts[1]);
        // The child's generation rises above the generation in the backup.
        ('n'..='t').for_each(|boundary| survivor.split_at(boundary.to_string()).wait().unwrap());
        let restore = || restore_with_deleted(&hosts[1], dir.path());
        for outdated in survivor.list("m"..).wait().unwrap() {
            let outcome = restore();
            assert!(matches!(outcome, Err(OnlineRestoreError::KeysOwned { .. })), "{outcome:?}");
            hosts[1].cluster().delete_group(outdated.group, TIMEOUT).wait().unwrap();
        }
        let _ = restore().unwrap();
        assert_eq!(collect(survivor.scan(..)), rows([("a", "old"), ("x", "new")]));
    }
}

#[test]
fn a_restored_range_yields_to_a_recovered_one_that_has_split_off_since_the_backup() {
    let (mut hosts, dir) = (start(3, |_| manual_store(NEVER)), temp_dir());
    let first = create::<Kv>(&hosts, "kv", 3);
    ["a", "x"].into_iter().for_each(|key| first.put(key, "old").wait().unwrap());
    back_up_whole(&hosts, dir.path());
    ["m", "t"].into_iter().for_each(|boundary| divide(&first, boundary));
    first.put("x", "new").wait().unwrap();
    verify(&hosts, &first);
    catch_up(&hosts, await_catalog_voters(&hosts));
    lose_hosts_2_and_3(&mut hosts);
    recover(&hosts);
    let survivor = kv(&hosts[1]);
    delete_range(&hosts, &survivor, "a");
    let _ = restore_with_deleted(&hosts[1], dir.path()).unwrap();
    assert_eq!(collect(survivor.scan(..)), rows([("a", "old"), ("x", "new")]));
}

#[test]
fn a_restore_does_not_skip_a_lost_range_whose_keys_a_survivor_has_from_before_their_split() {
    let (mut hosts, dir) = (start(3, |_| manual_store(NEVER)), temp_dir());
    let first = create::<Kv>(&hosts, "kv", 3);
    first.put("x", "old").wait().unwrap();
    verify(&hosts, &first);
    let catalog = await_catalog_voters(&hosts);
    stop(&hosts, range_of(&first, "").group);
    let via = kv(&hosts[2]);
    divide(&via, "m");
    via.put("x", "new").wait().unwrap();
    let lost = range_of(&via, "x").group;
    back_up_whole(&hosts, dir.path());
    until("the deletion", || hosts[2].cluster().delete_group(lost, TIMEOUT).wait().ok());
    catch_up(&hosts, catalog);
    lose_hosts_2_and_3(&mut hosts);
    recover(&hosts);

    // These splits raise the recovered range's generation above the generation in the backup.
    ["v", "t", "r", "p"].into_iter().for_each(|boundary| divide(&kv(&hosts[1]), boundary));
    let outcome = restore_with_deleted(&hosts[1], dir.path());
    assert!(matches!(outcome, Err(OnlineRestoreError::KeysOwned { group, .. }) if group == lost), "{outcome:?}");
}
