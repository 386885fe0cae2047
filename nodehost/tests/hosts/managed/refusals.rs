//! Bad requests get typed errors and change nothing.

use super::*;
use PlacementError::*;

#[test]
fn a_refused_creation_starts_no_replica() {
    let mut hosts = Hosts::start(4, factories);
    open_without_factories(&mut hosts, 5);
    hosts.open(6);
    hosts.abort(6);
    hosts[4].refuse_new_replicas(true);
    let invalid = [
        NewGroup::new(GroupId(0), "list", [HostId(1)]),
        NewGroup::new(GROUP, "", [HostId(1)]),
        NewGroup::new(GROUP, "list", []),
        NewGroup::new(GROUP, "list", (1..=65).map(HostId)),
        NewGroup::new(GROUP, "list", [HostId(1)]).and_witness(HostId(1)),
        NewGroup::new(GROUP, "list", [HostId(1)]).and_witness(HostId(2)).and_witness(HostId(3)),
    ];
    for new in invalid {
        assert!(matches!(hosts[1].cluster().create_group(new.clone(), TIMEOUT).wait(), Err(Invalid(_))), "{new:?}");
    }
    let no_factory = |host, name: &str| NoFactory { host: HostId(host), machine: Some(name.to_owned()) };
    for (machine, last, error) in [
        ("other", 3, no_factory(1, "other")),
        ("list", 4, Decommissioning(HostId(4))),
        ("list", 5, no_factory(5, "list")),
        ("list", 6, Unreachable(HostId(6))),
        ("list", 7, UnknownHost(HostId(7))),
    ] {
        assert_eq!(hosts.create(GROUP, machine, &[1, 2, last]), Err(error));
    }
    assert!(hosts.holders(GROUP).is_empty());

    hosts.create(GROUP, "list", &[1, 2]).unwrap();
    for (machine, on) in [("viewed", &[1, 2][..]), ("list", &[1, 2, 3]), ("list", &[3])] {
        assert!(matches!(hosts.create(GROUP, machine, on), Err(GroupExists { group: GROUP, .. })));
    }
    assert_eq!(hosts.holders(GROUP), [1, 2]);
}

#[test]
fn a_refused_change_leaves_the_membership_as_it_was() {
    let mut hosts = Hosts::start(4, factories);
    open_without_factories(&mut hosts, 5);
    let (before, unknown) = (hosts.create(GROUP, "list", &[1, 2, 3]).unwrap().membership, GroupId(2));
    assert_eq!(move_to(&hosts, unknown, 1, 4), Err(UnknownGroup(unknown)));
    assert_eq!(hosts[1].cluster().delete_group(unknown, TIMEOUT).wait(), Err(UnknownGroup(unknown)));
    assert_eq!(hosts[1].cluster().repair_replica(GROUP, HostId(4), TIMEOUT).wait(), Err(NoMemberOn(HostId(4))));
    assert_eq!(
        hosts[1].cluster().remove_replica(GROUP, ReplicaId(9), None, TIMEOUT).wait(),
        Err(NotAMember(ReplicaId(9)))
    );
    assert_eq!(hosts[1].cluster().list_replicas(HostId(9), None, TIMEOUT).wait(), Err(UnknownHost(HostId(9))));
    let stale = hosts[1].cluster().move_replica(GROUP, ReplicaId(1), HostId(4), Some(Index(5)), TIMEOUT).wait();
    assert_eq!(stale, Err(MembershipChanged { expected: Index(5), current: Index(0) }));

    hosts[4].refuse_new_replicas(true);
    for (old, to, error) in [
        (9, 4, NotAMember(ReplicaId(9))),
        (1, 1, HostOccupied { host: HostId(1), replica: ReplicaId(1) }),
        (1, 2, HostOccupied { host: HostId(2), replica: ReplicaId(2) }),
        (1, 4, Decommissioning(HostId(4))),
        (1, 5, NoFactory { host: HostId(5), machine: Some("list".to_owned()) }),
        (1, 9, UnknownHost(HostId(9))),
    ] {
        assert_eq!(move_to(&hosts, GROUP, old, to), Err(error));
    }
    hosts[4].refuse_new_replicas(false);
    let config = group_config(GROUP.0, 77);
    hosts[4].start_replica(ReplicaStart::Join, config, List::default).unwrap();
    assert_eq!(move_to(&hosts, GROUP, 1, 4), Err(HostOccupied { host: HostId(4), replica: ReplicaId(77) }));
    hosts.abort(3);
    assert_eq!(hosts[1].cluster().remove_replica(GROUP, ReplicaId(2), None, TIMEOUT).wait(), Err(WouldLoseQuorum));
    assert_eq!(membership(&hosts, GROUP), before);
}

#[test]
fn a_pending_move_blocks_others_until_it_is_cancelled() {
    let mut hosts = Hosts::start(5, factories);
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    hosts.abort(4);
    let stuck = ConfigChange::new().add_and_promote(ReplicaId(4), HostId(4));
    hosts[1].replica(GROUP).unwrap().change_membership(stuck, TIMEOUT).unwrap().wait().unwrap();
    assert_eq!(move_to(&hosts, GROUP, 1, 5), Err(MoveInProgress { replica: ReplicaId(4), host: HostId(4) }));
    let cancelled = hosts[5].cluster().remove_replica(GROUP, ReplicaId(4), None, TIMEOUT).wait().unwrap();
    let after = Some(cancelled.membership.change_id);
    let moved = hosts[5].cluster().move_replica(GROUP, ReplicaId(1), HostId(5), after, TIMEOUT).wait().unwrap();
    assert_eq!(hosts_of(&moved.membership), [2, 3, 5]);
}

#[test]
fn invalid_factories_and_a_corrupt_catalog_are_refused_at_open() {
    let mut hosts = Hosts::start(1, factories);
    hosts.create(GROUP, "list", &[1]).unwrap();
    hosts.abort(1);
    let list = |name: &str| Factory::new(name, |_, _| Ok(List::default()));
    let no_delete = Factory::new("file", |_, _| Ok(Filed::<List>::probed(&Probe::default())));
    for factory in [list(""), list(&"x".repeat(65)), list("list"), no_delete] {
        assert!(matches!(
            NodeHost::builder(hosts.config(1)).factory(list("list")).factory(factory).open(),
            Err(OpenError::Config(_))
        ));
    }

    let panics = Factory::new("list", |_, _| -> Result<List, MachineError> { panic!("planned") });
    let host = NodeHost::builder(hosts.config(1)).factory(panics).open().unwrap();
    assert!(host.resume_managed()[0].1.to_string().contains("planned"));
    host.close(TIMEOUT).unwrap();

    let path = hosts.dir(1).join("placement");
    let mut bytes = std::fs::read(&path).unwrap();
    // Corrupt the first record, since damage to the last record could pass for a torn write.
    bytes[12] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    let error = NodeHost::builder(hosts.config(1)).factory(list("list")).open().unwrap_err().to_string();
    assert!(error.contains("placement is corrupt"), "{error}");
}
