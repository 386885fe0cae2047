//! Keys whose range is lost: what must not take them over, and how they get an owner again.

use crate::merge_recovery::merge_and_forget;
use crate::merge_remedies::await_catalog_voters;
use crate::support::*;
use longboat::view::FindingKind;
use longboat::{
    BackupOptions, HostId, InitOptions, OnlineRestoreError, OnlineRestoreOptions, RangeState, RecoverOptions,
};
use longboat_ranges::testing::MergeStep::{Commit, Freeze, Reserve};
use longboat_ranges::{ErrorKind, Kv, Ranges};
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::Duration;
use testkit::{Hosts, TIMEOUT, assert_has, restore_with_deleted, temp_dir, until, wait_for};

const BRIEF: Duration = Duration::from_millis(300);

fn delete_range(hosts: &Hosts, kv: &Ranges<Kv>, key: &str) {
    hosts[1].cluster().delete_group(range_of(kv, key).group, TIMEOUT).wait().unwrap();
}

#[test]
fn create_makes_no_first_range_beside_restored_ones_that_do_not_run() {
    let (mut hosts, dir, proceed) = (start(1, |_| manual_store(NEVER)), temp_dir(), |_| ControlFlow::Continue(()));
    let first = create::<Kv>(&hosts, "kv", 1);
    first.split_at("k").wait().unwrap();
    let (rows, lost, kept) = (fill(&first, 0..100, 10_000), range_of(&first, "").group, range_of(&first, "k").group);
    stop(&hosts, lost);
    let mut options = BackupOptions::default();
    options.barrier_timeout = BRIEF;
    options.allow_inconsistent = true;
    let backup = until("a backup of the other range", || {
        let dir = tempfile::tempdir_in(&dir).unwrap();
        let manifest = hosts[1].cluster().backup(dir.path(), options.clone(), proceed).wait().ok()?.manifest;
        manifest.groups.iter().any(|export| export.group == kept && !export.stale).then_some(dir)
    });
    let _ = hosts.try_found_from(&[1], &backup, OnlineRestoreOptions::default().allow_partial(true)).unwrap();
    hosts[1].cluster().delete_group(lost, TIMEOUT).wait().unwrap();
    let restored = kv(&hosts[1]);
    restored.create([HostId(1)]).wait().unwrap();
    assert_eq!(collect(restored.scan("k"..)), rows);
    stop(&hosts, kept);
    restored.create([HostId(1)]).wait().unwrap();
    assert!(hosts.holders(lost).is_empty());

    hosts.restart(1);
    kv(&hosts[1]).fill_gaps([HostId(1)]).wait().unwrap();
    assert_eq!(collect(kv(&hosts[1]).scan(..)), rows);
}

#[test]
fn a_retired_range_does_not_serve_old_rows_once_the_owner_of_its_keys_is_deleted() {
    for splits_again in [false, true] {
        let (hosts, dir) = (start(1, |_| manual_store(NEVER)), temp_dir());
        let kv = create::<Kv>(&hosts, "kv", 1);
        ["t", "m", "f"].into_iter().for_each(|boundary| divide(&kv, boundary));
        kv.put("p", "old").wait().unwrap();
        kv.merge_at("m").wait().unwrap();
        kv.put("p", "new").wait().unwrap();
        if splits_again {
            divide(&kv, "m");
        }
        back_up_whole(&hosts, dir.path());
        let unrelated = OnlineRestoreOptions::default().groups([range_of(&kv, "x").group]);
        ["p", "x"].into_iter().for_each(|key| delete_range(&hosts, &kv, key));

        // A single range's check decides the state of all ranges.
        let _ = hosts[1].cluster().restore(dir.path(), unrelated).wait().unwrap();
        kv.get("x").wait().unwrap();
        assert_eq!(kv.with_timeout(BRIEF).get("p").wait().unwrap_err().kind, ErrorKind::Timeout);
        let finding = until("a finding", || {
            let findings = hosts[1].cluster().health(TIMEOUT).wait().unwrap().findings;
            findings.into_iter().find(|it| it.kind == FindingKind::RangePaused && it.cause.contains("retired"))
        });
        assert_has(&finding.remedy, "restore");
        let _ = restore_with_deleted(&hosts[1], dir.path()).unwrap();
        assert_eq!(kv.get("p").wait().unwrap(), Some("new".into()));
    }
}

