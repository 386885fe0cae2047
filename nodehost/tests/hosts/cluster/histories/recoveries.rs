//! Recoveries beside restores, rollbacks and earlier recoveries.

use super::*;
use crate::recoveries::run_recovery;

#[test]
fn a_restore_and_a_recovery_do_not_overlook_a_restored_host_that_has_yet_to_start() {
    let mut hosts = start(3, &[1]);
    let before = back_up(&hosts);
    split(&hosts, G, CHILD, 50);
    until("the move", || hosts[1].cluster().move_replica(CHILD, ReplicaId(1), HostId(3), None, TIMEOUT).wait().ok());
    reconcile(&hosts);
    let after = back_up(&hosts);
    (1..=3).for_each(|id| hosts.wipe(id));
    (1..=3).for_each(|id| drop(restore_backup(&hosts.config(id), &after, in_place(), proceed).unwrap()));
    (1..=2).for_each(|id| hosts.open(id));
    hosts.connected();
    delete(&hosts, G);
    let refused = restore(&hosts, 1, &before, &[G]);
    assert!(matches!(refused, Err(Refusal::Cluster(ClusterError::HostsUnreachable { .. }))), "{refused:?}");
    assert_has(&try_recover(&hosts, 1, &[]).unwrap_err().to_string(), "depends on host 3");
    assert_eq!(outcome(&recover(&hosts, 1, &[3]), CHILD), Some(RecoveryOutcome::Gone));
}

#[test]
fn hosts_that_serve_on_another_timeline_cannot_be_declared_lost() {
    for start in [Hosts::start, Hosts::in_memory] {
        let mut hosts = prepare(start(3, setup), true, &[1, 2, 3]);
        let dir = back_up(&hosts);
        hosts.add_host();
        wait_for("its record", || hosts[4].cluster().record().is_some());
        hosts.abort(4);
        roll_back(&mut hosts, &dir, true);
        hosts.open(4);
        wait_for("the refusals", || hosts[4].info().timeline.refused.len() == 3);
        let options = RecoverOptions::new([1, 2, 3].map(HostId)).dry_run(true);
        let preview = || hosts[4].cluster().recover(options.clone()).wait();
        wait_for("the refusal", || matches!(preview(), Err(ClusterError::LostHostAnswers(_))));
        (1..=3).for_each(|id| hosts.abort(id));
        let preview = || hosts[4].cluster().recover(options.clone()).wait();
        wait_for("their silence", || !matches!(preview(), Err(ClusterError::LostHostAnswers(_))));
    }
}

#[test]
fn a_host_that_was_declared_lost_by_mistake_can_continue_the_cluster() {
    let mut hosts = start(2, &[1, 2]);
    hosts.abort(2);
    let _ = recover(&hosts, 1, &[2]);
    hosts.add_host();
    wait_for("the notice", || hosts[3].cluster().node().host().is_banned(HostId(2)));
    [1, 3].into_iter().for_each(|id| hosts.abort(id));
    hosts.open(2);
    let _ = recover(&hosts, 2, &[1]);
    let count = hosts.put::<Counters>(2, G, 70);
    // The later recovery has not banned this host, and so believes it.
    hosts.open(3);
    assert_has(&until("the notice", || hosts[2].info().failed), "keep it");
    [2, 3].into_iter().for_each(|id| hosts.abort(id));

    std::fs::remove_file(hosts.dir(2).join("recovery")).unwrap();
    hosts.open(2);
    [1, 3].into_iter().for_each(|id| add_absent_peer(&hosts[2], id));
    assert_eq!(outcome(&recover(&hosts, 2, &[1, 3]), G), None);
    assert!(hosts.put::<Counters>(2, G, 70) > count);
}

#[test]
fn a_recovery_does_not_replace_a_serving_group_by_a_restore_that_was_never_checked() {
    let mut hosts = start(4, &[3]);
    let dir = back_up(&hosts);
    assert_eq!(hosts.put::<Counters>(3, G, 70), 2);
    hosts.close(4);
    restore_backup(&hosts.config(4), &dir, with_members(G, &[1, 4]), proceed).unwrap();
    [1, 2].into_iter().for_each(|id| hosts.abort(id));
    hosts.open(4);
    hosts.connected();
    // Once host 1 is lost, the restore waits for good.
    assert_eq!(outcome(&recover(&hosts, 3, &[1, 2]), G), None);
    assert_eq!(hosts.put::<Counters>(3, G, 70), 3);
}

