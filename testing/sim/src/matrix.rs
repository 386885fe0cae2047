//! The scenarios of the fault matrix: one fault on a host in one state.
//!
//! Four hosts run, with groups on the first three. The fault hits a host that leads, follows, joins, is quiesced, saves
//! a snapshot or changes the membership; [`scene`] sets that up. During the fault, groups with a majority must progress
//! without that host. Afterwards state and membership must converge, and groups must quiesce again. All checkers run
//! after every step, and [`expect`] adds the requirements of each cell. Network faults use the production transport
//! over simulated connections.
//!
//! [`table`] holds the requirement and the test of each cell; `longboat-sim matrix` prints it.

mod aim;
mod deployment;
mod expect;
mod scene;
pub mod table;

use crate::env::network::Streams;
use crate::faults::machine::Failure;
use crate::swarm::Swarm;
use crate::workload::operator::Operations;
use crate::{Trace, World};
use expect::Expected;
use longboat_raft::Rng;
use longboat_raft::{GroupId, HostId, Time};
use scene::Scene;

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1_000_000_000;
/// The group whose state the scenario sets up.
const GROUP: GroupId = GroupId(1);
/// The host that starts without replicas.
const FREE: HostId = HostId(4);
/// How long the groups are checked for progress after the fault begins, in nanoseconds.
const OBSERVED_NANOS: u64 = 15 * SECOND;
/// How long a disk limit lasts, in nanoseconds.
const LIMITED_NANOS: u64 = 3 * SECOND;
/// How long quiesced groups get no requests before and after the fault: many election timeouts.
const SILENT_NANOS: u64 = SECOND;
/// The connection window. It is smaller than many frames, so that they arrive in pieces.
const WINDOW_BYTES: usize = 4 << 10;
/// The free space on a nearly full disk, as a percentage of the host's space reserve. It is too little for snapshots.
const LITTLE_PERCENT: u64 = 20;

/// The fault to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The process is killed.
    Kill,
    /// Power is lost during a journal write, and part of the last record survives.
    TornTail,
    /// A byte that the store needs is corrupted in the journal while the process is down.
    Corruption,
    /// The directory is lost.
    Wiped,
    /// The directory is rolled back to an older copy.
    PutBack,
    /// A sync fails.
    FailedSync,
    /// The disk is nearly full for three seconds.
    LowDiskSpace,
    /// The disk is full for three seconds.
    NoDiskSpace,
    /// The process cannot open additional files for three seconds.
    NoHandles,
    /// The file system is read-only for three seconds.
    ReadOnly,
    /// Syncs hang for a minute.
    Stall,
    /// The clock jumps forward by a minute.
    ClockForward,
    /// The clock is set back by five seconds.
    ClockBack,
    /// The process is stopped for a minute.
    Suspended,
    /// The host is partitioned in both directions.
    CutOff,
    /// Nothing that the host sends arrives.
    Unheard,
    /// Nothing arrives at the host.
    Deaf,
    /// The host is repeatedly partitioned and reconnected.
    Flapping,
    /// The host's links are limited to 50 KB/s in both directions.
    SlowLink,
    /// The host's connections break every tenth of a second.
    Resets,
    /// A byte of the host's snapshot is corrupted while the process is down.
    RotSnapshot,
    /// The state machine returns an error.
    MachineError,
    /// The state machine panics.
    MachinePanic,
}

/// The state of the host when the fault is injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// A host that leads.
    Leader,
    /// A host that follows.
    Follower,
    /// A host whose new replica is being sent a snapshot.
    Joining,
    /// A host whose groups are quiesced.
    Quiesced,
    /// A host that saves a snapshot.
    Snapshotting,
    /// The leader's host, while a member is being added.
    Change,
}

/// The environment variable that sets the number of seeds per scenario. The default is one.
const SEEDS_VARIABLE: &str = "LONGBOAT_MATRIX_SEEDS";

