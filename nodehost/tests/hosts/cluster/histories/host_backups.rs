//! A host's backup is taken without a lock, and is restored without a new timeline.

use super::*;

fn attempt_of_host(hosts: &Hosts, dir: &TempDir) -> Result<BackupManifest, BackupError> {
    Ok(hosts[1].backup(dir, BackupOptions::default(), proceed)?.manifest)
}

fn back_up_host(hosts: &Hosts) -> TempDir {
    until("a complete backup", || {
        let dir = temp_dir();
        attempt_of_host(hosts, &dir).ok()?.is_complete().then_some(dir)
    })
}

/// `CHILD` and `THIRD` serve in a cluster that was restored on an empty disk, and so has forgotten their deleted parent.
fn with_orphans() -> Hosts {
    let mut hosts = start(1, &[1]);
    hosts.create(OTHER, "m", &[1]).unwrap();
    split_on(&hosts, 1, G, CHILD, 60);
    split_on(&hosts, 1, G, THIRD, 30);
    delete_whole(&hosts, G);
    let earlier = back_up(&hosts);
    roll_back(&mut hosts, &earlier, true);
    hosts
}

#[test]
fn siblings_of_a_forgotten_parent_are_restored_in_place() {
    let mut hosts = with_orphans();
    let dir = back_up_host(&hosts);
    assert_eq!(hosts.put::<Counters>(1, CHILD, 70), 2);
    hosts.close(1);
    restore_backup(&hosts.config(1), &dir, RestoreOptions::default(), proceed).unwrap();
    hosts.open(1);
    let counts = [(CHILD, 70), (THIRD, 40), (OTHER, 1)].map(|(group, key)| hosts.put::<Counters>(1, group, key));
    assert_eq!(counts, [2, 1, 1]);
}

#[test]
fn a_backup_is_not_resumed_if_a_restored_sibling_may_have_the_keys_of_a_deleted_export() {
    let (hosts, dir) = (with_orphans(), temp_dir());
    hosts.read::<Counters>(1, THIRD);
    stop(&hosts, 1, THIRD);
    wait_for("the other exports", || attempt_of_host(&hosts, &dir).is_ok_and(|manifest| manifest.groups.len() == 2));
    delete_whole(&hosts, CHILD);
    assert!(hosts[1].resume_managed().is_empty());
    let refusal = until("the refusal", || attempt_of_host(&hosts, &dir).err());
    assert_has(&refusal.to_string(), "group 2 has been deleted since its export");
}

#[test]
fn a_group_with_only_refused_replicas_is_missing_from_health_and_from_a_backup() {
    let mut hosts = prepare(Hosts::in_memory(2, setup), false, &[1]);
    let before = back_up_host(&hosts);
    split(&hosts, G, CHILD, 50);
    stop(&hosts, 1, G);
    hosts[1].remove_data(G).unwrap().wait().unwrap();
    hosts.close(2);
    restore_backup(&hosts.config(2), &before, with_members(G, &[2]), proceed).unwrap();
    open_connected(&mut hosts, 2);

    let findings = || hosts[1].cluster().health(TIMEOUT).wait().unwrap().findings;
    let missing = until("the finding", || findings().into_iter().find(|it| it.kind == FindingKind::Missing));
    assert_eq!(missing.groups, [G]);
    assert_has(&missing.remedy, "the log of host 2");
    let manifest = attempt_of_host(&hosts, &temp_dir()).unwrap();
    assert!(!manifest.is_complete() && manifest.skipped[0].group == G, "{manifest:?}");

    delete_whole(&hosts, CHILD);
    assert_eq!(hosts.put::<Counters>(2, G, 70), 2);
}

fn restore_on_empty_disk(hosts: &mut Hosts, id: u64, dir: &TempDir) {
    let mut options = RestoreOptions::default();
    options.allow_partial = true;
    hosts.wipe(id);
    restore_backup(&hosts.config(id), dir, options, proceed).unwrap();
}

fn start_anew(hosts: &mut Hosts, dir: &TempDir) {
    restore_on_empty_disk(hosts, 1, dir);
    hosts.open(1);
    hosts.finalized();
}

