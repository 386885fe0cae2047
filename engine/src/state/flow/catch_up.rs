//! Slows the writes that a peer host cannot keep up with, so that its voters catch up.
//!
//! A quorum commits without its slowest voter, which under sustained load would fall behind for good. The peer's *debt*
//! is the committed bytes that such voters have not been sent. While it is high, their groups get `SHARE_PERCENT` of
//! the rate at which the peer acknowledges, and the rest repays the debt. A peer that is too slow for that is
//! *lagging*, and is not waited for. A peer that is only somewhat too slow gets a trial first, since the writes
//! themselves may be starving that peer. Only groups that owe the peer entries are measured or delayed.
//!
//! Invariants: writes are never slowed below half of the rate measured before the throttling. A group's delay ends at a
//! fixed time instead of with an acknowledgement, and throttling expires by itself, so a miscounted debt cannot stop
//! writes.

use longboat_raft::Time;

/// The interval at which rates are measured.
const REVIEW_NANOS: u64 = 250_000_000;
/// While writes are slowed, the bytes that may be appended, in percent of the bytes that the peer acknowledges.
const SHARE_PERCENT: u64 = 80;
/// The debt above which writes are slowed, unless the peer repays it within one review.
const DEBT_BYTES_HIGH: u64 = 1 << 20;
/// The debt at which the peer has caught up.
const DEBT_BYTES_LOW: u64 = 128 << 10;
/// Writes are never slowed below this rate. The demand is unknown while writes are slowed, and may have grown.
const BYTES_PER_S_MIN: u64 = 1 << 20;
/// How long writes are slowed before the demand is measured again.
const THROTTLE_NANOS_MAX: u64 = 10 * NANOS_PER_S;
/// The number of consecutive rate measurements after which writes are slowed, and the number after which a peer counts
/// as lagging.
const REVIEWS_TO_THROTTLE: u8 = 2;
const REVIEWS_TO_LAG: u8 = 8;
/// The longest delay of a group.
const DELAY_NANOS_MAX: u64 = 2 * NANOS_PER_S;
/// The longest idle time whose unused allowance writes may spend in a burst, since timers fire late.
const BURST_NANOS: u64 = 5_000_000;
/// In one turn, a group may append as many bytes as the admitted rate allows in this time.
const TURN_NANOS: u64 = 10_000_000;
const NANOS_PER_S: u64 = 1_000_000_000;

/// The debt of one peer host, and the limit that follows from it.
#[derive(Debug, Default)]
pub(crate) struct CatchUp {
    debt_bytes: u64,
    /// Since when the debt has been measured, if there is one.
    reviewed_at: Option<Time>,
    acknowledged: Rate,
    appended: Rate,
    /// The number of consecutive reviews in which slowing writes would have helped, and the number in which the peer
    /// was too slow for throttling to help.
    behind_reviews: u8,
    slow_reviews: u8,
    throttle: Option<Throttle>,
    /// Writes have been slowed for this debt, so it counts as high until it is repaid.
    was_throttled: bool,
    is_lagging: bool,
}

#[derive(Debug)]
struct Throttle {
    floor_bytes_per_s: u64,
    /// When the bytes admitted so far would end at the admitted rate.
    paid_until: Time,
    until: Time,
}

/// A moving average over the reviews.
#[derive(Debug, Default)]
struct Rate {
    /// The bytes since the last review.
    bytes: u64,
    average: Option<u64>,
}

impl Rate {
    /// Ends a period, and returns its rate.
    fn review(&mut self, nanos: u64) -> u64 {
        let sample = (std::mem::take(&mut self.bytes) as f64 * NANOS_PER_S as f64 / nanos as f64) as u64;
        self.average = Some(self.average.map_or(sample, |average| (3 * average + sample) / 4));
        sample
    }

    fn bytes_per_s(&self) -> u64 {
        self.average.unwrap_or(0)
    }
}

