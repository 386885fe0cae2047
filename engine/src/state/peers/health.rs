//! The health of the peers: what each reports about itself, and what this host sees of it.
//!
//! Invariant: a report expires unless it is repeated, and ends with the peer's incarnation. The poller removes it, so
//! that readers need no clock.

use super::{LAST_RESORT, Peer, PeerTable};
use crate::group::GroupShared;
use crate::mailbox::{Command, PeerEvent};
use crate::state::HostShared;
use crate::status::health::{HealthCause, HostHealth, looks_slow};
use longboat_raft::{GroupId, HostId, Time, Willingness};
use longboat_transport::wire::{HostHeartbeat, StalledWorkers};
use std::sync::atomic::Ordering;

const NANOS_PER_MILLI: u64 = 1_000_000;

/// What is known about one peer, apart from suspicion.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PeerHealth {
    reported: HostHealth,
    /// The peer's stalled step workers. The stall's duration is rounded down to the nearest election timeout that a
    /// local replica uses.
    stalled: StalledWorkers,
    is_lagging: bool,
    /// The peer's sync latency (0 if unknown) and the age of its oldest pending write, as of its last heartbeat.
    sync_nanos: u64,
    writing_nanos: u64,
    /// As of its last heartbeat, the peer hears nothing from this host.
    suspects_this_host: bool,
}

impl PeerHealth {
    /// The peer's stalled workers, and whether its disk is stalled. Replicas cache this as suspicions of their members,
    /// so they must be notified of changes.
    fn stalls(&self) -> (StalledWorkers, bool) {
        (self.stalled, self.reported == HostHealth::Unfit(HealthCause::DiskStalled))
    }
}

impl Peer {
    fn health(&self) -> HostHealth {
        let known = *self.health.lock();
        // Ignore the suspicion of a peer that no longer shares a group with this host, because nothing would ever clear
        // it.
        let is_suspected = self.suspected.load(Ordering::SeqCst) && self.shares.load(Ordering::Relaxed) > 0;
        match known.reported {
            // A host with a stalled disk sends reports but no heartbeats.
            HostHealth::Unfit(_) => known.reported,
            _ if is_suspected => HostHealth::Unfit(HealthCause::Unreachable),
            HostHealth::Fit if known.is_lagging => HostHealth::Degraded(HealthCause::Lagging),
            reported => reported,
        }
    }

    /// Records the measurements in a heartbeat.
    pub(crate) fn note_heartbeat(&self, beat: &HostHeartbeat) {
        let mut known = self.health.lock();
        (known.sync_nanos, known.writing_nanos) = (beat.sync_nanos, beat.writing_nanos);
        known.suspects_this_host = beat.suspects_receiver;
    }
}

impl PeerTable {
    /// Whether the peer reports that the step worker of `group` has been stalled for that group's election timeout.
    pub(crate) fn has_stalled_worker(&self, host: HostId, group: GroupId, timeout_nanos: u64) -> bool {
        let Some(stalled) = self.peers.read().get(&host).map(|peer| peer.health.lock().stalled) else { return false };
        stalled.workers > 0
            && u64::from(stalled.millis) >= timeout_nanos / NANOS_PER_MILLI
            && stalled.contains(GroupShared::worker_among(stalled.workers.into(), group))
    }

    /// Whether the peer reports that its disk is stalled.
    pub(crate) fn has_stalled_disk(&self, host: HostId) -> bool {
        self.peers.read().get(&host).is_some_and(|peer| peer.health.lock().stalls().1)
    }

    /// Whether the peer reports that it hears nothing from this host.
    pub(crate) fn is_suspected_by(&self, host: HostId) -> bool {
        self.peers.read().get(&host).is_some_and(|peer| peer.health.lock().suspects_this_host)
    }