/// Restores a group on a stopped host, and waits for the running one to refuse it.
#[track_caller]
fn assert_refused(hosts: &mut Hosts, id: u64, dir: &TempDir, group: GroupId) {
    let mut options = with_members(group, &[id]);
    options.allow_unknown_groups = true;
    hosts.close(id);
    restore_backup(&hosts.config(id), dir, options, proceed).unwrap();
    hosts.open(id);
    await_refusal(hosts, id, group);
}

#[track_caller]
fn await_refusal(hosts: &Hosts, id: u64, group: GroupId) {
    let node = hosts[id].cluster().node().clone();
    let has_leader = || node.host().hosted_replica(group).unwrap().leader.is_some();
    let is_refused = |stray: &StrayReplica| (stray.group, stray.reason) == (group, StrayReason::RestoreRefused);
    wait_for("the check", || node.stray_replicas().iter().any(is_refused) || has_leader());
    assert!(!has_leader(), "group {group} serves");
}

#[test]
fn without_a_catalog_a_child_is_refused_beside_a_sibling_from_another_life_of_their_deleted_parent() {
    for forgets_parent in [false, true] {
        let mut hosts = prepare(Hosts::in_memory(1, setup), false, &[1]);
        let before = back_up_host(&hosts);
        split(&hosts, G, CHILD, 60);
        let abandoned = back_up_host(&hosts);
        start_anew(&mut hosts, &before);
        split(&hosts, G, THIRD, 30);
        delete_whole(&hosts, G);
        if forgets_parent {
            let later = back_up_host(&hosts);
            start_anew(&mut hosts, &later);
            hosts.put::<Counters>(1, THIRD, 70);
        }
        assert_refused(&mut hosts, 1, &abandoned, CHILD);
    }
}

#[test]
fn without_a_catalog_grandchildren_of_two_splits_into_one_id_do_not_both_serve() {
    let mut hosts = prepare(Hosts::in_memory(1, setup), false, &[1]);
    let before = back_up_host(&hosts);
    let [abandoned, later] = [THIRD, OTHER].map(|grandchild| {
        start_anew(&mut hosts, &before);
        split(&hosts, G, CHILD, 30);
        split(&hosts, CHILD, grandchild, 60);
        [CHILD, G].into_iter().for_each(|group| delete_whole(&hosts, group));
        back_up_host(&hosts)
    });
    start_anew(&mut hosts, &later);
    hosts.put::<Counters>(1, OTHER, 70);
    assert_refused(&mut hosts, 1, &abandoned, THIRD);
}

/// Opens a host, whose checks begin only once it can see the others.
fn open_connected(hosts: &mut Hosts, id: u64) {
    hosts.probe(id).hold(Call::Recover);
    hosts.open(id);
    hosts.connected();
    hosts.probe(id).release();
}

/// Restores all groups on the new host 2, which must refuse both `G` and `CHILD`.
#[track_caller]
fn assert_both_refused(hosts: &mut Hosts, dir: &TempDir, epoch: GroupEpoch) {
    let mut options = with_members(G, &[2]);
    (options.groups, options.epoch) = (None, Some(epoch));
    hosts.wipe(2);
    restore_backup(&hosts.config(2), dir, options, proceed).unwrap();
    open_connected(hosts, 2);
    [G, CHILD].into_iter().for_each(|group| await_refusal(hosts, 2, group));
}

#[test]
fn a_child_that_comes_with_a_refused_parent_is_refused_beside_the_live_one() {
    let mut hosts = start(1, &[1]);
    let before = back_up(&hosts);
    split_on(&hosts, 1, G, CHILD, 60);
    let abandoned = back_up_host(&hosts);
    roll_back(&mut hosts, &before, false);
    assert_both_refused(&mut hosts, &abandoned, GroupEpoch(2));
}

