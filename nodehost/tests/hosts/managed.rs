//! Groups that factories manage: created, moved, repaired and deleted from any host.

mod machines;
mod partial_views;
mod refusals;

use crate::cluster::{PATIENCE, config, members, until};
use crate::machine::List;
use longboat::*;
use machines::{FileList, ViewedList};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tempfile::TempDir;

const GROUP: GroupId = GroupId(1);
/// The factory "list" adopts the groups from this one on.
const ADOPTED: GroupId = GroupId(100);

fn group_config(group: GroupId) -> GroupConfig {
    GroupConfig { group, election_timeout_ms: 500, heartbeat_interval_ms: 40, ..GroupConfig::default() }
}

/// Hosts numbered from 1, each with factories for all three kinds of state machine.
#[derive(Default)]
struct Fleet {
    hosts: BTreeMap<u64, NodeHost>,
    dirs: BTreeMap<u64, (TempDir, TempDir)>,
    /// Makes the factory "file" of a host fail.
    broken: BTreeMap<u64, Arc<AtomicBool>>,
    /// Replaces TCP.
    network: Option<partial_views::Network>,
}

impl Fleet {
    fn start(hosts: u64) -> Self {
        let mut fleet = Self::default();
        (1..=hosts).for_each(|id| fleet.open(id));
        fleet
    }

    fn builder(&mut self, id: u64) -> NodeHostBuilder {
        let dirs = self.dirs.entry(id).or_insert_with(|| (TempDir::new().unwrap(), TempDir::new().unwrap()));
        let builder = NodeHost::builder(config(&dirs.0, id));
        self.network.iter().fold(builder, |builder, network| builder.transport(network.port(id)))
    }

    fn open(&mut self, id: u64) {
        let builder = self.builder(id);
        let (dir, broken) = (self.dirs[&id].1.path().to_owned(), Arc::clone(self.broken.entry(id).or_default()));
        let path = move |group: GroupId| match broken.load(Ordering::SeqCst) {
            true => Err(MachineError::user("no storage")),
            false => Ok(dir.join(group.to_string())),
        };
        let path_to_delete = path.clone();
        let file = Factory::new("file", move |group, _| Ok(OnDisk(FileList(path(group)?))))
            .on_delete(move |group, _| FileList(path_to_delete(group)?).delete());
        let list = Factory::new("list", |_, _| Ok(List::default())).adopts(|group| group >= ADOPTED);
        let viewed = Factory::new("viewed", |_, _| Ok(Concurrent(ViewedList::default())));
        let builder =
            [file, list, viewed].into_iter().fold(builder, |b, factory| b.factory(factory.config(group_config)));
        self.insert(id, builder.open().unwrap());
    }

    fn open_without_factories(&mut self, id: u64) {
        let host = self.builder(id).open().unwrap();
        self.insert(id, host);
    }

    fn insert(&mut self, id: u64, host: NodeHost) {
        for (other_id, other) in &self.hosts {
            other.set_peer_address(HostId(id), host.local_address());
            host.set_peer_address(HostId(*other_id), other.local_address());
        }
        self.hosts.insert(id, host);
    }

    fn abort(&mut self, id: u64) {
        self.hosts.remove(&id).unwrap().abort().unwrap();
    }

    fn at(&self, id: u64) -> &NodeHost {
        &self.hosts[&id]
    }

    fn set_broken(&self, id: u64, is_broken: bool) {
        self.broken[&id].store(is_broken, Ordering::SeqCst);
    }

    fn storage(&self, id: u64, group: GroupId) -> PathBuf {
        self.dirs[&id].1.path().join(group.to_string())
    }

    fn create(&self, group: GroupId, machine: &str, hosts: &[u64]) -> Result<GroupLocation, PlacementError> {
        let new = NewGroup::new(group, machine, hosts.iter().copied().map(HostId));
        self.hosts.values().next_back().unwrap().create_group(new, PATIENCE).wait()
    }

    fn move_to(&self, group: GroupId, old: u64, to: u64) -> Result<ReplicaChange, PlacementError> {
        self.hosts.values().next_back().unwrap().move_replica(group, ReplicaId(old), HostId(to), None, PATIENCE).wait()
    }

    fn membership(&self, group: GroupId) -> Membership {
        self.hosts.values().next().unwrap().locate_group(group, PATIENCE).wait().unwrap().membership
    }