#[test]
fn a_survivor_that_was_cut_off_during_a_restore_is_not_whole() {
    // Either it is a minority, or host 3 has seen what it has missed.
    for (cut, lost) in [(&[2, 3][..], &[2, 3][..]), (&[2], &[2])] {
        let (mut hosts, dir) = (prepare(Hosts::in_memory(3, setup), false, &[1, 2]), temp_dir());
        hosts.create(OTHER, "m", &[2, 3]).unwrap();
        drop(hosts[2].backup(&dir, BackupOptions::default(), proceed).unwrap());
        let seen = |hosts: &Hosts| hosts[3].cluster().node().host().stores.standing(HostId(2)).unwrap().incarnation;
        let before = seen(&hosts);
        hosts.network().intercept(move |from, to, _| from.min(to) == 1 && cut.contains(&from.max(to)));
        restore_offline(&mut hosts, 2, &dir, G);
        hosts.put::<Counters>(2, G, 70);
        wait_for("the new start to be seen", || seen(&hosts) > before);
        lost.iter().for_each(|id| hosts.abort(*id));
        assert_eq!(outcome(&recover(&hosts, 1, lost), G), Some(MayHaveLostWrites));
    }
}

#[test]
fn a_rebuilt_catalog_does_not_vouch_for_a_survivor_that_missed_a_restore() {
    let mut hosts = start(4, &[2, 4]);
    let dir = back_up(&hosts);
    reconcile(&hosts);
    hosts.close(4);
    restore_offline(&mut hosts, 2, &dir, G);
    assert_eq!(hosts.put::<Counters>(2, G, 70), 2);
    [1, 2, 3].into_iter().for_each(|id| hosts.abort(id));
    hosts.open(4);
    [1, 2, 3].into_iter().for_each(|id| add_absent_peer(&hosts[4], id));
    let options = InitOptions::default().rebuild([1, 2, 3].map(HostId)).timeout(TIMEOUT);
    assert!(hosts[4].cluster().init(options).wait().unwrap().created);
    assert_eq!(outcome(&recover(&hosts, 4, &[1, 2, 3]), G), Some(MayHaveLostWrites));
}

#[test]
fn a_repeated_recovery_reports_lost_writes_also_if_hosts_have_come_back_empty() {
    let mut hosts = start(3, &[1, 2, 3]);
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    let _ = recover(&hosts, 1, &[2, 3]);
    for (back, lost) in [(3, &[2][..]), (2, &[])] {
        hosts.wipe(back);
        hosts.open(back);
        hosts.connected();
        let report = until("a recovery", || try_recover(&hosts, 1, lost).ok());
        assert_eq!(outcome(&report, G), Some(MayHaveLostWrites));
    }
}

#[test]
fn a_recovery_does_not_count_on_a_retired_host() {
    let gossiping = |s: &mut Setup| {
        setup(s);
        (s.options.discovery.gossip, s.options.discovery.insecure) = (true, true);
    };
    let mut hosts = prepare(Hosts::start(4, gossiping), false, &[1, 2, 3]);
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    hosts[4].retire_host(HostId(3)).unwrap();
    wait_for("the gossip", || !hosts[1].cluster().node().hosts().contains(&HostId(3)));
    assert_has(&try_recover(&hosts, 1, &[2]).unwrap_err().to_string(), "group 1 depends on host 3");
    assert_eq!(outcome(&recover(&hosts, 1, &[2, 3]), G), Some(MayHaveLostWrites));
}

#[test]
fn a_host_of_another_deployment_at_the_address_of_a_lost_one_does_not_hold_up_the_recovery() {
    let mut hosts = prepare(Hosts::start(2, setup), false, &[1, 2]);
    let mut strangers = Hosts::start(0, |s| s.config.deployment_id ^= 1);
    strangers.open(2);
    hosts.abort(2);
    hosts[1].set_peer_address(HostId(2), strangers[2].local_address());
    wait_for("the refusal", || hosts[1].cluster().node().host().link_fault(HostId(2)).is_some());
    assert!(recover(&hosts, 1, &[2]).is_complete());
}

