//! Front ends beside hosts that are cut off or paused, on simulated time.

use crate::support::{NEVER, key, manual_store};
use longboat::{GroupId, HostId, ReplicaId};
use longboat_ranges::{Call, Kv, MemoryStore, Ranges};
use longboat_sim::faults::gray::GrayFault;
use longboat_sim::{Trace, World};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

pub(crate) const MILLI: u64 = 1_000_000;
pub(crate) const SECOND: u64 = 1_000 * MILLI;
pub(crate) const FOREVER: u64 = 3_600 * SECOND;
pub(crate) const HOSTS: [HostId; 3] = [HostId(1), HostId(2), HostId(3)];

/// Three hosts without random faults, and a front end's handle to their key space, which merges only on request.
pub(crate) fn start() -> (World, Ranges<Kv>) {
    let mut worlds = (0..).map(|seed| World::for_extension(seed, Trace::default()));
    let mut world = worlds.find(|world| world.hosts.len() == HOSTS.len()).unwrap();
    let timing = world.around.swarm.replica(GroupId(1), ReplicaId(1), false);
    let store = manual_store(NEVER).group_config(|config| {
        config.election_timeout_ms = timing.election_timeout_nanos / MILLI;
        config.heartbeat_interval_ms = timing.heartbeat_interval_nanos / MILLI;
    });
    let sim = world.extend(move |_| Box::new(store.clone().in_memory(&MemoryStore::default())));
    // Front ends run for as long as any task does.
    sim.spawn(std::future::pending());
    world.heal();
    assert!(world.run_until(world.now().plus_nanos(60 * SECOND), |_| sim.front_end(0).is_some()));
    let kv = Ranges::of_client(&sim.front_end(0).unwrap(), "kv").unwrap();
    finish(&mut world, kv.create(HOSTS));
    (world, kv)
}

pub(crate) fn pass(world: &mut World, nanos: u64) {
    world.run_until(world.now().plus_nanos(nanos), |_| false);
    assert_eq!(world.around.oracle.violation(), None);
}

#[track_caller]
pub(crate) fn finish<T: Send + 'static>(world: &mut World, mut call: Call<T>) -> T {
    loop {
        match Pin::new(&mut call).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => return result.unwrap(),
            Poll::Pending => pass(world, MILLI),
        }
    }
}

pub(crate) fn cut_off(world: &mut World, host: HostId, nanos: u64) {
    HOSTS.into_iter().filter(|other| *other != host).for_each(|other| world.inject(GrayFault::Cut(host, other), nanos));
}

/// Counts the calls that take long enough after `fault` to have waited for the timeout of an attempt.
fn slow_calls(fault: impl Fn(&mut World)) -> usize {
    let (mut world, kv) = start();
    for number in 1..6 {
        finish(&mut world, kv.split_at(key(10 * number)));
    }
    fault(&mut world);
    pass(&mut world, 3 * SECOND);
    let mut slow = 0;
    for number in 0..6 {
        let mut times = vec![world.now()];
        finish(&mut world, kv.create(HOSTS));
        times.push(world.now());
        finish(&mut world, kv.split_at(key(10 * number + 1)));
        times.push(world.now());
        finish(&mut world, kv.watch("index", key(10 * number + 2)..key(10 * number + 3)));
        times.push(world.now());
        slow += times.windows(2).filter(|pair| pair[1].nanos_since(pair[0]) > 850 * MILLI).count();
    }
    slow
}

#[test]
fn a_host_that_is_cut_off_slows_no_more_calls_than_a_dead_host() {
    for host in HOSTS {
        let dead = slow_calls(|world| world.stop(host, true, FOREVER));
        let cut_off = slow_calls(|world| cut_off(world, host, FOREVER));
        assert!(cut_off <= dead, "host {host} slows {cut_off} calls, and {dead} when it is dead");
    }
}

#[test]
fn a_call_leaves_a_host_that_is_cut_off_while_it_runs() {
    for host in HOSTS {
        let (mut world, kv) = start();
        let (began, call) = (world.now(), kv.split_at("m"));
        pass(&mut world, 50 * MILLI);
        cut_off(&mut world, host, FOREVER);
        finish(&mut world, call);
        assert!(world.now().nanos_since(began) < 5 * SECOND, "the call has waited for host {host}");
    }
}

/// Pauses each host at many moments of `call`, lets `later` run, and then resumes the host. The ranges must stay as
/// `later` has left them.
fn pause_during(
    prepare: fn(&mut World, &Ranges<Kv>),
    call: fn(&Ranges<Kv>) -> Call<()>,
    later: fn(&mut World, &Ranges<Kv>),
) {
    const PAUSE_NANOS: u64 = 3 * SECOND;
    const MOMENTS: u64 = 10;
    let (mut world, kv) = start();
    let boundaries = |world: &mut World| {
        Vec::from_iter(finish(world, kv.list(..)).into_iter().map(|range| (range.span, range.is_fixed)))
    };
    prepare(&mut world, &kv);
    let began = world.now();
    finish(&mut world, call(&kv));
    let step_nanos = world.now().nanos_since(began) / MOMENTS;
    later(&mut world, &kv);
    let expected = boundaries(&mut world);
    for (host, moment) in HOSTS.into_iter().flat_map(|host| (0..MOMENTS).map(move |moment| (host, moment))) {
        prepare(&mut world, &kv);
        let pending = call(&kv);
        pass(&mut world, moment * step_nanos);
        world.inject(GrayFault::Paused(host), PAUSE_NANOS);
        let resumed_at = world.now().plus_nanos(PAUSE_NANOS);
        finish(&mut world, pending);
        later(&mut world, &kv);
        let left_nanos = resumed_at.nanos_since(world.now());
        pass(&mut world, left_nanos + SECOND);
        assert_eq!(boundaries(&mut world), expected, "host {host} was paused at moment {moment}");
    }
}

fn divide(world: &mut World, kv: &Ranges<Kv>) {
    finish(world, kv.split_at("m"));
    finish(world, kv.release_boundary("m"));
}

fn join(world: &mut World, kv: &Ranges<Kv>) {
    finish(world, kv.release_boundary("m"));
    finish(world, kv.merge_at("m"));
}

#[test]
fn a_delayed_split_does_not_undo_a_release_or_a_merge() {
    pause_during(|_, _| {}, |kv| kv.split_at("m"), join);
}

#[test]
fn a_delayed_release_does_not_undo_a_split() {
    let fix = |world: &mut World, kv: &Ranges<Kv>| finish(world, kv.split_at("m"));
    pause_during(fix, |kv| kv.release_boundary("m"), fix);
}

#[test]
fn a_delayed_merge_does_not_undo_a_split() {
    pause_during(divide, |kv| kv.merge_at("m"), divide);
}
