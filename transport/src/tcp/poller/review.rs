//! Applies the TLS policy to established connections: closes the forbidden ones, and gradually replaces outdated ones.

use super::{Poller, earliest};
use crate::counters::bump;
use crate::tcp::Shared;
use crate::tcp::inbound::{CloseReason, Phase};
use crate::tcp::tls::{Direction, Standing};
use std::time::{Duration, Instant, SystemTime};

/// The pause between replacing two outdated connections. Each loses its frames in flight, and a quorum should not.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(100);
/// The longest time between two checks for expiry, because the wall clock may jump.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// What a review has found so far.
#[derive(Default)]
struct Census {
    plaintext: usize,
    outdated: usize,
    expires: Option<SystemTime>,
}

impl Poller {
    /// Checks every established connection. Returns when to do that again.
    pub(super) fn review(&mut self, shared: &Shared, now: Instant) -> Option<Instant> {
        let (policy, mut census) = (shared.tls.policy(), Census::default());
        for peer in shared.peers() {
            for lane in peer.lanes() {
                let mut outbound = lane.lock();
                let Some(socket) = outbound.established() else { continue };
                match policy.check(socket, Direction::Outbound, peer.host) {
                    Ok(standing) if self.keeps(standing, now, &mut census) => continue,
                    Ok(_) => tracing::info!(host = peer.host.0, "reconnecting with the new TLS settings"),
                    Err(why) => {
                        bump(&shared.counters.closed_bad);
                        tracing::warn!(host = peer.host.0, %why, "connection closed");
                    }
                }
                self.changed(outbound.redial(now), peer.host);
            }
        }
        let checked = self.inbound.iter().filter_map(|(slot, connection)| match connection.phase {
            Phase::Open(peer) | Phase::Unverified { greeting: peer, .. } => {
                Some((slot, policy.check(&*connection.socket, Direction::Inbound, peer.host)))
            }
            Phase::Handshaking { .. } => None,
        });
        for (slot, standing) in checked.collect::<Vec<_>>() {
            match standing {
                Ok(standing) if self.keeps(standing, now, &mut census) => {}
                Ok(_) => self.close(shared, slot, &CloseReason::Renewed),
                Err(why) => self.close(shared, slot, &why.into()),
            }
        }
        shared.tls.reviewed(&policy, census.plaintext, census.outdated > 0);
        let left = |expires: SystemTime| expires.duration_since(SystemTime::now()).unwrap_or_default();
        let expiry = census.expires.map(|expires| now + left(expires).min(EXPIRY_INTERVAL));
        earliest(expiry, self.next_renewal.filter(|_| census.outdated > 0))
    }

    /// Counts an allowed connection, unless it is its turn to be replaced.
    fn keeps(&mut self, standing: Standing, now: Instant, census: &mut Census) -> bool {
        if standing.is_outdated && self.next_renewal.is_none_or(|at| at <= now) {
            self.next_renewal = Some(now + RENEWAL_INTERVAL);
            return false;
        }
        census.plaintext += usize::from(standing.expires.is_none());
        census.outdated += usize::from(standing.is_outdated);
        census.expires = census.expires.into_iter().chain(standing.expires).min();
        true
    }
}