#[test]
fn a_new_host_does_not_take_a_host_with_a_reused_id_for_lost() {
    let mut hosts = start(3, &[1, 2]);
    hosts.abort(3);
    let _ = recover(&hosts, 1, &[3]);
    hosts.add_host();
    wait_for("the notice", || hosts[4].cluster().node().host().is_banned(HostId(3)));
    // Host 4 does not meet the new store.
    hosts.network().intercept(|from, to, _| (from.min(to), from.max(to)) == (3, 4));
    hosts.wipe(3);
    hosts.open(3);
    until("the group", || hosts[1].cluster().create_group(NewGroup::new(CHILD, "m", [HostId(3)]), TIMEOUT).wait().ok());
    let dir = back_up(&hosts);
    let store = Some(hosts[3].info().store);
    let recorded =
        || hosts[1].cluster().catalog(TIMEOUT).wait().ok()?.summary.hosts.get(&HostId(3)).map(|host| host.store);
    wait_for("its registration", || recorded() == store);
    hosts.close(3);
    let refused = restore(&hosts, 4, &dir, &[CHILD]);
    assert!(matches!(refused, Err(Refusal::Cluster(ClusterError::HostsUnreachable { .. }))), "{refused:?}");
    assert_has(&try_recover(&hosts, 4, &[]).unwrap_err().to_string(), "host 3");
}

#[test]
fn a_superseded_parent_whose_log_is_past_the_split_is_not_recovered_beside_the_child() {
    for has_catalog in [false, true] {
        let (mut hosts, dir) = (prepare(Hosts::in_memory(4, setup), has_catalog, &[1, 2]), temp_dir());
        drop(hosts[2].backup(&dir, BackupOptions::default(), proceed).unwrap());
        (0..30).for_each(|_| _ = hosts.put::<Counters>(1, G, 70));
        hosts.close(1);
        restore_offline(&mut hosts, 2, &dir, G);
        hosts.put::<Counters>(2, G, 70);
        split_at(&hosts, 2, G, CHILD);
        let replica = until("the child", || hosts[2].cluster().node().host().hosted_replica(CHILD)).replica;
        until("the move", || hosts[2].cluster().move_replica(CHILD, replica, HostId(4), None, TIMEOUT).wait().ok());
        [2, 3].into_iter().for_each(|id| hosts.abort(id));
        hosts.open(1);
        [2, 3].into_iter().for_each(|id| add_absent_peer(&hosts[1], id));
        hosts.connected();
        assert_eq!(outcome(&recover(&hosts, 1, &[2, 3]), G), Some(NotRecovered));
    }
}

#[test]
fn a_member_that_a_waiting_restore_has_overwritten_counts_as_lost() {
    let mut hosts = start(5, &[3, 4, 5]);
    let (dir, mut options) = (back_up(&hosts), RestoreOptions::default());
    options.groups = Some([G].into());
    hosts.close(4);
    restore_backup(&hosts.config(4), &dir, options, proceed).unwrap();
    hosts.open(4);
    hosts.connected();
    assert_refused(&hosts, 4, G);
    let count = hosts.put::<Counters>(3, G, 70);
    hosts.abort(5);
    assert_eq!(outcome(&recover(&hosts, 3, &[5]), G), Some(MayHaveLostWrites));
    assert!(hosts.put::<Counters>(3, G, 70) > count);
}

#[test]
fn a_recovery_does_not_create_a_child_whose_deletion_the_survivor_has_missed() {
    let mut hosts = prepare(Hosts::in_memory(5, setup), true, &[4, 5]);
    split_at(&hosts, 4, G, CHILD);
    hosts.read::<Counters>(4, CHILD);
    let own = until("the child", || hosts[4].cluster().node().host().hosted_replica(CHILD)).replica;
    until("the move", || hosts[5].cluster().move_replica(CHILD, own, HostId(3), None, TIMEOUT).wait().ok());
    reconcile(&hosts);
    hosts.close(4);
    until("the deletion", || {
        drop(hosts[1].cluster().delete_group(CHILD, Duration::from_secs(2)).wait());
        let record = hosts[1].cluster().group_record(CHILD, TIMEOUT).wait().ok()??;
        (record.is_deleted() && !hosts[3].has_replica(CHILD)).then_some(())
    });
    hosts.abort(5);
    hosts.open(4);
    add_absent_peer(&hosts[4], 5);
    hosts.connected();
    let options = RecoverOptions::new([HostId(5)]).timeout(TIMEOUT).dry_run(true);
    let plan = until("a plan", || hosts[1].cluster().recover(options.clone()).wait().ok());
    assert_eq!((outcome(&plan, CHILD), outcome(&recover(&hosts, 1, &[5]), CHILD)), (None, None));
    assert_eq!(hosts.read::<Counters>(4, G).to, 50);
}

