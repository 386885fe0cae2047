//! Reads entries from any thread: from journal segments, key-value rows or archived segments.
//!
//! Locations are looked up under the index lock and read without it. The data was durable at lookup, its checksums are
//! verified, and its file is not recycled during the read.

use crate::checkpoint::reclaim::Reclaimer;
use crate::index::{Location, Span};
use crate::journal::format::{FOOTER_HEADER_BYTES, FOOTER_ITEM_BYTES, FrameAt};
use crate::journal::frame::{self, Frame, FrameFault};
use crate::journal::segment::Segment;
use crate::kv::{Reference, Table, log_key, take_log_key, take_log_row};
use crate::shared::Shared;
use crate::{KeptLog, LogReader, ReadError, Reclaim, missing};
use longboat_raft::{GroupId, Index, ReplicaId, Run};
use std::path::PathBuf;
use std::sync::Arc;

/// The number of items that are read at once from a footer's frame list.
const LIST_ITEMS: u32 = 256;

/// The [`LogReader`] of a [`crate::SharedLog`].
#[derive(Clone, Debug)]
pub(crate) struct SharedReader {
    pub(crate) shared: Arc<Shared>,
}

impl LogReader for SharedReader {
    fn entries(&self, group: GroupId, lo: Index, hi: Index, bytes_max: usize) -> Result<Vec<Run>, ReadError> {
        let mut out = Gather { group, next: lo, hi, bytes_left: bytes_max, runs: Vec::new() };
        let mut cuts = None;
        loop {
            let place = {
                let index = self.shared.index.read();
                let cuts_now = index.group(group).map(|g| g.cuts);
                // Entries read before a truncation must not be combined with entries read after it.
                let stale = cuts.replace(cuts_now).is_some_and(|before| before != cuts_now);
                match index.locate(group, out.next, hi) {
                    _ if stale && !out.runs.is_empty() => break,
                    Err(_) if !out.runs.is_empty() => break,
                    place => place?,
                }
            };
            let read = match place {
                Location::Kv(to) => match self.checkpointed(&mut out, to) {
                    Err(ReadError::Unavailable) => self.check_missing_row(&out),
                    other => other,
                },
                Location::Frames { segment, frames, hi } => read_frames(&segment, &frames, None, hi, &mut out),
                Location::Footer { segment, span } => read_footer(&segment, &span, &mut out),
            };
            match read {
                Err(_) if !out.runs.is_empty() => break,
                read => read?,
            }
            if out.is_full() {
                break;
            }
        }
        Ok(out.runs)
    }

    fn kept(&self, group: GroupId) -> Option<KeptLog> {
        let index = self.shared.index.read();
        let of = index.group(group).filter(|of| !of.removed)?;
        Some(KeptLog { replica: of.replica, start: of.start, last: of.last, commit: of.commit })
    }

    fn forget(&self, group: GroupId, replica: ReplicaId) {
        self.shared.index.write().forget(group, replica);
    }

    fn reclaim(&self) -> Option<Box<dyn Reclaim>> {
        Some(Box::new(Reclaimer::new(Arc::clone(&self.shared))))
    }

    fn missing_file(&self) -> Option<PathBuf> {
        let shared = &self.shared;
        missing::find(&*shared.disk, 0, || shared.segment_paths()).or_else(|| shared.kv.missing_file())
    }
}

impl SharedReader {
    /// Reads rows of the key-value store, starting at the next entry. Returns `Unavailable` if that entry's row is
    /// missing.
    fn checkpointed(&self, out: &mut Gather, to: Index) -> Result<(), ReadError> {
        let kv = &self.shared.kv;
        let mut missed = None;
        while !out.is_full() && out.next <= to {
            let row = kv.at_or_before(Table::Log, &log_key(out.group, out.next))?;
            let Some((key, value)) = row else { return Err(ReadError::Unavailable) };
            let Some((_, first)) = take_log_key(&key).filter(|(g, _)| *g == out.group) else {
                return Err(ReadError::Unavailable);
            };
            let before = out.next;
            if let Some(Reference { use_number, last, at, count, .. }) = Reference::decode(&value) {
                if last < out.next {
                    return Err(ReadError::Unavailable);
                }
                let Some(segment) = self.shared.archive.segment(use_number) else {
                    // The segment was freed after the reference was read. References are deleted before their segment,
                    // so a retry will not find this reference again.
                    if missed.replace(use_number) == Some(use_number) {
                        return Err(ReadError::Unavailable);
                    }
                    continue;
                };
                let span = Span { segment: use_number, lo: first, hi: last.min(to), at, count };
                read_footer(&segment, &span, out)?;
                if out.next == before {
                    return Err(ReadError::Unavailable);
                }
                continue;
            }
            for run in take_log_row(value)? {
                out.take(&run, to);
            }
            if out.next == before {
                return Err(ReadError::Unavailable);
            }
        }
        Ok(())
    }

    /// Fails if the next entry's missing row should exist. A row that was compacted during the read is not an error.
    fn check_missing_row(&self, out: &Gather) -> Result<(), ReadError> {
        let index = self.shared.index.read();
        let checkpointed = |g: &crate::index::Group| g.start < out.next && out.next <= g.checkpointed;
        if index.group(out.group).is_some_and(checkpointed) {
            return Err(ReadError::Damaged(format!(
                "the row of group {} with entry {} is missing",
                out.group, out.next
            )));
        }
        Ok(())
    }
}

