//! What one controller has seen over time: how long each host has been down or stable, and each replica has been failed.

use crate::survey::{Departures, Difference};
use longboat_raft::{GroupId, HostId, StoreId};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// A host keeps crashing while it has restarted this often within the repair delay, or within the window if that is longer.
const CRASHES: usize = 3;
const CRASH_WINDOW_MIN: Duration = Duration::from_secs(30);

/// A host's store, and the number of its start.
pub(super) type Incarnation = (StoreId, u64);

/// How long each host that does not answer has been down. `Duration::MAX` if an operator has declared it lost.
pub(super) type Downtimes = BTreeMap<HostId, Duration>;

#[derive(Default)]
pub(super) struct History {
    hosts: BTreeMap<HostId, Host>,
    /// When each failed replica was first found.
    failed_since: BTreeMap<(GroupId, HostId), Duration>,
}

#[derive(Default)]
struct Host {
    /// When it was first missed, unless it answers.
    down_since: Option<Duration>,
    /// When it was last missed or restarted, or else first seen.
    stable_since: Duration,
    incarnation: Option<Incarnation>,
    /// Its last restarts.
    restarts: VecDeque<Duration>,
    /// The first of the restarts that have followed each other within the window.
    crashing_since: Duration,
}

impl History {
    pub(super) fn note_host(&mut self, id: HostId, is_up: bool, now: Duration) {
        let host = self.hosts.entry(id).or_insert_with(|| Host { stable_since: now, ..Host::default() });
        if !is_up || host.down_since.is_some() {
            host.stable_since = now;
        }
        host.down_since = (!is_up).then(|| host.down_since.unwrap_or(now));
    }

    /// Returns whether the host has restarted.
    pub(super) fn note_incarnation(
        &mut self,
        id: HostId,
        current: Incarnation,
        delay: Duration,
        now: Duration,
    ) -> bool {
        let Some(host) = self.hosts.get_mut(&id) else { return false };
        if host.incarnation.replace(current).is_none_or(|earlier| earlier == current) {
            return false;
        }
        if host.restarts.back().is_none_or(|last| now > *last + delay.max(CRASH_WINDOW_MIN)) {
            host.crashing_since = now;
        }
        host.restarts.push_back(now);
        host.restarts.drain(..host.restarts.len().saturating_sub(CRASHES));
        host.stable_since = now;
        true
    }

    /// Keeps only the records of these hosts.
    pub(super) fn retain(&mut self, is_kept: impl Fn(HostId) -> bool) {
        self.hosts.retain(|host, _| is_kept(*host));
    }

    /// Starts every delay again.
    pub(super) fn restart_delays(&mut self, now: Duration) {
        self.failed_since.clear();
        for host in self.hosts.values_mut() {
            (host.down_since, host.restarts) = (host.down_since.map(|_| now), VecDeque::new());
        }
    }

    pub(super) fn downtimes(&self, departures: &Departures, now: Duration) -> Downtimes {
        let downtime = |id, since| if departures.has_left(id) { Duration::MAX } else { now.saturating_sub(since) };
        self.hosts.iter().filter_map(|(id, host)| Some((*id, downtime(*id, host.down_since?)))).collect()
    }

    /// Whether the host has been up, without a restart, for `delay`.
    pub(super) fn is_stable(&self, id: HostId, delay: Duration, now: Duration) -> bool {
        self.hosts.get(&id).is_some_and(|host| host.down_since.is_none() && now >= host.stable_since + delay)
    }

    /// Whether the host has kept crashing for `delay`.
    pub(super) fn is_crashing(&self, id: HostId, delay: Duration, now: Duration) -> bool {
        let Some(host) = self.hosts.get(&id).filter(|host| host.restarts.len() == CRASHES) else { return false };
        now <= host.restarts[0] + delay.max(CRASH_WINDOW_MIN) && now >= host.crashing_since + delay
    }

    /// Returns how long each of the failed replicas has been so.
    pub(super) fn note_failures(
        &mut self,
        differences: &BTreeMap<GroupId, Vec<Difference>>,
        now: Duration,
    ) -> BTreeMap<(GroupId, HostId), Duration> {
        let all = differences.iter().flat_map(|(group, all)| all.iter().map(move |difference| (*group, difference)));
        let failed = all.filter_map(|(group, difference)| Some((group, difference.fault()?.0)));
        self.failed_since = failed.map(|key| (key, self.failed_since.get(&key).copied().unwrap_or(now))).collect();
        self.failed_since.iter().map(|(key, since)| (*key, now.saturating_sub(*since))).collect()
    }
}
