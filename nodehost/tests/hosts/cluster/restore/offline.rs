//! Groups that are restored on stopped hosts, and the checks that let them serve.

use super::*;

/// `G` serves on hosts 1 and 2. Host 3 has a refused restore of it, from the backup before its split.
fn with_refused_parent() -> (Hosts, TempDir) {
    let mut hosts = start(3, &[1, 2]);
    let before = back_up(&hosts);
    split(&hosts, 1, G, CHILD, 80);
    restore_offline(&mut hosts, &before, G, &[3]);
    assert_refused(&hosts, 3, G);
    assert_eq!(hosts.put::<Counters>(1, G, 70), 2);
    (hosts, before)
}

#[test]
fn a_refused_restore_does_not_spoil_a_backup() {
    let (hosts, _dir) = with_refused_parent();
    for at in [1, 3] {
        let dir = temp_dir();
        let backup = hosts[at].cluster().backup(&dir, BackupOptions::default(), proceed);
        let manifest = backup.wait().unwrap().manifest;
        assert!(manifest.is_complete() && manifest.groups[0].epoch == GroupEpoch(1), "at {at}: {manifest:?}");
    }
}

#[test]
fn a_refused_restore_replaces_the_live_group_only_if_it_is_repeated() {
    let (mut hosts, before) = with_refused_parent();
    let fourth = GroupId(4);
    hosts.create(fourth, "m", &[3]).unwrap();
    let later = back_up(&hosts);
    hosts.close(3);
    delete(&hosts, 1, CHILD);
    // One check decides on both groups, so it is over once this one serves.
    let mut options = RestoreOptions::default();
    (options.groups, options.allow_unknown_groups) = (Some([fourth].into()), true);
    restore_backup(&hosts.config(3), &later, options, proceed).unwrap();
    hosts.open(3);
    hosts.put::<Counters>(3, fourth, 1);
    assert_refused(&hosts, 3, G);
    assert_eq!((record(&hosts, 1, G).unwrap().epoch, hosts.put::<Counters>(1, G, 70)), (GroupEpoch(1), 3));
    restore_offline(&mut hosts, &before, G, &[3]);
    assert_eq!(hosts.put::<Counters>(3, G, 70), 2);
}

#[test]
fn a_restore_that_one_host_has_refused_does_not_replace_the_live_group_from_another() {
    let mut hosts = start(4, &[1, 2]);
    let before = back_up(&hosts);
    split(&hosts, 1, G, CHILD, 80);
    [3, 4].into_iter().for_each(|id| close_and_restore(&mut hosts, id, &before, with_members(G, &[3, 4])));
    hosts.open(3);
    assert_refused(&hosts, 3, G);
    hosts.open(4);
    hosts.connected();
    assert_refused(&hosts, 4, G);
    // As if host 4 had been off.
    close_and_restore(&mut hosts, 4, &before, with_members(G, &[3, 4]));
    delete(&hosts, 1, CHILD);
    hosts.open(4);
    assert_stray(&hosts, 4, G, StrayReason::RestoreWaiting);
    assert_eq!((record(&hosts, 1, G).unwrap().epoch, hosts.put::<Counters>(1, G, 70)), (GroupEpoch(1), 2));

    close_and_restore(&mut hosts, 3, &before, with_members(G, &[3, 4]));
    hosts.open(3);
    assert_eq!((hosts.put::<Counters>(3, G, 70), record(&hosts, 1, G).unwrap().epoch), (2, GroupEpoch(2)));
}

#[test]
fn a_group_that_is_restored_on_a_minority_of_its_hosts_keeps_serving() {
    let mut hosts = start(3, &[1, 2, 3]);
    let dir = back_up(&hosts);
    let mut options = RestoreOptions::default();
    options.groups = Some([G].into());
    close_and_restore(&mut hosts, 3, &dir, options.clone());
    hosts.open(3);
    assert_stray(&hosts, 3, G, StrayReason::RestoreWaiting);
    for count in 2..5 {
        let leader = until("a leader", || [1, 2].into_iter().find(|id| hosts[*id].replica(G).unwrap().is_leader()));
        assert_eq!(hosts.put::<Counters>(leader, G, 70), count);
    }
    hosts.iter().for_each(|host| host.serve_clients::<Counters>("m").unwrap());
    let put = |hosts: &Hosts, id: u64| hosts[id].client::<Counters>("m").unwrap().propose(G, &70, TIMEOUT).wait();
    assert_eq!([3, 1, 2].map(|id| put(&hosts, id)), [Ok(5), Ok(6), Ok(7)]);
    close_and_restore(&mut hosts, 2, &dir, options);
    hosts.open(2);
    assert_eq!(hosts.put::<Counters>(2, G, 70), 2);
    assert_eq!([2, 3].map(|id| put(&hosts, id)), [Ok(3), Ok(4)]);
}

