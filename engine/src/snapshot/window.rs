//! Sizes the window and the chunks of a snapshot stream from its acknowledgements.
//!
//! The window is the measured delivery rate times the shortest round trip plus some queueing time. While no queue forms
//! it grows up to fourfold per round trip. On a slow link it shrinks, so other traffic waits little behind it.

use crate::config::{SNAPSHOT_CHUNK_BYTES, SNAPSHOT_WINDOW_BYTES};

const INITIAL_BYTES: u64 = 128 << 10;
const BYTES_MIN: u64 = 32 << 10;
/// The chunks per window: enough to keep both sender and receiver busy.
const CHUNKS_PER_WINDOW: u64 = 4;
/// The queueing time to aim for, in round trips, and its limit.
const QUEUE_ROUND_TRIPS: u64 = 3;
const QUEUE_NANOS_MAX: u64 = 400_000_000;

#[derive(Debug)]
pub(super) struct Window {
    bytes: u64,
    round_trip_nanos_min: u64,
}

impl Window {
    pub(super) fn new() -> Self {
        Self { bytes: INITIAL_BYTES, round_trip_nanos_min: u64::MAX }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn chunk_bytes(&self) -> usize {
        (self.bytes / CHUNKS_PER_WINDOW).min(SNAPSHOT_CHUNK_BYTES as u64) as usize
    }

    /// Records that a chunk was acknowledged `nanos` after it was sent, and `delivered` bytes in all during that time.
    pub(super) fn acknowledged(&mut self, delivered: u64, nanos: u64) {
        let nanos = nanos.max(1);
        let base = self.round_trip_nanos_min.min(nanos);
        let with_queue = |queue: u64| delivered.saturating_mul(base + queue) / nanos;
        // On a short link, scheduling delays outweigh the round trip.
        let floor = with_queue(QUEUE_NANOS_MAX).clamp(BYTES_MIN, SNAPSHOT_WINDOW_BYTES);
        self.bytes = with_queue((QUEUE_ROUND_TRIPS * base).min(QUEUE_NANOS_MAX)).max(floor);
        self.round_trip_nanos_min = base;
    }

    /// Limits what is resent before the receiver reports its offset: perhaps only acknowledgements were lost.
    pub(super) fn lost(&mut self) {
        self.bytes = self.bytes.min(SNAPSHOT_WINDOW_BYTES);
    }
}
