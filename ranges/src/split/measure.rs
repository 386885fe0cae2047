//! Measures a replica in short steps, and finds the boundary that is nearest to its middle.
//!
//! A replica is scanned again only after writes of an eighth to a half of its size, so scans cost a bounded share of them.
//! A span deletion may change any size at no cost, so the scans that it causes are paced instead.

use crate::machine::Space;
use crate::span::Span;
use crate::store::{Order, Progress, Size, StoredRange};
use longboat::GroupId;
use std::io;
use std::sync::Arc;

/// The bytes that one step reads.
const STEP_BYTES: u64 = 4 << 20;
/// The boundaries that are considered within `split_bytes`.
const SAMPLES: u64 = 32;

/// [`RangeMachine::partition`](crate::RangeMachine::partition).
pub(super) type Partition = fn(&[u8]) -> &[u8];

pub(super) enum Measured {
    /// The replica has no state, or another one by now.
    Gone,
    /// Too little was written for another scan.
    Unchanged { bytes: u64 },
    /// There is no middle in a range with one partition.
    Scanned { bytes: u64, generation: u64, middle: Option<Vec<u8>> },
}

pub(super) struct Measurement {
    space: Arc<Space>,
    group: GroupId,
    partition: Partition,
    /// The generation in which a scan has found the range too large.
    oversized: Option<u64>,
    /// The last scan was too recent for a span deletion to cause another.
    is_paced: bool,
    scan: Option<Scan>,
}

struct Scan {
    range: StoredRange,
    written: u64,
    rest: Span,
    bytes: u64,
    /// The partition of the last row, and the bytes before it.
    current: Option<(u64, Vec<u8>)>,
    /// Partitions in the same form. They include both ends of each one that spans a sampling point.
    boundaries: Vec<(u64, Vec<u8>)>,
}

impl Measurement {
    pub(super) fn new(
        space: Arc<Space>,
        group: GroupId,
        partition: Partition,
        oversized: Option<u64>,
        is_paced: bool,
    ) -> Self {
        Self { space, group, partition, oversized, is_paced, scan: None }
    }

    /// Returns `None` if another step is needed. Blocks.
    pub(super) fn step(&mut self) -> io::Result<Option<Measured>> {
        let (storage, split_bytes) = (&self.space.storage, self.space.limits.split_bytes);
        let scan = match &mut self.scan {
            Some(scan) => scan,
            None => {
                let view = storage.view();
                let Some(range) = StoredRange::read(&*view, self.group)? else { return Ok(Some(Measured::Gone)) };
                let written = Progress::read(&*view, self.group)?.written;
                // A size that was stored before a restart, or came with a snapshot, lacks its middle.
                let needs_middle =
                    |size: &Size| size.bytes > split_bytes && self.oversized != Some(range.descriptor.generation);
                let must_wait = |size: &Size| self.is_paced && written.wrapping_sub(size.written) >= split_bytes;
                let is_current = |size: &Size| !is_outdated(*size, written, split_bytes) && !needs_middle(size);
                if let Some(size) = range.size.filter(|size| is_current(size) || must_wait(size)) {
                    return Ok(Some(Measured::Unchanged { bytes: size.bytes }));
                }
                let rest = range.descriptor.span.clone();
                self.scan.insert(Scan { range, written, rest, bytes: 0, current: None, boundaries: Vec::new() })
            }
        };
        let until = scan.bytes + STEP_BYTES;
        for row in scan.range.prefix.scan(storage.latest(), &scan.rest, Order::Bulk) {
            let (key, value) = row?;
            scan.add((self.partition)(&key), (key.len() + value.len()) as u64, split_bytes.div_ceil(SAMPLES));
            if scan.bytes >= until {
                scan.rest = scan.rest.after(&key);
                return Ok(None);
            }
        }
        let (bytes, written) = (scan.bytes, scan.written);
        if !storage.set_size(self.group, &scan.range, Size { bytes, written })? {
            return Ok(Some(Measured::Gone));
        }
        let inside = scan.boundaries.drain(..).filter(|(before, key)| *before > 0 && (self.partition)(key) == key);
        let middle = inside.min_by_key(|(before, _)| before.abs_diff(bytes / 2)).map(|(_, key)| key);
        Ok(Some(Measured::Scanned { bytes, generation: scan.range.descriptor.generation, middle }))
    }
}

impl Scan {
    fn add(&mut self, partition: &[u8], row_bytes: u64, sample_bytes: u64) {
        if self.current.as_ref().is_none_or(|(_, current)| current != partition) {
            let previous = self.current.replace((self.bytes, partition.to_vec()));
            if let Some(previous) = previous.filter(|(before, _)| before / sample_bytes != self.bytes / sample_bytes) {
                self.boundaries.extend([previous, (self.bytes, partition.to_vec())]);
            }
        }
        self.bytes += row_bytes;
    }
}

/// Whether the size may have changed by half, or have passed the limit.
fn is_outdated(size: Size, written: u64, split_bytes: u64) -> bool {
    let room = split_bytes.checked_sub(size.bytes).unwrap_or(u64::MAX);
    written.wrapping_sub(size.written) > room.clamp(size.bytes / 8, size.bytes / 2)
}