#[test]
fn a_restore_refuses_a_range_that_a_retired_one_would_cut_short() {
    let (hosts, dir) = (start(1, |_| manual_store(NEVER)), temp_dir());
    let kv = create::<Kv>(&hosts, "kv", 1);
    kv.split_at("c").wait().unwrap();
    ["d", "n", "x"].into_iter().for_each(|key| kv.put(key, "old").wait().unwrap());
    back_up_whole(&hosts, dir.path());
    ["t", "m"].into_iter().for_each(|boundary| divide(&kv, boundary));
    let retired = range_of(&kv, "m").group;
    kv.merge_at("m").wait().unwrap();
    ["x", "d"].into_iter().for_each(|key| delete_range(&hosts, &kv, key));

    let restore = || restore_with_deleted(&hosts[1], dir.path());
    let outcome = restore();
    assert!(matches!(outcome, Err(OnlineRestoreError::KeysOwned { owner, .. }) if owner == retired), "{outcome:?}");
    hosts[1].cluster().delete_group(retired, TIMEOUT).wait().unwrap();
    let _ = restore().unwrap();
    assert_eq!(collect(kv.scan(..)), ["d", "n", "x"].map(|key| (key.into(), "old".into())));
}

#[test]
fn gaps_are_filled_with_retired_and_empty_ranges_and_the_others_keep_their_rows() {
    let (hosts, _stores) = start_in_memory(3, manual_store(NEVER));
    let (kv, all) = (create::<Kv>(&hosts, "kv", 3), [1, 2, 3].map(HostId));
    ["x", "t", "m", "f", "c"].into_iter().for_each(|boundary| divide(&kv, boundary));
    ["a", "c", "f", "m", "t", "x"].into_iter().for_each(|key| kv.put(key, "1").wait().unwrap());
    kv.merge_at("m").wait().unwrap();
    ["a", "f", "x"].into_iter().for_each(|key| delete_range(&hosts, &kv, key));
    assert_eq!(kv.fill_gaps([]).wait().unwrap_err().kind, ErrorKind::Invalid);
    assert_eq!(handle::<Kv>(&hosts[1], "vk").fill_gaps(all).wait().unwrap_err().kind, ErrorKind::Invalid);

    let calls = [1, 2].map(|id| handle::<Kv>(&hosts[id], "kv").fill_gaps(all));
    calls.into_iter().for_each(|call| call.wait().unwrap());
    assert_eq!(collect(kv.scan(..)), ["c", "m", "t"].map(|key| (key.into(), "1".into())));
    ["a", "f", "x"].into_iter().for_each(|key| kv.put(key, "2").wait().unwrap());
    wait_for("six ranges", || at_rest(&hosts[1], RangeState::Retired).len() == 6);
    assert_eq!(starts(&kv), ["", "c", "f", "m", "t", "x"]);
    verify(&hosts, &kv);
    back_up_whole(&hosts, temp_dir().path());
}

#[test]
fn a_gap_is_filled_while_a_host_is_down() {
    let (mut hosts, _stores) = start_in_memory(3, manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 3);
    kv.split_at("m").wait().unwrap();
    delete_range(&hosts, &kv, "x");
    await_catalog_voters(&hosts);
    hosts.abort(3);
    let refusal = kv.fill_gaps([HostId(1)]).wait().unwrap_err();
    assert_eq!(refusal.kind, ErrorKind::Invalid);
    assert_has(&refusal.detail, "only 1 voters");
    kv.fill_gaps([1, 2].map(HostId)).wait().unwrap();
    kv.put("x", "1").wait().unwrap();
}

