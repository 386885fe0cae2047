//! Detects connections that stay open but deliver nothing, as through a hung relay, which TCP cannot notice.
//!
//! The receiver sends back *receipts*: the number of bytes that it has read. They count bytes rather than frames, so a
//! slow link shows progress within a large frame. When the receipts stop, the sender probes the peer over a new
//! connection. The old connection counts as hung only if it is still stalled after the probe was answered. So a paused
//! peer, a partition or a queue that delays all connections alike causes no reconnect, and loses no frames.
//!
//! Time is measured by counting the periodic checks for stalls, which run four times per election timeout. So sending
//! reads no clock, and a pause of this host counts as only one check.

use std::time::Duration;

pub(super) const RECEIPT_BYTES: usize = 8;
/// Sent over TLS in place of a receipt, to ask for a new connection. No real receipt is zero.
pub(super) const RENEWAL_REQUEST: u64 = 0;
/// The number of periodic checks without a receipt after which the peer is probed. The redial follows about two
/// election timeouts after the hang.
const STALLED_CHECKS: u32 = 7;
/// The most times that `STALLED_CHECKS` is doubled for one link. A link that delivers in bursts would otherwise stall
/// again after each redial.
const DOUBLINGS_MAX: u32 = 3;

/// A connection counts as *clear* (free of queueing delay) only if few bytes are still unconfirmed after a receipt. The
/// limit is the bytes that this receipt confirmed, divided by this number, plus a few frames.
const OUTSTANDING_DIVISOR: u64 = 8;
const OUTSTANDING_BYTES: u64 = 4 << 10;
/// Until the next receipt, a connection counts as free of queueing delay while its unconfirmed bytes are at most this
/// number plus twice the bytes that the last receipt confirmed.
const BURST_BYTES: u64 = 32 << 10;

/// The minimum interval between a connection's receipts, which is also the longest delay of a receipt. The interval
/// grows with the number of peers. Otherwise a host with many peers would send as many receipts as frames.
pub(super) fn receipt_interval(peers: usize) -> Duration {
    Duration::from_millis((10 * peers as u64).clamp(50, 200))
}

/// The result of a check, in order of urgency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Action {
    None,
    Probe,
    Redial,
}

/// The delivery progress of one outbound connection.
#[derive(Debug, Default)]
pub(super) struct StallDetector {
    sent: u64,
    sent_at_check: u64,
    received: u64,
    /// The number of bytes that the last receipt newly confirmed, and whether many sent bytes were still unconfirmed
    /// then.
    confirmed: u64,
    is_behind: bool,
    /// The number of checks since the last receipt, and how many of these checks found data outstanding.
    quiet: u32,
    stalled: u32,
    probe_answered: bool,
    doublings: u32,
}

impl StallDetector {
    /// Starts over for a new connection.
    pub(super) fn reset(&mut self) {
        *self = Self { doublings: self.doublings, ..Self::default() };
    }

    pub(super) fn sent(&mut self, bytes: usize) {
        self.sent += bytes as u64;
    }

    /// Records a receipt. Returns whether it is valid.
    pub(super) fn receipt(&mut self, received: u64) -> bool {
        let is_valid = self.received < received && received <= self.sent;
        self.confirmed = received.saturating_sub(self.received);
        self.is_behind = self.sent.saturating_sub(received) > self.confirmed / OUTSTANDING_DIVISOR + OUTSTANDING_BYTES;
        (self.received, self.quiet, self.stalled, self.probe_answered) = (received, 0, 0, false);
        is_valid
    }

    /// Whether the peer has read all that was sent.
    pub(super) fn is_drained(&self) -> bool {
        self.received == self.sent
    }

    /// Whether a frame would arrive without waiting behind earlier frames, as far as the receipts show.
    pub(super) fn is_clear(&self) -> bool {
        !self.is_behind
            && self.stalled < 2
            && self.sent.saturating_sub(self.received) <= 2 * self.confirmed + BURST_BYTES
    }

    pub(super) fn probe_answered(&mut self) {
        self.probe_answered = self.stalled >= STALLED_CHECKS << self.doublings;
    }

    /// Whether sent data has gone without any receipt for almost two election timeouts.
    pub(super) fn is_stalled(&self) -> bool {
        self.stalled >= STALLED_CHECKS
    }

    /// Whether nothing was delivered for an election timeout, which may be simply because nothing was sent.
    pub(super) fn is_quiet(&self) -> bool {
        self.quiet > STALLED_CHECKS / 2
    }

    pub(super) fn check(&mut self, awaits_handshake: bool) -> Action {
        if (1..=self.received).contains(&std::mem::replace(&mut self.sent_at_check, self.sent)) {
            self.doublings = 0;
        }
        self.quiet = self.quiet.saturating_add(1);
        if self.received == self.sent && !awaits_handshake {
            return Action::None;
        }
        if self.probe_answered {
            self.doublings = (self.doublings + 1).min(DOUBLINGS_MAX);
            return Action::Redial;
        }
        self.stalled = self.stalled.wrapping_add(1);
        if self.stalled.is_multiple_of(STALLED_CHECKS << self.doublings) { Action::Probe } else { Action::None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receipts_are_less_frequent_with_many_peers() {
        assert_eq!([0, 4, 10, 1024].map(|peers| receipt_interval(peers).as_millis()), [50, 50, 100, 200]);
    }

    /// The checks until a redial, with a peer that answers probes and sends a receipt every `period` checks.
    fn checks_until_redial(detector: &mut StallDetector, period: u64) -> Option<u64> {
        detector.reset();
        detector.sent(1000);
        (1..100).find(|&check| {
            let action = detector.check(false);
            if action == Action::Probe {
                detector.probe_answered();
            }
            assert!(check % period != 0 || detector.receipt(check));
            action == Action::Redial
        })
    }

    #[test]
    fn a_hung_connection_is_redialled_after_two_election_timeouts_and_a_slow_one_is_not() {
        assert_eq!(checks_until_redial(&mut StallDetector::default(), u64::MAX), Some(8));
        assert_eq!(checks_until_redial(&mut StallDetector::default(), 7), None);
    }

    #[test]
    fn a_link_that_delivers_in_bursts_gets_more_time() {
        let mut detector = StallDetector::default();
        assert_eq!([20; 3].map(|period| checks_until_redial(&mut detector, period)), [Some(8), Some(15), None]);
    }

    #[test]
    fn an_idle_connection_is_not_probed_and_a_paused_peer_is_not_redialled() {
        let mut detector = StallDetector::default();
        assert_eq!((0..100).map(|_| detector.check(false)).max(), Some(Action::None));
        detector.sent(1);
        assert_eq!((0..100).map(|_| detector.check(false)).max(), Some(Action::Probe));
        assert!(!detector.receipt(2), "more than was sent");
    }
}