#[test]
fn without_a_catalog_a_refused_group_proves_nothing_for_its_relatives() {
    for deleted in [None, Some(G), Some(CHILD)] {
        let mut hosts = prepare(Hosts::in_memory(1, setup), false, &[1]);
        let before = back_up_host(&hosts);
        split(&hosts, G, CHILD, 60);
        let abandoned = back_up_host(&hosts);
        start_anew(&mut hosts, &before);
        if deleted == Some(CHILD) {
            split(&hosts, G, CHILD, 20);
        }
        split(&hosts, deleted.unwrap_or(G), THIRD, 30);
        deleted.into_iter().for_each(|group| delete_whole(&hosts, group));
        assert_both_refused(&mut hosts, &abandoned, GroupEpoch(3));
    }
}

#[test]
fn a_live_group_does_not_vouch_for_another_split_into_its_id() {
    for is_root in [false, true] {
        let mut hosts = start(2, &[1]);
        let before = back_up(&hosts);
        split_on(&hosts, 1, G, CHILD, 60);
        let abandoned = back_up(&hosts);
        roll_back(&mut hosts, &before, true);
        match is_root {
            true => drop(hosts.create(CHILD, "m", &[1]).unwrap()),
            false => split_on(&hosts, 1, G, CHILD, 80),
        }
        split_on(&hosts, 1, G, THIRD, 30);
        delete_whole(&hosts, G);
        reconcile(&hosts);
        assert_refused(&mut hosts, 2, &abandoned, CHILD);
    }
}

/// Moves `THIRD` to the new host 2, and backs up each host.
fn back_up_apart(hosts: &mut Hosts) -> [(u64, TempDir); 2] {
    hosts.open(2);
    hosts.connected();
    let own = hosts.group::<Counters>(1, THIRD).replica();
    hosts[1].cluster().move_replica(THIRD, own, HostId(2), None, TIMEOUT).wait().unwrap();
    wait_for("the removal", || !hosts[1].has_replica(THIRD));
    let backups = [1, 2].map(|id| (id, temp_dir()));
    for (id, dir) in &backups {
        let attempt = || hosts[*id].backup(dir, BackupOptions::default(), proceed);
        wait_for("the export", || {
            attempt().is_ok_and(|report| report.manifest.skipped.iter().all(|it| it.cause.needs_other_host()))
        });
    }
    backups
}

#[test]
fn siblings_of_a_forgotten_parent_are_restored_in_place_on_their_two_hosts() {
    let mut hosts = with_orphans();
    let backups = back_up_apart(&mut hosts);
    hosts.close_all();
    let mut options = RestoreOptions::default();
    options.allow_partial = true;
    for (id, dir) in &backups {
        restore_backup(&hosts.config(*id), dir, options.clone(), proceed).unwrap();
        hosts.open(*id);
    }
    assert_eq!([hosts.put::<Counters>(1, CHILD, 70), hosts.put::<Counters>(2, THIRD, 40)], [2, 1]);
}

#[test]
fn siblings_of_a_forgotten_parent_are_restored_from_the_backups_of_their_two_hosts() {
    let mut hosts = prepare(Hosts::in_memory(1, setup), false, &[1]);
    let before = back_up_host(&hosts);
    start_anew(&mut hosts, &before);
    split(&hosts, G, CHILD, 60);
    split(&hosts, G, THIRD, 30);
    delete_whole(&hosts, G);
    let backups = back_up_apart(&mut hosts);
    backups.iter().for_each(|(id, dir)| restore_on_empty_disk(&mut hosts, *id, dir));
    hosts.open(1);
    open_connected(&mut hosts, 2);
    assert_eq!([hosts.put::<Counters>(1, CHILD, 70), hosts.put::<Counters>(2, THIRD, 40)], [2, 1]);
}

/// Adds the second export of `from` to `to`, as release 0.1.2 could when it resumed a backup.
fn mix(from: &TempDir, to: &TempDir) {
    let export = inspect_backup(from).unwrap().groups[1];
    std::fs::rename(export.export_dir(from.path()), export.export_dir(to.path())).unwrap();
    let [from_body, mut body] = [from, to].map(|dir| {
        let text = std::fs::read_to_string(dir.path().join("manifest")).unwrap();
        serde_json::from_str::<serde_json::Value>(text.split_once('\n').unwrap().1).unwrap()
    });
    body["groups"].as_array_mut().unwrap().insert(1, from_body["groups"][1].clone());
    let body = body.to_string();
    let checksum = longboat_raft::crc::crc32c(0, body.as_bytes());
    std::fs::write(to.path().join("manifest"), format!("longboat-backup 2 {checksum:08x}\n{body}")).unwrap();
}

