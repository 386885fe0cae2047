//! Deleting a range removes only keys that the caller has seen in that range.

use crate::merge_remedies::await_catalog_voters;
use crate::support::*;
use longboat::{ClusterError, GroupId, HostId, InitOptions, OnlineRestoreError, OnlineRestoreOptions, PolicyChange};
use longboat::{PlacementError, RangeState, RangeVersion, RecoverOptions, ReplacedGroup};
use longboat_cluster::ownership::FoundRange;
use longboat_ranges::testing::MergeStep::{Commit, FinishCommit, Freeze, Reserve, Retire};
use longboat_ranges::{Kv, Ranges};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;
use tempfile::TempDir;
use testkit::{Hosts, TIMEOUT, assert_has, temp_dir, until, wait_for};

const KEYS: [&str; 3] = ["a", "g", "x"];

fn version(hosts: &Hosts, group: GroupId) -> RangeVersion {
    let ranges = hosts[1].cluster().ranges(TIMEOUT).wait().unwrap().ranges;
    ranges.iter().find(|range| range.group == group).unwrap().version
}

fn delete(hosts: &Hosts, group: GroupId, version: RangeVersion) -> Result<(), ClusterError> {
    hosts[1].cluster().delete_range(group, version, TIMEOUT).wait()
}

fn check(hosts: &Hosts, backup: &Path, groups: &[GroupId]) -> Result<Vec<ReplacedGroup>, OnlineRestoreError> {
    let options = OnlineRestoreOptions::default().groups(groups.iter().copied()).rollback(true).dry_run(true);
    hosts[1].cluster().restore(backup, options).wait().map(|report| report.replaced)
}

/// Returns the groups that the rollback has replaced.
pub(crate) fn roll_back(hosts: &Hosts, backup: &Path, groups: &[GroupId]) -> BTreeSet<GroupId> {
    at_rest(&hosts[1], RangeState::Retired);
    let options = OnlineRestoreOptions::default().groups(groups.iter().copied()).rollback(true);
    let report = hosts[1].cluster().restore(backup, options).wait().unwrap();
    assert!(report.is_complete() && report.replaced.iter().all(|it| it.kept.is_some()), "{report:?}");
    report.replaced.iter().map(|it| it.group).collect()
}

fn put_all(kv: &Ranges<Kv>, value: &str) {
    KEYS.into_iter().for_each(|key| kv.put(key, value).wait().unwrap());
}

fn get_all(kv: &Ranges<Kv>) -> [String; 3] {
    KEYS.map(|key| String::from_utf8(kv.get(key).wait().unwrap().unwrap()).unwrap())
}

/// A host with a range up to "m" and a range from "m" on, and a backup of both ranges.
fn two_ranges() -> (Hosts, Ranges<Kv>, [GroupId; 2], TempDir) {
    let (hosts, backup) = (start(1, |_| manual_store(NEVER)), temp_dir());
    let kv = create::<Kv>(&hosts, "kv", 1);
    divide(&kv, "m");
    put_all(&kv, "old");
    back_up_whole(&hosts, backup.path());
    put_all(&kv, "new");
    let groups = ["a", "x"].map(|key| range_of(&kv, key).group);
    (hosts, kv, groups, backup)
}

#[test]
fn a_range_that_merges_after_its_version_was_read_is_not_deleted() {
    let (hosts, kv, [target, source], backup) = two_ranges();
    let checked = version(&hosts, target);
    let of_source = version(&hosts, source);
    kv.merge_at("m").wait().unwrap();
    assert_eq!(delete(&hosts, target, checked), Err(ClusterError::RangeChanged(target)));
    assert_eq!(delete(&hosts, source, of_source), Err(ClusterError::RangeChanged(source)));
    assert_eq!(get_all(&kv), ["new"; 3]);

    divide(&kv, "m");
    let last = version(&hosts, target);
    assert_eq!(roll_back(&hosts, backup.path(), &[target]), [target].into());
    assert_eq!(delete(&hosts, target, last), Err(ClusterError::RangeChanged(target)));
    assert_eq!(get_all(&kv), ["old", "old", "new"]);
}

#[test]
fn a_rollback_replaces_the_ranges_that_have_split_off_or_retired_also_the_second_time() {
    let (hosts, kv, [first, _], backup) = two_ranges();
    for has_merged in [false, true] {
        put_all(&kv, "new");
        divide(&kv, "f");
        let child = range_of(&kv, "g").group;
        if has_merged {
            kv.merge_at("f").wait().unwrap();
        }
        assert_eq!(roll_back(&hosts, backup.path(), &[first]), [first, child].into());
        assert_eq!(get_all(&kv), ["old", "old", "new"]);
    }
}

