//! The health of this host and its peers: what each says about itself, and what this host sees of it.

use super::Peer;
use crate::state::HostShared;
use crate::state::flow::disk_space::DiskLevel;
use crate::status::health::{HealthCause, HostHealth};
use longboat_raft::HostId;
use std::sync::atomic::Ordering;

/// What is known about one peer, apart from suspicion.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PeerHealth {
    is_lagging: bool,
}

impl Peer {
    fn health(&self, reported: HostHealth) -> HostHealth {
        // Nothing clears the suspicion of a peer that no longer shares a group.
        let is_suspected = self.suspected.load(Ordering::SeqCst) && self.shares.load(Ordering::Relaxed) > 0;
        match reported {
            _ if is_suspected => HostHealth::Unfit(HealthCause::Unreachable),
            HostHealth::Fit if self.health.lock().is_lagging => HostHealth::Degraded(HealthCause::Lagging),
            reported => reported,
        }
    }
}

impl HostShared {
    /// The health of `host`, which may be this one. It is fit if nothing is known about it.
    pub fn health_of(&self, host: HostId) -> HostHealth {
        if host == self.config.host {
            return self.own_health();
        }
        let is_draining = self.is_draining(self.clock.now(), host);
        let reported = if is_draining { HostHealth::Degraded(HealthCause::Draining) } else { HostHealth::Fit };
        self.peers.known(host).map_or(reported, |peer| peer.health(reported))
    }

    /// This host's health.
    pub fn own_health(&self) -> HostHealth {
        match self.budgets.disk().level() {
            _ if self.lifecycle.has_failed() => HostHealth::Unfit(HealthCause::Failed),
            DiskLevel::Full => HostHealth::Unfit(HealthCause::LowDiskSpace),
            _ if self.leadership.is_draining() => HostHealth::Degraded(HealthCause::Draining),
            DiskLevel::Low => HostHealth::Degraded(HealthCause::LowDiskSpace),
            DiskLevel::Enough => HostHealth::Fit,
        }
    }

    /// Records whether a peer fails to keep up with the leaders here. The caller provides the hysteresis.
    pub fn report_lagging(&self, host: HostId, lagging: bool) {
        if let Some(peer) = self.peers.known(host) {
            peer.health.lock().is_lagging = lagging;
        }
    }
}