#[test]
fn a_range_that_is_stopped_is_no_gap() {
    let mut hosts = start(1, |_| manual_store(NEVER));
    let first = create::<Kv>(&hosts, "kv", 1);
    first.split_at("m").wait().unwrap();
    first.put("x", "1").wait().unwrap();
    stop(&hosts, range_of(&first, "x").group);
    assert_eq!(first.with_timeout(BRIEF).fill_gaps([HostId(1)]).wait().unwrap_err().kind, ErrorKind::Timeout);
    hosts.restart(1);
    assert_eq!(kv(&hosts[1]).get("x").wait().unwrap(), Some("1".into()));
}

#[test]
fn a_watch_has_a_gap_where_a_range_was_filled() {
    let hosts = start(1, |_| manual_store(NEVER));
    let kv = create::<Kv>(&hosts, "kv", 1);
    kv.split_at("m").wait().unwrap();
    let mut watch = kv.watch("w", ..).wait().unwrap();
    delete_range(&hosts, &kv, "x");
    kv.fill_gaps([HostId(1)]).wait().unwrap();
    assert_eq!(watch.next_timeout(TIMEOUT).unwrap().unwrap_err().kind, ErrorKind::Gap);
    assert_eq!(kv.watch("w", ..).wait().unwrap_err().kind, ErrorKind::Gap);
}

#[test]
fn a_frozen_source_whose_target_is_deleted_serves_no_old_rows_until_a_remedy() {
    for has_backup in [false, true] {
        let ((hosts, _stores), dir) = (start_in_memory(1, manual_store(NEVER)), temp_dir());
        let kv = create::<Kv>(&hosts, "kv", 1);
        divide(&kv, "m");
        kv.put("a", "1").wait().unwrap();
        back_up_whole(&hosts, dir.path());
        kv.put("x", "frozen").wait().unwrap();
        let merge = plan(&kv, "m");
        send(&merge, &kv, &[Reserve, Freeze, Commit]);
        kv.put("x", "newer").wait().unwrap();
        hosts[1].cluster().delete_group(merge.target, TIMEOUT).wait().unwrap();

        let finding = until("a finding", || {
            assert_eq!(kv.with_timeout(BRIEF).get("x").wait().unwrap_err().kind, ErrorKind::Timeout);
            let findings = hosts[1].cluster().health(TIMEOUT).wait().unwrap().findings;
            findings.into_iter().find(|it| it.kind == FindingKind::RangePaused && it.cause.contains("retired"))
        });
        assert_has(&finding.remedy, "fill-gaps");
        if has_backup {
            let target = OnlineRestoreOptions::default().groups([merge.target]);
            let _ = hosts[1].cluster().restore(dir.path(), target).wait().unwrap();
        } else {
            kv.fill_gaps([HostId(1)]).wait().unwrap();
        }
        let rows = has_backup.then_some(("a", "1")).into_iter().chain([("x", "frozen")]);
        assert_eq!(collect(kv.scan(..)), Vec::from_iter(rows.map(|(key, value)| (key.into(), value.into()))));
    }
}

#[test]
fn a_key_space_that_is_restored_after_a_rebuild_serves_a_host_that_knew_a_later_epoch() {
    let (mut hosts, dir) = (start(1, |_| manual_store(NEVER)), temp_dir());
    let first = create::<Kv>(&hosts, "kv", 1);
    back_up_whole(&hosts, dir.path());
    for _ in 0..2 {
        delete_range(&hosts, &first, "");
        let _ = restore_with_deleted(&hosts[1], dir.path()).unwrap();
    }
    let id = hosts.add_closed();
    hosts.open(id);
    hosts.connected();
    let (bystander, catalog) = (kv(&hosts[id]), hosts[1].cluster().record().unwrap());
    bystander.put("a", "lost").wait().unwrap();
    wait_for("the catalog's record", || hosts[id].cluster().record() == Some(catalog));

    hosts.abort(1);
    let cluster = hosts[id].cluster();
    let _ = until("the recovery", || cluster.recover(RecoverOptions::new([HostId(1)])).wait().ok());
    until("the catalog", || cluster.init(InitOptions::default().rebuild([HostId(1)])).wait().ok());
    let _ = restore_with_deleted(&hosts[id], dir.path()).unwrap();
    bystander.put("b", "new").wait().unwrap();
    assert_eq!(collect(bystander.scan(..)), [("b".into(), "new".into())]);
}

