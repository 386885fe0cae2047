//! Recoveries combined with restores, rollbacks and earlier recoveries.

use super::*;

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
    // The later recovery has not banned this host, and so does not fence it.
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
fn a_rebuilt_catalog_does_not_vouch_for_a_survivor_that_missed_a_restore() {
    let mut hosts = start(4, &[2, 4]);
    let dir = back_up(&hosts);
    reconcile(&hosts);
    hosts.roll_back_without(4, G, &dir, &[2]);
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
    // Cut the link between hosts 3 and 4, so that host 4 never learns host 3's new store ID.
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
    let mut hosts = start(4, &[1, 2]);
    let dir = back_up(&hosts);
    (0..30).for_each(|_| _ = hosts.put::<Counters>(1, G, 70));
    hosts.roll_back_without(1, G, &dir, &[2]);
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
fn a_superseded_child_is_not_recovered_beside_a_parent_from_before_the_split() {
    let mut hosts = start(5, &[2]);
    let before = back_up(&hosts);
    split_at(&hosts, 2, G, CHILD);
    move_child(&hosts, 2, 5);
    let after = back_up(&hosts);
    hosts.roll_back_without(5, CHILD, &after, &[4]);
    hosts.put::<Counters>(4, CHILD, 70);
    hosts.wipe(4);
    hosts.open(4);
    let wrong = temp_dir();
    hosts.open_with(5, |s| s.config.data_dir = wrong.path().into());
    hosts.roll_back(G, &before, &[4]);
    hosts.close(5);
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
    // Set the policy only now, because the controller would shrink both groups while they have a quorum.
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
        hosts.close(1);
        hosts.open(1);
        wait_for("the directory that has missed the rebuild to stop", || hosts[1].info().failed.is_some());
        assert!(hosts.put::<Counters>(2, CHILD, 70) > count);
    }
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
