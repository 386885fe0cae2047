//! Races of creating, moving and deleting a managed group, on five hosts.
//!
//! The oracle does not model these operations, so the group is checked here after every step: a term has one leader, a
//! replica ID runs on one store, the group keeps its voters, and data is deleted only after its replica's removal.

use crate::env::network::NetworkFaults;
use crate::machines::in_memory::{Add, Ledger};
use crate::swarm::Swarm;
use crate::{Trace, World};
use longboat_cluster::placement::{NewGroup, PendingPlacement, Placement, PlacementError};
use longboat_engine::{AdminRequest, BuiltReplica, GroupShared, MachineFactory, Replacement};
use longboat_raft::{ConfigChange, GroupId, HostId, Member, Membership, ProposeOptions, ReplicaId, Rng, StoreId, Term};
use longboat_rsm::{Machine, PendingBatch, RequestError};
use parking_lot::Mutex;
use std::any::TypeId;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1000 * MILLI;
const TIMEOUT: Duration = Duration::from_secs(60);
const GROUP: GroupId = GroupId(9);
const HOSTS: [u64; 5] = [1, 2, 3, 4, 5];
const OLD: ReplicaId = ReplicaId(3);

/// Moving the leader or a follower to another host takes only a fraction of a heartbeat interval.
pub fn a_move_waits_for_no_heartbeat() {
    for seed in 0..3 {
        let mut scene = Scene::tuned(seed, |swarm| swarm.set_heartbeat(SECOND, 4));
        let created = scene.at(5).create_group(new_group(3), TIMEOUT);
        scene.outcome(created).expect("created");
        scene.write();
        let took = [(1, 4), (2, 5), (3, 1)].map(|(old, to)| {
            let began = scene.world.now();
            let moved = scene.at(3).move_replica(GROUP, ReplicaId(old), HostId(to), None, TIMEOUT);
            assert!(!scene.outcome(moved).expect("moved").data_left);
            scene.world.now().nanos_since(began) / MILLI
        });
        assert!(took.iter().all(|ms| *ms < 200), "seed {seed}: the moves took {took:?} ms");
        scene.finish(&[1, 4, 5]);
    }
}

/// The target loses its disk at each point of a move. The move starts over, or reports the loss for a repair.
pub fn a_target_that_is_wiped_in_mid_move_gets_a_new_replica_id() {
    let mut restarted = 0;
    for seed in 0..16 {
        let mut scene = Scene::with_group(seed, 3);
        let moved = scene.at(1).move_replica(GROUP, OLD, HostId(4), None, TIMEOUT);
        scene.pass(seed * seed * MILLI);
        scene.wipe(4);
        match scene.outcome(moved) {
            Ok(change) => restarted += usize::from(change.replica == ReplicaId(5)),
            Err(error) => assert_eq!(error, PlacementError::StoreChanged(HostId(4)), "seed {seed}"),
        }
        let repaired = scene.at(2).repair_replica(GROUP, HostId(4), TIMEOUT);
        scene.outcome(repaired).expect("repaired");
        scene.finish(&[1, 2, 4]);
    }
    assert!(restarted > 0, "no wipe fell between the addition and the promotion");
}

/// A partitioned member invites a replica that has been removed. The replica deletes itself, and is not invited again.
pub fn an_invitation_after_the_removal_leaves_no_replica() {
    for seed in 0..3 {
        let mut scene = Scene::with_group(seed, 4);
        scene.cut(5, &[1, 2, 3, 4], true);
        let member = Member { host: HostId(5), store: scene.world.hosts[4].store };
        let added =
            scene.request(1, |reply| AdminRequest::Change(ConfigChange::add_voter(ReplicaId(5), member), reply));
        added.expect("added");
        scene.wait("host 4 knows the new member", |w| replica(w, 4).is_some_and(|r| r.membership().hosts.len() == 5));
        scene.cut(4, &[1, 2, 3], true);
        let removed = scene.at(1).remove_replica(GROUP, ReplicaId(5), None, TIMEOUT);
        assert!(scene.outcome(removed).expect("removed").data_left);

        scene.cut(5, &[4], false);
        scene.wait("the stale invitation is accepted", |w| replica(w, 5).is_some());
        scene.cut(5, &[1, 2, 3], false);
        scene.wait("the replica is deleted", |w| replica(w, 5).is_none());
        scene.pass(5 * SECOND);
        assert_eq!(scene.calls.lock().built.iter().filter(|id| **id == ReplicaId(5)).count(), 1);
        scene.world.around.network.mend();
        scene.finish(&[1, 2, 3, 4]);
    }
}

