//! A group serves before the catalog records the end of its creation. If it is lost by then, it must not be created
//! again with an empty state.

use super::*;
use longboat::RecoveryOutcome::Gone;

/// Leaves the creation of `G` unfinished: the group has committed a write on hosts 4 and 5. Its member on host 6 cannot
/// start.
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
