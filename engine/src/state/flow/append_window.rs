//! Limits the bytes of paced appends in flight to one peer host: enough to keep the link busy, and so few that other
//! groups do not queue behind them for long.
//!
//! As in BBR, the window is the measured delivery rate times a *horizon*: twice the latency plus `QUEUE_NANOS`. While
//! acknowledgements return within the horizon the rate can only rise, so the window at least doubles per round trip.
//! The estimates of rate and latency come from Raft's own acknowledgements, so they include the peer's disk and need no
//! extra messages or fields. nothing on the wire.
//!
//! While the window is full, round trips include the window's own queueing delay, so the link's latency cannot be
//! measured. A window that stays full is therefore drained now and then, and the next append measures the latency
//! again.
//!
//! Invariant: an empty window has room. Since the bulk lane delivers in order, an acknowledgement also frees all
//! earlier appends, whatever their group.

use longboat_raft::Time;
use std::collections::VecDeque;

/// The queueing delay that the window may cause beyond one round trip. It absorbs the jitter of disks and schedulers.
const QUEUE_NANOS: u64 = 100_000_000;
/// The rate assumed for a link that has not been measured.
const INITIAL_BYTES_PER_S: u64 = 8 << 20;
/// The smallest window.
const WINDOW_BYTES_MIN: u64 = 32 << 10;
/// The largest window, which equals the bytes that the inbox of a step worker on the peer can queue.
const WINDOW_BYTES_MAX: u64 = crate::config::INBOX_BYTES_MAX as u64;
/// The window grows to at most this many times the bytes that were measured: a short burst says little about a link.
const GROWTH_MAX: u64 = 4;
/// The interval between drains of the window, in horizons. Each drain leaves the link idle for one round trip, which is
/// at most 3 % of the time.
const DRAIN_HORIZONS: u64 = 16;
const NANOS_PER_S: u64 = 1_000_000_000;

/// Identifies an append in a window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AppendId(u64);

#[derive(Clone, Copy, Debug)]
struct InFlight {
    id: AppendId,
    bytes: u64,
    sent_at: Time,
    /// The window's `delivered` when the append was sent.
    delivered: Delivered,
    /// This append was the first after a drain.
    measures_latency: bool,
}

/// The total bytes acknowledged, as of the last acknowledgement or the end of an idle period.
#[derive(Clone, Copy, Debug, Default)]
struct Delivered {
    bytes: u64,
    at: Time,
}

/// The appends in flight to one host, and the estimates of its link.
#[derive(Debug, Default)]
pub(crate) struct AppendWindow {
    in_flight: VecDeque<InFlight>,
    in_flight_bytes: u64,
    last_id: AppendId,
    delivered: Delivered,
    bytes_per_s: Option<u64>,
    /// The time to acknowledge a small append on an idle link.
    latency_nanos: Option<u64>,
    /// The end of the last drain. Older round trips are outdated.
    drained_at: Time,
    /// When the window first filled up after a drain or an idle period.
    full_since: Option<Time>,
    draining: bool,
}

impl AppendWindow {
    fn horizon_nanos(&self) -> u64 {
        2 * self.latency_nanos.unwrap_or(0) + QUEUE_NANOS
    }

    fn rate(&self) -> u64 {
        self.bytes_per_s.unwrap_or(INITIAL_BYTES_PER_S)
    }