#[test]
fn children_of_two_lives_in_one_backup_are_not_both_restored() {
    let hosts = start(1, &[1]);
    let whole = back_up(&hosts);
    split_on(&hosts, 1, G, CHILD, 60);
    let first = back_up_host(&hosts);
    [CHILD, G].into_iter().for_each(|group| delete_whole(&hosts, group));
    let _ = restore(&hosts, 1, &whole, &[G]).unwrap();
    split_on(&hosts, 1, G, THIRD, 30);
    let mixed = back_up_host(&hosts);
    mix(&first, &mixed);

    let restore_into = |dir: &TempDir, groups: &[GroupId]| {
        let mut options = RestoreOptions::default();
        options.groups = Some(groups.iter().copied().collect());
        restore_backup(&host_config(dir, 1), &mixed, options, proceed)
    };
    let is_refused = |outcome| matches!(outcome, Err(BackupError::SplitOffTwoLives { ancestor: G, .. }));
    assert!(matches!(restore_into(&temp_dir(), &[G, CHILD, THIRD]), Err(BackupError::SplitSinceBackup(_))));
    assert!(is_refused(restore_into(&temp_dir(), &[CHILD, THIRD])));
    for (one, other) in [(CHILD, THIRD), (THIRD, CHILD)] {
        let dir = temp_dir();
        restore_into(&dir, &[one]).unwrap();
        assert!(is_refused(restore_into(&dir, &[other])), "{other} after {one}");
    }
}

fn errors(hosts: &Hosts) -> Vec<(FindingKind, Vec<GroupId>)> {
    let findings = hosts[1].cluster().health(Duration::from_secs(5)).wait().unwrap().findings.into_iter();
    findings.filter(|it| it.severity == view::Severity::Error).map(|it| (it.kind, it.groups)).collect()
}

fn grow(hosts: &Hosts, voters: usize) {
    let mut options = RebalanceOptions::default();
    options.plan.replicas = Some(voters);
    wait_for("the voters", || {
        hosts[1].cluster().rebalance(&options, |_| ControlFlow::Continue(())).wait().is_ok_and(|it| it.complete)
    });
}

#[test]
fn the_restore_of_one_lost_disk_does_not_roll_back_a_group_that_has_grown_since() {
    for has_catalog in [true, false] {
        let mut hosts = prepare(Hosts::in_memory(3, setup), has_catalog, &[1]);
        let dir = back_up_host(&hosts);
        grow(&hosts, 3);
        assert_eq!([2, 3].map(|id| hosts.put::<Counters>(id, G, 70)), [2, 3]);
        restore_on_empty_disk(&mut hosts, 1, &dir);
        open_connected(&mut hosts, 1);
        await_refusal(&hosts, 1, G);
        assert_eq!(hosts.read::<Counters>(2, G).counts[&70], 3);
    }
}

#[test]
fn without_a_catalog_health_reports_a_group_that_a_restore_has_left_out() {
    let mut hosts = prepare(Hosts::in_memory(1, setup), false, &[1]);
    split(&hosts, G, THIRD, 30);
    let [(_, first), (_, second)] = back_up_apart(&mut hosts);
    hosts.wipe(2);
    restore_on_empty_disk(&mut hosts, 1, &first);
    [1, 2].into_iter().for_each(|id| hosts.open(id));
    let missing = (FindingKind::Missing, vec![THIRD]);
    wait_for("the finding", || errors(&hosts).contains(&missing));
    restore_on_empty_disk(&mut hosts, 2, &second);
    open_connected(&mut hosts, 2);
    hosts.read::<Counters>(2, THIRD);
    assert!(!errors(&hosts).contains(&missing));
}