    /// The running hosts that have data of the group.
    fn holders(&self, group: GroupId) -> Vec<u64> {
        self.hosts.iter().filter(|(_, host)| host.has_replica(group)).map(|(id, _)| *id).collect()
    }

    /// Appends a value unless an earlier attempt did.
    fn put<S: Values>(&self, id: u64, group: GroupId, value: u64) {
        while !self.read::<S>(id, group).contains(&value) {
            drop(self.at(id).group::<S>(group).unwrap().propose(value, PATIENCE).unwrap().wait());
        }
    }

    fn read<S: Values>(&self, id: u64, group: GroupId) -> Vec<u64> {
        until("a read", || self.at(id).group::<S>(group).unwrap().read((), PATIENCE).unwrap().wait().ok())
    }
}

trait Values: Machine<Command = u64, Query = (), Answer = Vec<u64>> {}
impl<S: Machine<Command = u64, Query = (), Answer = Vec<u64>>> Values for S {}

fn hosts_of(membership: &Membership) -> Vec<u64> {
    membership.hosts.values().map(|member| member.host.0).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Moves the leader away and back, restarts all hosts, and deletes the group, all from a host without a replica.
fn whole_life<S: Values>(machine: &str) -> Fleet {
    let mut fleet = Fleet::start(5);
    let created = fleet.create(GROUP, machine, &[3, 1, 2]).unwrap();
    assert_eq!((created.machine.as_deref(), hosts_of(&created.membership)), (Some(machine), vec![1, 2, 3]));
    assert_eq!(fleet.create(GROUP, machine, &[1, 2, 3]).unwrap().membership, created.membership);
    fleet.put::<S>(1, GROUP, 7);

    let old = created.leader.0;
    let moved = fleet.move_to(GROUP, old, 4).unwrap();
    assert_eq!((moved.replica, moved.data_left, moved.membership.voters.len()), (ReplicaId(4), false, 3));
    assert_eq!(fleet.holders(GROUP), Vec::from_iter((1..=4).filter(|id| *id != old)));
    assert!(!fleet.storage(old, GROUP).exists());
    assert_eq!(fleet.move_to(GROUP, old, 4).unwrap().membership, moved.membership, "a repeat changes nothing");
    fleet.put::<S>(4, GROUP, 8);
    assert_eq!(fleet.storage(4, GROUP).exists(), S::KIND == MachineKind::OnDisk);
    assert_eq!(fleet.move_to(GROUP, 4, old).unwrap().replica, ReplicaId(5));

    (1..=5).for_each(|id| fleet.abort(id));
    (1..=5).for_each(|id| fleet.open(id));
    assert_eq!(fleet.holders(GROUP), [1, 2, 3]);
    (1..=3).for_each(|id| assert_eq!(fleet.read::<S>(id, GROUP), [7, 8]));

    for _ in 0..2 {
        assert_eq!(fleet.at(5).delete_group(GROUP, PATIENCE).wait(), Ok(()));
    }
    assert!(fleet.holders(GROUP).is_empty() && (1..=5).all(|id| !fleet.storage(id, GROUP).exists()));
    fleet
}

#[test]
fn an_in_memory_group_is_created_moved_resumed_and_deleted() {
    let mut fleet = whole_life::<List>("list");
    (1..=5).for_each(|id| fleet.abort(id));
    fleet.open(5);
    assert_eq!(fleet.create(GROUP, "list", &[5]), Err(PlacementError::GroupDeleted(GROUP)));
    assert_eq!(fleet.at(5).locate_group(GROUP, PATIENCE).wait(), Err(PlacementError::GroupDeleted(GROUP)));
}

#[test]
fn a_concurrent_group_is_created_moved_resumed_and_deleted() {
    whole_life::<Concurrent<ViewedList>>("viewed");
}

#[test]
fn an_on_disk_group_is_created_moved_resumed_and_deleted() {
    whole_life::<OnDisk<FileList>>("file");
}

#[test]
fn witnesses_and_non_voting_members_keep_their_kind() {
    let mut fleet = Fleet::start(5);
    let new = NewGroup::new(GROUP, "list", [HostId(1), HostId(2)]).and_witness(HostId(3)).and_non_voting(HostId(4));
    fleet.at(5).create_group(new, PATIENCE).wait().unwrap();
    fleet.put::<List>(1, GROUP, 7);
    let witness = fleet.move_to(GROUP, 3, 5).unwrap();
    assert_eq!(witness.membership.kind(witness.replica), Some(ReplicaKind::Witness));
    let reader = fleet.move_to(GROUP, 4, 3).unwrap();
    assert_eq!(reader.membership.kind(reader.replica), Some(ReplicaKind::NonVoting));
    assert_eq!((fleet.holders(GROUP), hosts_of(&reader.membership)), (vec![1, 2, 3, 5], vec![1, 2, 3, 5]));

    // The resumed witness completes the quorum.
    fleet.put::<List>(2, GROUP, 8);
    fleet.abort(5);
    fleet.open(5);
    fleet.abort(1);
    fleet.put::<List>(2, GROUP, 9);
    assert_eq!(fleet.read::<List>(3, GROUP), [7, 8, 9]);
}

#[test]
fn a_group_grows_from_one_member_and_shrinks_again() {
    let fleet = Fleet::start(3);
    fleet.create(GROUP, "list", &[1]).unwrap();
    fleet.put::<List>(1, GROUP, 7);
    for (host, kind) in [(2, ReplicaKind::Voter), (2, ReplicaKind::Voter), (3, ReplicaKind::Witness)] {
        let added = fleet.at(3).add_replica(GROUP, HostId(host), kind, None, PATIENCE).wait().unwrap();
        assert_eq!((added.replica, added.membership.kind(added.replica)), (ReplicaId(host), Some(kind)));
    }
    for replica in [3, 1] {
        assert!(!fleet.at(3).remove_replica(GROUP, ReplicaId(replica), None, PATIENCE).wait().unwrap().data_left);
    }
    assert_eq!((fleet.holders(GROUP), fleet.read::<List>(2, GROUP)), (vec![2], vec![7]));
    fleet.move_to(GROUP, 2, 1).unwrap();
    assert_eq!((fleet.holders(GROUP), fleet.read::<List>(1, GROUP)), (vec![1], vec![7]));
}

#[test]
fn groups_that_were_started_by_hand_move_once_a_factory_adopts_them() {
    let mut fleet = Fleet::default();
    for id in 1..=3 {
        fleet.open_without_factories(id);
        for group in [GROUP, ADOPTED] {
            let config = GroupConfig { replica: ReplicaId(id), ..group_config(group) };
            fleet.at(id).start_replica(ReplicaStart::bootstrap(members()), config, List::default).unwrap();
        }
    }
    fleet.put::<List>(1, ADOPTED, 7);
    assert!(!fleet.dirs[&1].0.path().join("placement").exists());
    (1..=3).for_each(|id| fleet.abort(id));
    (1..=4).for_each(|id| fleet.open(id));
    assert_eq!(fleet.at(1).stopped_groups(), [GROUP]);
    assert!(!fleet.move_to(ADOPTED, 1, 4).unwrap().data_left);
    assert_eq!((fleet.holders(ADOPTED), fleet.read::<List>(4, ADOPTED)), (vec![2, 3, 4], vec![7]));

    let refused = fleet.at(4).delete_group(GROUP, PATIENCE).wait();
    assert_eq!(refused, Err(PlacementError::NoFactory { host: HostId(1), machine: None }));
    fleet.at(4).delete_group(ADOPTED, PATIENCE).wait().unwrap();
    assert_eq!((fleet.holders(GROUP), fleet.holders(ADOPTED)), (vec![1, 2, 3], vec![]));
}

#[test]
fn a_host_that_lost_its_disk_is_repaired_in_place() {
    let mut fleet = Fleet::start(3);
    let with_witness = GroupId(2);
    let intact = fleet.create(GROUP, "file", &[1, 2, 3]).unwrap().membership;
    let new = NewGroup::new(with_witness, "list", [HostId(1), HostId(2)]).and_witness(HostId(3));
    fleet.at(1).create_group(new, PATIENCE).wait().unwrap();
    fleet.put::<OnDisk<FileList>>(1, GROUP, 7);
    assert_eq!(fleet.at(1).repair_replica(GROUP, HostId(3), PATIENCE).wait().unwrap().membership, intact);

    fleet.abort(3);
    fleet.dirs.remove(&3);
    fleet.open(3);
    // At once, while host 1 may still know only the lost store.
    for repair in [GROUP, with_witness].map(|group| fleet.at(1).repair_replica(group, HostId(3), PATIENCE)) {
        let ReplicaChange { replica, membership, .. } = repair.wait().unwrap();
        assert_eq!((replica, membership.hosts[&replica].store), (ReplicaId(4), fleet.at(3).info().store));
    }
    fleet.put::<List>(2, with_witness, 7);
    fleet.abort(1);
    fleet.put::<OnDisk<FileList>>(3, GROUP, 8);
    fleet.put::<List>(2, with_witness, 8);
    assert_eq!(fleet.read::<OnDisk<FileList>>(3, GROUP), [7, 8]);
}

#[test]
fn a_replica_whose_data_was_removed_is_not_invited_again_but_can_be_repaired() {
    let fleet = Fleet::start(3);
    fleet.create(GROUP, "file", &[1, 2, 3]).unwrap();
    fleet.put::<OnDisk<FileList>>(3, GROUP, 7);
    fleet.at(3).stop_replica(GROUP).unwrap();
    fleet.at(3).remove_data(GROUP).unwrap().wait().unwrap();
    assert!(!fleet.storage(3, GROUP).exists());
    let tombstone = PlacementError::Tombstone { host: HostId(3), replica: ReplicaId(3) };
    assert_eq!(fleet.create(GROUP, "file", &[1, 2, 3]), Err(tombstone));
    assert_eq!(fleet.at(2).repair_replica(GROUP, HostId(3), PATIENCE).wait().unwrap().replica, ReplicaId(4));
    assert_eq!(fleet.read::<OnDisk<FileList>>(3, GROUP), [7]);
}

#[test]
fn a_host_that_was_down_deletes_what_was_moved_or_deleted_meanwhile() {
    let (mut fleet, deleted) = (Fleet::start(5), GroupId(2));
    for group in [GROUP, deleted] {
        fleet.create(group, "file", &[1, 2, 3]).unwrap();
        fleet.put::<OnDisk<FileList>>(3, group, 7);
    }
    fleet.abort(3);
    assert!(fleet.move_to(GROUP, 3, 4).unwrap().data_left);
    // Afterwards no member that host 3 knows is left to tell it of its removal.
    for (old, to) in [(1, 5), (2, 1)] {
        fleet.move_to(GROUP, old, to).unwrap();
    }
    let incomplete = fleet.at(5).delete_group(deleted, PATIENCE).wait();
    assert_eq!(incomplete, Err(PlacementError::Incomplete(vec![HostId(3)])));

    fleet.open(3);
    for group in [GROUP, deleted] {
        until("the deletion", || (!fleet.at(3).has_replica(group) && !fleet.storage(3, group).exists()).then_some(()));
    }
    assert_eq!(fleet.at(5).delete_group(deleted, PATIENCE).wait(), Ok(()));
    assert_eq!(fleet.read::<OnDisk<FileList>>(1, GROUP), [7]);
}

#[test]
fn a_failing_factory_is_reported_and_each_operation_resumes() {
    let mut fleet = Fleet::start(4);
    let failed_on = |error: PlacementError, id| {
        let is_it =
            matches!(&error, PlacementError::Failed { host, reason } if host.0 == id && reason.contains("no storage"));
        assert!(is_it, "{error}");
    };
    fleet.set_broken(3, true);
    failed_on(fleet.create(GROUP, "file", &[1, 2, 3]).unwrap_err(), 3);
    fleet.set_broken(3, false);
    fleet.create(GROUP, "file", &[1, 2, 3]).unwrap();
    fleet.put::<OnDisk<FileList>>(3, GROUP, 7);

    fleet.set_broken(4, true);
    failed_on(fleet.move_to(GROUP, 1, 4).unwrap_err(), 4);
    assert_eq!(hosts_of(&fleet.membership(GROUP)), [1, 2, 3], "the new member is removed again");

    fleet.abort(3);
    fleet.set_broken(3, true);
    fleet.open(3);
    assert!(matches!(fleet.at(3).resume_managed()[..], [(GROUP, StartError::Machine { .. })]));
    fleet.set_broken(3, false);
    assert!(fleet.at(3).resume_managed().is_empty());
    assert_eq!(fleet.read::<OnDisk<FileList>>(3, GROUP), [7]);

    fleet.set_broken(3, true);
    failed_on(fleet.at(1).delete_group(GROUP, PATIENCE).wait().unwrap_err(), 3);
    assert!(fleet.storage(3, GROUP).exists());
    fleet.abort(3);
    fleet.set_broken(3, false);
    fleet.open(3);
    assert!(!fleet.storage(3, GROUP).exists() && fleet.holders(GROUP).is_empty());
}

#[test]
fn concurrent_creations_of_one_group_agree() {
    let fleet = Fleet::start(3);
    let new = NewGroup::new(GROUP, "list", (1..=3).map(HostId));
    let creations = [1, 2, 3].map(|id| fleet.at(id).create_group(new.clone(), PATIENCE));
    let memberships = creations.map(|creation| creation.wait().unwrap().membership);
    assert!(memberships.iter().all(|membership| *membership == fleet.membership(GROUP)));
}

#[test]
fn any_host_is_listed_page_by_page() {
    let mut fleet = Fleet::start(1);
    fleet.open_without_factories(2);
    let groups: Vec<_> = (0..300).map(|at| GroupId(ADOPTED.0 + 2 * at)).collect();
    let alone = |group: &GroupId| {
        let config = GroupConfig { replica: ReplicaId(9), ..group_config(*group) };
        (ReplicaStart::bootstrap([(ReplicaId(9), HostId(1))]), config, List::default())
    };
    fleet.at(1).start_replicas(groups.iter().map(alone)).unwrap();
    fleet.at(1).close_replica(groups[299]).unwrap().wait().unwrap();

    let list = |host, after| until("a page", || fleet.at(2).list_replicas(HostId(host), after, PATIENCE).wait().ok());
    let first = list(1, None);
    let second = list(1, first.next);
    assert_eq!((first.replicas.len(), second.next, first.store), (256, None, fleet.at(1).info().store));
    assert_eq!(first.machines, ["file", "list", "viewed"]);
    let rows = [first.replicas, second.replicas].concat();
    assert_eq!(Vec::from_iter(rows.iter().map(|row| row.group)), groups);
    assert_eq!((rows[0].state, rows[299].state), (HostedState::Running, HostedState::Stopped));
    assert!(rows.iter().all(|row| hosts_of(&row.membership) == [1] && row.machine.as_deref() == Some("list")));
    assert!(list(2, None).replicas.is_empty());
}

#[test]
fn replace_replica_at_the_leaving_replica_succeeds() {
    let mut fleet = Fleet::default();
    (1..=4).for_each(|id| fleet.open_without_factories(id));
    for (group, at_leader) in [(GroupId(1), true), (GroupId(2), false)] {
        for id in 1..=4 {
            let start = if id == 4 { ReplicaStart::Join } else { ReplicaStart::bootstrap(members()) };
            let config = GroupConfig { replica: ReplicaId(id), ..group_config(group) };
            fleet.at(id).start_replica(start, config, List::default).unwrap();
        }
        let leader = fleet.at(4).locate_group(group, PATIENCE).wait().unwrap().leader.0;
        let old = if at_leader { leader } else { leader % 3 + 1 };
        let leaving = fleet.at(old).replica(group).unwrap();
        let changed =
            leaving.replace_replica(ReplicaId(old), ReplicaId(4), HostId(4), PATIENCE).unwrap().wait().unwrap();
        assert_eq!(*changed.membership, fleet.membership(group));
        assert!(changed.membership.removed.contains(&ReplicaId(old)) && changed.membership.is_voter(ReplicaId(4)));
        assert!(fleet.at(old).has_replica(group), "the data of an unmanaged replica stays");
    }
}

#[test]
fn closing_a_host_ends_its_operations_and_frees_its_directory() {
    let mut fleet = Fleet::start(2);
    fleet.create(GROUP, "list", &[1, 2]).unwrap();
    fleet.abort(2);
    until("the leader's loss", || fleet.at(1).replica(GROUP).unwrap().leader().is_none().then_some(()));
    let timed_out = fleet.at(1).locate_group(GROUP, Duration::from_millis(200)).wait();
    assert!(matches!(timed_out, Err(PlacementError::Timeout(_))), "{timed_out:?}");

    let (waiting, closed) = (fleet.at(1).locate_group(GROUP, Duration::MAX), fleet.at(1).clone());
    fleet.abort(1);
    assert_eq!(waiting.wait(), Err(PlacementError::Closed));
    assert_eq!(closed.delete_group(GROUP, PATIENCE).wait(), Err(PlacementError::Closed));
    fleet.open(1);
    assert!(fleet.at(1).replica(GROUP).is_ok());
}
