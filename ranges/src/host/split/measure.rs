//! Measures a replica in short steps, and finds the boundary that is nearest to its middle.
//!
//! While writes go on, a replica is scanned again only once it may have doubled, or passed the limit by an eighth. So
//! scans cost a bounded share of the writes. A small replica must also have received a minimum of writes. Once the
//! writes have paused, or after half a minute, a smaller change also justifies a scan. A span deletion is cheap and may
//! change the size by any amount, so the scans that it causes are rate-limited instead.

use crate::host::machine::Space;
use crate::host::store::{Progress, Size, StoredRange};
use crate::model::span::Span;
use crate::model::store::Order;
use longboat::GroupId;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;

/// The bytes that one step reads.
const STEP_BYTES: u64 = 4 << 20;
/// The number of points at which candidate split keys are sampled, per `split_bytes` of rows.
const SAMPLES: u64 = 32;
/// Writes count as paused if the bytes written during a postponement are at most the range's size divided by this
/// number.
const PAUSE_DIVISOR: u64 = 1_024;
/// While writes go on, a small range is scanned only after writes of `split_bytes` divided by this number. Overwrites
/// count as growth, so a small, busy range would otherwise be scanned without a break.
const SMALL_DIVISOR: u64 = 32;
/// The most postponements in a row.
const POSTPONEMENTS_MAX: u32 = 30;

/// [`RangeMachine::partition`](crate::RangeMachine::partition).
pub(crate) type Partition = fn(&[u8]) -> &[u8];

pub(super) enum Measured {
    /// The replica has no state, or its state has been replaced meanwhile.
    Gone,
    /// Too little was written for another scan.
    Unchanged { bytes: u64 },
    /// The range is worth a scan if its writes pause.
    Postponed { bytes: u64, postponement: Postponement },
    /// The range was scanned. `middle` is the best split key, or `None` if all rows are in one partition.
    Scanned { bytes: u64, generation: u64, middle: Option<Vec<u8>> },
}

#[derive(Clone, Copy)]
pub(super) struct Postponement {
    /// [`Progress::written`] when the postponement began.
    written: u64,
    /// The number of consecutive postponements, including this postponement.
    number: u32,
}

/// The state that earlier measurements of a replica have left.
#[derive(Clone, Copy)]
pub(super) struct Earlier {
    /// The generation in which a scan has found the range too large.
    pub(super) oversized: Option<u64>,
    /// The replica's measurements are paused, after a scan or a postponement.
    pub(super) is_paced: bool,
    /// The pause that has just ended, if that pause was a postponement.
    pub(super) postponement: Option<Postponement>,
}

pub(super) struct Measurement {
    space: Arc<Space>,
    group: GroupId,
    partition: Partition,
    earlier: Earlier,
    scan: Option<Scan>,
}

struct Scan {
    range: StoredRange,
    written: u64,
    rest: Span,
    bytes: u64,
    /// The number of bytes before the partition of the last row, and that partition.
    current: Option<(u64, Vec<u8>)>,
    /// The candidate boundaries, in the same form as `current`. The list has both ends of each partition that spans a
    /// sampling point.
    boundaries: Vec<(u64, Vec<u8>)>,
}

