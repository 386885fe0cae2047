//! Backups, restores and recoveries that meet a merge.

use crate::support::*;
use longboat::RangeState::Retired;
use longboat::{BackupManifest, BackupOptions, GroupId, HostId, RecoverOptions, ReplicaId};
use longboat_ranges::Kv;
use longboat_ranges::testing::MergeStep::*;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use testkit::{Hosts, TIMEOUT, restore_with_deleted, temp_dir, until, wait_for};

fn attempt(hosts: &Hosts, dir: &Path, barrier_timeout: Duration, allow_inconsistent: bool) -> Option<BackupManifest> {
    let mut options = BackupOptions::default();
    options.barrier_timeout = barrier_timeout;
    options.allow_inconsistent = allow_inconsistent;
    match hosts[1].cluster().backup(dir, options, |_| ControlFlow::Continue(())).wait() {
        Err(longboat::BackupError::NotOneMoment(_)) => None,
        outcome => Some(outcome.unwrap().manifest),
    }
}

fn back_up(hosts: &Hosts, dir: &Path, barrier_timeout: Duration) -> BackupManifest {
    attempt(hosts, dir, barrier_timeout, false).expect("one moment")
}

/// A backup that need not be one moment, and so skips the groups that are unavailable.
pub(crate) fn back_up_available(hosts: &Hosts, dir: &Path, barrier_timeout: Duration) -> BackupManifest {
    attempt(hosts, dir, barrier_timeout, true).unwrap()
}

pub(crate) fn has_complete_backup(hosts: &Hosts, barrier_timeout: Duration) -> bool {
    attempt(hosts, temp_dir().path(), barrier_timeout, false).is_some_and(|manifest| manifest.is_complete())
}

/// Waits until host 1 has applied every entry of the group that any host has.
pub(crate) fn catch_up(hosts: &Hosts, group: GroupId) {
    let applied = |id: u64| hosts[id].replica(group).ok().map(|it| it.info().applied);
    let latest = hosts.ids().into_iter().map(applied).max().unwrap();
    wait_for("the survivor", || applied(1) >= latest);
}

fn catch_up_with_the_catalog(hosts: &Hosts) {
    catch_up(hosts, hosts[1].cluster().record().unwrap().group);
}

pub(crate) fn lose_hosts_2_and_3(hosts: &mut Hosts) {
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    hosts.restart(1);
}

#[track_caller]
pub(crate) fn recover(hosts: &Hosts) {
    recover_with_gaps(hosts, &[]);
}

/// Recovers every group, and expects the report to have gaps that begin at `starts`.
#[track_caller]
pub(crate) fn recover_with_gaps(hosts: &Hosts, starts: &[&str]) {
    hosts.connected();
    assert_gaps(&run_recovery(&hosts[1], RecoverOptions::new([2, 3].map(HostId))).unwrap(), starts);
}

#[test]
fn a_backup_without_the_lock_is_complete_only_once_the_merge_has_ended() {
    let (mut hosts, dir) = (start(1, |_| manual_store(NEVER)), temp_dir());
    let first = create::<Kv>(&hosts, "kv", 1);
    let rows = fill(&first, 0..10, 100);
    [3, 6].into_iter().for_each(|boundary| divide(&first, &key(boundary)));
    let merge = plan(&first, &key(3));
    send(&merge, &first, &[Reserve]);
    for step in [Freeze, Commit, Retire] {
        send(&merge, &first, &[step]);
        assert!(!back_up_available(&hosts, temp_dir().path(), Duration::from_millis(300)).is_complete(), "{step:?}");
        assert!(!has_complete_backup(&hosts, Duration::from_millis(300)), "{step:?}");
    }
    send(&merge, &first, &[FinishCommit]);
    let manifest = back_up(&hosts, dir.path(), TIMEOUT);
    assert!(manifest.is_complete() && manifest.groups.iter().all(|it| it.group != merge.source), "{manifest:?}");

    // The restore undoes a later merge.
    first.merge_at(key(6)).wait().unwrap();
    fill(&first, 0..10, 5);
    hosts.found_from(&[1], &dir);
    let restored = kv(&hosts[1]);
    assert_eq!((collect(restored.scan(..)), starts(&restored).len()), (rows.clone(), 2));
    restored.merge_at(key(6)).wait().unwrap();
    assert_eq!(collect(restored.scan(..)), rows);
}