    /// The health and the sync latency of each reachable peer that shares a group and has reported a latency.
    pub(crate) fn sync_latencies(&self) -> Vec<(HostHealth, u64)> {
        let is_watched =
            |peer: &Peer| peer.shares.load(Ordering::Relaxed) > 0 && !peer.suspected.load(Ordering::SeqCst);
        let peers = self.peers.read();
        let known = peers.values().filter(|peer| is_watched(peer)).map(|peer| *peer.health.lock());
        known.filter(|known| known.sync_nanos > 0).map(|known| (known.reported, known.sync_nanos)).collect()
    }

    /// Whether the peer's last heartbeat showed a write that had been pending for half an election timeout. Its disk
    /// may be about to be judged as stalled.
    pub(crate) fn has_overdue_write(&self, host: HostId) -> bool {
        let writing_nanos = self.known(host).map_or(0, |peer| peer.health.lock().writing_nanos);
        self.shortest_timeout().is_some_and(|timeout| writing_nanos >= timeout / 2)
    }

    /// Rounds a stall's duration down to the nearest election timeout of a local group, so that the result changes only
    /// when the stall begins to affect more groups.
    fn effective_stalls(&self, stalled: StalledWorkers) -> Option<StalledWorkers> {
        let timeouts = (stalled.mask != 0).then(|| self.timeouts.lock())?;
        let millis = timeouts.keys().filter_map(|nanos| u32::try_from((nanos & !LAST_RESORT) / NANOS_PER_MILLI).ok());
        Some(StalledWorkers { millis: millis.filter(|millis| *millis <= stalled.millis).max()?, ..stalled })
    }
}

impl HostShared {
    /// The health of `host`, which may be this one. It is fit if nothing is known about it.
    pub fn health_of(&self, host: HostId) -> HostHealth {
        if host == self.config.host {
            return self.own_health();
        } else if self.calls.is_silent(host) {
            return HostHealth::Unfit(HealthCause::Unreachable);
        }
        self.peers.peers.read().get(&host).map_or(HostHealth::Fit, |peer| peer.health())
    }

    /// How suitable a peer is as the target of a leadership transfer. A disk that merely looks slow already makes the
    /// peer reluctant, since the peer needs seconds to judge its disk.
    pub(crate) fn willingness_of(&self, host: HostId) -> Willingness {
        let reported = self.peers.known(host).map_or(0, |peer| peer.health.lock().sync_nanos);
        let median = || {
            let peers = self.peers.sync_latencies().into_iter().map(|(_, nanos)| nanos);
            let mut all: Vec<u64> = peers.chain([self.vitals.sync_nanos()]).collect();
            all.sort_unstable();
            all[(all.len() - 1) / 2]
        };
        match self.health_of(host).willingness() {
            Willingness::Willing if looks_slow(reported, median()) => Willingness::Reluctant,
            willingness => willingness,
        }
    }

    /// Records whether a peer fails to keep up with the leaders here. The caller provides the hysteresis.
    pub fn report_lagging(&self, host: HostId, lagging: bool) {
        if let Some(peer) = self.peers.known(host) {
            peer.health.lock().is_lagging = lagging;
        }
    }

    /// Updates a peer's health from its latest unexpired status message, and tells the replicas if a stall has begun or
    /// ended.
    pub(crate) fn refresh_health(&self, now: Time, peer: &Peer) {
        let status = self.status_of(now, peer.host);
        let reported = match HostHealth::from_code(status.health).unwrap_or_default() {
            HostHealth::Fit if status.draining => HostHealth::Degraded(HealthCause::Draining),
            reported => reported,
        };
        let stalled = self.peers.effective_stalls(status.stalled).unwrap_or_default();
        let has_changed = {
            let mut known = peer.health.lock();
            let before = known.stalls();
            (known.reported, known.stalled) = (reported, stalled);
            known.stalls() != before
        };
        if has_changed {
            self.peers.version.fetch_add(1, Ordering::SeqCst);
            for worker in self.mailboxes.all_step() {
                // Send both events, since the workers pass each event only to the replicas that it concerns.
                worker.command(Command::Peer(PeerEvent::Reachable(peer.host)));
                worker.command(Command::Peer(PeerEvent::Suspected(peer.host)));
            }
        }
    }
}