#[test]
fn without_a_catalog_health_reports_a_recovered_group_until_it_has_regrown() {
    let mut hosts = prepare(Hosts::in_memory(5, setup), false, &[1, 2, 3]);
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    let _ = recover_without(&hosts, &[2, 3]);
    for voters in [2, 3] {
        wait_for("the finding", || errors(&hosts) == [(FindingKind::UnderReplicated, vec![G])]);
        grow(&hosts, voters);
    }
    wait_for("clean health", || errors(&hosts).is_empty());
}

#[test]
fn the_restore_of_one_lost_disk_does_not_replace_a_survivor_without_a_quorum() {
    let mut hosts = start(3, &[1]);
    let dir = back_up_host(&hosts);
    grow(&hosts, 2);
    restore_on_empty_disk(&mut hosts, 1, &dir);
    open_connected(&mut hosts, 1);
    await_refusal(&hosts, 1, G);
}

#[test]
fn a_restored_host_that_starts_first_waits_for_the_hosts_to_which_its_group_has_grown() {
    let mut hosts = start(3, &[1]);
    let dir = back_up_host(&hosts);
    grow(&hosts, 3);
    hosts.close_all();
    restore_on_empty_disk(&mut hosts, 1, &dir);
    hosts.probe(1).hold(Call::Recover);
    hosts.open(1);
    [2, 3].into_iter().for_each(|id| add_absent_peer(&hosts[1], id));
    hosts.probe(1).release();
    // Longer than it waits for peers to connect.
    let read = hosts.group::<Counters>(1, G).read((), Duration::from_secs(6)).and_then(Pending::wait);
    assert!(read.is_err(), "{read:?}");
    hosts.close(1);
    [2, 3].into_iter().for_each(|id| hosts.open(id));
    open_connected(&mut hosts, 1);
    await_refusal(&hosts, 1, G);
}

#[test]
fn an_unchecked_replica_is_not_exported_as_stale() {
    let mut hosts = start(3, &[1, 2, 3]);
    let dir = back_up(&hosts);
    hosts.close_all();
    restore_backup(&hosts.config(1), &dir, with_members(G, &[1, 2, 3]), proceed).unwrap();
    hosts.open(1);
    let mut options = BackupOptions::default();
    (options.allow_stale, options.barrier_timeout) = (true, Duration::from_millis(500));
    let manifest = hosts[1].backup(temp_dir(), options, proceed).unwrap().manifest;
    assert!(manifest.groups.is_empty() && manifest.skipped[0].group == G, "{manifest:?}");
}

#[test]
fn a_backup_does_not_vouch_for_the_present_ancestors_of_a_reused_id() {
    let mut hosts = prepare(Hosts::in_memory(1, setup), false, &[1]);
    let before = back_up_host(&hosts);
    split(&hosts, G, CHILD, 60);
    split(&hosts, G, THIRD, 50);
    let abandoned = back_up_host(&hosts);
    start_anew(&mut hosts, &before);
    split(&hosts, G, OTHER, 20);
    split(&hosts, OTHER, THIRD, 30);
    delete_whole(&hosts, G);
    assert_refused(&mut hosts, 1, &abandoned, CHILD);
}

#[test]
fn without_a_catalog_a_survivor_shows_that_its_epoch_is_used() {
    let mut hosts = prepare(Hosts::in_memory(2, setup), false, &[1]);
    let [first, second] = [(); 2].map(|()| back_up_host(&hosts));
    start_anew(&mut hosts, &second);
    hosts.put::<Counters>(1, G, 70);
    grow(&hosts, 2);
    hosts.read::<Counters>(2, G);
    restore_on_empty_disk(&mut hosts, 1, &first);
    open_connected(&mut hosts, 1);
    await_refusal(&hosts, 1, G);
}

#[test]
fn a_backup_does_not_vouch_for_a_reused_id_that_it_has_left_to_another_host() {
    let mut hosts = prepare(Hosts::in_memory(1, setup), false, &[1]);
    let before = back_up_host(&hosts);
    split(&hosts, G, CHILD, 60);
    split(&hosts, G, THIRD, 30);
    let [(_, abandoned), _] = back_up_apart(&mut hosts);
    let mut hosts = with_orphan_of_another_life(&before);
    assert_refused(&mut hosts, 1, &abandoned, CHILD);
}