/// Two hosts move one replica to different targets, and then to the same one.
pub fn of_two_movers_one_wins_unless_they_agree() {
    for seed in 0..10 {
        let mut scene = Scene::with_group(seed, 3);
        let first = scene.at(1).move_replica(GROUP, OLD, HostId(4), None, TIMEOUT);
        scene.pass(seed * seed * MILLI / 2);
        let second = scene.at(5).move_replica(GROUP, OLD, HostId(5), None, TIMEOUT);
        let (winner, free, error) = match (scene.outcome(first), scene.outcome(second)) {
            (Ok(_), Err(error)) => (4, 5, error),
            (Err(error), Ok(_)) => (5, 4, error),
            both => panic!("seed {seed}: {both:?}"),
        };
        assert!(matches!(error, PlacementError::MoveInProgress { .. } | PlacementError::NotAMember(OLD)), "{error}");
        let both = [2, 3].map(|host| scene.at(host).move_replica(GROUP, ReplicaId(1), HostId(free), None, TIMEOUT));
        let [one, other] = both.map(|moved| scene.outcome(moved).expect("moved").replica);
        assert_eq!(one, other);
        scene.finish(&[2, winner, free]);
    }
}

/// The host that drives the move dies after adding the new member. The target host then fetches the invitation to start
/// that member, and the old replica deletes itself.
pub fn a_move_completes_without_its_mover() {
    for seed in 0..3 {
        let mut scene = Scene::with_group(seed, 3);
        drop(scene.at(5).move_replica(GROUP, OLD, HostId(4), None, TIMEOUT));
        let is_added = |r: Arc<GroupShared>| r.membership().contains(ReplicaId(4));
        scene.wait("the member is added", |w| (1..=3).filter_map(|host| replica(w, host)).any(is_added));
        scene.world.stop(HostId(5), true, 20 * SECOND);
        assert!(replica(&scene.world, 4).is_none());
        scene.finish(&[1, 2, 4]);
    }
}

/// While a replica is partitioned, it and all members that it knows are moved. No member that it knows is left to tell
/// it of its removal.
pub fn a_replica_whose_peers_have_all_moved_deletes_itself() {
    let mut scene = Scene::with_group(0, 3);
    scene.pass(5 * SECOND);
    scene.cut(3, &HOSTS, true);
    for (old, to) in [(3, 4), (1, 5), (2, 1)] {
        let moved = scene.at(5).move_replica(GROUP, ReplicaId(old), HostId(to), None, TIMEOUT);
        assert_eq!(scene.outcome(moved).expect("moved").data_left, old == 3);
    }
    scene.world.around.network.mend();
    scene.finish(&[1, 4, 5]);
}

/// A host loses its disk after its member has voted. Repeating the creation must not bootstrap that member again.
pub fn a_repeated_creation_does_not_bootstrap_a_wiped_host() {
    let mut scene = Scene::with_group(0, 3);
    scene.wipe(3);
    scene.pass(SECOND);
    let created = scene.at(3).create_group(new_group(3), TIMEOUT);
    assert_eq!(scene.outcome(created), Err(PlacementError::StoreChanged(HostId(3))));
    let repaired = scene.at(3).repair_replica(GROUP, HostId(3), TIMEOUT);
    assert_eq!(scene.outcome(repaired).expect("repaired").replica, ReplicaId(4));
    scene.finish(&[1, 2, 3]);
}

