//! What the fault matrix requires of the faulty host and its groups, beyond the general invariants. These checks must
//! not depend on how a fault is injected.

use super::scene::{Scene, has_temporary};
use super::{Fault, GROUP, Place, SECOND};
use crate::World;
use crate::scenarios::disk_full::{command, leads};
use crate::workload::client::applied_here;
use longboat_raft::{GroupId, HostId, Index, ReplicaId, Term, Time};
use longboat_rsm::RequestError;
use longboat_rsm::snapshot::SnapshotStore;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The time by which a host that cannot lead must have stepped down, in nanoseconds: many election timeouts.
const STEP_DOWN_NANOS: u64 = 2 * SECOND;
/// Unfinished snapshots have been removed after this time, in nanoseconds.
const FINISHED_NANOS: u64 = 10 * SECOND;

impl Fault {
    /// Whether the fault temporarily limits the host's disk space or access.
    pub(super) fn is_limit(self) -> bool {
        matches!(self, Self::LowDiskSpace | Self::NoDiskSpace | Self::NoHandles | Self::ReadOnly)
    }

    /// Whether this is a network fault.
    pub(super) fn is_of_the_network(self) -> bool {
        let cuts = matches!(self, Self::CutOff | Self::Unheard | Self::Deaf | Self::Flapping);
        cuts || matches!(self, Self::SlowLink | Self::Resets)
    }

    /// Whether the host must lose leadership to another replica.
    pub(super) fn unseats(self) -> bool {
        match self {
            Self::Kill | Self::TornTail | Self::Wiped | Self::PutBack | Self::ReadOnly => true,
            Self::Stall | Self::Suspended | Self::CutOff | Self::Unheard | Self::Deaf | Self::RotSnapshot => true,
            // A host that restarts quickly may be elected again.
            Self::Corruption | Self::FailedSync | Self::NoDiskSpace | Self::NoHandles => false,
            Self::LowDiskSpace | Self::ClockForward | Self::ClockBack => false,
            Self::Flapping | Self::SlowLink | Self::Resets => false,
            // The replica may be elected again after its restart.
            Self::MachineError | Self::MachinePanic => false,
        }
    }

    /// Whether the host's process must restart (`true`) or must keep running (`false`). `None` if either is allowed.
    fn ends_the_process(self) -> Option<bool> {
        match self {
            Self::Kill | Self::TornTail | Self::FailedSync | Self::ReadOnly | Self::RotSnapshot => Some(true),
            // The host restarts with a different directory, or fails to start.
            Self::Corruption | Self::Wiped | Self::PutBack => None,
            // The outcome depends on which disk operations the host attempts.
            Self::NoDiskSpace | Self::NoHandles => None,
            _ => Some(false),
        }
    }

    /// Which quiesced groups the fault may wake.
    fn may_wake_groups(self) -> Woken {
        match self {
            // A quiesced group does not use the disk, and host heartbeats still get through, so nothing wakes it.
            Self::FailedSync | Self::Stall | Self::NoHandles | Self::ReadOnly => Woken::None,
            Self::SlowLink => Woken::None,
            // The host hands the leadership of its groups to other hosts, which wakes those groups.
            Self::LowDiskSpace | Self::NoDiskSpace => Woken::Leaders,
            // Peers hear nothing from the host for longer than this check runs.
            Self::Kill | Self::TornTail | Self::Suspended | Self::CutOff | Self::Unheard => Woken::Leaders,
            // The host may come back, or suspect all of its peers.
            _ => Woken::Any,
        }
    }

    /// Whether the host must keep receiving entries during the fault.
    fn keeps_receiving(self) -> bool {
        matches!(self, Self::Flapping | Self::SlowLink | Self::Resets)
    }
}

/// Which quiesced groups a fault may wake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Woken {
    None,
    /// The groups that the faulty host led.
    Leaders,
    Any,
}

/// The state at the time of the fault, from which the requirements follow.
#[derive(Debug)]
pub(super) struct Expected {
    pub(super) fault: Fault,
    pub(super) target: HostId,
    place: Place,
    seed: u64,
    pub(super) begun: Time,
    /// The number of the host's incarnation.
    incarnation: Option<u64>,
    replica: Option<ReplicaId>,
    /// All replicas on the host.
    replicas: BTreeMap<GroupId, ReplicaId>,
    /// The groups that the host led.
    led: BTreeSet<GroupId>,
    applied: Index,
}

impl fmt::Display for Expected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} at {:?}, host {}, seed {}", self.fault, self.place, self.target, self.seed)
    }
}

fn groups(world: &World) -> Vec<GroupId> {
    world.around.swarm.groups.iter().map(|group| group.0).collect()
}

