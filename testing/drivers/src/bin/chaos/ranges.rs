//! Kills, pauses and isolates hosts while their ranges split, merge and move, and checks every key afterwards.
//!
//! Half of the requests go through front ends, which are external clients.

mod fillers;
mod owners;
mod server;

use crate::mesh::Mesh;
use fillers::Fillers;
use longboat::driven::Rng;
use longboat_drivers::history::{self, ABSENT, OPEN, Operation};
use longboat_drivers::programs::sibling;
use longboat_drivers::{Result, retry};
use parking_lot::Mutex;
use rustix::process::Signal;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use testkit::SetOnDrop;
use testkit::process::{Servers, check_log, free_addresses};

const HOSTS: usize = 4;
const FRONT_ENDS: usize = 4;
const HOST_FLAGS: &str = "--create 1,2,3 --merge-delay-ms 1000 --timeout-ms 10000";
const REGISTERS: u64 = 32;
/// A range splits once it has this many filler keys.
const KEYS_PER_RANGE: usize = 100;
/// The prefix of the queue's keys. They follow all registers, so no merge is requested among them.
const QUEUE: &str = "q";
/// The queue fills two ranges.
const QUEUE_KEYS: usize = 2 * KEYS_PER_RANGE * fillers::VALUE_BYTES / fillers::QUEUE_VALUE_BYTES;

fn register(number: u64) -> String {
    format!("k{number:02}")
}

/// The clients' shared state.
struct Load {
    /// The addresses of the hosts, followed by the addresses of the front ends.
    addresses: Vec<SocketAddr>,
    epoch: Instant,
    /// The reads and writes of registers that front ends have completed.
    through_front_ends: AtomicU64,
    stop: AtomicBool,
    /// The last value that was written. It also names the keys that make the ranges grow.
    serial: AtomicU64,
    histories: Mutex<BTreeMap<u64, Vec<Operation>>>,
    fillers: Fillers,
    moves: AtomicU64,
    /// The number of requested merges that have completed.
    merges: AtomicU64,
    /// The ranges that were seen to start at a queue key, and how many of these ranges have since merged automatically.
    queue_ranges: Mutex<BTreeSet<u64>>,
    automatic_merges: AtomicU64,
}

impl Load {
    fn new(addresses: Vec<SocketAddr>, epoch: Instant) -> Self {
        let (stop, serial, histories, moves, merges, queue_ranges, automatic_merges) = Default::default();
        let fillers = Fillers::default();
        Self {
            addresses,
            epoch,
            through_front_ends: AtomicU64::new(0),
            stop,
            serial,
            histories,
            fillers,
            moves,
            merges,
            queue_ranges,
            automatic_merges,
        }
    }

    fn now(&self) -> u64 {
        self.epoch.elapsed().as_nanos() as u64
    }

    fn read(&self, address: SocketAddr, number: u64) -> Result {
        let (start, value) = (self.now(), server::get(address, &register(number))?);
        let value = value.map_or(Ok(ABSENT), |value| value.parse())?;
        self.histories.lock().entry(number).or_default().push(Operation {
            start,
            end: self.now(),
            value,
            write: false,
        });
        Ok(())
    }