#[test]
fn a_restore_names_the_keys_that_a_range_has_gained_or_lost_since_the_backup() {
    let (hosts, [apart, merged]) = (start(1, |_| manual_store(Duration::from_millis(10))), [temp_dir(), temp_dir()]);
    let kv = create::<Kv>(&hosts, "kv", 1);
    divide(&kv, "m");
    let [target, source] = ["a", "x"].map(|key| range_of(&kv, key).group);
    back_up_whole(&hosts, apart.path());
    merge_and_forget(&hosts, 1, "m");
    kv.put("x", "new").wait().unwrap();
    back_up_whole(&hosts, merged.path());
    let restore = |dir: &std::path::Path, options| hosts[1].cluster().restore(dir, options).wait();
    let (all, gap) = (OnlineRestoreOptions::default, r#"no group owns the keys "m".. of "kv""#);

    let alone = restore(apart.path(), all().groups([target]).rollback(true).dry_run(true)).unwrap_err();
    assert!(matches!(alone, OnlineRestoreError::RangeHasGrown { group, .. } if group == target), "{alone}");
    assert_has(&alone.to_string(), gap);
    let both = restore(apart.path(), all().groups([target, source]).rollback(true).dry_run(true)).unwrap();
    assert_eq!(Vec::from_iter(both.replaced.iter().map(|it| it.group)), [target]);
    assert_eq!(Vec::from_iter(both.groups.iter().map(|it| it.is_range)), [true, true]);

    hosts[1].cluster().delete_group(target, TIMEOUT).wait().unwrap();
    let report = restore(apart.path(), all().groups([target])).unwrap();
    assert!(!report.is_complete());
    assert_eq!(Vec::from_iter(report.gaps.iter().map(ToString::to_string)), [gap]);

    assert_eq!(kv.get("a").wait().unwrap(), None);
    let later = restore(merged.path(), all()).unwrap_err();
    assert!(matches!(later, OnlineRestoreError::RangeHasShrunk { group, .. } if group == target), "{later}");
    hosts[1].cluster().delete_group(target, TIMEOUT).wait().unwrap();
    assert!(restore(merged.path(), all().groups([target])).unwrap().is_complete());
    assert_eq!(kv.get("x").wait().unwrap(), Some("new".into()));
}

#[test]
fn a_restore_does_not_take_a_stopped_range_for_a_gap() {
    let (hosts, dir) = (start(1, |_| manual_store(NEVER)), temp_dir());
    let kv = create::<Kv>(&hosts, "kv", 1);
    divide(&kv, "m");
    back_up_whole(&hosts, dir.path());
    stop(&hosts, range_of(&kv, "x").group);
    let outcome = restore_with_deleted(&hosts[1], dir.path());
    assert!(matches!(outcome, Err(OnlineRestoreError::NothingToRestore)), "{outcome:?}");
}

#[test]
fn a_restore_does_not_overlook_a_gap_that_starts_at_a_retired_range() {
    let (hosts, dir) = (start(1, |_| manual_store(NEVER)), temp_dir());
    let kv = create::<Kv>(&hosts, "kv", 1);
    divide(&kv, "m");
    kv.merge_at("m").wait().unwrap();
    back_up_whole(&hosts, dir.path());
    divide(&kv, "m");
    delete_range(&hosts, &kv, "x");
    let outcome = restore_with_deleted(&hosts[1], dir.path());
    assert!(matches!(outcome, Err(OnlineRestoreError::RangeHasShrunk { .. })), "{outcome:?}");
}

#[test]
fn a_restore_reports_the_gaps_of_every_key_space_of_its_backup() {
    let (hosts, backup) = (start(1, |_| manual_store(NEVER).space::<Kv>("other")), temp_dir());
    let (kv, other) = (create::<Kv>(&hosts, "kv", 1), create::<Kv>(&hosts, "other", 1));
    back_up_whole(&hosts, backup.path());
    divide(&other, "m");
    delete_range(&hosts, &other, "x");
    let lost = range_of(&kv, "x").group;
    stop(&hosts, lost);
    until("the removal", || hosts[1].remove_data(lost).ok()?.wait().ok());
    let report = hosts[1].cluster().restore(backup.path(), OnlineRestoreOptions::default()).wait().unwrap();
    assert_eq!(
        Vec::from_iter(report.gaps.iter().map(ToString::to_string)),
        [r#"no group owns the keys "m".. of "other""#]
    );
}

#[test]
fn a_retired_range_that_would_cut_a_restored_one_short_is_noticed_if_no_range_is_left() {
    let (hosts, backup) = (start(1, |_| manual_store(NEVER)), temp_dir());
    let kv = create::<Kv>(&hosts, "kv", 1);
    kv.put("x", "saved").wait().unwrap();
    back_up_whole(&hosts, backup.path());
    ["f", "m"].into_iter().for_each(|boundary| divide(&kv, boundary));
    let retired = range_of(&kv, "f").group;
    kv.merge_at("f").wait().unwrap();
    at_rest(&hosts[1], RangeState::Retired);
    ["x", "a"].into_iter().for_each(|key| delete_range(&hosts, &kv, key));
    let restore = || restore_with_deleted(&hosts[1], backup.path());
    let refusal = restore().unwrap_err();
    assert!(matches!(refusal, OnlineRestoreError::KeysOwned { owner, .. } if owner == retired), "{refusal}");
    hosts[1].cluster().delete_group(retired, TIMEOUT).wait().unwrap();
    assert!(restore().unwrap().is_complete());
    assert_eq!(kv.get("x").wait().unwrap(), Some("saved".into()));
}

#[test]
fn a_partial_rollback_is_refused_after_a_merge_with_a_range_that_it_lacks() {
    for (lacked, held) in [("a", "x"), ("x", "a")] {
        let (mut hosts, proceed) =
            (start(1, |_| manual_store(Duration::from_millis(10))), |_| ControlFlow::Continue(()));
        let first = create::<Kv>(&hosts, "kv", 1);
        first.split_at("k").wait().unwrap();
        first.put(lacked, "only copy").wait().unwrap();
        let [lacked_group, held_group] = [lacked, held].map(|key| range_of(&first, key).group);
        stop(&hosts, lacked_group);
        let mut options = BackupOptions::default();
        options.barrier_timeout = BRIEF;
        options.allow_inconsistent = true;
        let backup = until("a backup of the other range", || {
            let dir = temp_dir();
            let manifest = hosts[1].cluster().backup(dir.path(), options.clone(), proceed).wait().ok()?.manifest;
            manifest.groups.iter().any(|export| export.group == held_group).then_some(dir)
        });
        hosts.restart(1);
        kv(&hosts[1]).release_boundary("k").wait().unwrap();
        merge_and_forget(&hosts, 1, "k");
        let options = OnlineRestoreOptions::default().groups([held_group]).rollback(true).allow_partial(true);
        let refusal = hosts[1].cluster().restore(&backup, options).wait().unwrap_err();
        assert!(matches!(refusal, OnlineRestoreError::RangeHasGrown { .. }), "{refusal}");
        assert_eq!(collect(kv(&hosts[1]).scan(..)), [(lacked.into(), "only copy".into())]);
    }
}

#[test]
fn the_rows_of_a_deleted_range_do_not_return_with_a_range_that_it_has_absorbed() {
    let (hosts, dir) = (start(1, |_| manual_store(Duration::from_millis(10))), temp_dir());
    let kv = create::<Kv>(&hosts, "kv", 1);
    divide(&kv, "m");
    let groups = BTreeSet::from(["a", "x"].map(|key| range_of(&kv, key).group));
    back_up_whole(&hosts, dir.path());
    merge_and_forget(&hosts, 1, "m");
    delete_range(&hosts, &kv, "x");
    let refusal = hosts[1].cluster().restore(dir.path(), OnlineRestoreOptions::default()).wait().unwrap_err();
    assert!(matches!(&refusal, OnlineRestoreError::OnlyDeleted(listed) if listed.iter().eq(&groups)), "{refusal}");
}
