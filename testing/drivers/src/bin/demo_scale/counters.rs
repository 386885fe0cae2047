//! A client that increments counters. Unlike a write, an increment reveals when it is applied or streamed twice.

use crate::connection::{Connection, Failure, integer};
use longboat_drivers::Result;
use std::net::SocketAddr;

/// The number of counters: enough to reach most groups.
const COUNTERS: usize = 128;

/// The increments of one counter.
#[derive(Clone, Copy, Default)]
struct Tally {
    acknowledged: u64,
    unknown: u64,
}

pub(crate) struct Counters {
    connection: Connection,
    tallies: [Tally; COUNTERS],
    next: usize,
}

impl Counters {
    pub(crate) fn new(addresses: &[SocketAddr]) -> Self {
        Self { connection: Connection::new(addresses), tallies: [Tally::default(); COUNTERS], next: 0 }
    }

    /// Sends one increment, and does not retry it.
    pub(crate) fn increment(&mut self) -> Result {
        let tally = &mut self.tallies[self.next];
        match self.connection.ask(&format!("INCR {}", key(self.next))) {
            Ok(reply) => integer(&reply).map(|_| tally.acknowledged += 1)?,
            Err(Failure::Unknown(_)) => tally.unknown += 1,
            Err(Failure::Refused(_)) => {}
        }
        self.next = (self.next + 1) % COUNTERS;
        if self.next == 0 {
            self.connection.switch_host();
        }
        Ok(())
    }

    /// Returns the number of acknowledged increments of each counter.
    pub(crate) fn acknowledged(&self) -> Vec<u64> {
        self.tallies.iter().map(|tally| tally.acknowledged).collect()
    }

    /// Continues on a restored cluster, where only the `backed_up` increments of each counter are certain.
    pub(crate) fn restore(&mut self, addresses: &[SocketAddr], backed_up: &[u64]) {
        self.connection = Connection::new(addresses);
        for (tally, &acknowledged) in self.tallies.iter_mut().zip(backed_up) {
            *tally = Tally { acknowledged, unknown: tally.unknown + tally.acknowledged - acknowledged };
        }
    }

    /// Fails if an increment was lost or applied twice. Returns the number of acknowledged increments.
    pub(crate) fn check(&mut self) -> Result<u64> {
        let keys: Vec<_> = (0..COUNTERS).map(key).collect();
        let values = self.connection.get(&keys.iter().map(String::as_str).collect::<Vec<_>>())?;
        for ((key, value), Tally { acknowledged, unknown }) in keys.iter().zip(values).zip(self.tallies) {
            let value: u64 = value.map_or(Ok(0), |value| value.parse())?;
            if !(acknowledged..=acknowledged + unknown).contains(&value) {
                let sent = format!("{acknowledged} acknowledged increments and {unknown} with an unknown outcome");
                return Err(format!("{key} is {value} after {sent}").into());
            }
        }
        Ok(self.tallies.iter().map(|tally| tally.acknowledged).sum())
    }
}

fn key(n: usize) -> String {
    format!("counter{n}")
}