/// A new cluster in which `THIRD` has the keys from 30 on, and nothing remembers its parent, which came from this backup.
fn with_orphan_of_another_life(before: &TempDir) -> Hosts {
    let mut hosts = Hosts::in_memory(1, setup);
    start_anew(&mut hosts, before);
    split(&hosts, G, THIRD, 30);
    delete_whole(&hosts, G);
    let later = back_up_host(&hosts);
    start_anew(&mut hosts, &later);
    hosts.put::<Counters>(1, THIRD, 70);
    hosts
}

#[test]
fn children_of_two_histories_fail_health_and_backups_and_are_not_restored() {
    let mut hosts = prepare(Hosts::in_memory(1, setup), false, &[1]);
    let before = back_up_host(&hosts);
    split(&hosts, G, THIRD, 60);
    back_up_apart(&mut hosts);
    hosts.close(2);
    restore_on_empty_disk(&mut hosts, 1, &before);
    let wrong = temp_dir();
    hosts.open_with(2, |s| s.config.data_dir = wrong.path().join("2"));
    hosts.open(1);
    hosts.finalized();
    split(&hosts, G, CHILD, 30);
    delete_whole(&hosts, G);
    hosts.restart(2);
    let has_overlap = |hosts: &Hosts| errors(hosts).iter().any(|(kind, _)| *kind == FindingKind::KeyOwnership);
    wait_for("the finding", || has_overlap(&hosts));

    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    let dir = temp_dir();
    let manifest = until("both exports", || attempt(&hosts, &dir).ok().filter(|it| it.groups.len() == 2));
    assert_has(&manifest.ownership_faults[0], "two histories of group 1");
    let mut options = RestoreOptions::default();
    options.allow_partial = true;
    let empty = temp_dir();
    let restored = restore_backup(&host_config(&empty, 1), &dir, options, proceed);
    assert!(matches!(restored, Err(BackupError::SplitOffTwoLives { ancestor: G, .. })), "{restored:?}");
    delete_whole(&hosts, THIRD);
    assert!(!has_overlap(&hosts));
}

#[test]
fn a_child_is_restored_beside_a_later_sibling_of_their_forgotten_parent() {
    let mut hosts = start(1, &[1]);
    split_on(&hosts, 1, G, CHILD, 60);
    let early = back_up(&hosts);
    split_on(&hosts, 1, G, THIRD, 30);
    [G, CHILD].into_iter().for_each(|group| delete_whole(&hosts, group));
    let late = back_up(&hosts);
    roll_back(&mut hosts, &late, true);
    let _ = restore(&hosts, 1, &early, &[CHILD]).unwrap();
    assert_eq!([hosts.put::<Counters>(1, CHILD, 70), hosts.put::<Counters>(1, THIRD, 40)], [2, 1]);
}

#[test]
fn a_restored_host_keeps_its_lineages() {
    let mut hosts = prepare(Hosts::in_memory(1, setup), false, &[1]);
    split(&hosts, G, CHILD, 60);
    let first = back_up_host(&hosts);
    restore_on_empty_disk(&mut hosts, 1, &first);
    hosts.open(1);
    let second = back_up_host(&hosts);
    let export = inspect_backup(&second).unwrap().groups[1].export_dir(second.path());
    assert_eq!(inspect_snapshot(&export).unwrap().parent.map(|link| link.parent), Some(G));
}

#[test]
fn the_id_of_a_forgotten_ancestor_stays_used() {
    for is_online in [false, true] {
        let mut hosts = start(1, &[1]);
        let before = back_up(&hosts);
        hosts.create(THIRD, "m", &[1]).unwrap();
        split_on(&hosts, 1, THIRD, OTHER, 60);
        delete_whole(&hosts, THIRD);
        if is_online {
            let later = back_up(&hosts);
            roll_back(&mut hosts, &before, true);
            let _ = restore(&hosts, 1, &later, &[OTHER]).unwrap();
        } else {
            let later = back_up_host(&hosts);
            start_anew(&mut hosts, &later);
        }
        let created = hosts.create(THIRD, "m", &[1]);
        assert!(matches!(created, Err(PlacementError::GroupDeleted(THIRD))), "{created:?}");
        hosts.restart(1);
        let bootstrapped = hosts[1].start_replica(bootstrap([1]), group_config(THIRD.0, 1), Counters::default);
        assert!(matches!(bootstrapped, Err(StartError::Removed { .. })));
        hosts.read::<Counters>(1, G);
        let split = hosts[1].cluster().split_group(G, THIRD, "m", &[50], TIMEOUT).wait();
        assert!(matches!(split, Err(RequestError::SplitRefused(SplitError::ChildExists { .. }))), "{split:?}");
    }
}