#[test]
fn merges_neither_starve_nor_spoil_backups() {
    let (hosts, is_done) = (start(1, |_| manual_store(Duration::from_millis(10))), AtomicBool::new(false));
    let kv = create::<Kv>(&hosts, "kv", 1);
    fill(&kv, 0..20, 100);
    (1..20).for_each(|boundary| divide(&kv, &key(boundary)));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            (1..20).for_each(|boundary| kv.merge_at(key(boundary)).wait().unwrap());
            is_done.store(true, Ordering::Relaxed);
        });
        // On a busy machine, a merge or a deletion may outlast its lock.
        for _ in (0..5).take_while(|backups| *backups == 0 || !is_done.load(Ordering::Relaxed)) {
            wait_for("a complete backup", || has_complete_backup(&hosts, TIMEOUT));
        }
    });
}

#[test]
fn a_recovery_that_loses_any_step_leaves_each_key_with_one_owner() {
    const STEPS: [longboat_ranges::testing::MergeStep; 5] = [Reserve, Freeze, Commit, Retire, FinishCommit];
    let (mut hosts, _stores) = start_in_memory(3, manual_store(NEVER));
    let first = create::<Kv>(&hosts, "kv", 3);
    let pairs = STEPS.len() + 1;
    fill(&first, 0..2 * pairs, 1);
    (1..2 * pairs).for_each(|boundary| divide(&first, &key(boundary)));
    verify(&hosts, &first);

    // In pair n of ranges, the group that applies merge step n loses that step and its later steps. The last pair loses
    // only the write after the merge.
    let (merges, via) = (Vec::from_iter((0..pairs).map(|pair| plan(&first, &key(2 * pair + 1)))), kv(&hosts[2]));
    let loses_source = |pair: usize| matches!(STEPS.get(pair), Some(Freeze | Retire));
    for (pair, merge) in merges.iter().enumerate() {
        let (behind, current) =
            if loses_source(pair) { (merge.source, merge.target) } else { (merge.target, merge.source) };
        send(merge, &via, &STEPS[..pair]);
        catch_up(&hosts, behind);
        stop(&hosts, behind);
        send(merge, &via, &STEPS[pair..]);
        via.put(key(2 * pair + 1), "merged").wait().unwrap();
        catch_up(&hosts, current);
    }
    lose_hosts_2_and_3(&mut hosts);
    recover(&hosts);

    let survivor = kv(&hosts[1]);
    let expected = (0..2 * pairs).map(|number| match number % 2 == 1 && loses_source(number / 2) {
        true => (key(number).into_bytes(), b"merged".to_vec()),
        false => (key(number).into_bytes(), noise(number as u64, 1)),
    });
    assert_eq!(collect(survivor.scan(..)), Vec::from_iter(expected));
    // The merge's source range serves again if the target range has lost the `Commit` step.
    let kept =
        merges.iter().zip(0..).flat_map(|(it, pair)| [Some(it.target), matches!(pair, 0 | 2).then_some(it.source)]);
    assert_eq!(at_rest(&hosts[1], Retired), Vec::from_iter(kept.flatten()));
    survivor.merge_at(key(1)).wait().unwrap();
}

/// Four hosts, of which only the last has the ranges from each of `boundaries` to the next letter.
pub(crate) fn with_sources_apart(boundaries: &[&str]) -> Hosts {
    let hosts = Hosts::in_memory(4, |setup| install(setup, manual_store(NEVER)));
    hosts.connected();
    let kv = create::<Kv>(&hosts, "kv", 3);
    for boundary in boundaries {
        [format!("{boundary}~"), (*boundary).to_owned()].iter().for_each(|boundary| divide(&kv, boundary));
        kv.put(*boundary, "old").wait().unwrap();
        let (group, cluster) = (range_of(&kv, boundary).group, hosts[4].cluster());
        move_replica(&hosts[4], group, 1, 4);
        [2, 3]
            .map(ReplicaId)
            .into_iter()
            .for_each(|id| drop(until("a removal", || cluster.remove_replica(group, id, None, TIMEOUT).wait().ok())));
    }
    verify(&hosts, &kv);
    hosts
}