/// A majority is down during a deletion, and returns with a quorum of its own.
pub fn replicas_that_missed_a_deletion_are_deleted_when_they_return() {
    for seed in 0..3 {
        let mut scene = Scene::with_group(seed, 3);
        [2, 3].into_iter().for_each(|host| scene.world.stop(HostId(host), true, 30 * SECOND));
        scene.checks.is_deleting = true;
        let deleted = scene.at(5).delete_group(GROUP, Duration::from_secs(20));
        assert_eq!(scene.outcome(deleted), Err(PlacementError::Incomplete(vec![HostId(2), HostId(3)])));
        scene.finish(&[]);
    }
}

/// Any host loses power at any point of each operation, on a lossy network. The operation is repeated until it
/// succeeds.
pub fn every_operation_resumes_after_a_power_loss() {
    for seed in 0..20 {
        let mut scene = Scene::new(seed);
        let calm = scene.world.around.swarm.network;
        scene.world.around.network.set_faults(NetworkFaults { drop_permille: 10, ..calm });
        scene.despite_power_loss(|at| at.create_group(new_group(3), TIMEOUT));
        scene.write();
        scene.despite_power_loss(|at| at.move_replica(GROUP, OLD, HostId(4), None, TIMEOUT));
        scene.despite_power_loss(|at| at.move_replica(GROUP, ReplicaId(1), HostId(3), None, TIMEOUT));
        scene.world.around.network.set_faults(calm);
        scene.settle(&[2, 3, 4]);
        scene.checks.is_deleting = true;
        scene.despite_power_loss(|at| at.delete_group(GROUP, TIMEOUT));
        scene.finish(&[]);
    }
}

/// The replica that is being replaced is a leader or a follower, and may learn of the replacement only from its removal
/// notice.
pub fn a_replacement_requested_at_the_old_replica_succeeds() {
    for seed in 0..9 {
        let (mut scene, old) = (Scene::with_group(seed, 3), seed % 3 + 1);
        let member = Member { host: HostId(4), store: scene.world.hosts[3].store };
        let what = Replacement { old: ReplicaId(old), new: ReplicaId(4), member };
        let (shared, deadline) = (replica(&scene.world, old).expect("runs"), scene.world.now().plus_nanos(60 * SECOND));
        let pending = shared.request(deadline, |reply| AdminRequest::Replace(what, reply)).expect("accepted");
        drop(shared);
        if seed >= 6 {
            scene.wait("the member is added", |w| replica(w, old).is_some_and(|r| r.membership().hosts.len() == 4));
            scene.cut(old, &HOSTS, true);
            scene.pass(5 * SECOND);
            scene.world.around.network.mend();
        }
        let changed = scene.outcome(pending).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        assert_eq!(*changed.membership, scene.checks.newest);
        scene.finish(&Vec::from_iter((1..=4).filter(|host| *host != old)));
    }
}

/// The replicas for which the factories were called.
#[derive(Default)]
struct FactoryCalls {
    built: Vec<ReplicaId>,
    deleted: BTreeSet<ReplicaId>,
}

struct Ledgers(Arc<Swarm>, Arc<Mutex<FactoryCalls>>);

impl MachineFactory for Ledgers {
    fn name(&self) -> &str {
        "ledger"
    }

    fn build(&self, group: GroupId, replica: ReplicaId, witness: bool) -> Result<BuiltReplica, String> {
        self.1.lock().built.push(replica);
        let config = self.0.replica(group, replica, witness);
        Ok(BuiltReplica { config, machine: Ledger::new(0).into_dyn(), machine_type: TypeId::of::<Ledger>() })
    }

    fn delete(&self, _group: GroupId, replica: ReplicaId) -> Result<(), String> {
        self.1.lock().deleted.insert(replica);
        Ok(())
    }
}

#[derive(Default)]
struct Checks {
    leaders: BTreeMap<Term, ReplicaId>,
    stores: BTreeMap<ReplicaId, StoreId>,
    newest: Membership,
    is_deleting: bool,
}

