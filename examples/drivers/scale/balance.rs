//! Checks where the replicas are, from what each host reports about itself.

use crate::cluster::Cluster;
use crate::connection::Connection;
use crate::server::Server;
use crate::{ranges, slot_map};
use longboat_examples::drivers::Result;
use std::collections::{BTreeMap, BTreeSet};

/// The number of replicas of every group.
pub(crate) const REPLICAS: usize = 3;
/// How far a host's replica count may be from the mean, as a fraction of the mean.
const TOLERANCE: f64 = 0.1;

/// The role of each replica, by host and group.
pub(crate) type Layout = BTreeMap<u64, BTreeMap<u64, String>>;

/// Waits until the layout passes [`check`] or [`ranges::check_spread`], because replicas move and are deleted in the
/// background. Returns the replica count of each host as text.
pub(crate) fn await_even(cluster: &mut Cluster) -> Result<String> {
    if cluster.server() == Server::RangeRedis {
        let hosts = cluster.running();
        return ranges::wait(cluster, "an even layout", |ranges| ranges::check_spread(ranges, &hosts)).map(describe);
    }
    let groups = slot_map::groups(&mut Connection::new(&cluster.running_addresses()))?;
    cluster.wait("an even layout", |cluster| {
        let layout = cluster.running().into_iter().map(|id| Ok((id, cluster.replicas(id)?))).collect::<Result<_>>()?;
        check(&layout, &groups).map(|()| counts(&layout))
    })
}

/// Fails unless exactly `groups` and the slot map exist, each with all its voters running, and the hosts have even
/// shares.
pub(crate) fn check(layout: &Layout, groups: &BTreeSet<u64>) -> Result {
    let mut replicas: BTreeMap<u64, usize> = groups.iter().map(|&group| (group, 0)).collect();
    for (&group, role) in layout.values().flatten() {
        if role != "leader" && role != "follower" {
            return Err(format!("a replica of group {group} has the role {role}").into());
        }
        *replicas.entry(group).or_default() += 1;
    }
    for (group, &count) in &replicas {
        let expected = if groups.contains(group) || *group == slot_map::GROUP { REPLICAS } else { 0 };
        if count != expected {
            return Err(format!("group {group} has {count} replicas instead of {expected}").into());
        }
    }
    let mean = (REPLICAS * replicas.len()) as f64 / layout.len() as f64;
    // In a small cluster even the nearest whole number may be outside the tolerance.
    let is_even = |count: usize| {
        let distance = (count as f64 - mean).abs();
        distance < 1.0 || distance <= TOLERANCE * mean
    };
    if !layout.values().all(|groups| is_even(groups.len())) {
        return Err(format!("replicas are uneven: {}, for a mean of {mean:.1}", counts(layout)).into());
    }
    Ok(())
}

fn counts(layout: &Layout) -> String {
    describe(layout.iter().map(|(&host, groups)| (host, groups.len())))
}

fn describe(counts: impl IntoIterator<Item = (u64, usize)>) -> String {
    counts.into_iter().map(|(host, count)| format!("{host}={count}")).collect::<Vec<_>>().join(" ")
}