#[test]
fn a_rollback_is_refused_if_any_range_reaches_beyond_it_or_cannot_tell() {
    let (hosts, kv, [first, second], backup) = two_ranges();
    roll_back(&hosts, backup.path(), &[first]);
    divide(&kv, "f");
    kv.merge_at("m").wait().unwrap();
    let child = range_of(&kv, "x").group;
    for named in [first, second] {
        let refusal = check(&hosts, backup.path(), &[named]).unwrap_err();
        assert!(matches!(refusal, OnlineRestoreError::RangeHasGrown { group, .. } if group == child), "{refusal}");
    }
    assert_eq!(roll_back(&hosts, backup.path(), &[first, second]), [first, second, child].into());
    assert_eq!(get_all(&kv), ["old"; 3]);

    stop(&hosts, first);
    wait_for("the stop", || hosts[1].stopped_groups().contains(&first));
    let stopped = check(&hosts, backup.path(), &[first]).unwrap_err();
    assert!(matches!(stopped, OnlineRestoreError::KeysUnknown(group) if group == first), "{stopped}");
    // The remedy for `KeysUnknown` gives up the range, so a backup that cannot replace the range is refused first.
    let unusable = check(&hosts, backup.path(), &[first, child]).unwrap_err();
    assert!(matches!(unusable, OnlineRestoreError::Backup(_)), "{unusable}");
    let options = OnlineRestoreOptions::default().groups([first]).rollback(true).overwrite_storage(true);
    assert!(hosts[1].cluster().restore(&backup, options).wait().unwrap().is_complete());
    assert_eq!(get_all(&kv), ["old"; 3]);
}

#[test]
fn the_deletion_of_a_merged_range_does_not_pass_for_a_repeat() {
    let hosts = start(1, |_| manual_store(Duration::from_millis(10)));
    let kv = create::<Kv>(&hosts, "kv", 1);
    for _ in 0..3 {
        divide(&kv, "m");
        let source = range_of(&kv, "x").group;
        let seen = version(&hosts, source);
        kv.merge_at("m").wait().unwrap();
        wait_for("its deletion", || {
            hosts[1].cluster().group_record(source, TIMEOUT).wait().unwrap().unwrap().is_deleted()
        });
        assert_eq!(delete(&hosts, source, seen), Err(ClusterError::RangeChanged(source)));
    }
}

#[test]
fn a_range_that_is_reserved_for_a_merge_is_not_deleted() {
    let hosts = start(1, |_| manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 1);
    divide(&kv, "m");
    kv.put("x", "kept").wait().unwrap();
    let merge = plan(&kv, "m");
    send(&merge, &kv, &[Reserve, Freeze]);
    let refusal = delete(&hosts, merge.target, version(&hosts, merge.target));
    assert_has(&refusal.unwrap_err().to_string(), "is taking over its right neighbour");
    send(&merge, &kv, &[Commit, Retire, FinishCommit]);
    assert_eq!(kv.get("x").wait().unwrap(), Some("kept".into()));
}

#[test]
fn a_range_that_does_not_answer_is_not_deleted() {
    let hosts = start(1, |_| manual_store(NEVER));
    let group = range_of(&create::<Kv>(&hosts, "kv", 1), "").group;
    let seen = version(&hosts, group);
    stop(&hosts, group);
    let refusal = hosts[1].cluster().delete_range(group, seen, Duration::from_millis(300)).wait();
    assert!(matches!(refusal, Err(ClusterError::Timeout(_) | ClusterError::CatalogUnavailable { .. })), "{refusal:?}");
    assert!(!hosts[1].cluster().group_record(group, TIMEOUT).wait().unwrap().unwrap().is_deleted());
}

#[test]
fn a_deletion_that_races_with_a_merge_spares_the_source() {
    let hosts = start(1, |_| manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 1);
    kv.put("x", "kept").wait().unwrap();
    for (round, boundary) in ["b", "c", "d", "e", "f", "g"].into_iter().enumerate() {
        let target = range_of(&kv, boundary).group;
        divide(&kv, boundary);
        let seen = version(&hosts, target);
        let merge = kv.clone().with_timeout(Duration::from_secs(1)).merge_at(boundary);
        std::thread::sleep(Duration::from_millis(round as u64));
        let deletion = delete(&hosts, target, seen);
        assert!(
            matches!(deletion, Ok(()) | Err(ClusterError::RangeChanged(_) | ClusterError::Invalid(_))),
            "{deletion:?}"
        );
        assert!(merge.wait().is_err() || deletion.is_err());
        assert_eq!(until("the source's keys", || kv.get("x").wait().ok()), Some("kept".into()));
    }
}