#[test]
fn a_restore_that_has_yet_to_be_checked_does_not_spoil_a_backup() {
    let mut hosts = start(3, &[1, 2]);
    let before = back_up(&hosts);
    hosts.probe(3).hold(Call::Recover);
    restore_offline(&mut hosts, &before, G, &[3]);
    hosts.probe(3).wait_until_held();
    let manifest = inspect_backup(back_up(&hosts));
    hosts.probe(3).release();
    assert_eq!(manifest.unwrap().groups[0].epoch, GroupEpoch(1));
}

#[test]
fn all_hosts_together_check_a_restore_if_the_catalog_is_lost() {
    let mut hosts = start(3, &[1, 2, 3]);
    let dir = back_up(&hosts);
    hosts.close_all();
    [2, 3].into_iter().for_each(|id| hosts.wipe(id));
    restore_backup(&hosts.config(1), &dir, with_members(G, &[1]), proceed).unwrap();
    (1..=3).for_each(|id| hosts.open(id));
    assert_eq!(hosts.put::<Counters>(1, G, 70), 2);
}

#[test]
fn without_a_catalog_hosts_that_got_another_map_of_hosts_or_none_do_not_serve() {
    let mut hosts = start_with::<Counters>(3, false, &[1, 2, 3]);
    let dir = back_up(&hosts);
    let mut mapped = RestoreOptions::default();
    mapped.placement =
        RestorePlacement::Hosts([(1, 4), (2, 5), (3, 3)].map(|(a, b)| (HostId(a), Some(HostId(b)))).into());
    let plain = RestoreOptions::default();
    let mut sides = [([1, 2], &plain), ([4, 5], &mapped)];
    for _ in 0..2 {
        (1..=5).for_each(|id| hosts.wipe(id));
        for (ids, options) in sides {
            ids.iter().for_each(|id| drop(restore_backup(&hosts.config(*id), &dir, options.clone(), proceed).unwrap()));
        }
        let [(first, _), (second, _)] = sides;
        [3].into_iter().chain(first).for_each(|id| hosts.open(id));
        assert_eq!(hosts.put::<Counters>(first[0], G, 70), 2);
        // Their replicas start only once they reach the others.
        second.into_iter().for_each(|id| hosts.probe(id).hold(Call::Recover));
        second.into_iter().for_each(|id| hosts.open(id));
        hosts.connected();
        second.into_iter().for_each(|id| hosts.probe(id).release());
        second.into_iter().for_each(|id| assert_refused(&hosts, id, G));
        sides.reverse();
    }
}

#[test]
fn without_a_catalog_a_second_plan_for_a_hosts_backup_does_not_serve() {
    let mut hosts = start_with::<Counters>(3, false, &[1, 2, 3]);
    let dir = back_up(&hosts);
    let mut plain = RestoreOptions::default();
    plain.placement = RestorePlacement::Onto((1..=5).map(HostId).collect());
    let mut zoned = plain.clone();
    zoned.zones = [1, 2, 3].map(|id| (HostId(id), "a".to_owned())).into();
    (1..=5).for_each(|id| hosts.wipe(id));
    for (id, options) in [(1, &plain), (2, &plain), (4, &zoned), (5, &zoned)] {
        restore_backup(&hosts.config(id), &dir, options.clone(), proceed).unwrap();
    }
    [1, 2].into_iter().for_each(|id| hosts.open(id));
    assert_eq!(hosts.put::<Counters>(1, G, 70), 2);
    [4, 5].into_iter().for_each(|id| hosts.open(id));
    [4, 5].into_iter().for_each(|id| assert_refused(&hosts, id, G));
    assert_eq!(hosts.put::<Counters>(1, G, 70), 3);
}