#[test]
fn a_recovery_refuses_survivors_of_two_clusters() {
    let mut hosts = start(2, &[1, 2]);
    hosts.close(2);
    let file = longboat_engine::PeerFile::new(Arc::new(longboat_io::RealDisk), hosts.config(2).data_dir);
    let mut record = hosts[1].cluster().record().unwrap();
    record.cluster.0 ^= 1;
    longboat_cluster::identity::write_record(&file, &record).unwrap();
    hosts.open(2);
    wait_for("the refusal", || try_recover(&hosts, 1, &[]).unwrap_err().to_string().contains("different clusters"));
}

#[test]
fn a_member_whose_host_has_missed_the_restore_counts_as_lost() {
    let mut hosts = start(5, &[1]);
    let dir = back_up(&hosts);
    delete(&hosts, G);
    (3..=5).for_each(|id| hosts.close(id));
    for id in [3, 4] {
        restore_backup(&hosts.config(id), &dir, with_members(G, &[3, 4, 5]), proceed).unwrap();
        hosts.open(id);
    }
    hosts.put::<Counters>(3, G, 70);
    hosts.abort(4);
    hosts.open(5);
    add_absent_peer(&hosts[5], 4);
    hosts.connected();
    assert_eq!(outcome(&recover(&hosts, 3, &[4]), G), Some(MayHaveLostWrites));
    assert_eq!(hosts.put::<Counters>(3, G, 70), 3);
}

#[test]
fn a_superseded_child_is_not_recovered_beside_a_parent_from_before_the_split() {
    let mut hosts = start(5, &[2]);
    let before = back_up(&hosts);
    split_at(&hosts, 2, G, CHILD);
    move_child(&hosts, 2, 5);
    let after = back_up(&hosts);
    hosts.close(5);
    restore_offline(&mut hosts, 4, &after, CHILD);
    hosts.put::<Counters>(4, CHILD, 70);
    hosts.wipe(4);
    restore_backup(&hosts.config(4), &before, with_members(G, &[4]), proceed).unwrap();
    hosts.open(4);
    assert_eq!(hosts.read::<Counters>(4, G).to, 100);
    hosts.open(5);
    hosts.connected();
    let report = until("a recovery", || try_recover(&hosts, 1, &[]).ok());
    assert_eq!(outcome(&report, CHILD), Some(NotRecovered));
    delete(&hosts, CHILD);
    assert!(recover(&hosts, 1, &[]).is_complete());
}

#[test]
fn a_backup_is_incomplete_without_a_gone_child_that_the_recovered_catalog_had_missed() {
    let mut hosts = start(4, &[4]);
    reconcile(&hosts);
    hosts.close(1);
    split_at(&hosts, 4, G, CHILD);
    move_child(&hosts, 4, 2);
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    hosts.open(1);
    [2, 3].into_iter().for_each(|id| add_absent_peer(&hosts[1], id));
    hosts.connected();
    assert_eq!(outcome(&recover(&hosts, 1, &[2, 3]), CHILD), Some(RecoveryOutcome::Gone));
    let manifest = until("a backup", || attempt(&hosts, &temp_dir()).ok());
    assert!(manifest.skipped.iter().any(|skipped| skipped.group == CHILD), "{manifest:?}");
    delete(&hosts, CHILD);
    back_up(&hosts);
}

#[test]
fn a_lone_restored_member_is_recovered_once_the_other_hosts_are_declared_lost() {
    let hosts = start_a_lone_restored_member(false, false);
    let options = RecoverOptions::new([1, 2].map(HostId)).dry_run(true);
    let preview = || outcome(&run_recovery(&hosts[3], options.clone()).unwrap(), G);
    assert_eq!(until("the check", preview), MayHaveLostWrites);
    // A busy host may need longer for its check than a recovery waits.
    let decided = || Some(outcome(&recover(&hosts, 3, &[1, 2]), G)).filter(|it| *it != Some(NotRecovered));
    assert_eq!(until("the recovery", decided), Some(MayHaveLostWrites));
    assert_eq!(hosts.put::<Counters>(3, G, 70), 2);
}