/// Injects `fault` into a host in the state `place`. Panics if a requirement is violated.
pub fn strike(fault: Fault, place: Place) {
    let first = 1 + (7 * fault as u64 + place as u64) % 5;
    let seeds = std::env::var(SEEDS_VARIABLE).ok().map_or(1, |n| n.parse().expect("a number"));
    (first..first + seeds).for_each(|seed| run_seed(seed, fault, place));
}

fn run_seed(seed: u64, fault: Fault, place: Place) {
    let mut world = world(seed, fault, place);
    if fault == Fault::PutBack {
        // Copy each host's directory, then run on until the hosts have advanced past their copies and their peers have
        // recorded that progress.
        for host in (1..=3).map(HostId) {
            let now = world.now();
            assert!(world.copy_directory(host, now).is_some(), "it runs");
        }
        run_for(&mut world, 12 * SECOND);
    }
    if fault == Fault::RotSnapshot || place == Place::Joining {
        // Compact the log, so that a joining replica needs a snapshot.
        save_all(&mut world);
    }
    let scene = Scene::prepare(&mut world, place, seed, fault == Fault::TornTail);
    assert!(scene.holds(&world), "{place:?} is over before {fault:?} strikes, seed {seed}");
    let expected = Expected::new(&world, fault, &scene, seed);
    let (target, begun) = (scene.target, world.now());
    let over = inject(&mut world, fault, target);
    if place == Place::Quiesced {
        run_with_fault(&mut world, &expected, begun.plus_nanos(SILENT_NANOS));
        expected.in_silence(&world);
    }
    world.busy = true;
    world.clients.expect_progress();
    if fault.is_limit() {
        run_with_fault(&mut world, &expected, begun.plus_nanos(LIMITED_NANOS));
        expected.while_limited(&world);
        world.hosts[target.0 as usize - 1].lift_disk_limits();
        world.clients.expect_progress();
    }
    run_with_fault(&mut world, &expected, begun.plus_nanos(OBSERVED_NANOS));
    expected.after_a_while(&world);
    world.run_until(over.plus_nanos(SECOND), |_| false);
    expected.when_over(&mut world);
    world.heal();
    world.converge();
    assert_eq!(world.around.oracle.violation(), None, "{expected}");
    expected.in_the_end(&mut world);
}

fn world(seed: u64, fault: Fault, place: Place) -> World {
    let mut rng = Rng::new(seed);
    let mut swarm = Swarm::quiet(&mut rng, 3);
    swarm.hosts = 4;
    swarm.ballast = 300_000;
    swarm.operations = Operations { every_nanos: 50 * MILLI, ..Operations::default() };
    if matches!(place, Place::Snapshotting | Place::Joining) {
        // Slow down saves and recoveries, so that the fault can hit one.
        swarm.job_step_nanos = 20 * MILLI;
    }
    if fault.is_of_the_network() {
        // Network faults use the production transport.
        swarm.streams = Some(Streams { window_bytes: WINDOW_BYTES, garble_permille: 0 });
    }
    let mut world = World::with(rng, swarm, Trace::default());
    run_for(&mut world, 3 * SECOND);
    world
}

/// Saves a snapshot on every replica.
fn save_all(world: &mut World) {
    for host in (1..=3).map(HostId) {
        let shared = world.replica(host, GROUP).expect("it runs");
        let deadline = world.now_at(host).plus_nanos(10 * SECOND);
        world.clients.snapshot(host, &shared, deadline);
    }
    run_for(world, SECOND);
}

fn run_for(world: &mut World, nanos: u64) {
    let until = world.now().plus_nanos(nanos);
    world.run_until(until, |_| false);
    assert_eq!(world.around.oracle.violation(), None);
}

fn others(target: HostId) -> impl Iterator<Item = HostId> {
    (1..=4).map(HostId).filter(move |other| *other != target)
}

