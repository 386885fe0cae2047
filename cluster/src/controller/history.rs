//! What one host's controller has observed over time: how long each host has been down or stable, and how long ago each
//! failed replica was found.
//!
//! The clock of these observations runs only while the controller can act. So hosts that go down in an outage get the
//! whole repair delay after the outage, and recurring outages do not postpone a repair for ever.

use crate::identity::Departures;
use crate::planner::{Hindrance, Layout};
use crate::rebalance::Joiners;
use longboat_raft::{GroupId, HostId, StoreId};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// A host counts as crashing if it has crashed this many times within the repair delay, or within `CRASH_WINDOW_MIN` if
/// that is longer.
const CRASHES: usize = 3;
const CRASH_WINDOW_MIN: Duration = Duration::from_secs(30);

/// A host's store, and the host's incarnation.
pub(super) type Incarnation = (StoreId, u64);

/// How long each host that does not answer has been down, including the downtime carried over from its earlier
/// absences. `Duration::MAX` if an operator has declared it lost.
pub(super) type Downtimes = BTreeMap<HostId, Duration>;

#[derive(Default)]
pub(super) struct History {
    now: Duration,
    /// The host's time when `now` was last set.
    ticked_at: Duration,
    /// This host leads the catalog, and its last survey has found no outage.
    pub(super) is_running: bool,
    joiners: Joiners,
    hosts: BTreeMap<HostId, Host>,
    /// When each failed replica was first found.
    failed_since: BTreeMap<(GroupId, HostId), Duration>,
}

#[derive(Default)]
struct Host {
    /// When the host was first found down. `None` while the host answers.
    down_since: Option<Duration>,
    /// The total of the host's earlier downtimes, capped at the repair delay, minus the uptime in between. So a host
    /// that comes back only briefly does not postpone its repair.
    missed: Duration,
    /// When the host last became reachable again.
    returned_at: Duration,
    /// When the host was last found down or restarted. Initially, when the host was first seen.
    stable_since: Duration,
    incarnation: Option<Incarnation>,
    /// The times of the host's last restarts after a crash.
    restarts: VecDeque<Duration>,
    /// When the current series of crashes began. In a series, each restart follows the previous one within the crash
    /// window.
    crashing_since: Duration,
}

impl History {
    /// Advances the clock. Forgets everything if the hosts have not been watched for long.
    pub(super) fn tick(&mut self, time: Duration, delay: Duration) {
        let elapsed = time.saturating_sub(self.ticked_at);
        if self.is_running {
            self.now += elapsed;
        } else if elapsed > delay.max(CRASH_WINDOW_MIN) {
            *self = Self::default();
        }
        self.ticked_at = time;
    }

    pub(super) fn note_host(&mut self, id: HostId, is_up: bool, delay: Duration) {
        let now = self.now;
        let host = self.hosts.entry(id).or_insert_with(|| Host { stable_since: now, ..Host::default() });
        if !is_up || host.down_since.is_some() {
            host.stable_since = now;
        }
        match host.down_since {
            Some(since) if is_up => (host.missed, host.returned_at) = (host.missed + now.saturating_sub(since), now),
            None if !is_up => host.missed = host.missed.min(delay).saturating_sub(now.saturating_sub(host.returned_at)),
            _ => {}
        }
        host.down_since = (!is_up).then(|| host.down_since.unwrap_or(now));
    }

    /// Returns whether the host has restarted. A restart counts as a crash, unless `closed` shows an orderly close
    /// since the host was last seen.
    pub(super) fn note_incarnation(
        &mut self,
        id: HostId,
        current: Incarnation,
        closed: Option<Incarnation>,
        delay: Duration,
    ) -> bool {
        let now = self.now;
        let Some(host) = self.hosts.get_mut(&id) else { return false };
        let Some(earlier) = host.incarnation.replace(current).filter(|earlier| *earlier != current) else {
            return false;
        };
        host.stable_since = now;
        if closed.is_some_and(|closed| closed.0 == earlier.0 && closed.1 >= earlier.1) {
            return true;
        }
        if host.restarts.back().is_none_or(|last| now > *last + delay.max(CRASH_WINDOW_MIN)) {
            host.crashing_since = now;
        }
        host.restarts.push_back(now);
        host.restarts.drain(..host.restarts.len().saturating_sub(CRASHES));
        true
    }