#[test]
fn a_source_keeps_its_keys_if_its_target_replays_a_commit_that_lost_or_forgets_the_merge() {
    let mut hosts = with_sources_apart(&["f", "m"]);
    let (cut_off, other) = (kv(&hosts[1]), kv(&hosts[4]));
    let (lost, forgotten) = (plan(&other, "f"), plan(&other, "m"));
    stop(&hosts, forgotten.target);
    send(&forgotten, &other, &[Reserve, Freeze]);

    send(&lost, &cut_off, &[Reserve, Freeze]);
    until("the leader", || {
        let leader = hosts[hosts.leader(lost.target)].replica(lost.target).ok()?;
        drop(leader.transfer_leader(ReplicaId(1), TIMEOUT).map(|transfer| transfer.wait()));
        (hosts.leader(lost.target) == 1).then_some(())
    });
    hosts.partition(&[1]);
    lost.send(&cut_off.with_timeout(Duration::from_millis(300)), Commit).wait().unwrap_err();
    send(&lost, &other, &[Abort, Thaw]);
    other.put("f", "new").wait().unwrap();
    lose_hosts_2_and_3(&mut hosts);
    hosts.partition(&[]);
    recover(&hosts);

    for (key, value, source) in [("f", "new", lost.source), ("m", "old", forgotten.source)] {
        let survivor = kv(&hosts[1]);
        assert_eq!((survivor.get(key).wait().unwrap(), range_of(&survivor, key).group), (Some(value.into()), source));
    }
    wait_for("five ranges", || at_rest(&hosts[1], Retired).len() == 5);
    assert_eq!(starts(&kv(&hosts[1])), ["", "f", "f~", "m", "m~"]);
}

