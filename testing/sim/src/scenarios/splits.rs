//! The races of a split. Clients write and read throughout each scenario, under the checks of a seeded run, and each
//! scenario ends with the same check for convergence.

use super::cluster::{MILLI, SECOND};
use crate::check::splits::Deletion;
use crate::env::host::SimHost;
use crate::machines::shard::{Append, MACHINE, NOT_OWNER, ROOT, ShardSettings};
use crate::swarm::Swarm;
use crate::workload::splits::{Client, Context, SplitPlan};
use crate::{Trace, World};
use longboat_cluster::placement::NewGroup;
use longboat_engine::GroupShared;
use longboat_raft::{Core, GroupId, HostId, Index, ReplicaKind, Rng, Role, Time};
use longboat_rsm::MachineKind::{self, Concurrent, Exclusive, OnDisk};
use longboat_rsm::{RequestError, SplitDone, SplitError};
use std::sync::Arc;
use std::time::Duration;

const KINDS: [MachineKind; 3] = [Exclusive, Concurrent, OnDisk];
/// The child's group ID, which is higher than any ID that the workload generates.
const CHILD: GroupId = GroupId(1_000_000);
/// The first key that moves to the child.
const KEY: u8 = 8;
/// The host that has no replica at first.
const SPARE: HostId = HostId(4);
/// The host of the ordinary group, which no scenario touches.
const BYSTANDER: HostId = HostId(5);
/// The timeout of membership changes.
const LONG: Duration = Duration::from_secs(60);
/// The position of the only apply worker among a host's workers.
const APPLY_WORKER: u64 = 2;

/// A parent on three hosts.
struct Store {
    world: World,
    context: Context,
    /// The host of the parent's first leader.
    leader: HostId,
    /// The hosts of its other members.
    followers: [HostId; 2],
}

impl Store {
    fn start(seed: u64, kind: MachineKind) -> Self {
        Self::with(seed, kind, NewGroup::new(ROOT, MACHINE, (1..=3).map(HostId)))
    }

    /// Snapshots are saved only on request.
    fn with(seed: u64, kind: MachineKind, root: NewGroup) -> Self {
        println!("seed {seed}, {kind:?}");
        let mut rng = Rng::new(seed);
        let mut swarm = Swarm::quiet(&mut rng, 1);
        (swarm.hosts, swarm.groups[0].1, swarm.ballast) = (BYSTANDER.0, vec![BYSTANDER], 0);
        (swarm.step_workers, swarm.apply_workers, swarm.snapshot_entries) = (1, 1, 0);
        let machines = ShardSettings { kind, ballast: 0, syncs: true, shares_store: false };
        swarm.splits = Some(SplitPlan::new(rng.fork(), machines));
        let mut world = World::with(rng, swarm, Trace::default());
        world.busy = false;
        let context = world.splits.as_ref().expect("it was planned").context.clone();
        let mut store = Self { world, context, leader: SPARE, followers: [SPARE; 2] };
        store.run(async |context| context.create(root).await);
        store.write(KEY);
        let mut hosts = [1, 2, 3].map(HostId);
        store.wait("all members run", |world| hosts.iter().all(|host| core(world, *host, ROOT).is_some()));
        hosts.sort_by_key(|host| core(&store.world, *host, ROOT).map(Core::role) != Some(Role::Leader));
        (store.leader, store.followers) = (hosts[0], [hosts[1], hosts[2]]);
        store
    }