fn incarnation(world: &World, host: HostId) -> Option<u64> {
    world.hosts[host.0 as usize - 1].incarnation.as_ref().map(|incarnation| incarnation.own_standing().incarnation)
}

fn applied(world: &World, host: HostId) -> Index {
    world.replica(host, GROUP).map_or(Index::ZERO, |shared| applied_here(&shared))
}

fn replicas(world: &World, host: HostId) -> BTreeMap<GroupId, ReplicaId> {
    let placed = world.hosts[host.0 as usize - 1].replicas.iter();
    placed.map(|(group, placed)| (*group, placed.replica)).collect()
}

/// Whether the group's replica on this host runs and is not quiesced.
fn is_awake(world: &World, host: HostId, group: GroupId) -> bool {
    let incarnation = world.hosts[host.0 as usize - 1].incarnation.as_ref();
    incarnation.and_then(|incarnation| incarnation.core(group)).is_some_and(|core| !core.is_quiesced())
}

/// The host of the group's leader with the highest term.
fn leader(world: &World) -> Option<HostId> {
    let term = |host: &HostId| -> Option<Term> {
        let incarnation = world.hosts[host.0 as usize - 1].incarnation.as_ref()?;
        Some(incarnation.core(GROUP)?.term())
    };
    (1..=4).map(HostId).filter(|host| leads(world, *host, GROUP)).max_by_key(term)
}

impl Expected {
    pub(super) fn new(world: &World, fault: Fault, scene: &Scene, seed: u64) -> Self {
        let target = scene.target;
        Self {
            fault,
            target,
            place: scene.place,
            seed,
            begun: world.now(),
            incarnation: incarnation(world, target),
            replica: world.replica(target, GROUP).map(|shared| shared.replica),
            replicas: replicas(world, target),
            led: groups(world).into_iter().filter(|group| leads(world, target, *group)).collect(),
            applied: applied(world, target),
        }
    }

    /// Whether the disk fault may hit an incoming snapshot. The log does not depend on that snapshot yet, so it is
    /// resent and the host may keep running.
    fn fails_to_receive(&self) -> bool {
        self.place == Place::Joining && matches!(self.fault, Fault::FailedSync | Fault::ReadOnly)
    }

    /// Whether the injected sync failure hit a snapshot save, which the host survives.
    pub(super) fn only_a_save_has_failed(&self, world: &World) -> bool {
        let has_failed = world.hosts[self.target.0 as usize - 1].strikes.count() > 0;
        self.place == Place::Snapshotting && has_failed && incarnation(world, self.target) == self.incarnation
    }

    /// The checks that run repeatedly during the fault.
    pub(super) fn meanwhile(&self, world: &World) {
        let leads_nobody = matches!(self.fault, Fault::Stall | Fault::CutOff | Fault::Unheard | Fault::Deaf);
        if leads_nobody && world.now().nanos_since(self.begun) > STEP_DOWN_NANOS {
            self.leads_nobody(world);
        }
    }

    fn leads_nobody(&self, world: &World) {
        let led = groups(world).into_iter().find(|group| leads(world, self.target, *group));
        assert_eq!(led, None, "the host still leads a group: {self}");
    }

    /// Checks, after a period without requests, that no group woke without cause.
    pub(super) fn in_silence(&self, world: &World) {
        // Skip the check if one of the host's occasional writes has hit the fault, and failed or stalled.
        let is_stalled = world.hosts[self.target.0 as usize - 1].disk.next_completion().is_some();
        if is_stalled || (self.fault == Fault::FailedSync && incarnation(world, self.target) != self.incarnation) {
            return;
        }
        for (group, host) in groups(world).into_iter().flat_map(|group| (1..=4).map(move |host| (group, HostId(host))))
        {
            let may_wake = match self.fault.may_wake_groups() {
                Woken::None => false,
                Woken::Leaders => self.led.contains(&group) || host == self.target,
                Woken::Any => true,
            };
            assert!(
                may_wake || !is_awake(world, host, group),
                "group {group} woke on host {host} without cause: {self}"
            );
        }
    }

    /// The checks one second after the fault has ended.
    pub(super) fn when_over(&self, world: &mut World) {
        match self.fault {
            Fault::Suspended => self.leads_nobody(world),
            Fault::ClockBack => self.check_incarnation_increases(world),
            _ => {}
        }
    }