#[test]
fn a_target_that_loses_its_commit_after_the_source_was_deleted_leaves_a_gap_and_no_old_rows() {
    let (mut hosts, _stores) = start_in_memory(3, manual_store(Duration::from_millis(10)));
    let first = create::<Kv>(&hosts, "kv", 3);
    first.put("a", "kept").wait().unwrap();
    divide(&first, "m");
    verify(&hosts, &first);
    let merge = plan(&first, "m");
    stop(&hosts, merge.target);
    kv(&hosts[2]).merge_at("m").wait().unwrap();
    wait_for("the deletion", || hosts.holders(merge.source).is_empty());
    catch_up_with_the_catalog(&hosts);
    lose_hosts_2_and_3(&mut hosts);
    recover_with_gaps(&hosts, &["m"]);

    assert_eq!(kv(&hosts[1]).get("a").wait().unwrap(), Some("kept".into()));
    let faults =
        until("a gap", || Some(hosts[1].cluster().ranges(TIMEOUT).wait().unwrap().faults).filter(|it| !it.is_empty()));
    assert_eq!(faults[0].to_string(), r#"no group owns the keys "m".. of "kv""#);
}

/// Merges the range at `key`, and waits until the catalog keeps only its ID.
pub(crate) fn merge_and_forget(hosts: &Hosts, via: u64, key: &str) {
    let source = range_of(&kv(&hosts[via]), key).group;
    kv(&hosts[via]).merge_at(key).wait().unwrap();
    wait_for("the deletion", || !hosts[via].cluster().catalog(TIMEOUT).wait().unwrap().groups.contains_key(&source));
}

#[test]
fn a_survivor_that_has_missed_a_merged_child_yields_to_its_descendant() {
    let (mut hosts, _stores) = start_in_memory(3, manual_store(Duration::from_millis(10)));
    let first = create::<Kv>(&hosts, "kv", 3);
    ["a", "x"].into_iter().for_each(|key| first.put(key, "old").wait().unwrap());
    verify(&hosts, &first);
    stop(&hosts, range_of(&first, "").group);
    let via = kv(&hosts[2]);
    ["f", "m"].into_iter().for_each(|boundary| divide(&via, boundary));
    via.put("x", "new").wait().unwrap();
    merge_and_forget(&hosts, 2, "f");
    catch_up_with_the_catalog(&hosts);
    catch_up(&hosts, range_of(&via, "x").group);
    lose_hosts_2_and_3(&mut hosts);
    recover(&hosts);
    assert_eq!(collect(kv(&hosts[1]).scan(..)), [("a".into(), "old".into()), ("x".into(), "new".into())]);
    assert_eq!(starts(&kv(&hosts[1])), ["", "m"]);
}

#[test]
fn a_running_cluster_restores_a_merged_range_only_if_no_other_has_its_keys() {
    let (hosts, dir) = (start(1, |_| manual_store(Duration::from_millis(10))), temp_dir());
    let kv = create::<Kv>(&hosts, "kv", 1);
    let rows = fill(&kv, 0..4, 10);
    (1..4).for_each(|boundary| divide(&kv, &key(boundary)));
    assert!(back_up(&hosts, dir.path(), TIMEOUT).is_complete());
    [1, 3].into_iter().for_each(|boundary| merge_and_forget(&hosts, 1, &key(boundary)));
    assert!(back_up(&hosts, temp_dir().path(), TIMEOUT).is_complete());

    hosts[1].cluster().delete_group(range_of(&kv, &key(2)).group, TIMEOUT).wait().unwrap();
    let report = restore_with_deleted(&hosts[1], dir.path()).unwrap();
    assert_eq!((report.groups.len(), collect(kv.scan(..))), (2, rows));
    assert_eq!(starts(&kv), [String::new(), key(2), key(3)]);
}

#[test]
fn a_survivor_that_has_missed_a_split_yields_to_its_child() {
    let (mut hosts, _stores) = start_in_memory(3, manual_store(NEVER));
    let first = create::<Kv>(&hosts, "kv", 3);
    first.split_at("t").wait().unwrap();
    ["a", "n", "x"].into_iter().for_each(|key| first.put(key, "old").wait().unwrap());
    verify(&hosts, &first);
    stop(&hosts, range_of(&first, "").group);
    let via = kv(&hosts[2]);
    via.split_at("m").wait().unwrap();
    via.put("n", "new").wait().unwrap();
    catch_up(&hosts, range_of(&via, "n").group);
    lose_hosts_2_and_3(&mut hosts);
    recover(&hosts);
    let rows = [("a", "old"), ("n", "new"), ("x", "old")].map(|(key, value)| (key.into(), value.into()));
    assert_eq!(collect(kv(&hosts[1]).scan(..)), rows);
    assert_eq!(at_rest(&hosts[1], Retired).len(), 3);

    let dir = temp_dir();
    back_up_whole(&hosts, dir.path());
    hosts[1].cluster().delete_group(range_of(&kv(&hosts[1]), "n").group, TIMEOUT).wait().unwrap();
    let _ = restore_with_deleted(&hosts[1], dir.path()).unwrap();
    assert_eq!(collect(kv(&hosts[1]).scan(..)), rows);
}

#[test]
fn a_stale_survivor_takes_no_keys_from_the_range_that_has_filled_their_gap() {
    for is_revived in [false, true] {
        let (mut hosts, _stores) = start_in_memory(3, manual_store(NEVER));
        let first = create::<Kv>(&hosts, "kv", 3);
        ["a", "x"].into_iter().for_each(|key| first.put(key, "old").wait().unwrap());
        // Each merge raises the tenure of the first range.
        for boundary in is_revived.then_some("m").into_iter().chain(["f"; 4]) {
            divide(&first, boundary);
            first.merge_at(boundary).wait().unwrap();
        }
        verify(&hosts, &first);
        stop(&hosts, range_of(&first, "").group);
        let via = kv(&hosts[2]);
        divide(&via, "m");
        hosts[2].cluster().delete_group(range_of(&via, "x").group, TIMEOUT).wait().unwrap();
        via.fill_gaps([1, 2, 3].map(HostId)).wait().unwrap();
        let via = kv(&hosts[2]);
        via.put("x", "new").wait().unwrap();
        catch_up(&hosts, range_of(&via, "x").group);
        catch_up_with_the_catalog(&hosts);
        lose_hosts_2_and_3(&mut hosts);
        recover(&hosts);
        let rows = [("a", "old"), ("x", "new")].map(|(key, value)| (key.into(), value.into()));
        assert_eq!(collect(kv(&hosts[1]).scan(..)), rows, "{is_revived}");
    }
}
