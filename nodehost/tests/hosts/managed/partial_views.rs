//! Deletions, creations and searches by a host that reaches only a part of the cluster.

use super::*;
use PlacementError::*;
use bytes::Bytes;
use std::sync::RwLock;

/// An in-memory network that can be partitioned.
#[derive(Clone, Default)]
pub(super) struct Network(Arc<RwLock<Links>>);

#[derive(Default)]
struct Links {
    inboxes: BTreeMap<HostId, TransportInbox>,
    /// One side of the partition.
    side: Vec<u64>,
    /// The partition drops frames and reports nothing, as a failed switch does.
    is_silent: bool,
}

struct Port(HostId, Network);

impl Network {
    pub(super) fn port(&self, id: u64) -> Arc<dyn CustomTransport> {
        Arc::new(Port(HostId(id), self.clone()))
    }
}

impl CustomTransport for Port {
    fn start(&self, inbox: TransportInbox) -> std::io::Result<()> {
        self.1.0.write().unwrap().inboxes.insert(self.0, inbox);
        Ok(())
    }

    fn send(&self, to: HostId, _: TrafficClass, frame: Bytes) -> Result<(), SendError> {
        let links = self.1.0.read().unwrap();
        let inbox = links.inboxes.get(&to).ok_or(SendError::Unreachable)?;
        if links.side.contains(&self.0.0) == links.side.contains(&to.0) {
            return inbox.deliver(self.0, frame).map_err(|_| SendError::Full);
        }
        if links.is_silent { Ok(()) } else { Err(SendError::Unreachable) }
    }

    fn knows(&self, _: HostId) -> bool {
        true
    }

    fn close(&self) {
        self.1.0.write().unwrap().inboxes.remove(&self.0);
    }
}

impl Fleet {
    fn partitionable(hosts: u64) -> Self {
        let mut fleet = Self { network: Some(Network::default()), ..Self::default() };
        (1..=hosts).for_each(|id| fleet.open(id));
        fleet
    }

    fn partition(&self, side: &[u64]) {
        self.network.as_ref().unwrap().0.write().unwrap().side = side.to_vec();
    }

    fn delete(&self, id: u64) -> Result<(), PlacementError> {
        self.at(id).delete_group(GROUP, PATIENCE).wait()
    }

    fn await_holders(&self, hosts: &[u64]) {
        until("the deletion of the replicas", || (self.holders(GROUP) == hosts).then_some(()));
    }
}

fn incomplete(hosts: &[u64]) -> Result<(), PlacementError> {
    Err(Incomplete(hosts.iter().copied().map(HostId).collect()))
}

/// Host 2 has a replica that takes hosts 1 and 2 for the members. The group lives on hosts 3 and 4, which are cut off.
fn with_stale_replica() -> Fleet {
    let mut fleet = Fleet::partitionable(4);
    let new = NewGroup::new(GROUP, "list", [HostId(1)]).and_non_voting(HostId(2));
    fleet.at(1).create_group(new, PATIENCE).wait().unwrap();
    fleet.put::<List>(2, GROUP, 7);
    fleet.abort(2);
    for (old, to) in [(2, 4), (1, 3)] {
        fleet.move_to(GROUP, old, to).unwrap();
    }
    fleet.await_holders(&[3, 4]);
    fleet.partition(&[3, 4]);
    fleet.open(2);
    fleet
}

#[test]
fn a_deletion_that_finds_only_a_stale_replica_is_incomplete_and_ends_when_the_partition_heals() {
    let mut fleet = with_stale_replica();
    assert_eq!(fleet.delete(1), incomplete(&[3, 4]));
    assert_eq!(fleet.holders(GROUP), [3, 4]);
    fleet.put::<List>(3, GROUP, 8);

    // The records alone must finish it: no member sends anything to hosts 1 and 2.
    for id in [1, 2] {
        fleet.abort(id);
        fleet.open(id);
    }
    assert_eq!(fleet.delete(2), incomplete(&[3, 4]));
    fleet.partition(&[]);
    fleet.await_holders(&[]);
    assert_eq!(fleet.delete(4), Ok(()));
}