    fn client(&self, mut rng: Rng) {
        while !self.stop.load(Ordering::Relaxed) {
            let (address, number, start) = (*rng.pick(&self.addresses), rng.below(REGISTERS), self.now());
            let (key, value) = (register(number), self.serial.fetch_add(1, Ordering::Relaxed) + 1);
            let has_completed = match rng.below(8) {
                0 => {
                    self.fillers.put(address, &format!("{key}-{value}"));
                    false
                }
                1..=3 => {
                    let end = server::put(address, &key, &value.to_string()).map_or(OPEN, |()| self.now());
                    self.histories.lock().entry(number).or_default().push(Operation { start, end, value, write: true });
                    end != OPEN
                }
                _ => self.read(address, number).is_ok(),
            };
            let counts = has_completed && self.addresses[HOSTS..].contains(&address);
            self.through_front_ends.fetch_add(u64::from(counts), Ordering::Relaxed);
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Appends keys and deletes the oldest keys, which leaves idle, empty ranges behind.
    fn queue(&self, mut rng: Rng) -> Result {
        let key = |number: usize| format!("{QUEUE}{number:08}");
        for number in (0..).take_while(|_| !self.stop.load(Ordering::Relaxed)) {
            self.fillers.put(*rng.pick(&self.addresses), &key(number));
            if let Some(oldest) = number.checked_sub(QUEUE_KEYS) {
                self.fillers.delete(*rng.pick(&self.addresses), &key(oldest))?;
            }
            std::thread::sleep(Duration::from_millis(30));
        }
        Ok(())
    }

    /// Merges random ranges. The result is mostly too large, and splits again. Also counts the merges in the queue.
    fn merger(&self, mut rng: Rng) {
        while !self.stop.load(Ordering::Relaxed) {
            let merged = server::merge(*rng.pick(&self.addresses), &register(rng.below(REGISTERS)));
            self.merges.fetch_add(u64::from(merged.is_ok()), Ordering::Relaxed);
            if let Ok(listed) = server::groups_from(*rng.pick(&self.addresses), QUEUE) {
                let mut seen = self.queue_ranges.lock();
                seen.extend(&listed);
                self.automatic_merges.store((seen.len() - listed.len()) as u64, Ordering::Relaxed);
            }
            std::thread::sleep(Duration::from_millis(500));
        }
    }

    /// Moves random replicas to random hosts. Many attempts fail, because that host has a replica or is down.
    fn mover(&self, mut rng: Rng) {
        while !self.stop.load(Ordering::Relaxed) {
            let (from, to) = (*rng.pick(&self.addresses[..HOSTS]), rng.below(HOSTS as u64) + 1);
            let list = |address| server::replicas(address).unwrap_or_default();
            let present: BTreeSet<u64> =
                list(self.addresses[to as usize - 1]).iter().map(|replica| replica.0).collect();
            let movable: Vec<_> = list(from).into_iter().filter(|(group, _)| !present.contains(group)).collect();
            if !movable.is_empty() {
                let moved = server::move_replica(from, *rng.pick(&movable), to);
                self.moves.fetch_add(u64::from(moved.is_ok()), Ordering::Relaxed);
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

/// The processes and their links.
struct Hosts<'a> {
    dir: &'a Path,
    addresses: &'a [SocketAddr],
    mesh: Mesh,
    /// The hosts, and then the front ends.
    processes: Servers<usize>,
}

impl<'a> Hosts<'a> {
    fn start(dir: &'a Path, addresses: &'a [SocketAddr]) -> Result<Self> {
        let mesh = Mesh::start(dir, HOSTS, "[cluster]\nstrict = false\n")?;
        let mut hosts = Self { dir, addresses, mesh, processes: Servers::default() };
        (0..addresses.len()).try_for_each(|host| hosts.restart(host))?;
        Ok(hosts)
    }

    /// Kills the host or front end if it runs, and starts it.
    fn restart(&mut self, host: usize) -> Result {
        let (id, address, bytes) = (host + 1, self.addresses[host], KEYS_PER_RANGE * fillers::VALUE_BYTES);
        let arguments = match host.checked_sub(HOSTS) {
            None => format!("--config host-{id}.toml {HOST_FLAGS} --listen {address} --split-bytes {bytes}"),
            Some(front_end) => {
                format!("--endpoints {} --listen {address}", self.mesh.endpoints[front_end % HOSTS].address())
            }
        };
        let (mut command, log) = (Command::new(sibling("range_redis")?), self.dir.join(format!("host-{id}.log")));
        Ok(self.processes.start(host, command.args(arguments.split(' ')).current_dir(self.dir), Some(&log))?)
    }

    /// Injects one fault, and ends it.
    fn fault(&mut self, rng: &mut Rng) -> Result {
        let (host, lasts) = (rng.below(HOSTS as u64) as usize, Duration::from_millis(rng.between(200, 4_000)));
        match rng.below(9) {
            0 => {
                self.processes.kill(0..HOSTS);
                (0..HOSTS).try_for_each(|host| self.restart(host))
            }
            1 | 2 => {
                self.processes.kill([host]);
                std::thread::sleep(lasts);
                self.restart(host)
            }
            3 | 4 => {
                self.processes.signal(host, Signal::STOP)?;
                std::thread::sleep(lasts);
                Ok(self.processes.signal(host, Signal::CONT)?)
            }
            8 => {
                self.mesh.endpoints[host].cut();
                self.restart(HOSTS + rng.below(FRONT_ENDS as u64) as usize)
            }
            kind => {
                self.mesh.isolate(host, (kind != 7, kind != 5));
                std::thread::sleep(lasts);
                self.mesh.isolate(host, (false, false));
                Ok(())
            }
        }
    }
}

/// Runs for at least `lasts`. The run continues until a replica has moved, and ranges have merged both on request and
/// automatically.
pub(crate) fn run(dir: &Path, lasts: Duration, clients: u64, seed: u64) -> Result {
    println!("seed {seed}, range_redis for {lasts:?}, {HOSTS} hosts in {}", dir.display());
    std::fs::create_dir_all(dir)?;
    let (addresses, epoch, mut rng) = (free_addresses(HOSTS + FRONT_ENDS)?, Instant::now(), Rng::new(seed));
    let load = &Load::new(addresses, epoch);
    let mut hosts = Hosts::start(dir, &load.addresses)?;
    retry("the first range", || server::ranges(load.addresses[0]))?;
    let faults = std::thread::scope(|scope| {
        let forked = rng.fork();
        scope.spawn(move || load.merger(forked));
        let forked = rng.fork();
        let queue = scope.spawn(move || load.queue(forked).map_err(|error| error.to_string()));
        for (client, rng) in (0..=clients).map(|client| (client, rng.fork())) {
            scope.spawn(move || if client == 0 { load.mover(rng) } else { load.client(rng) });
        }
        let mut inject = || -> Result<u64> {
            let mut faults = 0;
            while epoch.elapsed() < lasts {
                std::thread::sleep(Duration::from_millis(rng.between(500, 3_000)));
                faults += hosts.fault(&mut rng).map(|()| 1)?;
            }
            let counts = [&load.moves, &load.merges, &load.automatic_merges, &load.through_front_ends];
            retry("a move, both kinds of merge and a request through a front end", || {
                let has_all = counts.iter().all(|count| count.load(Ordering::Relaxed) > 0);
                has_all.then_some(faults).ok_or_else(|| format!("the counts are {counts:?}").into())
            })
        };
        let stop = SetOnDrop(&load.stop);
        let faults = inject();
        drop(stop);
        queue.join().map_err(|_| "the queue's client has panicked")??;
        faults
    })?;
    let (confirmed, (least, most), mut ranges) =
        (load.fillers.check(&load.addresses)?, load.fillers.count().into_inner(), 0);
    // A host's client prefers its own replica, so reading through every host reads all replicas.
    for (id, &address) in (1..).zip(&load.addresses) {
        (0..REGISTERS).try_for_each(|number| retry("a read", || load.read(address, number)))?;
        let keys;
        (keys, ranges) = retry("the count", || server::count(address))?;
        let is_set = |history: &&Vec<Operation>| history.last().is_some_and(|read| read.value != ABSENT);
        let registers = load.histories.lock().values().filter(is_set).count() as u64;
        if !(least + registers..=most + REGISTERS).contains(&keys) {
            return Err(format!("host {id} has {keys} keys, not {least} to {most} and {registers} registers").into());
        }
        if id <= HOSTS as u64 {
            owners::check(dir, id)?;
        }
        check_log(&dir.join(format!("host-{id}.log")))?;
    }
    let histories = load.histories.lock();
    histories
        .iter()
        .try_for_each(|(key, history)| history::check(history).map_err(|error| format!("key {key}: {error}")))?;
    let (operations, moves) = (histories.values().map(Vec::len).sum::<usize>(), load.moves.load(Ordering::Relaxed));
    let [merges, automatic] = [&load.merges, &load.automatic_merges].map(|count| count.load(Ordering::Relaxed));
    println!(
        "{faults} faults, {moves} moves, {merges} requested and {automatic} automatic merges, {ranges} ranges, \
         {confirmed} writes and deletions confirmed, {operations} operations ({} through front ends): every key is \
         linearizable",
        load.through_front_ends.load(Ordering::Relaxed)
    );
    Ok(())
}