impl CatchUp {
    /// Whether the peer falls behind and is not waited for.
    pub(crate) fn is_lagging(&self) -> bool {
        self.is_lagging
    }

    /// Replaces one group's part of the debt.
    pub(crate) fn change_debt(&mut self, before: u64, after: u64) {
        let debt_bytes = self.debt_bytes - before + after;
        if debt_bytes <= DEBT_BYTES_LOW {
            *self = Self::default();
        }
        self.debt_bytes = debt_bytes;
    }

    /// Counts bytes that the peer has acknowledged for a group that owes it entries.
    pub(crate) fn acknowledged(&mut self, bytes: u64) {
        self.acknowledged.bytes += bytes;
    }

    /// Counts bytes that were appended by a group that owes the peer entries. Returns when the group may append more,
    /// if writes are slowed. Groups that wait until then take turns.
    pub(crate) fn appended(&mut self, now: Time, bytes: u64) -> Option<Time> {
        self.appended.bytes += bytes;
        let nanos = bytes.saturating_mul(NANOS_PER_S) / self.admitted_bytes_per_s()?;
        let throttle = self.throttle.as_mut()?;
        let from = throttle.paid_until.max(Time(now.0.saturating_sub(BURST_NANOS)));
        throttle.paid_until = from.plus_nanos(nanos).min(now.plus_nanos(DELAY_NANOS_MAX));
        Some(throttle.paid_until)
    }

    /// The bytes that a group may append in its turn, if writes are slowed.
    pub(crate) fn turn_bytes(&self) -> Option<usize> {
        self.admitted_bytes_per_s().map(|rate| (rate / (NANOS_PER_S / TURN_NANOS)) as usize)
    }

    fn admitted_bytes_per_s(&self) -> Option<u64> {
        self.throttle.as_ref().map(|throttle| self.share_bytes_per_s().max(throttle.floor_bytes_per_s))
    }

    fn share_bytes_per_s(&self) -> u64 {
        self.acknowledged.bytes_per_s() * SHARE_PERCENT / 100
    }

    /// Measures the rates if that is due, and decides whether to slow writes.
    pub(crate) fn review(&mut self, now: Time) {
        let since = *self.reviewed_at.get_or_insert(now);
        let nanos = now.nanos_since(since);
        if nanos < REVIEW_NANOS {
            return;
        }
        self.reviewed_at = Some(now);
        self.acknowledged.review(nanos);
        let demand = self.appended.review(nanos).max(self.appended.bytes_per_s());
        let (acknowledged, share) = (self.acknowledged.bytes_per_s(), self.share_bytes_per_s());
        // End the throttling if it has expired, or has delayed no write since the last review.
        self.throttle.take_if(|throttle| throttle.until <= now || throttle.paid_until <= since);
        let floor = self.throttle.as_ref().map_or((demand / 2).max(BYTES_PER_S_MIN), |t| t.floor_bytes_per_s);
        let is_high =
            self.was_throttled || self.debt_bytes > DEBT_BYTES_HIGH.max(acknowledged / (NANOS_PER_S / REVIEW_NANOS));
        let is_slow = is_high && share < floor && acknowledged < demand;
        let deserves_trial = !self.is_lagging && acknowledged >= (floor / 2).max(BYTES_PER_S_MIN);
        let would_help = is_high && self.throttle.is_none() && share < demand && (share >= floor || deserves_trial);
        self.slow_reviews = if is_slow { self.slow_reviews.saturating_add(1) } else { 0 };
        self.behind_reviews = if would_help { self.behind_reviews.saturating_add(1) } else { 0 };
        if self.slow_reviews >= REVIEWS_TO_LAG {
            (self.throttle, self.is_lagging, self.behind_reviews) = (None, true, 0);
        } else if self.behind_reviews >= REVIEWS_TO_THROTTLE {
            let until = now.plus_nanos(THROTTLE_NANOS_MAX);
            self.throttle = Some(Throttle { floor_bytes_per_s: floor, paid_until: now, until });
            self.was_throttled = true;
        }
    }
}