    #[track_caller]
    fn run<T: 'static>(&mut self, task: impl AsyncFnOnce(Context) -> T + 'static) -> T {
        let context = self.context.clone();
        let output = self.world.run_task(async move { task(context).await });
        assert_eq!(self.world.around.oracle.violation(), None);
        output.unwrap_or_else(|| panic!("a task timed out: {}", self.describe()))
    }

    #[track_caller]
    fn wait(&mut self, what: &str, mut holds: impl FnMut(&World) -> bool) {
        let held = holds(&self.world) || self.world.run_until(self.world.now().plus_nanos(60 * SECOND), holds);
        assert_eq!(self.world.around.oracle.violation(), None);
        assert!(held, "timed out waiting until {what}: {}", self.describe());
    }

    fn describe(&self) -> String {
        format!("parent: {}; child: {}", self.world.describe(ROOT), self.world.describe(CHILD))
    }

    fn pass(&mut self, nanos: u64) {
        let until = self.world.now().plus_nanos(nanos);
        self.wait("time has passed", |world| world.now() >= until);
    }

    /// Retries until a write is acknowledged.
    #[track_caller]
    fn write(&mut self, key: u8) {
        self.run(async move |context| {
            let mut client = Client::new(context.clone());
            while client.write(key).await.is_none() {
                context.pause(20 * MILLI).await;
            }
        });
    }

    #[track_caller]
    fn parent(&self, host: HostId) -> Arc<GroupShared> {
        replica(&self.world, host, ROOT).expect("the parent runs there")
    }

    fn try_split(&mut self, child: GroupId, key: u8) -> Result<SplitDone, RequestError> {
        let parent = self.parent(self.leader);
        self.run(async move |context| context.split(&parent, child, key).await)
    }

    #[track_caller]
    fn split(&mut self) {
        self.try_split(CHILD, KEY).expect("the split succeeds");
    }

    /// Requests the split, and returns at once.
    fn begin_split(&mut self) {
        let (parent, context) = (self.parent(self.leader), self.context.clone());
        let splits = self.world.splits.as_mut().expect("it was planned");
        splits.spawn(async move { drop(context.split(&parent, CHILD, KEY).await) });
    }

    /// Requests the split, and returns when it is committed and no host has a child yet.
    fn commit_split(&mut self) {
        self.begin_split();
        let oracle = Arc::clone(&self.context.oracle);
        self.wait("the split is committed", |_| oracle.owner(KEY) == CHILD);
    }

    fn compact(&mut self, host: HostId) {
        let parent = self.parent(host);
        self.run(async move |context| context.snapshot(&parent).await).expect("the parent saves a snapshot");
    }

    fn host(&mut self, host: HostId) -> &mut SimHost {
        &mut self.world.hosts[host.0 as usize - 1]
    }

    /// Cuts the power until [`Self::restart`] or the end.
    fn stop(&mut self, host: HostId) {
        self.world.stop(host, true, 0);
        self.host(host).restart_at = None;
    }

    fn restart(&mut self, host: HostId) {
        self.host(host).restart_at = Some(Time::ZERO);
        self.wait("the parent restarts", |world| core(world, host, ROOT).is_some());
    }

    /// Leaves too little space for a snapshot, also after the host has freed what it can.
    fn fill_disk(&mut self, host: HostId) {
        let left_bytes = self.world.around.swarm.disk_reserve_bytes() / 8;
        for _ in 0..3 {
            self.host(host).fill_disk(left_bytes);
            self.pass(SECOND);
        }
    }

    /// Starts the host's stopped replicas.
    fn resume(&mut self, host: HostId) {
        let failures = self.host(host).incarnation.as_ref().expect("it runs").node.placement().resume();
        assert!(failures.is_empty(), "{failures:?}");
    }

    /// The host's replicas go on voting and appending, but apply nothing.
    fn pause_applies(&mut self, host: HostId, paused: bool) {
        let until = if paused { self.world.now().plus_nanos(600 * SECOND) } else { Time::ZERO };
        self.host(host).incarnation.as_mut().expect("it runs").pause(APPLY_WORKER, until);
    }

    /// Waits until the host has dropped the child's keys so many times.
    #[track_caller]
    fn wait_for_drops(&mut self, host: HostId, count: u64) {
        let oracle = Arc::clone(&self.context.oracle);
        self.wait("the parent drops the keys", |_| oracle.drops(host, CHILD) == count);
    }

    #[track_caller]
    fn finish(mut self) {
        for host in self.world.hosts.iter_mut().filter(|host| host.incarnation.is_none()) {
            host.restart_at = Some(Time::ZERO);
        }
        self.world.heal();
        self.world.converge();
        assert_eq!(self.world.around.oracle.violation(), None);
        drop(self.context);
        assert_eq!(self.world.end().1, None, "leaked after the run");
    }
}

fn replica(world: &World, host: HostId, group: GroupId) -> Option<Arc<GroupShared>> {
    world.hosts[host.0 as usize - 1].incarnation.as_ref()?.host.shared.group(group)
}

