//! Applies the TLS policy to established connections: closes the forbidden ones, and gradually replaces outdated ones.

use super::{Poller, earliest};
use crate::counters::bump;
use crate::tcp::Shared;
use crate::tcp::inbound::{CloseReason, Phase};
use crate::tcp::tls::{Direction, Policy, Standing};
use std::time::{Duration, Instant, SystemTime};

/// The pause between replacing two outdated connections. Each replacement delays the connection's frames, so the
/// connections to a quorum should not be replaced at once.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a peer has to replace its connection when asked.
const RENEWAL_WAIT: Duration = Duration::from_secs(2);
/// The longest time between two checks for expiry, because the wall clock may jump.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// What the current check of all connections against the TLS policy has found so far.
#[derive(Default)]
struct Census {
    plaintext: usize,
    /// At least one connection with outdated TLS settings is waiting to be replaced.
    has_waiting: bool,
    /// At least one connection is being replaced.
    has_renewing: bool,
    expires: Option<SystemTime>,
}

impl Poller {
    /// Checks every established connection. Returns when to do that again.
    pub(super) fn review(&mut self, shared: &Shared, now: Instant) -> Option<Instant> {
        let (policy, mut census) = (shared.tls.policy(), Census::default());
        self.review_outbound(shared, &policy, now, &mut census);
        let deadline = self.review_inbound(shared, &policy, now, &mut census);
        shared.tls.reviewed(&policy, census.plaintext, census.has_waiting || census.has_renewing);
        let left = |expires: SystemTime| expires.duration_since(SystemTime::now()).unwrap_or_default();
        let expiry = census.expires.map(|expires| now + left(expires).min(EXPIRY_INTERVAL));
        earliest(earliest(expiry, deadline), self.next_renewal.filter(|_| census.has_waiting))
    }

    fn review_outbound(&mut self, shared: &Shared, policy: &Policy, now: Instant, census: &mut Census) {
        for peer in shared.peers() {
            for lane in peer.lanes() {
                let mut outbound = lane.lock();
                match outbound.established().map(|socket| policy.check(socket, Direction::Outbound, peer.host)) {
                    Some(Ok(standing)) => {
                        census.count(standing);
                        if standing.is_outdated && !outbound.is_renewing() && self.takes_turn(now, census) {
                            self.changed(outbound.renew(now), peer.host);
                        }
                    }
                    Some(Err(why)) => {
                        bump(&shared.counters.closed_bad);
                        tracing::warn!(host = peer.host.0, %why, "connection closed");
                        self.changed(outbound.redial(now), peer.host);
                    }
                    None => {}
                }
                census.has_renewing |= outbound.is_renewing();
            }
        }
    }

    /// Returns the first deadline of a peer that has been asked to reconnect.
    fn review_inbound(
        &mut self,
        shared: &Shared,
        policy: &Policy,
        now: Instant,
        census: &mut Census,
    ) -> Option<Instant> {
        let checked = self.inbound.iter().filter_map(|(slot, connection)| match connection.phase {
            Phase::Open(peer) | Phase::Unverified { greeting: peer, .. } => {
                Some((slot, connection.renew_by, policy.check(&*connection.socket, Direction::Inbound, peer.host)))
            }
            Phase::Handshaking { .. } => None,
        });
        for (slot, renew_by, standing) in checked.collect::<Vec<_>>() {
            let kept = standing.map_err(CloseReason::Tls).and_then(|standing| {
                census.count(standing);
                match renew_by {
                    Some(deadline) if deadline <= now => Err(CloseReason::Renewed),
                    None if standing.is_outdated && self.takes_turn(now, census) => {
                        self.inbound.occupant(slot).request_renewal(now + RENEWAL_WAIT)
                    }
                    _ => Ok(()),
                }
            });
            kept.unwrap_or_else(|why| self.close(shared, slot, &why));
        }
        let deadline = self.inbound.iter().filter_map(|(_, connection)| connection.renew_by).min();
        census.has_renewing |= deadline.is_some();
        deadline
    }

    /// Whether an outdated connection may be replaced now.
    fn takes_turn(&mut self, now: Instant, census: &mut Census) -> bool {
        let is_due = self.next_renewal.is_none_or(|at| at <= now);
        if is_due {
            self.next_renewal = Some(now + RENEWAL_INTERVAL);
        }
        census.has_waiting |= !is_due;
        is_due
    }
}

impl Census {
    fn count(&mut self, standing: Standing) {
        self.plaintext += usize::from(standing.expires.is_none());
        self.expires = self.expires.into_iter().chain(standing.expires).min();
    }
}
