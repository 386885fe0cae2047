//! Tells the peers this host's health, and plans how many leaders to give to each of them.
//!
//! Balancing is diffusion: a host divides its surplus of leaders over a peer by the number of balancing hosts, and
//! gives that peer one share. If all hosts share groups, one plan evens them out. Plans are made at random times and
//! from fresh counts, so that two hosts rarely give leaders to the same peer based on the same outdated count.
//!
//! Invariants: a fit host that does not balance sends nothing. A leader moves only to a host with at least two fewer
//! leaders, so moves end and a balanced cluster quiesces.

use crate::net::failure_detector::SendToHost;
use crate::state::HostShared;
use crate::status::health::{HealthCause, HostHealth};
use crate::util::NEVER;
use longboat_raft::{HostId, Rng, Time};
use longboat_transport::Transport;
use longboat_transport::wire::{HostMessage, LeadershipStatus, StalledWorkers};
use std::collections::BTreeMap;

/// The shortest time between two statuses that differ only in the number of leaders.
const CHANGE_NANOS: u64 = 20_000_000;
/// The heartbeat intervals for which a status is valid.
const VALID_INTERVALS: u64 = 4;

/// The parts of a status whose changes are sent without waiting for the next heartbeat.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Announced {
    health: HostHealth,
    stalled_mask: u64,
    leaders: Option<u32>,
}

/// Sends this host's status and makes its balancing plans, on the polling thread.
pub(crate) struct LeadershipExchange {
    rng: Rng,
    /// The last status, and when it was sent.
    sent: Announced,
    sent_at: Time,
    plan_at: Option<Time>,
}

impl LeadershipExchange {
    pub(crate) fn new(seed: u64) -> Self {
        Self { rng: Rng::new(!seed), sent: Announced::default(), sent_at: Time::ZERO, plan_at: None }
    }

    /// Does what is due, given the interval of host heartbeats. Returns the next deadline.
    pub(crate) fn round(
        &mut self,
        now: Time,
        host: &HostShared,
        transport: &dyn Transport,
        interval: u64,
        stalled: StalledWorkers,
    ) -> Time {
        let health = host.own_health();
        let balancing = host.balancing().filter(|_| health.is_fit());
        let leaders = balancing.map(|_| host.leadership.leaders());
        let current = Announced { health, stalled_mask: stalled.mask, leaders };
        if health != self.sent.health {
            host.set_quotas(BTreeMap::new());
        }
        if self.send_at(current, interval) <= now {
            (self.sent, self.sent_at) = (current, now);
            let status = HostMessage::Leadership(LeadershipStatus {
                incarnation: host.config.incarnation,
                valid_nanos: VALID_INTERVALS * interval,
                draining: health.sheds_leaders(),
                leaders,
                health: health.code(),
                stalled,
            });
            let mut peers = host.peers.sharing();
            if health.cause() == Some(HealthCause::SnapshotsStalled) {
                // Also tell the hosts of snapshot transfers. A joining replica does not know its group's members until
                // it has the snapshot, so `sharing` may omit them.
                peers.extend(host.transfers.list().iter().map(|transfer| transfer.host));
                peers.sort_unstable();
                peers.dedup();
            }
            peers.into_iter().for_each(|peer| status.send(transport, peer));
        }
        if let Some((balancing, own)) = balancing.zip(leaders).filter(|_| self.plan_at.is_some_and(|at| at <= now)) {
            let load = |peer| Some((peer, host.status_of(now, peer).leaders?));
            let loads: Vec<_> = host.peers_with(HostHealth::is_fit).into_iter().filter_map(load).collect();
            host.set_quotas(plan(own, &loads, balancing.tolerance_percent));
            self.plan_at = None;
        }
        self.plan_at = balancing.map(|balancing| {
            self.plan_at
                .unwrap_or_else(|| now.plus_nanos(balancing.interval_nanos + self.rng.below(balancing.interval_nanos)))
        });
        self.send_at(current, interval).min(self.plan_at.unwrap_or(NEVER))
    }

    fn send_at(&self, status: Announced, interval: u64) -> Time {
        match status {
            _ if (status.health, status.stalled_mask) != (self.sent.health, self.sent.stalled_mask) => Time::ZERO,
            _ if status != self.sent => self.sent_at.plus_nanos(CHANGE_NANOS.min(interval)),
            Announced { health: HostHealth::Fit, leaders: None, .. } => NEVER,
            _ => self.sent_at.plus_nanos(interval),
        }
    }
}

/// The number of leaders to give to each peer.
fn plan(own: u32, peers: &[(HostId, u32)], tolerance_percent: u32) -> BTreeMap<HostId, u32> {
    let mut peers = peers.to_vec();
    peers.sort_by_key(|&(_, leaders)| leaders);
    let (hosts, mut left, mut quotas) = (peers.len() as u32 + 1, own, BTreeMap::new());
    for (host, leaders) in peers {
        let is_tolerated = u64::from(own) * 100 <= u64::from(leaders) * (100 + u64::from(tolerance_percent));
        // Limit the quota so that the peer never ends up with more leaders than this host keeps.
        let quota = (own.saturating_sub(leaders) / hosts).max(1).min(left.saturating_sub(leaders) / 2);
        if quota > 0 && !is_tolerated {
            left -= quota;
            quotas.insert(host, quota);
        }
    }
    quotas
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets the hosts plan in turn until none moves a leader.
    fn settle(mut loads: Vec<u32>) -> Vec<u32> {
        for _ in 0..100 {
            let before = loads.clone();
            for own in 0..loads.len() {
                let peers: Vec<_> = (0..).map(HostId).zip(loads.clone()).filter(|p| p.0.0 != own as u64).collect();
                for (host, quota) in plan(loads[own], &peers, 5) {
                    loads[own] -= quota;
                    loads[host.0 as usize] += quota;
                }
            }
            if loads == before {
                return loads;
            }
        }
        panic!("leaders keep moving: {loads:?}");
    }

    #[test]
    fn plans_end_within_the_tolerance() {
        let mut rng = Rng::new(1);
        for _ in 0..500 {
            let most = rng.magnitude(1, 50_000);
            let loads = settle((0..rng.between(2, 25)).map(|_| rng.below(most + 1) as u32).collect());
            let (min, max) = (loads.iter().min().expect("hosts"), loads.iter().max().expect("hosts"));
            assert!(max - min <= 1 || max * 100 <= min * 105, "{loads:?}");
        }
    }

    #[test]
    fn two_hosts_that_plan_at_once_do_not_overfill_a_third() {
        assert_eq!(plan(500, &[(HostId(2), 500), (HostId(3), 0)], 5), [(HostId(3), 166)].into());
    }
}