fn core(world: &World, host: HostId, group: GroupId) -> Option<&Core> {
    world.hosts[host.0 as usize - 1].incarnation.as_ref()?.core(group)
}

fn is_empty(child: &Core) -> bool {
    child.last().index == Index::ZERO
}

fn has_committed(child: &Core) -> bool {
    child.commit() > child.start().index
}

/// Every host makes its child from its own state, and no snapshot is transferred.
pub fn a_split_sends_no_state_to_replicas_that_are_up_to_date() {
    for kind in KINDS {
        let mut store = Store::start(1, kind);
        store.begin_split();
        store.wait("the child has replicated writes", |world| {
            let mut hosts = world.hosts.iter().filter_map(|host| host.incarnation.as_ref());
            assert!(
                hosts.all(|incarnation| incarnation.host.shared.transfers.list().is_empty()),
                "a snapshot is transferred"
            );
            let has_writes = |child: &Core| !is_empty(child) && child.commit().0 > child.start().index.0 + 10;
            (1..=3).all(|host| core(world, HostId(host), CHILD).is_some_and(has_writes))
        });
        store.finish();
    }
}

/// The power fails in the middle of each disk operation between the commit of the split and the child's first commit:
/// on the leader's host, on a follower's, or on all hosts.
pub fn a_split_survives_a_power_loss_at_each_step() {
    // The number of operations varies with the seed, the victim and the kind of state machine.
    let (mut losses, mut completions) = (0, 0);
    for changes in 0.. {
        let mut store = Store::start(changes, KINDS[changes as usize % KINDS.len()]);
        store.commit_split();
        let victim = if changes.is_multiple_of(2) { store.leader } else { store.followers[0] };
        let disk = store.host(victim).disk.clone();
        store.host(victim).disk_fails = true;
        disk.stop_after(changes);
        store.wait("the power fails", |world| {
            disk.is_stopped() || core(world, victim, CHILD).is_some_and(has_committed)
        });
        let is_last = !disk.is_stopped();
        let victims = if changes % 4 < 2 { vec![victim] } else { (1..=3).map(HostId).collect() };
        victims.into_iter().for_each(|host| store.stop(host));
        store.finish();
        *(if is_last { &mut completions } else { &mut losses }) += 1;
        if completions == KINDS.len() {
            return assert!(losses > 8, "the power failed at only {losses} steps");
        }
    }
}

/// An in-memory parent replays the split after the child has advanced, and again after that replica has moved away.
pub fn a_replayed_split_neither_resets_nor_recreates_the_child() {
    for kind in [Exclusive, Concurrent] {
        let mut store = Store::start(2, kind);
        let host = store.followers[0];
        store.split();
        store.pass(SECOND);
        let before = core(&store.world, host, CHILD).map(|child| (child.replica(), child.durable())).expect("it runs");
        store.stop(host);
        store.restart(host);
        store.wait_for_drops(host, 2);
        assert!(core(&store.world, host, CHILD).is_some_and(|child| child.last().index >= before.1));

        let moved = store.run(async move |context| {
            let spare = context.host(SPARE).expect("it runs");
            spare.node.placement().move_replica(CHILD, before.0, SPARE, None, LONG).await
        });
        moved.expect("the child moves");
        store.wait("the old replica is gone", |world| replica(world, host, CHILD).is_none());
        store.pass(SECOND);
        store.stop(host);
        store.restart(host);
        store.wait_for_drops(host, 3);
        assert!(replica(&store.world, host, CHILD).is_none(), "the removed replica runs again");
        store.finish();
    }
}

