//! Appends unique numbers to lists through splits, moves and power losses, and checks every result.

use crate::support::*;
use longboat::{HostId, NodeHost};
use longboat_ranges::{Error, MemoryStore, Ranges};
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use testkit::{Hosts, TIMEOUT, wait_for};

/// The last one has the watch, and never restarts.
const HOSTS: u64 = 5;
const KEYS: usize = 40;
const CLIENTS: u64 = 3;
/// The acknowledged writes between two faults.
const STEP_WRITES: usize = 30;

#[derive(Clone, Debug, Default)]
struct History {
    /// By key: the number at each position, as a writer or reader was told.
    positions: BTreeMap<String, BTreeMap<usize, u64>>,
    /// The numbers whose writes may have been applied.
    unknown: BTreeSet<u64>,
    acknowledged: BTreeSet<u64>,
}

impl History {
    /// The length that any request which starts now must see.
    fn length(&self, key: &str) -> usize {
        self.positions.get(key).and_then(|list| list.keys().next_back()).map_or(0, |last| last + 1)
    }

    fn saw(&mut self, key: &str, position: usize, item: u64) {
        let earlier = self.positions.entry(key.to_owned()).or_default().insert(position, item);
        assert!(earlier.is_none_or(|earlier| earlier == item), "{key}[{position}] was {earlier:?}, and is {item}");
    }

    fn check(&self, lists: &BTreeMap<String, Vec<u64>>) -> Result<(), String> {
        let mut stored = BTreeSet::new();
        for item in lists.values().flatten() {
            if !stored.insert(item) {
                return Err(format!("{item} was applied twice"));
            }
            if !self.acknowledged.contains(item) && !self.unknown.contains(item) {
                return Err(format!("{item} was applied, but its error denied that"));
            }
        }
        for (key, positions) in &self.positions {
            let is_lost =
                |(position, item): &(&usize, &u64)| lists.get(key).and_then(|list| list.get(**position)) != Some(item);
            if let Some((position, item)) = positions.iter().find(is_lost) {
                return Err(format!("{key}[{position}] is no longer {item}"));
            }
        }
        Ok(())
    }
}

struct Load {
    handles: RwLock<Vec<Ranges<Lists>>>,
    history: Mutex<History>,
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
                assert!(list.len() >= length, "a stale read of {key}: {list:?} lacks some of {length} items");
                list.iter().enumerate().for_each(|(position, item)| self.history.lock().saw(&key, position, *item));
                continue;
            }
            let item = self.next_item.fetch_add(1, Ordering::Relaxed);
            match lists.write((key.clone(), item)).wait() {
                Ok(new_length) => {
                    assert!(new_length > length, "{item} went before an item of {key} that preceded it");
                    let mut history = self.history.lock();
                    history.saw(&key, new_length - 1, item);
                    history.acknowledged.insert(item);
                }
                Err(Error { may_have_applied: true, .. }) => drop(self.history.lock().unknown.insert(item)),
                Err(_) => {}
            }
        }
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

/// Splits a range or moves a replica. It may fail, and may finish later.
fn reshape(host: &NodeHost, rng: &mut fastrand::Rng) -> impl FnOnce() + use<> {
    let (lists, key) = (lists(host), key(rng.usize(..KEYS)));
    let (mut split, mut moved) = (None, None);
    if rng.bool() {
        split = Some(lists.split_at(key));
    } else {
        let group = range_of(&lists, &key).group;
        let members = host.cluster().locate_group(group, TIMEOUT).wait().unwrap().membership.hosts;
        let free = (1..HOSTS).map(HostId).find(|host| members.values().all(|member| member.host != *host));
        let old = *members.keys().nth(rng.usize(..members.len())).unwrap();
        moved = free.map(|to| host.cluster().move_replica(group, old, to, None, TIMEOUT / 4));
    }
    move || drop((split.map(|call| call.wait()), moved.map(|call| call.wait())))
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

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap())
}

#[test]
fn every_write_is_applied_and_watched_once_through_splits_moves_and_power_losses() {
    let seed = variable("LONGBOAT_SEED").unwrap_or_else(|| fastrand::u64(..));
    println!("to repeat the faults, run this test with LONGBOAT_SEED={seed}");
    let mut rng = fastrand::Rng::with_seed(seed);
    let (mut hosts, stores) =
        start_in_memory(HOSTS, store().space::<Lists>("lists").split_bytes(1 << 10).log_bytes(1 << 10));
    create::<Lists>(&hosts, "lists", 3);
    let observer = lists(&hosts[HOSTS]);
    let mut watch = observer.watch("checker", ..).wait().unwrap();
    let handles = RwLock::new(hosts.iter().map(lists).collect());
    let load = Load { handles, history: Mutex::default(), next_item: 0.into(), is_stopped: false.into() };
    std::thread::scope(|scope| {
        let (load, _stop) = (&load, Stop(&load));
        for mut rng in Vec::from_iter((0..CLIENTS).map(|_| rng.fork())) {
            scope.spawn(move || load.run_client(rng.fork()));
        }
        for _ in 0..variable("LONGBOAT_FAULTS").unwrap_or(8) {
            inject(&mut hosts, &stores, load, &mut rng);
        }
    });

    verify(&hosts, &observer);
    let rows = collect(observer.scan(..)).into_iter();
    let stored = BTreeMap::from_iter(rows.map(|(key, list)| (String::from_utf8(key).unwrap(), items(&list))));
    let history = load.history.into_inner();
    history.check(&stored).unwrap();

    let mut watched = BTreeMap::<String, Vec<u64>>::new();
    for count in 0..stored.values().flatten().count() {
        let (key, item) = watch.next_timeout(TIMEOUT).unwrap().unwrap().command.unwrap();
        watched.entry(key).or_default().push(item);
        if count % 150 == 149 {
            watch.ack().wait().unwrap();
            watch = observer.watch("checker", ..).wait().unwrap();
        }
    }
    assert_eq!(watched, stored);
    let (writes, ranges) = (history.acknowledged.len(), observer.list(..).wait().unwrap().len());
    println!("{writes} writes, {} unknown, {ranges} ranges", history.unknown.len());
}

#[test]
fn the_checker_finds_lost_repeated_and_denied_writes() {
    let mut history = History { acknowledged: [1].into(), unknown: [2].into(), ..History::default() };
    history.saw("a", 0, 1);
    let check = |list: &[u64]| history.check(&[("a".to_owned(), list.to_vec())].into()).is_ok();
    assert_eq!(
        [&[1][..], &[1, 2], &[], &[2, 1], &[1, 1], &[1, 3]].map(check),
        [true, true, false, false, false, false]
    );
}