#[test]
fn a_gone_child_does_not_return_beside_a_recovered_parent_that_has_its_keys() {
    let (mut hosts, wrong) = (start(5, &[1, 4, 5]), [temp_dir(), temp_dir()]);
    hosts.read::<Counters>(1, G);
    stop(&hosts, 1, G);
    split_at(&hosts, 4, G, CHILD);
    hosts.read::<Counters>(1, CHILD);
    until("the removal", || hosts[4].cluster().remove_replica(CHILD, ReplicaId(1), None, TIMEOUT).wait().ok());
    wait_for("the child's data to go", || !hosts[1].has_replica(CHILD));
    reconcile(&hosts);
    hosts.close(5);
    reopen_on(&mut hosts, 4, &wrong[0]);
    hosts.open_with(5, |s| s.config.data_dir = wrong[1].path().into());
    hosts.connected();
    // Not earlier, because the controller would shrink both groups while they have a quorum.
    hosts[1].cluster().set_policy(PolicyChange::default().replicas(Some(1)), TIMEOUT).wait().unwrap();
    for _ in 0..2 {
        assert_eq!(outcome(&recover(&hosts, 1, &[]), CHILD), Some(RecoveryOutcome::Gone));
        let record = until("the record", || hosts[1].cluster().group_record(CHILD, TIMEOUT).wait().ok()?);
        assert_eq!(record.epoch, GroupEpoch(2));
    }
    assert_eq!(hosts.read::<Counters>(1, G).to, 100);
    [4, 5].into_iter().for_each(|id| assert_child_returns_superseded(&mut hosts, id));
}

#[test]
fn a_child_that_is_gone_with_the_catalog_is_missing_after_the_rebuild() {
    let mut hosts = start(2, &[2]);
    split_at(&hosts, 2, G, CHILD);
    move_child(&hosts, 2, 1);
    wait_for("its record", || hosts[2].cluster().record().is_some());
    hosts.abort(1);
    assert_eq!(outcome(&recover(&hosts, 2, &[1]), CHILD), Some(RecoveryOutcome::Gone));
    hosts[2].cluster().init(InitOptions::default().rebuild([HostId(1)]).timeout(TIMEOUT)).wait().unwrap();
    wait_for("the finding", || is_missing(&hosts, 2, CHILD));
    until("the deletion", || hosts[2].cluster().delete_group(CHILD, TIMEOUT).wait().ok());
    wait_for("the finding to go", || !is_missing(&hosts, 2, CHILD));
}

#[test]
fn a_life_that_the_rebuilt_catalog_does_not_know_yields_to_a_later_restore() {
    for earlier_restores in [1, 2] {
        let (mut hosts, wrong) = (start(1, &[1]), temp_dir());
        split(&hosts, G, CHILD, 50);
        let dir = back_up(&hosts);
        for _ in 0..earlier_restores {
            delete(&hosts, CHILD);
            let _ = restore(&hosts, 1, &dir, &[CHILD]).unwrap();
        }
        hosts.add_host();
        wait_for("its record", || hosts[2].cluster().record().is_some());
        reopen_on(&mut hosts, 1, &wrong);
        until("the rebuild", || hosts[2].cluster().init(InitOptions::default().rebuild([])).wait().ok());
        let report = restore(&hosts, 2, &dir, &[G, CHILD]).unwrap();
        assert!(report.groups.iter().all(|restored| restored.epoch.0 > 1000), "{report:?}");
        if hosts[1].has_replica(CHILD) {
            move_child(&hosts, 1, 2);
        }
        let count = hosts.put::<Counters>(2, CHILD, 70);
        assert_child_returns_superseded(&mut hosts, 1);
        assert!(hosts.put::<Counters>(2, CHILD, 70) > count);
    }
}

#[test]
fn a_restore_skips_the_epochs_of_every_rollback_to_one_backup() {
    let (mut hosts, mut options) = (start(1, &[1]), in_place());
    let dir = back_up(&hosts);
    for epoch in [10, 20] {
        hosts.close(1);
        options.epoch = Some(GroupEpoch(epoch));
        restore_backup(&hosts.config(1), &dir, options.clone(), proceed).unwrap();
        hosts.open(1);
        hosts.put::<Counters>(1, G, 70);
    }
    delete(&hosts, G);
    let epoch = restore(&hosts, 1, &dir, &[G]).unwrap().groups[0].epoch;
    assert_eq!((hosts[1].cluster().record().unwrap().generation, epoch), (3, GroupEpoch(2001)));
}