impl Checks {
    fn check(&mut self, world: &World, deleted: &BTreeSet<ReplicaId>) {
        for (host, shared) in HOSTS.into_iter().filter_map(|host| Some((host, replica(world, host)?))) {
            let store = world.hosts[host as usize - 1].store;
            assert_eq!(*self.stores.entry(shared.replica).or_insert(store), store, "a replica runs on a second store");
            if let Some((term, leader)) = shared.leader() {
                assert_eq!(*self.leaders.entry(term).or_insert(leader), leader, "two leaders in term {term}");
            }
            let members = shared.membership();
            if !members.hosts.is_empty() && (self.newest.hosts.is_empty() || members.change_id > self.newest.change_id)
            {
                assert!(members.voters.len() >= 3, "a voter was removed before its successor was added");
                self.newest = Membership::clone(&members);
            }
        }
        assert!(self.is_deleting || deleted.is_subset(&self.newest.removed), "the data of a member was deleted");
    }
}

struct Scene {
    world: World,
    seed: u64,
    rng: Rng,
    calls: Arc<Mutex<FactoryCalls>>,
    checks: Checks,
    /// The number of acknowledged commands.
    written: u64,
}

fn replica(world: &World, host: u64) -> Option<Arc<GroupShared>> {
    world.hosts[host as usize - 1].incarnation.as_ref()?.host.shared.group(GROUP)
}

fn new_group(voters: u64) -> NewGroup {
    NewGroup::new(GROUP, "ledger", (1..=voters).map(HostId))
}

impl Scene {
    fn new(seed: u64) -> Self {
        Self::tuned(seed, |_| {})
    }

    fn tuned(seed: u64, tune: impl FnOnce(&mut Swarm)) -> Self {
        let mut rng = Rng::new(seed);
        let mut swarm = Swarm::quiet(&mut rng, 1);
        swarm.hosts = 5;
        tune(&mut swarm);
        let mut world = World::with(rng, swarm, Trace::default());
        world.around.oracle.exempt(GROUP);
        world.busy = false;
        let calls = Arc::<Mutex<FactoryCalls>>::default();
        let factory: Arc<dyn MachineFactory> = Arc::new(Ledgers(Arc::clone(&world.around.swarm), Arc::clone(&calls)));
        world.hosts.iter_mut().for_each(|host| host.factories = vec![Arc::clone(&factory)]);
        let mut scene = Self { world, seed, rng: Rng::new(!seed), calls, checks: Checks::default(), written: 0 };
        scene.pass(SECOND);
        scene
    }

    fn with_group(seed: u64, voters: u64) -> Self {
        let mut scene = Self::new(seed);
        let created = scene.at(5).create_group(new_group(voters), TIMEOUT);
        scene.outcome(created).expect("created");
        scene.write();
        scene
    }

    fn at(&self, host: u64) -> Arc<Placement> {
        Arc::clone(self.world.hosts[host as usize - 1].incarnation.as_ref().expect("the host runs").node.placement())
    }

    fn run(&mut self, nanos: u64, mut stop: impl FnMut(&World) -> bool) -> bool {
        let (checks, calls) = (&mut self.checks, &self.calls);
        let stopped = self.world.run_until(self.world.now().plus_nanos(nanos), |world| {
            checks.check(world, &calls.lock().deleted);
            stop(world)
        });
        assert_eq!(self.world.around.oracle.violation(), None, "seed {}", self.seed);
        stopped
    }

    fn pass(&mut self, nanos: u64) {
        self.run(nanos, |_| false);
    }

    fn wait(&mut self, what: &str, holds: impl FnMut(&World) -> bool) {
        let held = self.run(120 * SECOND, holds);
        assert!(held, "seed {}: timed out waiting until {what}\n{}", self.seed, self.world.describe(GROUP));
    }

    fn outcome<F: Future + Unpin>(&mut self, mut pending: F) -> F::Output {
        let mut outcome = Poll::Pending;
        self.wait("an operation ends", |_| {
            outcome = Pin::new(&mut pending).poll(&mut Context::from_waker(Waker::noop()));
            outcome.is_ready()
        });
        let Poll::Ready(outcome) = outcome else { unreachable!("the wait has ended") };
        outcome
    }

