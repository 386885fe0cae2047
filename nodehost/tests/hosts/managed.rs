//! Groups that factories manage: created, moved, repaired and deleted from any host.
mod partial_views;
mod refusals;

use longboat::*;
use std::collections::BTreeSet;
use std::time::Duration;
use testkit::*;

const GROUP: GroupId = GroupId(1);
/// The factory "list" adopts the groups from this ID on.
const ADOPTED: GroupId = GroupId(100);

/// Registers factories for all three kinds of state machine. "file" fails while the host is [broken](set_broken).
fn factories(host: &mut Setup) {
    let (probe, dir) = (host.probe.clone(), host.storage.clone());
    let path = move |group: GroupId| match dir.join("broken").exists() {
        true => Err(MachineError::user("no storage")),
        false => Ok(dir.join(group.to_string())),
    };
    let path_to_delete = path.clone();
    let file = Factory::new("file", move |group, _| Ok(Filed::<List>::new(&probe, Some(path(group)?))))
        .on_delete(move |group, _| path_to_delete(group).map(|path| drop(std::fs::remove_file(path))));
    host.factories.push(file.config(|group| group_config(group.0, 0)));
    host.factory_with::<List>("list", |factory| factory.adopts(|group| group >= ADOPTED));
    host.factory::<Viewed<List>>("viewed");
}

fn open_without_factories(hosts: &mut Hosts, id: u64) {
    hosts.open_with(id, |host| host.factories.clear());
}

fn set_broken(hosts: &Hosts, id: u64, is_broken: bool) {
    let marker = hosts.storage(id).join("broken");
    if is_broken { std::fs::write(marker, "") } else { std::fs::remove_file(marker) }.unwrap();
}

fn has_storage(hosts: &Hosts, id: u64, group: GroupId) -> bool {
    hosts.storage(id).join(group.to_string()).exists()
}

fn move_to(hosts: &Hosts, group: GroupId, old: u64, to: u64) -> Result<ReplicaChange, PlacementError> {
    hosts.iter().next_back().unwrap().cluster().move_replica(group, ReplicaId(old), HostId(to), None, TIMEOUT).wait()
}

fn membership(hosts: &Hosts, group: GroupId) -> Membership {
    hosts.iter().next().unwrap().cluster().locate_group(group, TIMEOUT).wait().unwrap().membership
}

/// Appends a value unless an earlier attempt did.
fn append<S: Values>(hosts: &Hosts, id: u64, group: GroupId, value: u64) {
    while !hosts.read::<S>(id, group).contains(&value) {
        drop(hosts[id].group::<S>(group).unwrap().propose(value, TIMEOUT).unwrap().wait());
    }
}

trait Values: Machine<Command = u64, Query = (), Answer = Vec<u64>> {}
impl<S: Machine<Command = u64, Query = (), Answer = Vec<u64>>> Values for S {}