    /// Keeps only the records of these hosts.
    pub(super) fn retain(&mut self, is_kept: impl Fn(HostId) -> bool) {
        self.hosts.retain(|host, _| is_kept(*host));
    }

    /// See [`Joiners::mark`].
    pub(super) fn note_joiners(
        &mut self,
        layout: &mut Layout,
        patience: impl Fn(Option<Hindrance>) -> Option<Duration>,
    ) {
        self.joiners.mark(layout, self.now, patience);
    }

    pub(super) fn downtimes(&self, departures: &Departures) -> Downtimes {
        let downtime = |(id, host): (&HostId, &Host)| {
            let missed = host.missed + self.now.saturating_sub(host.down_since?);
            Some((*id, if departures.has_left(*id) { Duration::MAX } else { missed }))
        };
        self.hosts.iter().filter_map(downtime).collect()
    }

    /// Whether the host has been up, without a restart, for `delay`.
    pub(super) fn is_stable(&self, id: HostId, delay: Duration) -> bool {
        self.hosts.get(&id).is_some_and(|host| host.down_since.is_none() && self.now >= host.stable_since + delay)
    }

    /// For how long the host has kept crashing, if it does.
    pub(super) fn crashing_for(&self, id: HostId, delay: Duration) -> Option<Duration> {
        let host = self.hosts.get(&id).filter(|host| host.restarts.len() == CRASHES)?;
        (self.now <= host.restarts[0] + delay.max(CRASH_WINDOW_MIN)).then(|| self.now - host.crashing_since)
    }

    /// The replicas that were failed or stuck in the last survey.
    pub(super) fn failures(&self) -> impl Iterator<Item = (GroupId, HostId)> + '_ {
        self.failed_since.keys().copied()
    }

    /// How long a replica has been failed, stuck or absent.
    pub(super) fn failed_for(&self, group: GroupId, host: HostId) -> Duration {
        self.failed_since.get(&(group, host)).map_or(Duration::ZERO, |since| self.now.saturating_sub(*since))
    }

    /// Returns how long each of the failed or stuck replicas has been failed or stuck.
    pub(super) fn note_failures(
        &mut self,
        failed: impl Iterator<Item = (GroupId, HostId)>,
    ) -> BTreeMap<(GroupId, HostId), Duration> {
        let now = self.now;
        self.failed_since = failed.map(|key| (key, self.failed_since.get(&key).copied().unwrap_or(now))).collect();
        self.failed_since.iter().map(|(key, since)| (*key, now.saturating_sub(*since))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: HostId = HostId(1);
    const DELAY: Duration = Duration::from_secs(600);

    /// The downtime at the end of each of three absences.
    fn downtimes_s(down_s: u64, up_s: u64) -> [u64; 3] {
        let mut history = History { is_running: true, ..History::default() };
        [0, 1, 2].map(|round| {
            let left = Duration::from_secs(round * (down_s + up_s));
            history.tick(left, DELAY);
            history.note_host(HOST, false, DELAY);
            history.tick(left + Duration::from_secs(down_s), DELAY);
            let downtime = history.downtimes(&Departures::default())[&HOST];
            history.note_host(HOST, true, DELAY);
            downtime.as_secs()
        })
    }

    #[test]
    fn absences_add_up_less_the_time_in_between() {
        assert_eq!(downtimes_s(500, 10), [500, 990, 1090]);
        assert_eq!(downtimes_s(300, 300), [300; 3]);
        assert_eq!(downtimes_s(9000, 600), [9000; 3]);
    }

    #[test]
    fn a_pause_does_not_count_and_a_long_gap_is_forgotten() {
        let mut history = History::default();
        history.note_host(HOST, false, DELAY);
        let downtimes = [(true, 100), (false, 500), (true, 550), (false, 1151)].map(|(is_running, time_s)| {
            history.is_running = is_running;
            history.tick(Duration::from_secs(time_s), DELAY);
            history.downtimes(&Departures::default()).get(&HOST).map(Duration::as_secs)
        });
        assert_eq!(downtimes, [Some(100), Some(100), Some(150), None]);
    }
}