#[test]
fn a_gone_child_does_not_serve_on_a_new_host_beside_a_parent_from_before_its_split() {
    for has_catalog in [true, false] {
        let mut hosts = start_with::<Counters>(3, has_catalog, &[1, 2, 3]);
        hosts.read::<Counters>(3, G);
        stop(&hosts, 3, G);
        split(&hosts, 1, G, CHILD, 50);
        hosts.read::<Counters>(3, CHILD);
        keep_off_host_3(&hosts, CHILD);
        let dir = back_up(&hosts);
        if has_catalog {
            reconcile(&hosts, 1);
        }
        [1, 2].into_iter().for_each(|id| hosts.abort(id));
        assert_eq!(outcomes(&recover(&hosts, 3, &[1, 2]))[0], (G, MayHaveLostWrites));
        let new = hosts.add_host();
        hosts.connected();
        restore_offline(&mut hosts, &dir, CHILD, &[new]);
        assert_refused(&hosts, new, CHILD);
        hosts.restart(new);
        assert_refused(&hosts, new, CHILD);
        if has_catalog {
            // The first check after the restart may end during the recovery or, on a busy machine, after it.
            let is_undecided = |group: &GroupRecovery| {
                group.reason.as_ref().is_some_and(|reason| reason.contains("its offline restore still waits"))
            };
            let report =
                until("the check", || Some(recover(&hosts, 3, &[1, 2])).filter(|all| !all.iter().any(is_undecided)));
            assert_eq!(outcomes(&report), [(G, MayHaveLostWrites), (CHILD, Gone)]);
            assert_eq!(record(&hosts, 3, CHILD).map(|it| (it.epoch, it.origin)), Some((GroupEpoch(2), 0)));
            assert_owned(restore(&hosts, 3, &dir, only(&[CHILD])), CHILD, G);
        }
        delete(&hosts, 3, G);
        assert_eq!(span(&hosts, new, CHILD), (50, 100));
    }
}

#[test]
fn a_gone_grandchild_is_not_restored_beside_a_parent_that_a_recovery_has_created_again() {
    let mut hosts = start(3, &[1, 2, 3]);
    hosts.read::<Counters>(3, G);
    stop(&hosts, 3, G);
    let leader = until("another leader", || Some(hosts.leader(G)).filter(|leader| *leader != 3));
    hosts.put::<Counters>(leader, G, 70);
    assert!(hosts[3].resume_managed().is_empty());
    hosts.read::<Counters>(3, G);
    hosts[3].refuse_new_replicas(true);

    // Host 3 gets the split's entry, and never applies it.
    let last = |id| hosts.group::<Counters>(id, G).log_info(TIMEOUT).unwrap().wait().unwrap().last;
    stop(&hosts, 3 - leader, G);
    hosts.network().intercept(|from, _, _| from == 3);
    let (before, _split) =
        (last(leader), hosts.group::<Counters>(leader, G).split(CHILD, "m", &[50], TIMEOUT).unwrap());
    wait_for("the entry", || last(3) > before);
    stop(&hosts, 3, G);
    hosts.network().intercept(|_, _, _| false);
    assert!(hosts[3 - leader].resume_managed().is_empty());
    split(&hosts, leader, G, CHILD, 50);
    split(&hosts, 1, CHILD, THIRD, 80);
    let dir = back_up(&hosts);
    reconcile(&hosts, 1);
    [1, 2].into_iter().for_each(|id| hosts.abort(id));
    hosts[3].refuse_new_replicas(false);
    let report = recover(&hosts, 3, &[1, 2]);
    assert_eq!(outcomes(&report), [(G, MayHaveLostWrites), (CHILD, MayHaveLostWrites), (THIRD, Gone)]);
    assert_has(report[2].reason.as_ref().unwrap(), "group 2 owns its keys again");
    wait_for("health to say so", || {
        let findings = hosts[3].cluster().health(Duration::from_secs(2)).wait().unwrap().findings;
        findings.iter().any(|it| it.groups == [THIRD] && it.cause.contains("returned its keys to an ancestor"))
    });
    assert_owned(restore(&hosts, 3, &dir, only(&[THIRD])), THIRD, CHILD);
    let new = hosts.add_host();
    hosts.connected();
    restore_offline(&mut hosts, &dir, THIRD, &[new]);
    assert_refused(&hosts, new, THIRD);
}