/// The entries read so far: contiguous runs that end just before `next`.
#[derive(Debug)]
pub(crate) struct Gather {
    pub(crate) group: GroupId,
    pub(crate) next: Index,
    pub(crate) hi: Index,
    pub(crate) bytes_left: usize,
    pub(crate) runs: Vec<Run>,
}

impl Gather {
    fn is_full(&self) -> bool {
        self.next > self.hi || (self.bytes_left == 0 && !self.runs.is_empty())
    }

    /// Adds the run's entries from `next` through `to`.
    fn take(&mut self, run: &Run, to: Index) {
        let to = to.min(run.last()).min(self.hi);
        if self.is_full() || run.first() > self.next || to < self.next {
            return;
        }
        let to = self.last_that_fits(run, to);
        let part = run.slice(self.next..=to);
        self.bytes_left = self.bytes_left.saturating_sub(part.encoded_len());
        self.next = to.next();
        self.runs.push(part);
    }

    /// Returns the last entry that fits in the remaining bytes. If nothing was read yet, the next entry always fits.
    fn last_that_fits(&mut self, run: &Run, to: Index) -> Index {
        if run.encoded_len() <= self.bytes_left {
            return to;
        }
        let mut bytes = 0;
        let mut last = None;
        for entry in run.entries().skip((self.next.0 - run.first().0) as usize) {
            bytes += entry.payload.len() + longboat_raft::run::DESCRIPTOR_BYTES;
            if entry.index > to || (last.is_some() && bytes > self.bytes_left) {
                break;
            }
            last = Some(entry.index);
        }
        self.bytes_left = 0;
        last.expect("the next entry is in this run")
    }
}

/// Reads frames in ascending order. A frame's entries are valid only before the first index of the next frame, which
/// overwrites any later ones. For the last frame, `after` is that index.
fn read_frames(
    segment: &Segment,
    frames: &[FrameAt],
    after: Option<Index>,
    hi: Index,
    out: &mut Gather,
) -> Result<(), ReadError> {
    let ends = frames[1..].iter().map(|f| f.first.prev()).chain([after.map_or(hi, Index::prev)]);
    for (at, end) in frames.iter().zip(ends) {
        if out.is_full() || out.next > hi {
            break;
        }
        if end < out.next {
            continue;
        }
        let before = out.next;
        for run in read_frame(segment, out.group, *at)? {
            out.take(&run, end.min(hi));
        }
        if out.next == before {
            let why = format!("group {}: entry {before} is missing from its indexed frame", out.group);
            return Err(ReadError::Damaged(why));
        }
    }
    Ok(())
}

/// Reads the runs of one frame, and verifies all their checksums.
pub(crate) fn read_frame(segment: &Segment, group: GroupId, at: FrameAt) -> Result<Vec<Run>, ReadError> {
    let path = segment.file.path.display();
    let fault = |e: FrameFault| match e {
        FrameFault::Corrupt(why) => ReadError::Damaged(format!("{path}: {why}")),
        FrameFault::Unsupported(why) => ReadError::Failed(format!("{path}: {why}")),
    };
    let bytes = segment.read(u64::from(at.offset), at.length as usize)?;
    let frame = Frame::decode(&bytes, segment.seed_at(u64::from(at.offset))).map_err(fault)?;
    if frame.group != group {
        let why = format!("{path}: found a frame of group {}, expected group {group}", frame.group);
        return Err(ReadError::Damaged(why));
    }
    Ok(frame::runs(&frame, &bytes).map_err(fault)?.into_vec())
}

/// Items `from..to` of a sealed segment's list of frames.
fn footer_list(segment: &Segment, from: u32, to: u32) -> Result<Vec<FrameAt>, ReadError> {
    let sealed = segment.sealed.get().expect("only asked of sealed segments");
    let list = sealed.offset + (FOOTER_HEADER_BYTES + sealed.footer.groups as usize * FOOTER_ITEM_BYTES) as u64;
    let bytes =
        segment.read(list + u64::from(from) * FOOTER_ITEM_BYTES as u64, (to - from) as usize * FOOTER_ITEM_BYTES)?;
    Ok(bytes.as_chunks().0.iter().map(FrameAt::decode).collect())
}

/// Reads the next entries from this span, up to the span's end.
pub(crate) fn read_footer(segment: &Segment, span: &Span, out: &mut Gather) -> Result<(), ReadError> {
    segment.check_list()?;
    // Binary search for the last frame that starts at or before the next entry to read.
    let (mut from, mut to) = (span.at, span.at + span.count);
    while to - from > 1 {
        let middle = from + (to - from) / 2;
        let at = footer_list(segment, middle, middle + 1)?[0];
        if at.first <= out.next { from = middle } else { to = middle }
    }
    let end = span.at + span.count;
    while from < end && !out.is_full() && out.next <= span.hi {
        let to = (from + LIST_ITEMS).min(end);
        let list = footer_list(segment, from, (to + 1).min(end))?;
        let count = (to - from) as usize;
        let after = list.get(count).map(|f| f.first);
        read_frames(segment, &list[..count], after, span.hi, out)?;
        from = to;
    }
    Ok(())
}