fn hosts_of(membership: &Membership) -> Vec<u64> {
    membership.hosts.values().map(|member| member.host.0).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Moves the leader away and back, restarts all hosts, and deletes the group, all from a host without a replica.
fn whole_cycle<S: Values>(machine: &str) -> Hosts {
    let mut hosts = Hosts::start(5, factories);
    let created = hosts.create(GROUP, machine, &[3, 1, 2]).unwrap();
    assert_eq!((created.machine.as_deref(), hosts_of(&created.membership)), (Some(machine), vec![1, 2, 3]));
    assert_eq!(hosts.create(GROUP, machine, &[1, 2, 3]).unwrap().membership, created.membership);
    append::<S>(&hosts, 1, GROUP, 7);

    let old = created.leader.0;
    let moved = move_to(&hosts, GROUP, old, 4).unwrap();
    assert_eq!((moved.replica, moved.data_left, moved.membership.voters.len()), (ReplicaId(4), false, 3));
    assert_eq!(hosts.holders(GROUP), Vec::from_iter((1..=4).filter(|id| *id != old)));
    assert!(!has_storage(&hosts, old, GROUP));
    assert_eq!(move_to(&hosts, GROUP, old, 4).unwrap().membership, moved.membership, "a repeat changes nothing");
    append::<S>(&hosts, 4, GROUP, 8);
    assert_eq!(has_storage(&hosts, 4, GROUP), S::KIND == MachineKind::OnDisk);
    assert_eq!(move_to(&hosts, GROUP, 4, old).unwrap().replica, ReplicaId(5));

    (1..=5).for_each(|id| hosts.abort(id));
    (1..=5).for_each(|id| hosts.open(id));
    assert_eq!(hosts.holders(GROUP), [1, 2, 3]);
    (1..=3).for_each(|id| assert_eq!(hosts.read::<S>(id, GROUP), [7, 8]));

    for _ in 0..2 {
        assert_eq!(hosts[5].cluster().delete_group(GROUP, TIMEOUT).wait(), Ok(()));
    }
    assert!(hosts.holders(GROUP).is_empty() && (1..=5).all(|id| !has_storage(&hosts, id, GROUP)));
    hosts
}

#[test]
fn an_in_memory_group_is_created_moved_resumed_and_deleted() {
    let mut hosts = whole_cycle::<List>("list");
    (1..=5).for_each(|id| hosts.abort(id));
    hosts.open(5);
    assert_eq!(hosts.create(GROUP, "list", &[5]), Err(PlacementError::GroupDeleted(GROUP)));
    assert_eq!(hosts[5].cluster().locate_group(GROUP, TIMEOUT).wait(), Err(PlacementError::GroupDeleted(GROUP)));
}

#[test]
fn a_concurrent_group_is_created_moved_resumed_and_deleted() {
    whole_cycle::<Viewed<List>>("viewed");
}

#[test]
fn an_on_disk_group_is_created_moved_resumed_and_deleted() {
    whole_cycle::<Filed<List>>("file");
}

#[test]
fn witnesses_and_non_voting_members_keep_their_kind() {
    let mut hosts = Hosts::start(5, factories);
    let new = NewGroup::new(GROUP, "list", [HostId(1), HostId(2)]).and_witness(HostId(3)).and_non_voting(HostId(4));
    hosts[5].cluster().create_group(new, TIMEOUT).wait().unwrap();
    append::<List>(&hosts, 1, GROUP, 7);
    let witness = move_to(&hosts, GROUP, 3, 5).unwrap();
    assert_eq!(witness.membership.kind(witness.replica), Some(ReplicaKind::Witness));
    let reader = move_to(&hosts, GROUP, 4, 3).unwrap();
    assert_eq!(reader.membership.kind(reader.replica), Some(ReplicaKind::NonVoting));
    assert_eq!((hosts.holders(GROUP), hosts_of(&reader.membership)), (vec![1, 2, 3, 5], vec![1, 2, 3, 5]));

    // The resumed witness completes the quorum.
    append::<List>(&hosts, 2, GROUP, 8);
    hosts.abort(5);
    hosts.open(5);
    hosts.abort(1);
    append::<List>(&hosts, 2, GROUP, 9);
    assert_eq!(hosts.read::<List>(3, GROUP), [7, 8, 9]);
}

#[test]
fn a_group_grows_from_one_member_and_shrinks_again() {
    let hosts = Hosts::start(3, factories);
    hosts.create(GROUP, "list", &[1]).unwrap();
    append::<List>(&hosts, 1, GROUP, 7);
    for (host, kind) in [(2, ReplicaKind::Voter), (2, ReplicaKind::Voter), (3, ReplicaKind::Witness)] {
        let added = hosts[3].cluster().add_replica(GROUP, HostId(host), kind, None, TIMEOUT).wait().unwrap();
        assert_eq!((added.replica, added.membership.kind(added.replica)), (ReplicaId(host), Some(kind)));
    }
    for replica in [3, 1] {
        assert!(!hosts[3].cluster().remove_replica(GROUP, ReplicaId(replica), None, TIMEOUT).wait().unwrap().data_left);
    }
    assert_eq!((hosts.holders(GROUP), hosts.read::<List>(2, GROUP)), (vec![2], vec![7]));
    move_to(&hosts, GROUP, 2, 1).unwrap();
    assert_eq!((hosts.holders(GROUP), hosts.read::<List>(1, GROUP)), (vec![1], vec![7]));
}

#[test]
fn groups_that_were_started_by_hand_move_once_a_factory_adopts_them() {
    let mut hosts = Hosts::start(0, factories);
    for id in 1..=3 {
        open_without_factories(&mut hosts, id);
        for group in [GROUP, ADOPTED] {
            let config = group_config(group.0, id);
            hosts[id].start_replica(bootstrap(1..=3), config, List::default).unwrap();
        }
    }
    append::<List>(&hosts, 1, ADOPTED, 7);
    assert!(!hosts.dir(1).join("placement").exists());
    (1..=3).for_each(|id| hosts.abort(id));
    (1..=4).for_each(|id| hosts.open(id));
    assert_eq!(hosts[1].stopped_groups(), [GROUP]);
    assert!(!move_to(&hosts, ADOPTED, 1, 4).unwrap().data_left);
    assert_eq!((hosts.holders(ADOPTED), hosts.read::<List>(4, ADOPTED)), (vec![2, 3, 4], vec![7]));

    let refused = hosts[4].cluster().delete_group(GROUP, TIMEOUT).wait();
    assert_eq!(refused, Err(PlacementError::NoFactory { host: HostId(1), machine: None }));
    hosts[4].cluster().delete_group(ADOPTED, TIMEOUT).wait().unwrap();
    assert_eq!((hosts.holders(GROUP), hosts.holders(ADOPTED)), (vec![1, 2, 3], vec![]));
}

/// Like a replica that is invited while a rollback ends its group, this replica gets no notice of the deletion.
#[test]
fn a_replica_that_waits_to_join_is_deleted_if_the_catalog_records_the_end_of_its_group() {
    let (hosts, living) = (Hosts::start(4, factories), GroupId(ADOPTED.0 + 1));
    hosts.found();
    for group in [ADOPTED, living] {
        hosts.create(group, "list", &[1]).unwrap();
    }
    hosts[4].cluster().delete_group(ADOPTED, TIMEOUT).wait().unwrap();
    // Without a leader, only the catalog tells the two groups apart.
    hosts[1].stop_replica(living).unwrap();
    for group in [living, ADOPTED] {
        hosts[4].start_replica(ReplicaStart::Join, group_config(group.0, 4), List::default).unwrap();
    }
    wait_for("the deletion", || hosts.holders(ADOPTED).is_empty());
    assert_eq!(hosts.holders(living), [1, 4]);
}

#[test]
fn adopted_replicas_that_were_started_to_join_resume_once_their_groups_contact_them() {
    let (mut hosts, witnessed) = (Hosts::start(4, factories), GroupId(ADOPTED.0 + 1));
    for group in [ADOPTED, witnessed] {
        for id in 1..=3 {
            hosts[id].start_replica(bootstrap(1..=3), group_config(group.0, id), List::default).unwrap();
        }
        append::<List>(&hosts, 1, group, 7);
    }
    hosts[4].start_replica(ReplicaStart::Join, group_config(ADOPTED.0, 4), List::default).unwrap();
    hosts[4].start_witness(ReplicaStart::Join, group_config(witnessed.0, 4)).unwrap();
    hosts.restart(4);
    assert_eq!(hosts[4].stopped_groups(), [ADOPTED, witnessed]);

    for (group, kind) in [(ADOPTED, ReplicaKind::Voter), (witnessed, ReplicaKind::Witness)] {
        wait_for("the new member", || {
            let member = hosts[1].replica(group).unwrap();
            let added = match kind {
                ReplicaKind::Witness => member.add_witness(ReplicaId(4), HostId(4), TIMEOUT),
                _ => member.add_voter(ReplicaId(4), HostId(4), TIMEOUT),
            };
            drop(added.and_then(|pending| pending.wait()));
            hosts[4].replica(group).is_ok_and(|new| new.membership().kind(ReplicaId(4)) == Some(kind))
        });
    }
    assert_eq!(hosts.read::<List>(4, ADOPTED), [7]);
    assert!(hosts[4].group::<List>(witnessed).is_err(), "a witness has no state machine");
}

#[test]
fn a_host_that_lost_its_disk_is_repaired_in_place() {
    let mut hosts = Hosts::start(3, factories);
    let with_witness = GroupId(2);
    let intact = hosts.create(GROUP, "file", &[1, 2, 3]).unwrap().membership;
    let new = NewGroup::new(with_witness, "list", [HostId(1), HostId(2)]).and_witness(HostId(3));
    hosts[1].cluster().create_group(new, TIMEOUT).wait().unwrap();
    append::<Filed<List>>(&hosts, 1, GROUP, 7);
    assert_eq!(hosts[1].cluster().repair_replica(GROUP, HostId(3), TIMEOUT).wait().unwrap().membership, intact);

    hosts.wipe(3);
    hosts.open(3);
    // Request the repairs immediately, while host 1 may still know only the lost store.
    for repair in [GROUP, with_witness].map(|group| hosts[1].cluster().repair_replica(group, HostId(3), TIMEOUT)) {
        let ReplicaChange { replica, membership, .. } = repair.wait().unwrap();
        assert_eq!((replica, membership.hosts[&replica].store), (ReplicaId(4), hosts[3].info().store));
    }
    append::<List>(&hosts, 2, with_witness, 7);
    hosts.abort(1);
    append::<Filed<List>>(&hosts, 3, GROUP, 8);
    append::<List>(&hosts, 2, with_witness, 8);
    assert_eq!(hosts.read::<Filed<List>>(3, GROUP), [7, 8]);
}

#[test]
fn a_replica_whose_data_was_removed_is_not_invited_again_but_can_be_repaired() {
    let hosts = Hosts::start(3, factories);
    hosts.create(GROUP, "file", &[1, 2, 3]).unwrap();
    append::<Filed<List>>(&hosts, 3, GROUP, 7);
    hosts[3].stop_replica(GROUP).unwrap();
    hosts[3].remove_data(GROUP).unwrap().wait().unwrap();
    assert!(!has_storage(&hosts, 3, GROUP));
    let tombstone = PlacementError::Tombstone { host: HostId(3), replica: ReplicaId(3) };
    assert_eq!(hosts.create(GROUP, "file", &[1, 2, 3]), Err(tombstone));
    assert_eq!(hosts[2].cluster().repair_replica(GROUP, HostId(3), TIMEOUT).wait().unwrap().replica, ReplicaId(4));
    assert_eq!(hosts.read::<Filed<List>>(3, GROUP), [7]);
}

#[test]
fn a_host_that_was_down_deletes_what_was_moved_or_deleted_meanwhile() {
    let (mut hosts, deleted) = (Hosts::start(5, factories), GroupId(2));
    for group in [GROUP, deleted] {
        hosts.create(group, "file", &[1, 2, 3]).unwrap();
        append::<Filed<List>>(&hosts, 3, group, 7);
    }
    hosts.abort(3);
    assert!(move_to(&hosts, GROUP, 3, 4).unwrap().data_left);
    // After these moves, host 3 knows no remaining member that could tell it of its removal.
    for (old, to) in [(1, 5), (2, 1)] {
        move_to(&hosts, GROUP, old, to).unwrap();
    }
    let incomplete = hosts[5].cluster().delete_group(deleted, TIMEOUT).wait();
    assert_eq!(incomplete, Err(PlacementError::Incomplete(vec![HostId(3)])));

    hosts.open(3);
    for group in [GROUP, deleted] {
        wait_for("the deletion", || !hosts[3].has_replica(group) && !has_storage(&hosts, 3, group));
    }
    assert_eq!(hosts[5].cluster().delete_group(deleted, TIMEOUT).wait(), Ok(()));
    assert_eq!(hosts.read::<Filed<List>>(1, GROUP), [7]);
}

#[test]
fn a_failing_factory_is_reported_and_each_operation_resumes() {
    let mut hosts = Hosts::start(4, factories);
    let failed_on = |error: PlacementError, id| {
        let is_it =
            matches!(&error, PlacementError::Failed { host, reason } if host.0 == id && reason.contains("no storage"));
        assert!(is_it, "{error}");
    };
    set_broken(&hosts, 3, true);
    failed_on(hosts.create(GROUP, "file", &[1, 2, 3]).unwrap_err(), 3);
    set_broken(&hosts, 3, false);
    hosts.create(GROUP, "file", &[1, 2, 3]).unwrap();
    append::<Filed<List>>(&hosts, 3, GROUP, 7);

    set_broken(&hosts, 4, true);
    failed_on(move_to(&hosts, GROUP, 1, 4).unwrap_err(), 4);
    assert_eq!(hosts_of(&membership(&hosts, GROUP)), [1, 2, 3], "the new member is removed again");

    hosts.abort(3);
    set_broken(&hosts, 3, true);
    hosts.open(3);
    assert!(matches!(hosts[3].resume_managed()[..], [(GROUP, StartError::Machine { .. })]));
    set_broken(&hosts, 3, false);
    assert!(hosts[3].resume_managed().is_empty());
    assert_eq!(hosts.read::<Filed<List>>(3, GROUP), [7]);

    set_broken(&hosts, 3, true);
    failed_on(hosts[1].cluster().delete_group(GROUP, TIMEOUT).wait().unwrap_err(), 3);
    assert!(has_storage(&hosts, 3, GROUP));
    hosts.abort(3);
    set_broken(&hosts, 3, false);
    hosts.open(3);
    assert!(!has_storage(&hosts, 3, GROUP) && hosts.holders(GROUP).is_empty());
}

#[test]
fn concurrent_creations_of_one_group_agree() {
    let hosts = Hosts::start(3, factories);
    let new = NewGroup::new(GROUP, "list", (1..=3).map(HostId));
    let creations = [1, 2, 3].map(|id| hosts[id].cluster().create_group(new.clone(), TIMEOUT));
    let memberships = creations.map(|creation| creation.wait().unwrap().membership);
    assert!(memberships.iter().all(|created| *created == membership(&hosts, GROUP)));
}

#[test]
fn any_host_is_listed_page_by_page() {
    let mut hosts = Hosts::start(1, factories);
    open_without_factories(&mut hosts, 2);
    let groups: Vec<_> = (0..300).map(|at| GroupId(ADOPTED.0 + 2 * at)).collect();
    let start = ReplicaStart::bootstrap([(ReplicaId(9), HostId(1))]);
    let alone = |group: &GroupId| (start.clone(), group_config(group.0, 9), List::default());
    hosts[1].start_replicas(groups.iter().map(alone)).unwrap();
    hosts[1].close_replica(groups[299]).unwrap().wait().unwrap();

    let list =
        |host, after| until("a page", || hosts[2].cluster().list_replicas(HostId(host), after, TIMEOUT).wait().ok());
    let first = list(1, None);
    let second = list(1, first.next);
    assert_eq!((first.replicas.len(), second.next, first.store), (256, None, hosts[1].info().store));
    assert_eq!(first.machines, ["file", "list", "viewed"]);
    let rows = [first.replicas, second.replicas].concat();
    assert_eq!(Vec::from_iter(rows.iter().map(|row| row.group)), groups);
    assert_eq!((rows[0].state, rows[299].state), (HostedState::Running, HostedState::Stopped));
    assert!(rows.iter().all(|row| hosts_of(&row.membership) == [1] && row.machine.as_deref() == Some("list")));
    assert!(list(2, None).replicas.is_empty());
}

#[test]
fn replace_replica_at_the_leaving_replica_succeeds() {
    let mut hosts = Hosts::start(0, factories);
    (1..=4).for_each(|id| open_without_factories(&mut hosts, id));
    for (group, at_leader) in [(GroupId(1), true), (GroupId(2), false)] {
        for id in 1..=4 {
            let start = if id == 4 { ReplicaStart::Join } else { bootstrap(1..=3) };
            let config = group_config(group.0, id);
            hosts[id].start_replica(start, config, List::default).unwrap();
        }
        let leader = hosts[4].cluster().locate_group(group, TIMEOUT).wait().unwrap().leader.0;
        let old = if at_leader { leader } else { leader % 3 + 1 };
        let leaving = hosts[old].replica(group).unwrap();
        let changed =
            leaving.replace_replica(ReplicaId(old), ReplicaId(4), HostId(4), TIMEOUT).unwrap().wait().unwrap();
        assert_eq!(*changed.membership, membership(&hosts, group));
        assert!(changed.membership.removed.contains(&ReplicaId(old)) && changed.membership.is_voter(ReplicaId(4)));
        assert!(hosts[old].has_replica(group), "the data of an unmanaged replica stays");
    }
}

#[test]
fn closing_a_host_ends_its_operations_and_frees_its_directory() {
    let mut hosts = Hosts::start(2, factories);
    hosts.create(GROUP, "list", &[1, 2]).unwrap();
    hosts.abort(2);
    wait_for("the leader's loss", || hosts[1].replica(GROUP).unwrap().leader().is_none());
    // If even the local replica does not answer in time, the error names the host that is down.
    let locate = || hosts[1].cluster().locate_group(GROUP, Duration::from_millis(200)).wait();
    let timed_out =
        until("a local answer", || Some(locate()).filter(|r| *r != Err(PlacementError::Unreachable(HostId(2)))));
    assert!(matches!(timed_out, Err(PlacementError::Timeout(_))), "{timed_out:?}");

    let (waiting, closed) = (hosts[1].cluster().locate_group(GROUP, Duration::MAX), hosts[1].clone());
    hosts.abort(1);
    assert_eq!(waiting.wait(), Err(PlacementError::Closed));
    assert_eq!(closed.cluster().delete_group(GROUP, TIMEOUT).wait(), Err(PlacementError::Closed));
    hosts.open(1);
    assert!(hosts[1].replica(GROUP).is_ok());
}