#[test]
fn an_online_restore_fails_if_the_id_of_an_ancestor_is_taken_meanwhile() {
    let mut hosts = start(2, &[1]);
    let before = back_up(&hosts);
    hosts.create(THIRD, "m", &[1]).unwrap();
    split_on(&hosts, 1, THIRD, OTHER, 60);
    delete_whole(&hosts, THIRD);
    let later = back_up(&hosts);
    roll_back(&mut hosts, &before, true);
    let _ = until("the checks", || hosts[2].cluster().restore(&later, only(&[OTHER]).dry_run(true)).wait().ok());
    let gate = Arc::new(Barrier::new(2));
    let paused = gate.clone();
    let restoring = hosts[2].cluster().restore_with_progress(&later, only(&[OTHER]), move |at| {
        if at.phase == OnlineRestorePhase::Verify {
            (0..2).for_each(|_| _ = paused.wait());
        }
    });
    gate.wait();
    start_alone(&hosts[1], THIRD.0, Counters::default());
    gate.wait();
    assert_has(&restoring.wait().unwrap_err().to_string(), "group 3");
}

#[test]
fn an_online_restore_fails_if_that_id_or_its_own_has_split_and_was_removed_meanwhile() {
    [THIRD, OTHER].into_iter().for_each(reuse_during_restore);
}

fn reuse_during_restore(id: GroupId) {
    let mut hosts = start(2, &[1]);
    let before = back_up(&hosts);
    let mut groups = Vec::from_iter((10..50).map(GroupId));
    groups.iter().chain([&THIRD]).for_each(|group| drop(hosts.create(*group, "m", &[1]).unwrap()));
    split_on(&hosts, 1, THIRD, OTHER, 60);
    delete_whole(&hosts, THIRD);
    let later = back_up(&hosts);
    roll_back(&mut hosts, &before, true);
    groups.push(OTHER);
    let _ = until("the checks", || hosts[2].cluster().restore(&later, only(&groups).dry_run(true)).wait().ok());
    let (sender, verifying) = std::sync::mpsc::channel();
    // The other calls ask this host, so it is only slowed down.
    let restoring = hosts[2].cluster().restore_with_progress(&later, only(&groups), move |at| {
        if at.phase == OnlineRestorePhase::Verify && sender.send(()).is_ok() {
            std::thread::sleep(Duration::from_millis(100));
        }
    });
    verifying.recv().unwrap();
    let is_created = hosts[1].start_replica(bootstrap([1]), group_config(id.0, 1), Counters::default).is_ok();
    if is_created {
        split_on(&hosts, 1, id, CHILD, 20);
        stop(&hosts, 1, id);
        hosts[1].remove_data(id).unwrap().wait().unwrap();
    }
    drop(verifying);
    assert!(restoring.wait().is_err() || !is_created);
}

#[test]
fn a_refused_restore_names_the_highest_epoch_of_its_groups() {
    let mut hosts = start(1, &[1]);
    hosts.create(OTHER, "m", &[1]).unwrap();
    let dir = back_up(&hosts);
    for group in [G, OTHER, OTHER] {
        delete_whole(&hosts, group);
        let _ = restore(&hosts, 1, &dir, &[group]).unwrap();
    }
    hosts.close(1);
    let refusal = restore_backup(&hosts.config(1), &dir, RestoreOptions::default(), proceed).unwrap_err();
    assert_has(&refusal.to_string(), "reached epoch 3");
}