#[test]
fn a_deleted_group_stops_although_it_is_idle_when_the_partition_heals() {
    let fleet = Fleet::partitionable(3);
    fleet.create(GROUP, "list", &[1, 2, 3]).unwrap();
    fleet.put::<List>(1, GROUP, 7);
    let await_quiescence =
        |hosts: u64| until("quiescence", || (1..=hosts).all(|id| fleet.at(id).info().silent == 1).then_some(()));
    await_quiescence(3);
    fleet.network.as_ref().unwrap().0.write().unwrap().is_silent = true;
    fleet.partition(&[3]);
    // The hosts that hang must not use up the time before host 3 is told.
    let attempt = || Some(fleet.at(3).delete_group(GROUP, Duration::from_secs(4)).wait());
    let deleted = until("a recorded deletion", || attempt().filter(|outcome| !matches!(outcome, Err(Timeout(_)))));
    assert!(matches!(&deleted, Err(Incomplete(hosts)) if hosts.starts_with(&[HostId(1), HostId(2)])), "{deleted:?}");
    fleet.await_holders(&[1, 2]);
    await_quiescence(2);
    fleet.partition(&[]);
    fleet.await_holders(&[]);
}

#[test]
fn a_host_without_a_member_does_not_hold_up_a_deletion() {
    let mut fleet = Fleet::start(5);
    fleet.create(GROUP, "list", &[1, 2, 3]).unwrap();
    fleet.put::<List>(1, GROUP, 7);
    fleet.abort(3);
    fleet.abort(5);
    assert_eq!(fleet.delete(4), incomplete(&[3]));
    fleet.open(3);
    fleet.await_holders(&[]);
    assert_eq!(fleet.delete(4), Ok(()));
    fleet.abort(1);
    assert_eq!(fleet.delete(2), Ok(()), "host 1 has done its part");
}

#[test]
fn a_member_that_only_other_hosts_know_is_not_taken_for_retired() {
    let mut fleet = Fleet::start(4);
    fleet.create(GROUP, "list", &[1, 2, 3]).unwrap();
    fleet.abort(3);
    fleet.at(4).remove_peer(HostId(3));
    assert_eq!(fleet.delete(4), incomplete(&[3]));
    [1, 2].iter().for_each(|id| fleet.at(*id).remove_peer(HostId(3)));
    assert_eq!(fleet.delete(4), Ok(()));
}

#[test]
fn a_group_on_unreachable_hosts_is_neither_unknown_nor_created_again() {
    let mut fleet = Fleet::start(4);
    fleet.create(GROUP, "list", &[3, 4]).unwrap();
    fleet.abort(3);
    fleet.abort(4);
    let (host, new) = (fleet.at(1), |group| NewGroup::new(GroupId(group), "list", [HostId(1), HostId(2)]));
    let created = host.create_group(new(GROUP.0), PATIENCE);
    let (located, deleted) = (host.locate_group(GROUP, PATIENCE), host.delete_group(GROUP, PATIENCE));
    for error in [created.wait().err(), located.wait().err(), deleted.wait().err()] {
        assert!(matches!(error, Some(Unreachable(HostId(3 | 4)))), "{error:?}");
    }
    assert!(fleet.holders(GROUP).is_empty());
    host.create_group(new(2).unreachable_hosts_max(2), PATIENCE).wait().unwrap();

    // One host cannot hide a group of two.
    fleet.open(3);
    fleet.at(1).create_group(new(3), PATIENCE).wait().unwrap();
    let strict = fleet.at(1).create_group(new(4).unreachable_hosts_max(0), PATIENCE).wait();
    assert_eq!(strict, Err(Unreachable(HostId(4))));
}

#[test]
fn of_two_creations_on_different_hosts_at_most_one_succeeds() {
    let fleet = Fleet::start(2);
    fleet.create(GroupId(99), "list", &[1, 2]).unwrap();
    for group in (1..=8).map(GroupId) {
        let create = |id| fleet.at(id).create_group(NewGroup::new(group, "list", [HostId(id)]), PATIENCE);
        let errors: Vec<_> = [1, 2].map(create).into_iter().filter_map(|pending| pending.wait().err()).collect();
        assert!(!errors.is_empty() && errors.iter().all(|error| matches!(error, GroupExists { .. })), "{errors:?}");
    }
}
