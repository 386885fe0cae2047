//! Acts as the operator after a host loses its directory, replacing its replica in every group.
//!
//! Only one host is wiped at a time, because the others hold the only copies until the replacement finishes.

use crate::hosts::{self, FIRST_MEMBERS, GROUPS, HOSTS};
use longboat_drivers::client::Reply;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// How long a new replica has to become a voter before another ID is tried. Its host may have stopped and deleted it.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay between attempts.
const PAUSE: Duration = Duration::from_millis(50);

/// A host whose replicas are being replaced.
#[derive(Debug)]
pub(crate) struct Loss {
    pub(crate) host: usize,
    ends: Arc<AtomicBool>,
    operator: Option<JoinHandle<Vec<u64>>>,
}

impl Loss {
    /// Starts replacing `lost`, one replica per group, with replica IDs from `first` upwards.
    pub(crate) fn begin(addresses: Vec<SocketAddr>, host: usize, lost: Vec<u64>, first: u64) -> Self {
        let ends = Arc::new(AtomicBool::new(false));
        let mut operator = Operator { addresses, host, next: first, asked: host, ends: Arc::clone(&ends) };
        let replace = move || (1..=GROUPS).zip(lost).map_while(|(group, old)| operator.replace(group, old)).collect();
        Self { host, ends, operator: Some(thread::spawn(replace)) }
    }

    pub(crate) fn is_over(&self) -> bool {
        self.operator.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Returns the new replica ID of each group, or fewer if the replacement was cancelled.
    pub(crate) fn replaced(mut self) -> Vec<u64> {
        self.operator.take().map(|o| o.join().expect("operator thread panicked")).unwrap_or_default()
    }
}

impl Drop for Loss {
    fn drop(&mut self) {
        self.ends.store(true, Ordering::Relaxed);
        if let Some(operator) = self.operator.take() {
            let _ = operator.join();
        }
    }
}

struct Operator {
    addresses: Vec<SocketAddr>,
    host: usize,
    next: u64,
    /// The last host contacted.
    asked: usize,
    ends: Arc<AtomicBool>,
}

impl Operator {
    /// Returns the new replica ID once the old replica is no longer needed, or `None` if cancelled.
    fn replace(&mut self, group: u64, old: u64) -> Option<u64> {
        let mut begun: Option<Instant> = None;
        while !self.ends.load(Ordering::Relaxed) {
            thread::sleep(PAUSE);
            let (new, host) = (self.next, self.host + 1);
            // The join is repeated, because a crash can lose a replica that has just started. The repeat is harmless if
            // the replica is running.
            if !hosts::join(self.addresses[self.host], group, new) {
                begun = None;
                continue;
            }
            let asked = self.another();
            if !self.has_met(asked) {
                continue;
            }
            let begun_at = *begun.get_or_insert_with(Instant::now);
            // Repeating the command resumes the same replacement.
            match hosts::ask(asked, &format!("LONGBOAT REPLACE {group} {old} {new} {host}")) {
                Some(Reply::Simple(_)) => {
                    self.next += 1;
                    return Some(new);
                }
                Some(Reply::Error(error)) if error.contains(&format!("replica {new} was removed")) => {
                    println!("group {group}: replica {new} on host {host} did not catch up; retrying with a new ID");
                    (self.next, begun) = (new + 1, None);
                }
                // The reply may be lost, so the next attempt finds out whether this command removed the new replica.
                _ if begun_at.elapsed() > CATCH_UP_TIMEOUT && self.is_learner(asked, group, new) => {
                    hosts::ask(asked, &format!("LONGBOAT REMOVE {group} {new}"));
                }
                _ => {}
            }
        }
        None
    }

    /// Returns the address of the next initial member other than the wiped host.
    fn another(&mut self) -> SocketAddr {
        let next = (1..HOSTS).map(|n| (self.asked + n) % HOSTS).find(|n| *n != self.host && *n < FIRST_MEMBERS);
        self.asked = next.expect("there are two others");
        self.addresses[self.asked]
    }

    /// Returns whether `other` knows the wiped host's new store ID. A replica added before that would be fenced.
    fn has_met(&self, other: SocketAddr) -> bool {
        let store = |at| match hosts::ask(at, &format!("LONGBOAT STORE {}", self.host + 1)) {
            Some(Reply::Simple(store)) => Some(store),
            _ => None,
        };
        let now = store(self.addresses[self.host]);
        now.is_some() && store(other) == now
    }

    fn is_learner(&self, asked: SocketAddr, group: u64, replica: u64) -> bool {
        let Some(Reply::Array(lines)) = hosts::ask(asked, &format!("LONGBOAT MEMBERS {group}")) else { return false };
        let line = format!("replica {replica} on host {} nonvoting", self.host + 1);
        lines.contains(&Reply::Bulk(Some(line.into_bytes())))
    }
}
