//! Bad requests get typed errors and change nothing.

use super::*;
use PlacementError::*;

#[test]
fn a_refused_creation_starts_no_replica() {
    let mut fleet = Fleet::start(4);
    fleet.open_without_factories(5);
    fleet.open(6);
    fleet.abort(6);
    fleet.at(4).refuse_new_replicas(true);
    let invalid = [
        NewGroup::new(GroupId(0), "list", [HostId(1)]),
        NewGroup::new(GROUP, "", [HostId(1)]),
        NewGroup::new(GROUP, "list", []),
        NewGroup::new(GROUP, "list", (1..=65).map(HostId)),
        NewGroup::new(GROUP, "list", [HostId(1)]).and_witness(HostId(1)),
        NewGroup::new(GROUP, "list", [HostId(1)]).and_witness(HostId(2)).and_witness(HostId(3)),
    ];
    for new in invalid {
        assert!(matches!(fleet.at(1).create_group(new.clone(), PATIENCE).wait(), Err(Invalid(_))), "{new:?}");
    }
    let no_factory = |host, name: &str| NoFactory { host: HostId(host), machine: Some(name.to_owned()) };
    for (machine, last, error) in [
        ("other", 3, no_factory(1, "other")),
        ("list", 4, Decommissioning(HostId(4))),
        ("list", 5, no_factory(5, "list")),
        ("list", 6, Unreachable(HostId(6))),
        ("list", 7, UnknownHost(HostId(7))),
    ] {
        assert_eq!(fleet.create(GROUP, machine, &[1, 2, last]), Err(error));
    }
    assert!(fleet.holders(GROUP).is_empty());

    fleet.create(GROUP, "list", &[1, 2]).unwrap();
    for (machine, hosts) in [("viewed", &[1, 2][..]), ("list", &[1, 2, 3]), ("list", &[3])] {
        assert!(matches!(fleet.create(GROUP, machine, hosts), Err(GroupExists { group: GROUP, .. })));
    }
    assert_eq!(fleet.holders(GROUP), [1, 2]);
}

#[test]
fn a_refused_change_leaves_the_membership_as_it_was() {
    let mut fleet = Fleet::start(4);
    fleet.open_without_factories(5);
    let (before, unknown) = (fleet.create(GROUP, "list", &[1, 2, 3]).unwrap().membership, GroupId(2));
    assert_eq!(fleet.move_to(unknown, 1, 4), Err(UnknownGroup(unknown)));
    assert_eq!(fleet.at(1).delete_group(unknown, PATIENCE).wait(), Err(UnknownGroup(unknown)));
    assert_eq!(fleet.at(1).repair_replica(GROUP, HostId(4), PATIENCE).wait(), Err(NoMemberOn(HostId(4))));
    assert_eq!(fleet.at(1).remove_replica(GROUP, ReplicaId(9), None, PATIENCE).wait(), Err(NotAMember(ReplicaId(9))));
    assert_eq!(fleet.at(1).list_replicas(HostId(9), None, PATIENCE).wait(), Err(UnknownHost(HostId(9))));
    let stale = fleet.at(1).move_replica(GROUP, ReplicaId(1), HostId(4), Some(Index(5)), PATIENCE).wait();
    assert_eq!(stale, Err(MembershipChanged { expected: Index(5), current: Index(0) }));

    fleet.at(4).refuse_new_replicas(true);
    for (old, to, error) in [
        (9, 4, NotAMember(ReplicaId(9))),
        (1, 1, HostOccupied { host: HostId(1), replica: ReplicaId(1) }),
        (1, 2, HostOccupied { host: HostId(2), replica: ReplicaId(2) }),
        (1, 4, Decommissioning(HostId(4))),
        (1, 5, NoFactory { host: HostId(5), machine: Some("list".to_owned()) }),
        (1, 9, UnknownHost(HostId(9))),
    ] {
        assert_eq!(fleet.move_to(GROUP, old, to), Err(error));
    }
    fleet.at(4).refuse_new_replicas(false);
    let config = GroupConfig { replica: ReplicaId(77), ..group_config(GROUP) };
    fleet.at(4).start_replica(ReplicaStart::Join, config, List::default).unwrap();
    assert_eq!(fleet.move_to(GROUP, 1, 4), Err(HostOccupied { host: HostId(4), replica: ReplicaId(77) }));
    fleet.abort(3);
    assert_eq!(fleet.at(1).remove_replica(GROUP, ReplicaId(2), None, PATIENCE).wait(), Err(WouldLoseQuorum));
    assert_eq!(fleet.membership(GROUP), before);
}

#[test]
fn a_pending_move_blocks_others_until_it_is_cancelled() {
    let mut fleet = Fleet::start(5);
    fleet.create(GROUP, "list", &[1, 2, 3]).unwrap();
    fleet.abort(4);
    let stuck = ConfigChange::new().add_and_promote(ReplicaId(4), HostId(4));
    fleet.at(1).replica(GROUP).unwrap().change_membership(stuck, PATIENCE).unwrap().wait().unwrap();
    assert_eq!(fleet.move_to(GROUP, 1, 5), Err(MoveInProgress { replica: ReplicaId(4), host: HostId(4) }));
    let cancelled = fleet.at(5).remove_replica(GROUP, ReplicaId(4), None, PATIENCE).wait().unwrap();
    let after = Some(cancelled.membership.change_id);
    let moved = fleet.at(5).move_replica(GROUP, ReplicaId(1), HostId(5), after, PATIENCE).wait().unwrap();
    assert_eq!(hosts_of(&moved.membership), [2, 3, 5]);
}

#[test]
fn invalid_factories_and_a_corrupt_catalog_are_refused_at_open() {
    let mut fleet = Fleet::start(1);
    fleet.create(GROUP, "list", &[1]).unwrap();
    fleet.abort(1);
    let list = |name: &str| Factory::new(name, |_, _| Ok(List::default()));
    let no_delete = Factory::new("file", |_, _| Ok(OnDisk(FileList(PathBuf::new()))));
    for factory in [list(""), list(&"x".repeat(65)), list("list"), no_delete] {
        assert!(matches!(fleet.builder(1).factory(list("list")).factory(factory).open(), Err(OpenError::Config(_))));
    }

    let panics = Factory::new("list", |_, _| -> Result<List, MachineError> { panic!("planned") });
    let host = fleet.builder(1).factory(panics).open().unwrap();
    assert!(host.resume_managed()[0].1.to_string().contains("planned"));
    host.close(PATIENCE).unwrap();

    let path = fleet.dirs[&1].0.path().join("placement");
    let mut bytes = std::fs::read(&path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&path, bytes).unwrap();
    let error = fleet.builder(1).factory(list("list")).open().unwrap_err().to_string();
    assert!(error.contains("placement is corrupt"), "{error}");
}