#[test]
fn a_replica_of_an_earlier_life_does_not_count_towards_the_quorum() {
    let mut hosts = start(5, &[3, 4, 5]);
    hosts.read::<Counters>(5, G);
    let (dir, mut options) = (back_up(&hosts), RestoreOptions::default());
    options.groups = Some([G].into());
    // The controller would replace the member on host 5 as soon as the restored group has a leader.
    hosts[1].cluster().set_policy(PolicyChange::default().repair_after(None), TIMEOUT).wait().unwrap();
    [3, 4].into_iter().for_each(|id| hosts.close(id));
    [3, 4].into_iter().for_each(|id| drop(restore_backup(&hosts.config(id), &dir, options.clone(), proceed).unwrap()));
    [3, 4].into_iter().for_each(|id| hosts.open(id));
    hosts.put::<Counters>(3, G, 70);
    let leads = |id: &u64| hosts[*id].replica(G).is_ok_and(|replica| replica.is_leader());
    let leader = until("a leader", || [3, 4].into_iter().find(leads));
    hosts.abort(7 - leader);
    assert_eq!(outcome(&recover(&hosts, leader, &[7 - leader]), G), Some(MayHaveLostWrites));
}

#[test]
fn a_recovery_does_not_go_on_without_a_catalog_that_has_a_quorum() {
    let hosts = start(4, &[4]);
    wait_for("its record", || hosts[4].cluster().record().is_some());
    // Only the catalog's voters are cut off from each other.
    hosts.network().intercept(|from, to, _| from.max(to) < 4);
    let options = RecoverOptions::new([]).timeout(Duration::from_secs(3));
    wait_for("the refusal", || {
        let error = hosts[4].cluster().recover(options.clone()).wait().unwrap_err();
        error.to_string().contains("the catalog has a quorum, but does not answer")
    });
}

#[test]
fn a_gone_child_is_ended_before_its_parent_serves_its_keys_again() {
    let mut hosts = prepare(start_beside_catalog(5), false, &[1, 4, 5]);
    stop(&hosts, 1, G);
    split_on(&hosts, 4, G, CHILD, 50);
    until("the removal", || hosts[4].cluster().remove_replica(CHILD, ReplicaId(1), None, TIMEOUT).wait().ok());
    wait_for("its data to go", || !hosts[1].has_replica(CHILD));
    await_reports(&hosts);
    let _wrong = misdirect(&mut hosts, &[4, 5]);
    let (probe, options) = (hosts.probe(1), RecoverOptions::new([]).timeout(Duration::from_secs(5)));
    let saves = probe.count(Call::Save);
    probe.hold(Call::Save);
    wait_for("an interrupted recovery", || {
        hosts[1].cluster().recover(options.clone()).wait().is_err() && probe.count(Call::Save) > saves
    });
    probe.release();
    assert_eq!(hosts.read::<Counters>(1, G).to, KEYS);
    [4, 5].into_iter().for_each(|id| hosts.restart(id));
    wait_for("the child to stop", || [4, 5].into_iter().all(|id| hosts[id].stopped_groups().contains(&CHILD)));
}

#[test]
fn a_rollback_across_skipped_epochs_succeeds_with_the_epoch_that_its_refusal_names() {
    let mut hosts = start(3, &[1, 2, 3]);
    let dir = back_up(&hosts);
    let roll_back = |hosts: &mut Hosts, options: RestoreOptions| {
        (1..=3).for_each(|id| drop(restore_backup(&hosts.config(id), &dir, options.clone(), proceed).unwrap()));
        (1..=3).for_each(|id| hosts.open(id));
        assert_eq!(hosts.put::<Counters>(1, G, 70), 2);
    };
    hosts.close_all();
    roll_back(&mut hosts, in_place());
    delete_whole(&hosts, G);
    let skipped_to = restore(&hosts, 1, &dir, &[G]).unwrap().groups[0].epoch;
    assert!(skipped_to.0 > 1000, "{skipped_to}");
    hosts.put::<Counters>(1, G, 70);
    hosts.close_all();

    let mut options = in_place();
    options.epoch = Some(GroupEpoch(100));
    let refusal = restore_backup(&hosts.config(1), &dir, options.clone(), proceed).unwrap_err();
    let BackupError::Import { source, .. } = refusal else { panic!("{refusal}") };
    assert!(matches!(*source, ImportError::EpochTaken { found, .. } if found == skipped_to), "{source}");
    options.epoch = Some(GroupEpoch(skipped_to.0 + 1));
    roll_back(&mut hosts, options);
    wait_for("clean health", || hosts[1].cluster().health(TIMEOUT).wait().unwrap().healthy);
}