    fn request<T: Send + 'static>(
        &mut self,
        host: u64,
        make: impl FnOnce(longboat_engine::Reply<T>) -> AdminRequest,
    ) -> Result<T, RequestError> {
        let pending =
            replica(&self.world, host).expect("runs").request(self.world.now().plus_nanos(10 * SECOND), make)?;
        self.outcome(pending)
    }

    /// Appends a command at the leader, and checks that it follows all acknowledged ones.
    fn write(&mut self) {
        let leader = |w: &World| {
            HOSTS.into_iter().filter_map(|h| replica(w, h)).find(|r| r.leader().is_some_and(|(_, id)| id == r.replica))
        };
        self.pass(SECOND);
        self.wait("there is a leader", |w| leader(w).is_some());
        let (shared, deadline) = (leader(&self.world).expect("found"), self.world.now().plus_nanos(10 * SECOND));
        let command = std::iter::once(Add { serial: self.written, padding: 0 });
        let parts = shared.enqueue::<Ledger>(command, ProposeOptions::default(), deadline).expect("accepted");
        let outcome = self.outcome(PendingBatch::new(parts.into_vec()));
        self.written += 1;
        assert_eq!(outcome, [Ok(self.written)], "seed {}", self.seed);
    }

    fn cut(&mut self, host: u64, others: &[u64], is_cut: bool) {
        for other in others.iter().filter(|other| **other != host) {
            self.world.around.network.set_cut(HostId(host), HostId(*other), is_cut);
            self.world.around.network.set_cut(HostId(*other), HostId(host), is_cut);
        }
    }

    fn wipe(&mut self, host: u64) {
        self.world.stop(HostId(host), false, 50 * MILLI);
        self.world.hosts[host as usize - 1].wipe(self.rng.next(), false);
        self.world.around.oracle.forgot(HostId(host));
    }

    /// Interrupts an operation by a power loss, and repeats it on some host if it fails.
    fn despite_power_loss<T: Send + 'static>(&mut self, operation: impl Fn(&Arc<Placement>) -> PendingPlacement<T>) {
        let (caller, victim) = (self.rng.below(5) + 1, self.rng.below(5) + 1);
        let (first, nanos) = (operation(&self.at(caller)), self.rng.magnitude(1, 300) * MILLI);
        self.pass(nanos);
        self.world.stop(HostId(victim), true, self.rng.below(2 * SECOND));
        let succeeded = caller != victim && self.outcome(first).is_ok();
        self.wait("all hosts run", |w| w.hosts.iter().all(|host| host.incarnation.is_some()));
        if !succeeded {
            let caller = self.rng.below(5) + 1;
            let again = operation(&self.at(caller));
            assert_eq!(self.outcome(again).err(), None, "seed {}", self.seed);
        }
    }

    /// Waits until exactly `hosts` have data of the group, and agree that they are its voters.
    fn settle(&mut self, hosts: &[u64]) {
        let wanted: BTreeSet<_> = hosts.iter().copied().map(HostId).collect();
        self.wait("the replicas are in place", |w| {
            w.hosts.iter().all(|host| {
                let Some(incarnation) = &host.incarnation else { return false };
                incarnation.host.shared.hosted_replica(GROUP).map_or(!wanted.contains(&host.id), |hosted| {
                    let m = &hosted.membership;
                    let voters: BTreeSet<_> = m.voters.iter().filter_map(|id| m.host_of(*id)).collect();
                    wanted.contains(&host.id)
                        && voters == wanted
                        && m.hosts.len() == wanted.len()
                        && hosted.fenced.is_empty()
                })
            })
        });
        if !hosts.is_empty() {
            self.write();
        }
    }

    /// Also checks that the storage of every former replica was deleted, and that nothing leaks.
    fn finish(mut self, hosts: &[u64]) {
        self.settle(hosts);
        self.pass(5 * SECOND);
        let is_kept = |store: &StoreId| self.world.hosts.iter().any(|host| host.store == *store);
        for (id, _) in self.checks.stores.iter().filter(|(_, store)| is_kept(store)) {
            let is_member = !hosts.is_empty() && self.checks.newest.contains(*id);
            assert_eq!(self.calls.lock().deleted.contains(id), !is_member, "seed {}: replica {id}", self.seed);
        }
        assert_eq!(self.world.end().1, None, "seed {}: leaked after the run", self.seed);
    }
}