#[test]
fn a_child_that_was_deleted_and_restored_elsewhere_is_known_at_its_parents_host() {
    for has_catalog in [true, false] {
        let mut hosts = start_with::<Counters>(3, has_catalog, &[1]);
        let before = back_up(&hosts);
        split(&hosts, 1, G, CHILD, 50);
        let after = back_up(&hosts);
        // A catalog that has never learned the size of the child would regrow it onto host 3.
        let record = || hosts[1].cluster().group_record(CHILD, TIMEOUT).wait().ok().flatten();
        wait_for("the report of the child", || !has_catalog || record().is_some_and(|it| it.voters == 1));
        delete(&hosts, 1, CHILD);
        restore_offline(&mut hosts, &after, CHILD, &[2]);
        assert_eq!(span(&hosts, 2, CHILD), (50, 100));
        wait_for("the deletion to end", || hosts[1].cluster().node().host().deleted_life(CHILD).is_none());
        hosts.close(1);
        let mut parent = RestoreOptions::default();
        parent.groups = Some([G].into());
        let refused = restore_backup(&hosts.config(1), &before, parent, proceed);
        assert!(matches!(refused, Err(BackupError::SplitSinceBackup(_))), "{refused:?}");
        hosts.open(1);
        restore_offline(&mut hosts, &before, G, &[3]);
        assert_refused(&hosts, 3, G);
        if has_catalog {
            assert_eq!(hosts[1].cluster().remove_stray_replicas(TIMEOUT).wait().unwrap().removed.len(), 1);
        } else {
            hosts.abort(2);
            assert!(outcomes(&recover(&hosts, 1, &[2])).contains(&(CHILD, Gone)));
        }
    }
}

#[test]
fn a_gone_restored_group_does_not_serve_in_its_used_epoch() {
    let mut hosts = start(4, &[4]);
    let dir = back_up(&hosts);
    restore_offline(&mut hosts, &dir, G, &[4]);
    assert_eq!(hosts.put::<Counters>(4, G, 70), 2);
    hosts.abort(4);
    assert_eq!(outcomes(&recover(&hosts, 1, &[4])), [(G, Gone)]);
    restore_offline(&mut hosts, &dir, G, &[2, 3]);
    [2, 3].into_iter().for_each(|id| assert_refused(&hosts, id, G));
    assert_eq!(restore(&hosts, 2, &dir, only(&[G])).unwrap().groups[0].epoch, GroupEpoch(3));
    assert_eq!((hosts.put::<Counters>(2, G, 70), hosts[3].has_replica(G)), (2, false));
}

for_each_kind! { Counters: a_group_that_is_restored_offline_serves_after_the_checks, }

fn a_group_that_is_restored_offline_serves_after_the_checks<M: TestMachine<Query = (), Answer = Shard>>() {
    let mut hosts = start_with::<M>(2, true, &[2]);
    let dir = back_up(&hosts);
    hosts.put::<M>(2, G, 70);
    restore_offline(&mut hosts, &dir, G, &[2]);
    assert_eq!((hosts.put::<M>(2, G, 70), record(&hosts, 1, G).unwrap().epoch), (2, GroupEpoch(2)));
}

#[test]
fn without_a_catalog_only_a_survivor_that_has_followed_its_group_is_whole() {
    #[derive(Clone, Copy, PartialEq)]
    enum Survivor {
        Current,
        Restarted,
        Off,
        Stopped,
    }
    for survivor in [Survivor::Current, Survivor::Restarted, Survivor::Off, Survivor::Stopped] {
        let mut hosts = start_with::<Counters>(2, false, &[1, 2]);
        let dir = back_up(&hosts);
        match survivor {
            Survivor::Off => hosts.close(1),
            Survivor::Stopped => stop(&hosts, 1, G),
            _ => {}
        }
        if survivor != Survivor::Current {
            restore_offline(&mut hosts, &dir, G, &[2]);
            hosts.put::<Counters>(2, G, 70);
        }
        hosts.abort(2);
        match survivor {
            Survivor::Off => hosts.open(1),
            Survivor::Restarted => hosts.restart(1),
            _ => {}
        }
        let expected = if survivor == Survivor::Current { Whole } else { MayHaveLostWrites };
        assert_eq!(outcomes(&recover(&hosts, 1, &[2])), [(G, expected)]);
    }
}

/// One attempt at a backup of the cluster, which does not wait long for a group.
fn attempt(hosts: &Hosts, dir: &TempDir) -> Result<BackupManifest, BackupError> {
    let mut options = BackupOptions::default();
    options.barrier_timeout = Duration::from_secs(2);
    Ok(hosts[1].cluster().backup(dir, options, proceed).wait()?.manifest)
}

/// A backup that has the child, and has skipped its parent.
fn back_up_only_child(hosts: &Hosts) -> TempDir {
    until("a partial backup", || {
        let dir = temp_dir();
        attempt(hosts, &dir).ok()?.groups.iter().map(|export| export.group).eq([CHILD]).then_some(dir)
    })
}

