//! Appends unique numbers to lists through splits, merges, moves and power losses, and checks every result.

use crate::history::{History, Watched, lists_of};
use crate::support::*;
use longboat::{HostId, NodeHost};
use longboat_ranges::{MemoryStore, Ranges, Watch};
use parking_lot::{Mutex, RwLock};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use testkit::{Hosts, TIMEOUT, wait_for};

/// The last host has the watch, and never restarts.
const HOSTS: u64 = 5;
const KEYS: usize = 40;
const CLIENTS: u64 = 3;
/// The acknowledged writes between two faults.
const STEP_WRITES: usize = 30;

struct Load {
    handles: RwLock<Vec<Ranges<Lists>>>,
    history: Mutex<History>,
    watched: Mutex<Watched>,
    next_item: AtomicU64,
    is_stopped: AtomicBool,
}

impl Load {
    fn run_client(&self, mut rng: fastrand::Rng) {
        while !self.is_stopped.load(Ordering::Relaxed) {
            let (lists, key) = (self.handles.read()[rng.usize(..HOSTS as usize)].clone(), key(rng.usize(..KEYS)));
            let length = self.history.lock().length(&key);
            if rng.u8(..4) == 0 {
                let Ok(list) = lists.read(key.clone()).wait() else { continue };
                self.history.lock().read(&key, length, &list);
                continue;
            }
            let item = self.next_item.fetch_add(1, Ordering::Relaxed);
            let result = lists.write((key.clone(), item)).wait();
            self.history.lock().wrote(&key, length, item, Some(result));
        }
    }

    /// Consumes the watch, so that ranges can merge. Returns the watch once the load has stopped.
    fn run_consumer(&self, lists: &Ranges<Lists>, mut rng: fastrand::Rng) -> Watch<Lists> {
        let mut watch = lists.watch("checker", ..).wait().unwrap();
        while !self.is_stopped.load(Ordering::Relaxed) {
            if let Some(change) = watch.next_timeout(Duration::from_millis(1)) {
                self.watched.lock().saw(change.unwrap());
                continue;
            }
            watch.ack().wait().unwrap();
            self.watched.lock().acknowledged();
            if rng.u8(..100) == 0 {
                watch = lists.watch("checker", ..).wait().unwrap();
            }
        }
        watch
    }

    fn await_writes(&self) {
        let target = self.history.lock().acknowledged.len() + STEP_WRITES;
        wait_for("writes", || self.history.lock().acknowledged.len() >= target);
    }
}

/// Stops the clients, also if the test fails.
struct Stop<'a>(&'a Load);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Ordering::Relaxed);
    }
}

fn lists(host: &NodeHost) -> Ranges<Lists> {
    handle(host, "lists")
}

/// Splits a range, merges two ranges or moves a replica. The operation may fail, and may finish later.
fn reshape(host: &NodeHost, rng: &mut fastrand::Rng) -> impl FnOnce() + use<> {
    let (lists, key) = (lists(host), key(rng.usize(..KEYS)));
    let (mut reshaped, mut moved, range) = (None, None, range_of(&lists, &key));
    if rng.u8(..3) == 0 {
        reshaped = Some(lists.split_at(key));
    } else if rng.bool() && lists.release_boundary(range.span.start()).wait().is_ok() {
        reshaped = Some(lists.with_timeout(TIMEOUT / 12).merge_at(range.span.start()));
    } else {
        let group = range.group;
        let members = host.cluster().locate_group(group, TIMEOUT).wait().unwrap().membership.hosts;
        let free = (1..HOSTS).map(HostId).find(|host| members.values().all(|member| member.host != *host));
        let old = *members.keys().nth(rng.usize(..members.len())).unwrap();
        moved = free.map(|to| host.cluster().move_replica(group, old, to, None, TIMEOUT / 4));
    }
    move || drop((reshaped.map(|call| call.wait()), moved.map(|call| call.wait())))
}

fn inject(hosts: &mut Hosts, stores: &[MemoryStore], load: &Load, rng: &mut fastrand::Rng) {
    let finish = reshape(&hosts[HOSTS], rng);
    let down = match rng.u8(..8) {
        0 => Vec::from_iter(1..HOSTS),
        1..6 => vec![rng.u64(1..HOSTS)],
        _ => Vec::new(),
    };
    for id in &down {
        hosts.abort(*id);
        stores[*id as usize].lose_power(|unsynced| rng.usize(..=unsynced));
    }
    if down.len() == 1 && rng.bool() {
        load.await_writes();
    }
    for id in down {
        hosts.open(id);
        load.handles.write()[id as usize - 1] = lists(&hosts[id]);
    }
    finish();
    load.await_writes();
}

#[test]
fn every_write_is_applied_and_watched_once_through_splits_merges_moves_and_power_losses() {
    let seed = variable("LONGBOAT_SEED").unwrap_or_else(|| fastrand::u64(..));
    println!("to repeat the faults, run this test with LONGBOAT_SEED={seed}");
    let mut rng = fastrand::Rng::with_seed(seed);
    let (mut hosts, stores) =
        start_in_memory(HOSTS, store().space::<Lists>("lists").split_bytes(1 << 10).log_bytes(1 << 10));
    create::<Lists>(&hosts, "lists", 3);
    let observer = lists(&hosts[HOSTS]);
    drop(observer.watch("checker", ..).wait().unwrap());
    let handles = RwLock::new(hosts.iter().map(lists).collect());
    let load = Load {
        handles,
        history: Mutex::default(),
        watched: Mutex::default(),
        next_item: 0.into(),
        is_stopped: false.into(),
    };
    let mut watch = std::thread::scope(|scope| {
        let (load, stop, observer, forked) = (&load, Stop(&load), &observer, rng.fork());
        let consumer = scope.spawn(move || load.run_consumer(observer, forked));
        for mut rng in Vec::from_iter((0..CLIENTS).map(|_| rng.fork())) {
            scope.spawn(move || load.run_client(rng.fork()));
        }
        for _ in 0..variable("LONGBOAT_FAULTS").unwrap_or(8) {
            inject(&mut hosts, &stores, load, &mut rng);
        }
        drop(stop);
        consumer.join().unwrap()
    });

    verify(&hosts, &observer);
    let stored = lists_of(collect(observer.scan(..)));
    let history = load.history.lock();
    history.check(&stored).unwrap();

    while load.watched.lock().lacks(&stored).is_some() {
        load.watched.lock().saw(watch.next_timeout(TIMEOUT).unwrap().unwrap());
    }
    assert_eq!(*load.watched.lock().lists(), stored);
    let (writes, ranges) = (history.acknowledged.len(), observer.list(..).wait().unwrap().len());
    println!("{writes} writes, {} unknown, {ranges} ranges", history.unknown.len());
}