#[test]
fn a_deletion_that_loses_its_lock_spares_the_keys_of_a_later_merge() {
    let hosts = Hosts::in_memory(3, |setup| install(setup, manual_store(NEVER)));
    let first = create::<Kv>(&hosts, "kv", 3);
    let catalog = await_catalog_voters(&hosts);
    divide(&first, "m");
    let (target, other) = (range_of(&first, "a").group, hosts.leader(catalog));
    let (seen, deleter, kv) = (version(&hosts, target), other % 3 + 1, kv(&hosts[other]));
    // The host is cut off from the moment at which it sends the catalog's command `DeleteLocked`.
    let intent = postcard::to_slice(&(1u8, 17u8, target.0), &mut [0; 16]).unwrap().to_vec();
    let is_cut = Arc::new(AtomicBool::new(false));
    let cut = Arc::clone(&is_cut);
    hosts.network().intercept(move |from, to, frame| {
        cut.fetch_or(from == deleter && frame.windows(intent.len()).any(|bytes| bytes == intent), SeqCst);
        cut.load(SeqCst) && (from == deleter || to == deleter)
    });
    let deletion = hosts[deleter].cluster().delete_range(target, seen, 3 * TIMEOUT);
    wait_for("the intent", || is_cut.load(SeqCst));
    // The merge waits for the deletion's lock to expire, and an election restarts that wait.
    until("the merge", || kv.with_timeout(5 * TIMEOUT).merge_at("m").wait().ok());
    until("the write", || kv.put("x", "kept").wait().ok());
    hosts.network().intercept(|_, _, _| false);
    assert!(deletion.wait().is_err());
    assert!(!until("the catalog", || hosts[other].cluster().group_record(target, TIMEOUT).wait().ok()?).is_deleted());
    assert_eq!(kv.get("x").wait().unwrap(), Some("kept".into()));
}

#[test]
fn only_a_range_that_is_gone_or_deleted_needs_no_version() {
    // The host that is asked has no range store.
    let mut hosts = Hosts::start(2, |setup| match setup.id {
        1 => setup.factory::<testkit::Sum>("sum"),
        _ => install(setup, manual_store(NEVER)),
    });
    hosts.connected();
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    let kv = kv(&hosts[2]);
    kv.create([HostId(2)]).wait().unwrap();
    hosts[1].cluster().set_policy(PolicyChange::default().balance(false), TIMEOUT).wait().unwrap();
    let group = range_of(&kv, "").group;
    let find = |hosts: &Hosts| until("the catalog", || hosts[1].cluster().find_range(group, TIMEOUT).wait().ok());
    wait_for("its keys", || matches!(find(&hosts), FoundRange::Seen(range) if range.group == group));
    let holder = hosts.holders(group)[0];
    hosts[holder].stop_replica(group).unwrap();
    wait_for("the stop", || hosts[holder].stopped_groups().contains(&group));
    wait_for("hidden keys", || matches!(find(&hosts), FoundRange::Hidden));
    hosts.abort(holder);
    assert!(matches!(find(&hosts), FoundRange::Hidden));
    let _ = until("the recovery", || hosts[1].cluster().recover(RecoverOptions::new([HostId(holder)])).wait().ok());
    wait_for("a gone range", || matches!(find(&hosts), FoundRange::None));
}

#[test]
fn an_incomplete_deletion_is_continued_by_its_repeat() {
    let mut hosts = start(3, |_| manual_store(NEVER));
    let group = range_of(&create::<Kv>(&hosts, "kv", 3), "").group;
    await_catalog_voters(&hosts);
    let seen = version(&hosts, group);
    hosts.close(3);
    let is_incomplete = |is_repeat: bool| {
        let outcome = hosts[1].cluster().delete_range(group, seen, Duration::from_secs(3)).wait();
        assert!(!is_repeat || outcome != Err(ClusterError::RangeChanged(group)));
        matches!(outcome, Err(ClusterError::Placement(PlacementError::Incomplete(_))))
    };
    wait_for("the deletion", || is_incomplete(false));
    wait_for("its repeat", || is_incomplete(true));
}

#[test]
fn the_check_names_a_retired_range_that_the_rollback_brings_back() {
    let (hosts, kv, [first, second], backup) = two_ranges();
    divide(&kv, "f");
    kv.merge_at("m").wait().unwrap();
    at_rest(&hosts[1], RangeState::Retired);
    hosts[1].cluster().delete_group(range_of(&kv, "x").group, TIMEOUT).wait().unwrap();
    let returning = |groups: &[GroupId]| {
        let options = OnlineRestoreOptions::default().groups(groups.iter().copied()).rollback(true).dry_run(true);
        hosts[1].cluster().restore(backup.path(), options).wait().unwrap().returning
    };
    assert_eq!((returning(&[first]), returning(&[first, second])), (vec![second], vec![]));
    delete(&hosts, first, version(&hosts, first)).unwrap();
    let report = hosts[1].cluster().restore(backup.path(), OnlineRestoreOptions::default().groups([first])).wait();
    assert_eq!(report.unwrap().returning, [second]);
    assert_eq!(get_all(&kv), ["old", "old", "new"]);
}