/// The only child with state invites the others, and its host is lost when an empty replica has voted for it. The other
/// parents then reach the split. Their children keep their votes and continue without that host.
pub fn empty_children_that_have_voted_get_their_state_from_their_parents() {
    for kind in KINDS {
        let mut store = Store::start(3, kind);
        let (leader, followers) = (store.leader, store.followers);
        followers.into_iter().for_each(|host| store.pause_applies(host, true));
        store.commit_split();
        for host in followers {
            store.host(host).stop_replica(ROOT);
            store.pass(5 * MILLI);
            store.pause_applies(host, false);
        }
        let mut voter = None;
        store.wait("an empty child votes", |world| {
            let inviter = core(world, leader, CHILD).filter(|child| child.role() == Role::Leader);
            let has_voted = |child: &Core| is_empty(child) && Some(child.term()) == inviter.map(Core::term);
            voter = followers.into_iter().find(|host| core(world, *host, CHILD).is_some_and(has_voted));
            voter.is_some()
        });
        store.stop(leader);
        let voter = voter.expect("the wait has ended");
        let term = core(&store.world, voter, CHILD).map(Core::term);
        followers.into_iter().for_each(|host| store.resume(host));
        store.wait("it has state", |world| core(world, voter, CHILD).is_some_and(|child| !is_empty(child)));
        assert!(core(&store.world, voter, CHILD).map(Core::term) >= term);
        store.write(KEY);
        store.finish();
    }
}

/// A replica that skips the split by installing a snapshot is invited to the child.
pub fn a_replica_that_skips_the_split_is_invited() {
    for kind in KINDS {
        let mut store = Store::start(4, kind);
        let [absent, other] = store.followers;
        store.stop(absent);
        store.split();
        store.pass(SECOND);
        [store.leader, other].into_iter().for_each(|host| store.compact(host));
        store.restart(absent);
        store.wait("it has the child", |world| core(world, absent, CHILD).is_some_and(|child| !is_empty(child)));
        assert_eq!(store.context.oracle.drops(absent, CHILD), 0);
        store.finish();
    }
}

/// One follower needs a snapshot and the other is lost after the split commits. Both groups must continue.
pub fn a_split_completes_with_a_follower_that_needs_a_snapshot() {
    for kind in KINDS {
        let mut store = Store::start(5, kind);
        let [lagging, lost] = store.followers;
        store.stop(lagging);
        store.pass(SECOND);
        store.compact(store.leader);
        store.commit_split();
        store.stop(lost);
        store.restart(lagging);
        store.write(KEY);
        store.write(0);
        store.finish();
    }
}

/// While only one host has the child's state, the parent on that host must not save a snapshot, even after a restart.
pub fn a_parent_is_held_until_the_child_has_committed() {
    for kind in KINDS {
        let mut store = Store::start(6, kind);
        let leader = store.leader;
        store.followers.into_iter().for_each(|host| store.pause_applies(host, true));
        store.commit_split();
        store.followers.into_iter().for_each(|host| store.stop(host));
        store.wait_for_drops(leader, 1);
        for _ in 0..2 {
            let parent = store.parent(leader);
            let start = core(&store.world, leader, ROOT).map(Core::start);
            let saved = store.run(async move |context| context.snapshot(&parent).await);
            assert_eq!(core(&store.world, leader, ROOT).map(Core::start), start, "the log was compacted: {saved:?}");
            store.stop(leader);
            store.restart(leader);
            store.pass(SECOND);
        }
        store.finish();
    }
}

/// The parent stops before it has ended the split, and restarts when only tombstones remain of the child.
pub fn a_split_ends_although_the_child_was_deleted_meanwhile() {
    for kind in KINDS {
        let mut store = Store::start(11, kind);
        let hosts = [store.leader, store.followers[0], store.followers[1]];
        store.commit_split();
        for host in hosts {
            store.wait_for_drops(host, 1);
            store.host(host).stop_replica(ROOT);
        }
        store.wait("the child commits", |world| {
            hosts.iter().all(|host| core(world, *host, CHILD).is_some_and(has_committed))
        });
        let deleted = store.run(async |context| {
            context.host(SPARE).expect("it runs").node.placement().delete_group(CHILD, LONG).await
        });
        deleted.expect("the child is deleted");
        hosts.into_iter().for_each(|host| store.resume(host));
        store.write(0);
        store.pass(5 * SECOND);
        hosts.into_iter().for_each(|host| store.compact(host));
        assert!(hosts.iter().all(|host| replica(&store.world, *host, CHILD).is_none()), "the child runs again");
    }
}