#[test]
fn a_survivor_that_missed_a_restore_with_its_catalog_is_not_whole() {
    let mut hosts = start(3, &[1, 2]);
    let dir = back_up(&hosts);
    reconcile(&hosts, 1);
    hosts.close_all();
    let mut options = RestoreOptions::default();
    (options.groups, options.placement) = (Some([G].into()), RestorePlacement::Onto([2, 3].map(HostId).into()));
    [2, 3].into_iter().for_each(|id| drop(restore_backup(&hosts.config(id), &dir, options.clone(), proceed).unwrap()));
    [2, 3].into_iter().for_each(|id| hosts.open(id));
    hosts.put::<Counters>(2, G, 70);
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    hosts.open(1);
    [2, 3].into_iter().for_each(|id| add_absent_peer(&hosts[1], id));
    assert_eq!(outcomes(&recover(&hosts, 1, &[2, 3])), [(G, MayHaveLostWrites)]);
}

#[test]
fn a_backup_is_not_resumed_after_a_recovery_has_returned_the_keys_of_an_export_to_its_parent() {
    let mut hosts = start(5, &[1, 4, 5]);
    hosts.read::<Counters>(1, G);
    stop(&hosts, 1, G);
    hosts[1].refuse_new_replicas(true);
    split(&hosts, 4, G, CHILD, 50);
    span(&hosts, 5, CHILD);
    reconcile(&hosts, 1);
    stop(&hosts, 5, G);
    let dir = back_up_only_child(&hosts);
    [4, 5].into_iter().for_each(|id| hosts.abort(id));
    assert_eq!(outcomes(&recover(&hosts, 1, &[4, 5])), [(G, MayHaveLostWrites), (CHILD, Gone)]);
    wait_for("the refusal", || matches!(attempt(&hosts, &dir), Err(BackupError::CannotResume { .. })));
}

#[test]
fn a_partial_rollback_does_not_put_a_child_beside_a_kept_parent_from_before_its_split() {
    let mut hosts = start(1, &[1]);
    let before = back_up(&hosts);
    split(&hosts, 1, G, CHILD, 50);
    stop(&hosts, 1, G);
    let partial = back_up_only_child(&hosts);
    assert!(hosts[1].resume_managed().is_empty());
    [CHILD, G].into_iter().for_each(|group| delete(&hosts, 1, group));
    let _ = restore(&hosts, 1, &before, only(&[G])).unwrap();
    hosts.close(1);
    let mut options = RestoreOptions::default();
    (options.remove_unknown_groups, options.allow_partial) = (true, true);
    let refused = restore_backup(&hosts.config(1), &partial, options, proceed);
    assert!(matches!(refused, Err(BackupError::SplitSinceBackup(_))), "{refused:?}");
}

#[test]
fn a_group_whose_restore_is_refused_during_a_recovery_is_gone() {
    let mut hosts = start(3, &[1, 2, 3]);
    hosts.read::<Counters>(3, G);
    stop(&hosts, 3, G);
    split(&hosts, 1, G, CHILD, 50);
    hosts.read::<Counters>(3, CHILD);
    keep_off_host_3(&hosts, CHILD);
    let dir = back_up(&hosts);
    reconcile(&hosts, 1);
    [1, 2].into_iter().for_each(|id| hosts.abort(id));
    assert_eq!(outcomes(&recover(&hosts, 3, &[1, 2]))[0], (G, MayHaveLostWrites));
    let new = hosts.add_host();
    hosts.connected();
    restore_offline(&mut hosts, &dir, CHILD, &[new]);
    assert_refused(&hosts, new, CHILD);

    // No check runs before the replica has loaded, and the recovery lists the waiting ones before its second inspection.
    hosts.probe(new).hold(Call::Recover);
    hosts.restart(new);
    hosts.connected();
    let (progress, reports) = std::sync::mpsc::channel();
    let options = RecoverOptions::new([1, 2].map(HostId)).timeout(TIMEOUT);
    let began = std::time::Instant::now();
    let recovery = hosts[3].cluster().recover_with_progress(options, move |report| _ = progress.send(report));
    reports.iter().filter(|report| report.phase == RecoveryPhase::Inspect).nth(1);
    hosts.probe(new).release();
    let report = recovery.wait().unwrap();
    let child = report.groups.iter().find(|group| group.group == CHILD).unwrap();
    // The recovery waits only that long for the check.
    assert!(child.outcome == Gone || began.elapsed() >= Duration::from_secs(10), "{child:?}");
}
