//! A group serves before the catalog records the end of its creation. If it is lost by then, it must not begin again.

use super::*;
use longboat::RecoveryOutcome::Gone;

/// `G` has taken a write on hosts 4 and 5. Its member on host 6 cannot start.
fn start_unfinished() -> Hosts {
    let mut hosts = start_beside_catalog(6);
    hosts.close(6);
    let failing = Factory::new("m", |_, _| Err::<Counters, _>(MachineError::user("no storage")));
    hosts.open_with(6, |s| s.factories = vec![failing]);
    hosts.connected();
    assert!(hosts.create(G, "m", &[4, 5, 6]).is_err());
    hosts.put::<Counters>(4, G, 70);
    await_reports(&hosts);
    hosts
}

fn state(hosts: &Hosts) -> GroupState {
    until("the record", || hosts[1].cluster().group_record(G, TIMEOUT).wait().ok()?).state
}

#[test]
fn a_group_whose_hosts_return_empty_is_missing() {
    let mut hosts = start_unfinished();
    (4..=6).for_each(|id| hosts.wipe(id));
    (4..=6).for_each(|id| hosts.open(id));
    hosts.connected();
    assert!(!until("a backup", || attempt(&hosts, &temp_dir()).ok()).is_complete());
    wait_for("the refusal", || {
        matches!(hosts.create(G, "m", &[4, 5, 6]).unwrap_err(), PlacementError::GroupExists { .. })
    });
    assert_eq!((state(&hosts), hosts.holders(G)), (GroupState::Live, Vec::new()));
    wait_for("the finding", || {
        let findings = hosts[1].cluster().health(TIMEOUT).wait().unwrap().findings;
        findings.iter().any(|found| found.kind == FindingKind::Missing && found.groups == [G])
    });
}

#[test]
fn a_recovery_ends_the_creation_of_a_gone_group_so_that_it_can_be_restored() {
    let mut hosts = start_unfinished();
    let dir = back_up(&hosts);
    (4..=6).for_each(|id| hosts.abort(id));
    assert_eq!(outcome(&recover_without(&hosts, &[4, 5, 6]), G), Some(Gone));
    assert_eq!(state(&hosts), GroupState::Live);
    let _ = restore(&hosts, 1, &dir, &[G]).unwrap();
    assert_eq!(hosts.put::<Counters>(1, G, 70), 2);
}

/// Hosts 1 and 2 have split `G` and compacted its log without meeting host 3, which is closed. Also returns its member.
fn split_without_meeting_host_3() -> (Hosts, ReplicaId) {
    let mut hosts = start(3, &[1, 2, 3]);
    let dir = back_up(&hosts);
    for id in 1..=3 {
        hosts.wipe(id);
        restore_backup(&hosts.config(id), &dir, in_place(), proceed).unwrap();
    }
    (1..=2).for_each(|id| hosts.open(id));
    split_on(&hosts, 1, G, CHILD, 50);
    assert_eq!(hosts.put::<Counters>(2, CHILD, 70), 2);
    let members = hosts[1].replica(CHILD).unwrap().membership();
    let (absent, member) = members.hosts.iter().find(|(_, member)| member.host == HostId(3)).unwrap();
    assert_eq!(member.store, StoreId(u128::MAX), "the split names no store");
    for id in 1..=2 {
        let parent = hosts[id].replica(G).unwrap();
        hosts.put::<Counters>(id, G, 1);
        let options = || SnapshotOptions::default().with_compaction_overhead(0);
        until("the snapshot", || parent.request_snapshot(options(), TIMEOUT).ok()?.wait().ok());
    }
    (hosts, *absent)
}

#[test]
fn a_grandchilds_member_without_a_named_store_starts_although_that_of_the_child_never_has() {
    let (mut hosts, absent) = split_without_meeting_host_3();
    split_on(&hosts, 1, CHILD, THIRD, 60);
    until("the removal", || hosts[1].cluster().remove_replica(CHILD, absent, None, TIMEOUT).wait().ok());
    hosts.read::<Counters>(2, THIRD);
    stop(&hosts, 2, THIRD);
    hosts.open(3);
    hosts.read::<Counters>(1, THIRD);
    assert_eq!(hosts.put::<Counters>(1, THIRD, 70), 3);
}

#[test]
fn a_childs_member_without_a_named_store_starts_after_its_parents_replica_is_removed() {
    let (mut hosts, absent) = split_without_meeting_host_3();
    (1..=2).for_each(|id| stop(&hosts, id, CHILD));
    hosts.open(3);
    hosts.read::<Counters>(3, G);
    until("the removal", || hosts[1].cluster().remove_replica(G, absent, None, TIMEOUT).wait().ok());
    wait_for("the parent's data to go", || !hosts[3].has_replica(G));
    assert!(!hosts[3].has_replica(CHILD));
    hosts.restart(1);
    hosts.read::<Counters>(1, CHILD);
    assert_eq!(hosts.put::<Counters>(1, CHILD, 70), 3);
}
