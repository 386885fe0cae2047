//! The clients and the consumer that run throughout, and the checks of what they recorded.

use crate::cluster::Cluster;
use crate::consumer::Consumer;
use crate::counters::Counters;
use crate::task::Task;
use longboat_examples::drivers::history::Operation;
use longboat_examples::drivers::writes::{self, Acknowledged};
use longboat_examples::drivers::{DEADLINE, Result, registers};
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// The clients that write unique keys. They do not pause, so a few are enough.
const WRITERS: usize = 2;
const INCREMENT_INTERVAL: Duration = Duration::from_millis(1);
const CONSUMER_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) struct Workload {
    epoch: Instant,
    registers: registers::Load,
    writes: writes::Load,
    counters: Task<Counters>,
    consumer: Task<Consumer>,
}

/// What the stopped clients recorded.
pub(crate) struct Record {
    epoch: Instant,
    histories: Vec<Vec<Operation>>,
    writes: Vec<Acknowledged>,
    counters: Counters,
    consumer: Consumer,
}

impl Workload {
    /// Starts the clients on a server that has no keys. They use each address whenever a host answers there.
    pub(crate) fn start(addresses: &[SocketAddr], clients: u64) -> Result<Self> {
        let consumer = Consumer::subscribe(addresses)?;
        let epoch = Instant::now();
        Ok(Self {
            epoch,
            registers: registers::Load::start(clients, addresses, std::process::id().into(), epoch)?,
            writes: writes::Load::start("w", WRITERS, addresses)?,
            counters: Task::spawn(Counters::new(addresses), INCREMENT_INTERVAL, Counters::increment),
            consumer: Task::spawn(consumer, CONSUMER_INTERVAL, |consumer| consumer.poll().map(drop)),
        })
    }

    /// Spreads the clients over the running hosts, and waits until each kind has completed `requests` more.
    /// Without this a cluster that serves nothing would pass every check.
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

    /// Stops the clients. The hosts must be running.
    pub(crate) fn stop(self) -> Result<Record> {
        let (histories, writes) = (self.registers.finish(), self.writes.finish());
        let (counters, consumer) = (self.counters.stop()?, self.consumer.stop()?);
        Ok(Record { epoch: self.epoch, histories, writes, counters, consumer })
    }
}

impl Record {
    /// Runs every check through the given hosts, prints the results, and returns all failures as one error.
    pub(crate) fn check(&mut self, addresses: &[SocketAddr]) -> Result {
        let results = [
            self.check_histories(addresses),
            self.check_writes(addresses),
            self.counters.check().map(|count| println!("{:28} {count}", "increments applied once")),
            self.consumer.check().map(|summary| println!("{:28} {summary}", "rebuilt from the stream")),
        ];
        let failures: Vec<_> = results.into_iter().filter_map(|result| Some(result.err()?.to_string())).collect();
        if failures.is_empty() { Ok(()) } else { Err(failures.join("\n").into()) }
    }

    fn check_histories(&mut self, addresses: &[SocketAddr]) -> Result {
        registers::note(&mut self.histories, registers::read_everything(addresses, self.epoch, DEADLINE)?);
        println!("{:28} {}", "operations in histories", self.histories.iter().map(Vec::len).sum::<usize>());
        registers::check_histories(&self.histories)
    }

    fn check_writes(&self, addresses: &[SocketAddr]) -> Result {
        let lost = writes::count_lost(&self.writes, addresses)?;
        println!("{:28} {lost} of {}", "acknowledged writes lost", writes::count(&self.writes));
        if lost > 0 { Err(format!("{lost} acknowledged writes were lost").into()) } else { Ok(()) }
    }
}
