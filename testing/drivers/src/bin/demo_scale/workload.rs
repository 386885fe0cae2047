//! The clients that run throughout, and the checks of what they recorded.

use crate::cluster::Cluster;
use crate::counters::Counters;
use crate::task::Task;
use longboat_drivers::history::Operation;
use longboat_drivers::writes::{self, Acknowledged};
use longboat_drivers::{DEADLINE, Result, registers};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The clients that write unique keys. They do not pause, so a few are enough.
const WRITERS: usize = 2;
const INCREMENT_INTERVAL: Duration = Duration::from_millis(1);

/// The clients that record histories, and those that write unique keys.
pub(crate) struct Clients {
    registers: registers::Load,
    writes: writes::Load,
}

pub(crate) struct Workload {
    epoch: Instant,
    pub(crate) clients: Clients,
    counters: Task<Counters>,
    /// The acknowledged writes of the writers that have been replaced.
    written: Vec<Acknowledged>,
    backup: Backup,
}

/// What a backup must hold.
#[derive(Default)]
struct Backup {
    /// The period in which the backup was taken, on the clock of the histories.
    period: Range<u64>,
    /// The writes and increments that were acknowledged before the backup began.
    writes: Vec<Acknowledged>,
    increments: Vec<u64>,
}

/// What the stopped clients recorded.
pub(crate) struct Record {
    epoch: Instant,
    histories: Vec<Vec<Operation>>,
    writes: Vec<Acknowledged>,
    counters: Counters,
    backup: Backup,
}

impl Clients {
    /// Starts clients that use each address whenever a host answers there. The unique keys start with `name`.
    pub(crate) fn start(name: &str, addresses: &[SocketAddr], clients: u64, epoch: Instant) -> Result<Self> {
        let registers = registers::Load::start(clients, addresses, std::process::id().into(), epoch)?;
        Ok(Self { registers, writes: writes::Load::start(name, WRITERS, addresses)? })
    }

    /// Replaces the writers of unique keys, and returns what the old ones wrote.
    pub(crate) fn renew_writers(&mut self, name: &str, addresses: &[SocketAddr]) -> Result<Vec<Acknowledged>> {
        Ok(std::mem::replace(&mut self.writes, writes::Load::start(name, WRITERS, addresses)?).finish())
    }

    /// Spreads the clients over the running hosts, and waits until each kind of client has completed `requests` more
    /// requests. Without this wait, a cluster that serves nothing would pass every check.
    pub(crate) fn await_progress(&self, cluster: &mut Cluster, requests: u64) -> Result {
        self.registers.reconnect();
        let before = self.completed();
        cluster.wait("the clients to make progress", |_| {
            if self.completed().iter().zip(before).any(|(now, before)| now - before < requests) {
                return Err("too few requests succeeded".into());
            }
            Ok(())
        })
    }

    /// Returns the number of successful requests of the register clients and of the writers.
    pub(crate) fn completed(&self) -> [u64; 2] {
        [self.registers.counters.done.load(Ordering::Relaxed), self.writes.acknowledged()]
    }

    pub(crate) fn finish(self) -> (Vec<Vec<Operation>>, Vec<Acknowledged>) {
        (self.registers.finish(), self.writes.finish())
    }
}

impl Workload {
    /// Starts on a server that has no keys.
    pub(crate) fn start(addresses: &[SocketAddr], clients: u64) -> Result<Self> {
        let epoch = Instant::now();
        Ok(Self {
            epoch,
            clients: Clients::start("w", addresses, clients, epoch)?,
            counters: Task::spawn(Counters::new(addresses), INCREMENT_INTERVAL, Counters::increment),
            written: Vec::new(),
            backup: Backup::default(),
        })
    }

    /// Replaces the writers of unique keys, and returns all that was written before the new ones began.
    pub(crate) fn renew_writers(&mut self, addresses: &[SocketAddr]) -> Result<&[Acknowledged]> {
        let name = format!("x{}-", self.written.len());
        self.written.extend(self.clients.renew_writers(&name, addresses)?);
        Ok(&self.written)
    }

    /// Runs `back_up`, and notes what its backup must hold.
    pub(crate) fn back_up(mut self, addresses: &[SocketAddr], back_up: impl FnOnce() -> Result) -> Result<Self> {
        let (writes, counters) = (self.renew_writers(addresses)?.to_vec(), self.counters.stop()?);
        let increments = counters.acknowledged();
        self.counters = Task::spawn(counters, INCREMENT_INTERVAL, Counters::increment);
        let start = registers::nanos(self.epoch);
        back_up()?;
        self.backup = Backup { period: start..registers::nanos(self.epoch), writes, increments };
        Ok(self)
    }

    /// Stops the clients. The hosts must be running.
    pub(crate) fn stop(self) -> Result<Record> {
        let (histories, mut writes) = self.clients.finish();
        writes.extend(self.written);
        let counters = self.counters.stop()?;
        Ok(Record { epoch: self.epoch, histories, writes, counters, backup: self.backup })
    }
}

impl Record {
    /// Runs every check through the given hosts, prints the results, and returns all failures as one error.
    pub(crate) fn check(&mut self, addresses: &[SocketAddr]) -> Result {
        let results = [
            self.check_histories(addresses),
            check_writes("acknowledged writes lost", &self.writes, addresses),
            self.counters.check().map(|count| println!("{:28} {count}", "increments applied once")),
        ];
        all_failures(results)
    }

    /// Like [`Record::check`], for a cluster that was restored from the backup.
    pub(crate) fn check_restored(&mut self, addresses: &[SocketAddr]) -> Result {
        // The backup is correct if each of its values could have been read while the backup was taken.
        let Range { start, end } = self.backup.period;
        for (key, read) in registers::read_everything(addresses, self.epoch, DEADLINE)? {
            self.histories[key].push(Operation { start, end, ..read });
        }
        self.counters.restore(addresses, &self.backup.increments);
        all_failures([
            registers::check_histories(&self.histories),
            check_writes("writes before backup lost", &self.backup.writes, addresses),
            self.counters.check().map(|count| println!("{:28} {count}", "increments before backup")),
        ])
    }

    /// Returns the writes that the backup must hold.
    pub(crate) fn backed_up(&self) -> &[Acknowledged] {
        &self.backup.writes
    }

    fn check_histories(&mut self, addresses: &[SocketAddr]) -> Result {
        registers::note(&mut self.histories, registers::read_everything(addresses, self.epoch, DEADLINE)?);
        println!("{:28} {}", "operations in histories", self.histories.iter().map(Vec::len).sum::<usize>());
        registers::check_histories(&self.histories)
    }
}

pub(crate) fn check_writes(label: &str, written: &[Acknowledged], addresses: &[SocketAddr]) -> Result {
    let lost = writes::count_lost(written, addresses)?;
    println!("{label:28} {lost} of {}", writes::count(written));
    if lost > 0 { Err(format!("{lost} acknowledged writes were lost").into()) } else { Ok(()) }
}

fn all_failures(results: impl IntoIterator<Item = Result>) -> Result {
    let failures: Vec<_> = results.into_iter().filter_map(|result| Some(result.err()?.to_string())).collect();
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n").into()) }
}