/// The parent is deleted when its split is committed and not yet applied. Each replica creates its child first.
pub fn a_deletion_waits_for_a_split() {
    for kind in KINDS {
        let mut store = Store::start(13, kind);
        store.followers.into_iter().for_each(|host| store.pause_applies(host, true));
        store.commit_split();
        store.context.oracle.deletes(ROOT, Deletion::Requested);
        let deleted = store.context.host(SPARE).expect("it runs").node.placement().delete_group(ROOT, LONG);
        store.pass(SECOND);
        store.followers.into_iter().for_each(|host| store.pause_applies(host, false));
        assert_eq!(store.run(async |_| deleted.await), Ok(()));
        assert_eq!([1, 2, 3].map(|host| store.context.oracle.drops(HostId(host), CHILD)), [1; 3]);
        store.write(KEY);
        store.finish();
    }
}

/// The child needs the witness for its quorum.
pub fn a_witness_is_invited_to_the_child() {
    for kind in KINDS {
        let root = NewGroup::new(ROOT, MACHINE, [HostId(1), HostId(2)]).and_witness(HostId(3));
        let mut store = Store::with(7, kind, root);
        store.stop(HostId(3 - store.leader.0));
        store.commit_split();
        store.write(KEY);
        assert!(replica(&store.world, HostId(3), CHILD).is_some_and(|child| child.witness));
        store.finish();
    }
}

/// A host joins the parent after the split, and another rejoins it with a new store. Neither creates a child.
pub fn later_members_of_the_parent_create_no_child() {
    let mut store = Store::start(8, Exclusive);
    let wiped = store.followers[0];
    store.split();
    store.pass(SECOND);
    store.world.wipe_shards(wiped);
    store.pass(SECOND);
    let repair = |group| {
        async move |context: Context| {
            context.host(SPARE).expect("it runs").node.placement().repair_replica(group, wiped, LONG).await
        }
    };
    store.run(repair(ROOT)).expect("the parent is repaired");
    let added = store.run(async |context| {
        context
            .host(SPARE)
            .expect("it runs")
            .node
            .placement()
            .add_replica(ROOT, SPARE, ReplicaKind::Voter, None, LONG)
            .await
    });
    added.expect("the member is added");
    store.pass(3 * SECOND);
    for host in [wiped, SPARE] {
        assert!(replica(&store.world, host, ROOT).is_some() && replica(&store.world, host, CHILD).is_none());
    }
    store.run(repair(CHILD)).expect("the child is repaired");
    store.finish();
}

/// After a split and a restart, the parent answers a retry from its session table, and refuses a new command.
pub fn a_retry_across_a_split_and_a_restart_is_applied_once() {
    for (kind, compacts) in [(Exclusive, false), (Concurrent, true)] {
        let mut store = Store::start(9, kind);
        let mut session = store.run(async |context| Client::new(context).register(ROOT).await).expect("registered");
        let mut attempt = || {
            let series = session.begin().expect("the window has room");
            let (call, command) = (session.call(series), Append { key: KEY, serial: store.context.fresh_number() });
            async move |context: Context| Client::new(context).send(ROOT, call, command).await
        };
        let (first, second) = (attempt(), attempt());
        let position = store.run(first).expect("the first attempt succeeds");
        store.split();
        store.pass(SECOND);
        let hosts = [1, 2, 3].map(HostId);
        hosts.into_iter().filter(|_| compacts).for_each(|host| store.compact(host));
        hosts.into_iter().for_each(|host| store.stop(host));
        hosts.into_iter().for_each(|host| store.restart(host));
        store.write(0);
        assert_eq!(store.run(first), Ok(position));
        assert_eq!(store.run(second), Ok(NOT_OWNER));
        store.finish();
    }
}

/// A split is refused while a member's disk is full. A disk that fills after the split has committed delays the split
/// only on its own host.
pub fn a_full_disk_delays_a_split_and_loses_nothing() {
    for kind in KINDS {
        let mut store = Store::start(10, kind);
        let full = store.followers[0];
        store.fill_disk(full);
        let refused = store.try_split(GroupId(CHILD.0 + 1), KEY);
        assert_eq!(refused, Err(RequestError::SplitRefused(SplitError::DiskFull(full))));
        store.host(full).lift_disk_limits();
        store.pass(2 * SECOND);
        store.pause_applies(full, true);
        store.commit_split();
        store.fill_disk(full);
        store.pause_applies(full, false);
        store.write(KEY);
        store.pass(SECOND);
        assert_eq!(store.context.oracle.drops(full, CHILD), 0, "the keys were dropped without a durable child");
        store.finish();
    }
}
