//! Restores and backups after a recovery.

use super::*;

#[test]
fn a_gone_child_is_not_restored_beside_a_parent_from_before_its_split() {
    let mut hosts = start(3, &[1, 2, 3]);
    hosts.read::<Counters>(3, G);
    stop(&hosts, 3, G);
    split(&hosts, 1, G, CHILD, 50);
    hosts.read::<Counters>(3, CHILD);
    keep_off_host_3(&hosts, CHILD);
    let dir = back_up(&hosts);
    reconcile(&hosts, 1);
    [1, 2].into_iter().for_each(|id| hosts.abort(id));
    let report = recover(&hosts, 3, &[1, 2]);
    assert_eq!(outcomes(&report), [(G, MayHaveLostWrites), (CHILD, Gone)]);
    assert_has(report[1].reason.as_ref().unwrap(), "group 1 owns its keys again");
    assert_eq!(record(&hosts, 3, CHILD).map(|it| (it.epoch, it.origin)), Some((GroupEpoch(2), 0)));
    assert_owned(restore(&hosts, 3, &dir, only(&[CHILD])), CHILD, G);
    delete(&hosts, 3, G);
    let _ = restore(&hosts, 3, &dir, only(&[CHILD])).unwrap();
    assert_eq!(span(&hosts, 3, CHILD), (50, 100));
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
}

#[test]
fn a_gone_restored_group_does_not_serve_in_its_used_epoch() {
    let mut hosts = start(4, &[4]);
    let dir = back_up(&hosts);
    hosts.roll_back(G, &dir, &[4]);
    assert_eq!(hosts.put::<Counters>(4, G, 70), 2);
    hosts.abort(4);
    assert_eq!(outcomes(&recover(&hosts, 1, &[4])), [(G, Gone)]);
    assert_eq!(restore(&hosts, 2, &dir, only(&[G])).unwrap().groups[0].epoch, GroupEpoch(3));
    assert_eq!(hosts.put::<Counters>(hosts.leader(G), G, 70), 2);
}

/// One attempt at a backup of the cluster, which does not wait long for a group.
fn attempt(hosts: &Hosts, dir: &TempDir) -> Result<BackupManifest, BackupError> {
    let mut options = BackupOptions::default();
    options.barrier_timeout = Duration::from_secs(2);
    options.allow_inconsistent = true;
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