    fn size_bytes(&self) -> u64 {
        scale(self.rate(), self.horizon_nanos(), NANOS_PER_S).clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX)
    }

    /// The bytes that the host has acknowledged so far.
    pub(crate) fn delivered_bytes(&self) -> u64 {
        self.delivered.bytes
    }

    /// The size limit of an append, such that several fit.
    pub(crate) fn append_bytes_max(&self) -> usize {
        self.size_bytes() as usize / 3
    }

    /// The size at which the frame that contains the next append is finished. A frame is acknowledged only when all of
    /// it has arrived. So sending a whole window in one frame would leave the link idle, and further appends in a frame
    /// that measures the latency would distort the measurement.
    pub(crate) fn frame_bytes(&self) -> usize {
        if self.draining { 0 } else { self.append_bytes_max() / 2 }
    }

    /// The bytes that can be sent now.
    pub(crate) fn room_bytes(&self, now: Time) -> usize {
        let Some(oldest) = self.in_flight.front() else { return self.size_bytes() as usize };
        if self.draining {
            return 0;
        }
        // An entry may be larger than the window. Estimating how much of it has arrived lets the next entry follow
        // without a gap.
        let arrived = scale(self.bytes_per_s.unwrap_or(0), now.nanos_since(self.delivered.at), NANOS_PER_S);
        self.size_bytes().saturating_sub(self.in_flight_bytes - arrived.min(oldest.bytes)) as usize
    }

    /// Records that an append has to wait.
    pub(crate) fn note_full(&mut self, now: Time) {
        let since = *self.full_since.get_or_insert(now);
        self.draining |= now.nanos_since(since) > DRAIN_HORIZONS * self.horizon_nanos();
    }

    /// Records the round trip of any append, which is an upper bound of the latency.
    pub(crate) fn note_round_trip(&mut self, sent_at: Time, acked_at: Time) {
        if sent_at >= self.drained_at {
            self.latency_nanos = Some(acked_at.nanos_since(sent_at).min(self.latency_nanos.unwrap_or(u64::MAX)));
        }
    }

    /// Adds an append, which must later be acknowledged or abandoned.
    pub(crate) fn sent(&mut self, now: Time, bytes: usize) -> AppendId {
        let measures_latency = std::mem::take(&mut self.draining);
        if self.in_flight.is_empty() {
            if measures_latency || now.nanos_since(self.delivered.at) > self.horizon_nanos() {
                self.full_since = None;
            }
            self.delivered.at = now;
        }
        self.last_id.0 += 1;
        let (id, bytes) = (self.last_id, bytes as u64);
        self.in_flight.push_back(InFlight { id, bytes, sent_at: now, delivered: self.delivered, measures_latency });
        self.in_flight_bytes += bytes;
        id
    }

    /// Frees an append and all before it, and updates the estimates.
    pub(crate) fn acknowledged(&mut self, now: Time, id: AppendId) {
        let mut newest = None;
        while let Some(&append) = self.in_flight.front().filter(|append| append.id <= id) {
            self.in_flight.pop_front();
            self.in_flight_bytes -= append.bytes;
            self.delivered = Delivered { bytes: self.delivered.bytes + append.bytes, at: now };
            if append.measures_latency {
                self.measure_latency(now, &append);
            }
            newest = Some(append);
        }
        if let Some(append) = newest {
            self.note_round_trip(append.sent_at, now);
            self.measure_rate(now, &append);
        }
    }

    /// Frees an append for which no acknowledgement is expected.
    pub(crate) fn abandon(&mut self, id: AppendId) {
        if let Ok(at) = self.in_flight.binary_search_by_key(&id, |append| append.id) {
            self.in_flight_bytes -= self.in_flight[at].bytes;
            self.in_flight.remove(at);
        }
    }

    fn measure_latency(&mut self, now: Time, append: &InFlight) {
        let transmission = scale(append.bytes, NANOS_PER_S, self.rate());
        let latency = now.nanos_since(append.sent_at).saturating_sub(transmission);
        // A single measurement may be far off, so the change of the estimate is bounded.
        self.latency_nanos = Some(latency.clamp(self.latency_nanos.unwrap_or(0) / 2, 2 * self.horizon_nanos()));
        self.drained_at = append.sent_at;
    }

    fn measure_rate(&mut self, now: Time, append: &InFlight) {
        let nanos = now.nanos_since(append.delivered.at).max(self.horizon_nanos() / GROWTH_MAX);
        let rate = scale(self.delivered.bytes - append.delivered.bytes, NANOS_PER_S, nanos).max(1);
        // Lower the estimate only if the acknowledgement was late. Otherwise a low rate only shows that there was
        // little to send.
        if rate > self.rate() || now.nanos_since(append.sent_at) > self.horizon_nanos() {
            self.bytes_per_s = Some(rate);
        }
    }
}

fn scale(value: u64, times: u64, per: u64) -> u64 {
    u64::try_from(u128::from(value) * u128::from(times) / u128::from(per)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLI: u64 = 1_000_000;

    /// A sender that always has entries, on a simulated link.
    #[derive(Default)]
    struct Sender {
        window: AppendWindow,
        now: Time,
        busy_until: Time,
        acks: VecDeque<(Time, AppendId)>,
    }

    impl Sender {
        /// Returns the percentage of the time that the link was busy, and its longest queue in milliseconds.
        fn run(&mut self, seconds: u64, (rate, round_trip_ms): (u64, u64), entry_bytes: usize) -> (u64, u64) {
            let (mut busy, mut longest) = (0, 0);
            for _ in 0..1000 * seconds {
                self.now = self.now.plus_nanos(MILLI);
                while let Some(&(_, id)) = self.acks.front().filter(|(at, _)| *at <= self.now) {
                    self.acks.pop_front();
                    self.window.acknowledged(self.now, id);
                }
                while self.window.room_bytes(self.now) > 0 {
                    self.busy_until =
                        self.busy_until.max(self.now).plus_nanos(scale(entry_bytes as u64, NANOS_PER_S, rate));
                    let id = self.window.sent(self.now, entry_bytes);
                    self.acks.push_back((self.busy_until.plus_nanos(round_trip_ms * MILLI), id));
                }
                self.window.note_full(self.now);
                busy += u64::from(self.busy_until > self.now);
                longest = longest.max(self.busy_until.nanos_since(self.now) / MILLI);
            }
            (busy / (10 * seconds), longest)
        }
    }

    #[test]
    fn the_link_is_busy_and_its_queue_short_after_any_change_of_rate_and_delay() {
        let links = [(1 << 20, 1), (12 << 20, 1), (12 << 20, 150), (200 << 20, 1), (200 << 20, 150)];
        for entry_bytes in [64 << 10, 512 << 10, 4 << 20] {
            for (before, link) in links.into_iter().flat_map(|before| links.map(|link| (before, link))) {
                let mut sender = Sender::default();
                sender.window.note_round_trip(Time::ZERO, Time(before.1 * MILLI));
                sender.run(5, before, entry_bytes);
                sender.run(100, link, entry_bytes);
                let (busy, queue_ms) = sender.run(20, link, entry_bytes);
                let allowed_ms = scale(entry_bytes as u64, 1000, link.0) + 2 * link.1 + 150;
                assert!(
                    busy >= 90 && queue_ms <= allowed_ms,
                    "{entry_bytes} B, {before:?} then {link:?}: {busy} % busy, {queue_ms} ms"
                );
            }
        }
    }

    #[test]
    fn appends_that_are_never_acknowledged_do_not_keep_their_room() {
        let mut window = AppendWindow::default();
        let [_, second, third] = [(); 3].map(|()| window.sent(Time(1), 4 << 20));
        assert_eq!(window.room_bytes(Time(2)), 0);
        window.abandon(third);
        window.acknowledged(Time(2), second);
        window.abandon(second);
        assert_eq!((window.in_flight.len(), window.in_flight_bytes), (0, 0));
    }
}