impl Measurement {
    pub(super) fn new(space: Arc<Space>, group: GroupId, partition: Partition, earlier: Earlier) -> Self {
        Self { space, group, partition, earlier, scan: None }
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
                let without_scan =
                    |size| self.earlier.without_scan(size, range.descriptor.generation, written, split_bytes);
                if let Some(measured) = range.size.and_then(without_scan) {
                    return Ok(Some(measured));
                }
                let rest = range.descriptor.span.clone();
                self.scan.insert(Scan { range, written, rest, bytes: 0, current: None, boundaries: Vec::new() })
            }
        };
        let (until, rest, prefix) = (scan.bytes + STEP_BYTES, scan.rest.clone(), scan.range.prefix);
        let flow = prefix.visit(storage.latest(), &rest, Order::Bulk, &mut |key, value| {
            scan.add((self.partition)(key), (key.len() + value.len()) as u64, split_bytes.div_ceil(SAMPLES));
            if scan.bytes < until {
                return ControlFlow::Continue(());
            }
            scan.rest = rest.after(key);
            ControlFlow::Break(())
        })?;
        if flow.is_break() {
            return Ok(None);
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

impl Earlier {
    /// Returns `None` if the range needs a scan now.
    fn without_scan(self, size: Size, generation: u64, written: u64, split_bytes: u64) -> Option<Measured> {
        let (bytes, change) = (size.bytes, written.wrapping_sub(size.written));
        if self.is_paced && change >= split_bytes {
            return Some(Measured::Unchanged { bytes });
        }
        // A size that was stored before a restart, or came with a snapshot, does not include the range's middle key.
        if bytes > split_bytes && self.oversized != Some(generation) {
            return None;
        }
        let room = split_bytes.checked_sub(bytes).unwrap_or(u64::MAX);
        if change <= room.clamp(bytes / 8, bytes / 2) {
            return Some(Measured::Unchanged { bytes });
        }
        // Once the range reaches half of the limit, the scan for its split will soon follow.
        let has_doubled = change > bytes.max(split_bytes / SMALL_DIVISOR)
            && (bytes.saturating_add(change) <= split_bytes / 2 || bytes > split_bytes);
        let is_urgent = has_doubled || change > room.saturating_add(split_bytes / 8);
        let has_paused =
            self.postponement.is_some_and(|last| written.wrapping_sub(last.written) <= bytes / PAUSE_DIVISOR);
        let number = self.postponement.map_or(1, |last| last.number + 1);
        let postponed = Measured::Postponed { bytes, postponement: Postponement { written, number } };
        (!is_urgent && !has_paused && number <= POSTPONEMENTS_MAX).then_some(postponed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SPLIT_BYTES: u64 = 256 << 20;

    /// Whether a range of `mib` is scanned after writes of `written_mib`, and whether it is scanned once the writes
    /// have paused.
    fn scans(mib: u64, written_mib: u64) -> [bool; 2] {
        let (size, written) = (Size { bytes: mib << 20, written: 0 }, written_mib << 20);
        [written - (1 << 20), written].map(|postponed_at| {
            let postponement = Some(Postponement { written: postponed_at, number: 1 });
            let earlier = Earlier { oversized: None, is_paced: false, postponement };
            earlier.without_scan(size, 1, written, SPLIT_BYTES).is_none()
        })
    }

    #[test]
    fn writes_that_never_pause_postpone_a_scan_only_so_often() {
        let (size, mut earlier) =
            (Size { bytes: 100 << 20, written: 0 }, Earlier { oversized: None, is_paced: false, postponement: None });
        let postponed = (60..160).map_while(|mib| match earlier.without_scan(size, 1, mib << 20, SPLIT_BYTES)? {
            Measured::Postponed { postponement, .. } => Some(earlier.postponement.replace(postponement)),
            _ => None,
        });
        assert_eq!(postponed.count(), POSTPONEMENTS_MAX as usize);
    }

    #[test]
    fn a_range_is_scanned_under_writes_only_if_it_may_have_doubled_or_is_due_to_split() {
        for (mib, written_mib) in [(0, 9), (32, 33), (100, 189), (144, 145), (255, 34)] {
            assert_eq!(scans(mib, written_mib), [true, true], "{mib} MiB and {written_mib} MiB");
        }
        for (mib, written_mib) in [(0, 1), (1, 8), (32, 17), (100, 101), (144, 144), (250, 32)] {
            assert_eq!(scans(mib, written_mib), [false, true], "{mib} MiB and {written_mib} MiB");
        }
        for (mib, written_mib) in [(32, 16), (144, 72), (250, 31)] {
            assert_eq!(scans(mib, written_mib), [false, false], "{mib} MiB and {written_mib} MiB");
        }
    }
}