/// Injects the fault. Returns the time by which it is over.
fn inject(world: &mut World, fault: Fault, target: HostId) -> Time {
    let (now, at) = (world.now(), target.0 as usize - 1);
    let after = |seconds: u64| now.plus_nanos(seconds * SECOND);
    match fault {
        Fault::Kill => world.stop(target, false, 2 * SECOND),
        Fault::TornTail => {
            let seed = aim::tearing(&world.hosts[at].disk).expect("the scene has waited for that");
            world.hosts[at].disk.reseed(seed);
            world.stop(target, true, 2 * SECOND);
            assert!(aim::has_torn_journal(&world.hosts[at].disk), "nothing is torn");
        }
        Fault::Corruption => aim::corrupt(world, target),
        Fault::Wiped => world.wipe(target),
        Fault::PutBack => {
            world.put_back(target);
            assert!(world.describe_loss().is_some(), "no peer has seen a newer state than the copy");
        }
        Fault::FailedSync => world.hosts[at].fail_sync(),
        Fault::LowDiskSpace => {
            let left = world.around.swarm.disk_reserve_bytes() * LITTLE_PERCENT / 100;
            world.hosts[at].fill_disk(left);
        }
        Fault::NoDiskSpace => world.hosts[at].fill_disk(0),
        Fault::NoHandles | Fault::ReadOnly => {
            let host = &mut world.hosts[at];
            if fault == Fault::ReadOnly { host.make_read_only(now) } else { host.limit_handles(0, now) }
        }
        Fault::Stall => {
            world.hosts[at].disk.stall_until(after(60));
            return after(60);
        }
        Fault::ClockForward => world.hosts[at].clock.set(60 * SECOND as i64),
        Fault::ClockBack => world.hosts[at].clock.set(-5 * SECOND as i64),
        Fault::Suspended => {
            world.hosts[at].incarnation.as_mut().expect("it runs").suspend(after(60));
            return after(60);
        }
        Fault::CutOff | Fault::Unheard | Fault::Deaf | Fault::Flapping => cut(world, fault, target, true),
        Fault::SlowLink => {
            for other in others(target) {
                world.around.network.set_bandwidth(target, other, 50_000);
                world.around.network.set_bandwidth(other, target, 50_000);
            }
        }
        Fault::Resets => {}
        Fault::RotSnapshot => {
            let of_group = format!("/snapshots/{GROUP}/");
            assert!(world.rot_snapshot_of(target, &of_group), "there is no snapshot");
        }
        Fault::MachineError => world.around.oracle.planned.plan(target, GROUP, Failure::Error),
        Fault::MachinePanic => world.around.oracle.planned.plan(target, GROUP, Failure::Panic),
    }
    now.plus_nanos(OBSERVED_NANOS)
}

fn cut(world: &World, fault: Fault, target: HostId, cut: bool) {
    for other in others(target) {
        if fault != Fault::Deaf {
            world.around.network.set_cut(target, other, cut);
        }
        if fault != Fault::Unheard {
            world.around.network.set_cut(other, target, cut);
        }
    }
}

/// Runs until `until`, repeating intermittent faults.
fn run_with_fault(world: &mut World, expected: &Expected, until: Time) {
    let (fault, target) = (expected.fault, expected.target);
    let mut is_cut = true;
    while world.now() < until && !world.around.oracle.is_violated() {
        let step = world.now().plus_nanos(if fault == Fault::Flapping { 700 } else { 100 } * MILLI);
        world.run_until(step.min(until), |_| false);
        if fault == Fault::Flapping {
            is_cut = !is_cut;
            cut(world, fault, target, is_cut);
        }
        if fault == Fault::Resets {
            others(target).for_each(|other| world.around.network.reset(target, other));
        }
        if fault == Fault::NoDiskSpace && until.nanos_since(expected.begun) <= LIMITED_NANOS {
            // Also fill the space that the host has freed.
            world.hosts[target.0 as usize - 1].fill_disk(0);
        }
        if fault == Fault::FailedSync && expected.only_a_save_has_failed(world) {
            // Fail a journal sync too.
            world.hosts[target.0 as usize - 1].fail_sync();
        }
        expected.meanwhile(world);
    }
    assert_eq!(world.around.oracle.violation(), None, "{expected}");
}