    /// The checks just before a disk limit is lifted.
    pub(super) fn while_limited(&self, world: &World) {
        let refuses = matches!(self.fault, Fault::LowDiskSpace | Fault::NoDiskSpace);
        for group in groups(world) {
            assert!(world.clients.has_progressed(group), "group {group} makes no progress: {self}");
        }
        let host = &world.hosts[self.target.0 as usize - 1];
        if !refuses {
            assert!(host.disk.has_faulted(), "the disk refused nothing: {self}");
            return;
        }
        if self.fault == Fault::NoDiskSpace {
            let free = host.disk.process().free_bytes("/".as_ref());
            assert!(matches!(free, Ok(0)), "{free:?} bytes are free: {self}");
        }
        if self.fault == Fault::NoDiskSpace && incarnation(world, self.target) != self.incarnation {
            return;
        }
        self.leads_nobody(world);
        for group in host.replicas.keys() {
            let result = command(world, self.target, *group);
            assert!(matches!(result, Err(RequestError::DiskFull { .. })), "{result:?} of group {group}: {self}");
        }
    }

    /// The checks at the end of the observation period, whether or not the fault has ended.
    pub(super) fn after_a_while(&self, world: &World) {
        for group in groups(world) {
            assert!(world.clients.has_progressed(group), "group {group} makes no progress: {self}");
        }
        if self.fault.unseats() {
            assert!(leader(world).is_some_and(|host| host != self.target), "no other replica leads: {self}");
        }
        let now = incarnation(world, self.target);
        match if self.fails_to_receive() { None } else { self.fault.ends_the_process() } {
            Some(true) => assert!(now > self.incarnation, "the host was not restarted: {self}"),
            Some(false) => assert_eq!(now, self.incarnation, "the host's process exited: {self}"),
            None => {}
        }
        if matches!(self.fault, Fault::MachineError | Fault::MachinePanic) {
            let failed = world.around.oracle.planned.struck(self.target);
            assert_eq!(failed, 1, "no state machine has failed: {self}");
            assert!(applied(world, self.target) > self.applied, "the replica was not restarted: {self}");
        }
        if self.fault.keeps_receiving() || self.fails_to_receive() {
            assert!(applied(world, self.target) > self.applied, "the host received nothing: {self}");
        }
        if self.fault.is_limit() {
            for group in world.hosts[self.target.0 as usize - 1].replicas.keys() {
                assert_eq!(command(world, self.target, *group), Ok(()), "group {group}: {self}");
            }
        }
    }

    /// Restarts the host, sets its clock back and restarts it again. Peers must recognise the later incarnation.
    fn check_incarnation_increases(&self, world: &mut World) {
        for set_back in [0, 5] {
            let before = incarnation(world, self.target);
            world.hosts[self.target.0 as usize - 1].clock.set(-set_back * SECOND as i64);
            world.stop(self.target, false, SECOND / 10);
            let by = world.now().plus_nanos(SECOND);
            world.run_until(by, |w| incarnation(w, self.target).is_some());
            assert!(incarnation(world, self.target) > before, "the incarnation number did not increase: {self}");
        }
    }

    /// The checks after all faults have healed and the cluster has converged.
    pub(super) fn in_the_end(&self, world: &mut World) {
        let members = world.around.oracle.members(GROUP);
        for host in world.hosts_of(GROUP) {
            let core =
                world.hosts[host.0 as usize - 1].incarnation.as_ref().and_then(|incarnation| incarnation.core(GROUP));
            assert_eq!(core.map(|core| core.membership()), Some(&members), "members at host {host}: {self}");
        }
        if matches!(self.fault, Fault::Wiped | Fault::PutBack) {
            let here = world.replica(self.target, GROUP).map(|shared| shared.replica);
            assert!(here.is_some() && here != self.replica, "{here:?} is not replaced: {self}");
        }
        if self.fault == Fault::Corruption {
            let now = replicas(world, self.target);
            assert_ne!(now, self.replicas, "no corrupt replica was replaced: {self}");
        }
        self.check_snapshots(world);
    }

    /// Checks that no host keeps a partial or corrupt snapshot.
    fn check_snapshots(&self, world: &mut World) {
        let hosts: Vec<HostId> = (1..=4).map(HostId).collect();
        let is_finished = |w: &World| !hosts.iter().any(|host| has_temporary(w, *host));
        let by = world.now().plus_nanos(FINISHED_NANOS);
        while !is_finished(world) {
            assert!(world.now() < by, "a snapshot is never finished: {self}");
            let next = world.now().plus_nanos(SECOND / 10);
            world.run_until(next, |_| false);
        }
        for host in &world.hosts {
            let store = SnapshotStore::new(host.disk.process(), "/data/snapshots".into());
            for (group, replica) in store.replicas().expect("listed") {
                for index in store.list(group, replica).expect("listed") {
                    let whole = store.verify(group, replica, index);
                    assert!(whole.is_ok(), "snapshot {index} of group {group}: {whole:?}, {self}");
                }
            }
        }
    }
}
