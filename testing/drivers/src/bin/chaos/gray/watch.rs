//! Observes each group's writes and leaders from outside, through the hosts that are healthy.

use crate::hosts::{self, GROUPS};
use longboat_drivers::Result;
use longboat_drivers::client::{Client, Reply};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

/// The time between two writes to a group, and between two polls for leaders.
const INTERVAL: Duration = Duration::from_millis(100);
/// The time after which a write is tried through the next host.
const WRITE_WITHIN: Duration = Duration::from_secs(1);

/// What one group did in a period.
#[derive(Debug)]
pub(super) struct Observation {
    /// The longest time without an acknowledged write.
    pub(super) longest_pause: Duration,
    /// The leading replica by term, for each term in which a leader was seen.
    pub(super) leaders: BTreeMap<u64, u64>,
}

/// The observations by group ID.
pub(super) type Observations = BTreeMap<u64, Observation>;

/// Returns a key of each group, in the order of the groups.
pub(super) fn probes(address: SocketAddr) -> Result<Vec<String>> {
    let mut probes = BTreeMap::new();
    let mut number = 0;
    while probes.len() < GROUPS as usize {
        let key = format!("probe{number}");
        probes.insert(hosts::group_of(address, &key)?, key);
        number += 1;
    }
    Ok(probes.into_values().collect())
}

/// Writes to every group and polls its leader for `period`.
pub(super) fn observe(addresses: &[SocketAddr], probes: &[String], period: Duration) -> Observations {
    let end = Instant::now() + period;
    thread::scope(|scope| {
        let writers: Vec<_> = probes
            .iter()
            .enumerate()
            .map(|(n, key)| scope.spawn(move || longest_pause(addresses, n, key, end)))
            .collect();
        let mut leaders: BTreeMap<u64, BTreeMap<u64, u64>> = BTreeMap::new();
        while Instant::now() < end {
            for address in addresses {
                let Some(Reply::Bulk(Some(info))) = hosts::ask(*address, "INFO") else { continue };
                for (group, term, leader) in String::from_utf8_lossy(&info).lines().filter_map(parse_leader) {
                    leaders.entry(group).or_default().insert(term, leader);
                }
            }
            thread::sleep(INTERVAL);
        }
        let observation = |(group, writer): (u64, thread::ScopedJoinHandle<'_, Duration>)| {
            let longest_pause = writer.join().expect("a writer thread panicked");
            (group, Observation { longest_pause, leaders: leaders.remove(&group).unwrap_or_default() })
        };
        (1..).zip(writers).map(observation).collect()
    })
}

/// Returns the group, term and leader in a line of `INFO`, if the replica knows a leader.
fn parse_leader(line: &str) -> Option<(u64, u64, u64)> {
    let (group, rest) = line.strip_prefix("group")?.split_once(':')?;
    let (leader, rest) = rest.split_once(",leader=")?.1.split_once(",term=")?;
    let term = rest.split(',').next()?;
    Some((group.parse().ok()?, term.parse().ok()?, leader.parse().ok().filter(|leader| *leader != 0)?))
}

/// Writes to a key until `end`. The client skips the first `skipped` hosts, and then stays with a host for as long as
/// that host serves the writes.
fn longest_pause(addresses: &[SocketAddr], skipped: usize, key: &str, end: Instant) -> Duration {
    let (mut acknowledged, mut longest) = (Instant::now(), Duration::ZERO);
    for address in addresses.iter().cycle().skip(skipped).take_while(|_| Instant::now() < end) {
        if let Ok(mut client) = Client::connect(*address, WRITE_WITHIN) {
            while Instant::now() < end && matches!(client.ask(&[b"SET", key.as_bytes(), b"1"]), Ok(Reply::Simple(_))) {
                longest = longest.max(std::mem::replace(&mut acknowledged, Instant::now()).elapsed());
                thread::sleep(INTERVAL);
            }
        }
        thread::sleep(INTERVAL);
    }
    longest.max(end.saturating_duration_since(acknowledged))
}
