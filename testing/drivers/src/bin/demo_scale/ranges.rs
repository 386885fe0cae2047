//! Reads the ranges of `range_redis`, and checks their spans and their placement.

use crate::cluster::Cluster;
use longboat_drivers::{Result, retry};
use serde::Deserialize;
use std::collections::BTreeMap;

/// The number of replicas of every range.
const REPLICAS: usize = 3;
/// The size at which a range splits.
pub(crate) const SPLIT_BYTES: usize = 256 << 10;
/// A host may hold this fraction less than the fullest host, plus one range. The controller allows 10 %, but uses sizes
/// that each replica estimates for itself.
const TOLERANCE: f64 = 0.2;

/// A row of `longboat cluster ranges`. The keys of the run need no escapes.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Range {
    pub(crate) group: u64,
    pub(crate) start: String,
    pub(crate) end: Option<String>,
    pub(crate) state: String,
    pub(crate) size: Option<u64>,
    pub(crate) hosts: Vec<u64>,
}

#[derive(Deserialize)]
struct Listing {
    ranges: Vec<Range>,
}

/// Returns the ranges in order, from a listing in which each key has one owner. Lists the ranges again if a split or a
/// merge was in progress. Fails at once if `longboat cluster ranges` reports a fault.
pub(crate) fn list(cluster: &Cluster) -> Result<Vec<Range>> {
    retry("each key to have one owner", || match read(cluster) {
        Ok(ranges) => check_owners(&ranges).map(|()| Ok(ranges)),
        Err(error) => Ok(Err(error)),
    })?
}

/// Waits until the ranges pass `check`, and returns its result.
pub(crate) fn wait<T>(cluster: &mut Cluster, goal: &str, check: impl Fn(&[Range]) -> Result<T>) -> Result<T> {
    cluster.wait(goal, |cluster| match list(cluster) {
        Ok(ranges) => check(&ranges).map(Ok),
        Err(error) => Ok(Err(error)),
    })?
}

/// Waits until the ranges pass [`check_spread`], because replicas move and are deleted in the background. Returns the
/// replica count of each host as text.
pub(crate) fn await_spread(cluster: &mut Cluster) -> Result<String> {
    let hosts = cluster.running();
    let counts = wait(cluster, "an even layout", |ranges| check_spread(ranges, &hosts))?;
    Ok(counts.iter().map(|(host, count)| format!("{host}={count}")).collect::<Vec<_>>().join(" "))
}

fn read(cluster: &Cluster) -> Result<Vec<Range>> {
    let Listing { mut ranges } = serde_json::from_str(&cluster.run("cluster ranges --json")?)?;
    ranges.retain(|range| range.state != "retired");
    Ok(ranges)
}

/// Fails unless the ranges serve all keys, without a gap or an overlap.
pub(crate) fn check_owners(ranges: &[Range]) -> Result {
    let mut next = Some("");
    for Range { group, start, end, state, .. } in ranges {
        if state != "serving" {
            return Err(format!("group {group} is {state}").into());
        }
        if next != Some(start.as_str()) {
            return Err(format!("group {group} starts at {start:?}, but the keys before it end at {next:?}").into());
        }
        next = end.as_deref();
    }
    next.map_or(Ok(()), |key| Err(format!("the keys from {key:?} have no owner").into()))
}

/// Fails unless every range has all its replicas on `hosts`, and these hosts hold about equally many bytes. Returns the
/// replica count of each host.
pub(crate) fn check_spread(ranges: &[Range], hosts: &[u64]) -> Result<BTreeMap<u64, usize>> {
    let mut bytes: BTreeMap<u64, u64> = hosts.iter().map(|&host| (host, 0)).collect();
    for range in ranges {
        if range.hosts.len() != REPLICAS || range.hosts.iter().any(|host| !hosts.contains(host)) {
            return Err(format!("group {} is on the hosts {:?}", range.group, range.hosts).into());
        }
        for &host in &range.hosts {
            *bytes.entry(host).or_default() += range.size.unwrap_or_default();
        }
    }
    let fullest = bytes.values().copied().max().unwrap_or_default();
    let largest = ranges.iter().filter_map(|range| range.size).max().ok_or("no range has a size")?;
    if bytes.values().any(|held| ((held + largest) as f64) < (1.0 - TOLERANCE) * fullest as f64) {
        return Err(format!("the bytes by host are uneven: {bytes:?}").into());
    }
    Ok(hosts.iter().map(|host| (*host, ranges.iter().filter(|range| range.hosts.contains(host)).count())).collect())
}
