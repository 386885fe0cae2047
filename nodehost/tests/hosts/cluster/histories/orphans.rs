//! Groups that split off ancestor groups of which the cluster no longer has any record.

use super::*;

/// `CHILD` and `THIRD` serve in a cluster that was restored on an empty disk, and so has forgotten their deleted
/// parent.
fn with_orphans() -> Hosts {
    let mut hosts = start(1, &[1]);
    hosts.create(OTHER, "m", &[1]).unwrap();
    split_on(&hosts, 1, G, CHILD, 60);
    split_on(&hosts, 1, G, THIRD, 30);
    delete_whole(&hosts, G);
    let earlier = back_up(&hosts);
    roll_back(&mut hosts, &earlier);
    hosts
}

#[test]
fn siblings_of_a_forgotten_parent_are_rolled_back() {
    let hosts = with_orphans();
    let dir = back_up(&hosts);
    assert_eq!(hosts.put::<Counters>(1, CHILD, 70), 2);
    let _ = hosts[1].cluster().restore(&dir, only(&[CHILD, THIRD]).rollback(true)).wait().unwrap();
    let counts = [(CHILD, 70), (THIRD, 40), (OTHER, 1)].map(|(group, key)| hosts.put::<Counters>(1, group, key));
    assert_eq!(counts, [2, 1, 1]);
}

#[test]
fn a_deleted_group_does_not_vouch_for_another_split_into_its_id() {
    for is_root in [false, true] {
        let mut hosts = start(2, &[1]);
        let before = back_up(&hosts);
        split_on(&hosts, 1, G, CHILD, 60);
        let abandoned = back_up(&hosts);
        roll_back(&mut hosts, &before);
        match is_root {
            true => drop(hosts.create(CHILD, "m", &[1]).unwrap()),
            false => split_on(&hosts, 1, G, CHILD, 80),
        }
        split_on(&hosts, 1, G, THIRD, 30);
        delete_whole(&hosts, G);
        reconcile(&hosts);
        delete_whole(&hosts, CHILD);
        assert_owned(restore(&hosts, 2, &abandoned, &[CHILD]), THIRD);
    }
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
    let described = from_body["cluster"]["groups"][1].clone();
    body["cluster"]["groups"].as_array_mut().unwrap().insert(1, described);
    body["cluster"]["deleted"] = serde_json::json!([]);
    body["consistent"] = false.into();
    let body = body.to_string();
    let checksum = longboat_raft::crc::crc32c(0, body.as_bytes());
    std::fs::write(to.path().join("manifest"), format!("longboat-backup 2 {checksum:08x}\n{body}")).unwrap();
}

#[test]
fn children_of_two_lives_in_one_backup_are_not_both_restored() {
    let hosts = start(1, &[1]);
    let whole = back_up(&hosts);
    split_on(&hosts, 1, G, CHILD, 60);
    let first = back_up(&hosts);
    [CHILD, G].into_iter().for_each(|group| delete_whole(&hosts, group));
    let _ = restore(&hosts, 1, &whole, &[G]).unwrap();
    split_on(&hosts, 1, G, THIRD, 30);
    let mixed = back_up(&hosts);
    mix(&first, &mixed);

    [THIRD, G].into_iter().for_each(|group| delete_whole(&hosts, group));
    for groups in [&[G, CHILD, THIRD][..], &[CHILD, THIRD]] {
        let refused = restore(&hosts, 1, &mixed, groups);
        assert!(matches!(refused, Err(Refusal::KeysOwned { .. })), "{groups:?}: {refused:?}");
    }
    for (one, other) in [(CHILD, THIRD), (THIRD, CHILD)] {
        let _ = restore(&hosts, 1, &mixed, &[one]).unwrap();
        assert_owned(restore(&hosts, 1, &mixed, &[other]), one);
        delete_whole(&hosts, one);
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
fn a_backup_does_not_vouch_for_the_present_ancestors_of_a_reused_id() {
    let mut hosts = start(1, &[1]);
    let before = back_up(&hosts);
    split(&hosts, G, CHILD, 60);
    split(&hosts, G, THIRD, 50);
    let abandoned = back_up(&hosts);
    roll_back(&mut hosts, &before);
    split(&hosts, G, OTHER, 20);
    split(&hosts, OTHER, THIRD, 30);
    delete_whole(&hosts, G);
    let refused = restore(&hosts, 1, &abandoned, &[CHILD]);
    assert!(matches!(refused, Err(Refusal::KeysOwned { .. })), "{refused:?}");
}

#[test]
fn a_child_is_restored_beside_a_later_sibling_of_their_forgotten_parent() {
    let mut hosts = start(1, &[1]);
    split_on(&hosts, 1, G, CHILD, 60);
    let early = back_up(&hosts);
    split_on(&hosts, 1, G, THIRD, 30);
    [G, CHILD].into_iter().for_each(|group| delete_whole(&hosts, group));
    let late = back_up(&hosts);
    roll_back(&mut hosts, &late);
    let _ = restore(&hosts, 1, &early, &[CHILD]).unwrap();
    assert_eq!([hosts.put::<Counters>(1, CHILD, 70), hosts.put::<Counters>(1, THIRD, 40)], [2, 1]);
}

#[test]
fn a_restored_host_keeps_its_lineages() {
    let mut hosts = start(1, &[1]);
    split(&hosts, G, CHILD, 60);
    let first = back_up(&hosts);
    roll_back(&mut hosts, &first);
    let second = back_up(&hosts);
    let export = inspect_backup(&second).unwrap().groups[1].export_dir(second.path());
    assert_eq!(inspect_snapshot(&export).unwrap().parent.map(|link| link.parent), Some(G));
}

#[test]
fn the_id_of_a_forgotten_ancestor_stays_used() {
    for is_founded in [false, true] {
        let mut hosts = start(1, &[1]);
        let before = back_up(&hosts);
        hosts.create(THIRD, "m", &[1]).unwrap();
        split_on(&hosts, 1, THIRD, OTHER, 60);
        delete_whole(&hosts, THIRD);
        let later = back_up(&hosts);
        if is_founded {
            let _ = hosts
                .try_found_from(&[1], later.path().join("groups"), OnlineRestoreOptions::default().factory("m"))
                .unwrap();
        } else {
            roll_back(&mut hosts, &before);
            let _ = restore(&hosts, 1, &later, &[OTHER]).unwrap();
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
    roll_back(&mut hosts, &before);
    let _ = until("the checks", || {
        hosts[2].cluster().restore(claim(&hosts, 2, &later), only(&[OTHER]).dry_run(true)).wait().ok()
    });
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
    roll_back(&mut hosts, &before);
    groups.push(OTHER);
    let _ = until("the checks", || {
        hosts[2].cluster().restore(claim(&hosts, 2, &later), only(&groups).dry_run(true)).wait().ok()
    });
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
