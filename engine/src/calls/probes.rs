//! Distinguishes a lost call from a slow call.
//!
//! A call is *overdue* between its timeout and its limit. The caller lists its overdue calls in a *probe*, and the peer
//! replies with the calls that it is still working on. The other listed calls time out. A probe is sent on the bulk
//! lane behind the requests, and the probe's reply is sent behind their replies. So a slow link delays the probe as
//! much as the calls. [Pings](super::pings) detect a peer that answers nothing.
//!
//! Invariant: mistaking a slow call for a lost call only causes a timeout, which says nothing about the call's outcome.

use bytes::Bytes;
use longboat_raft::Time;

/// The service number of a probe.
pub(super) const PROBE_SERVICE: u8 = 8;
/// Marks a probe's call number. The other bits are the time at which the probe was sent.
const PROBE_BIT: u64 = 1 << 63;
/// The shortest interval between probes to one peer.
const INTERVAL_NANOS_MIN: u64 = 100_000_000;
/// Lengthens the interval between probes for each listed call, so that probes use at most 80 kB/s of a link.
const INTERVAL_NANOS_PER_CALL: u64 = 100_000;

/// The call number of a probe that is sent at `now`.
pub(super) fn number(now: Time) -> u64 {
    PROBE_BIT | now.0
}

/// When the probe with this call number was sent, or `None` for another call.
pub(super) fn sent_at(number: u64) -> Option<Time> {
    number.checked_sub(PROBE_BIT).map(Time)
}

/// The time from a probe of this many calls to the next probe.
pub(super) fn interval_nanos(calls: usize) -> u64 {
    INTERVAL_NANOS_MIN.max(calls as u64 * INTERVAL_NANOS_PER_CALL)
}

pub(super) fn encode(numbers: impl IntoIterator<Item = u64>) -> Bytes {
    numbers.into_iter().flat_map(u64::to_le_bytes).collect()
}

pub(super) fn decode(payload: &[u8]) -> impl Iterator<Item = u64> {
    payload.as_chunks().0.iter().copied().map(u64::from_le_bytes)
}
