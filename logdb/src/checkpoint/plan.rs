//! Chooses the segments of a checkpoint pass, and reports the groups whose uncommitted entries pin them.
//!
//! A pass costs a flush and a row for each of its groups, however many segments it has. A pass that starts late
//! therefore processes the whole backlog of segments, and reports together all groups that have uncommitted entries in
//! those segments.
//!
//! Invariant: the chosen segments are the journal's oldest, and none of them holds an uncommitted entry.

use crate::checkpoint::archive::is_sparse;
use crate::checkpoint::source::Source;
use crate::checkpoint::{Failed, GROUPS_AT_ONCE, is_behind};
use crate::journal::segment::Segment;
use crate::shared::{Pins, Shared};
use crate::space::Urgency;
use longboat_raft::GroupId;
use std::collections::VecDeque;
use std::sync::Arc;

/// The most extra segments that a pass processes when checkpoints have fallen behind. The merge visits every segment
/// once per group.
const BACKLOG_SEGMENTS_MAX: usize = 1024;
/// A pass chooses no more segments once its footers use this many bytes of memory. That is enough for 800,000 groups.
const FOOTER_BYTES_MAX: usize = 64 << 20;

/// The state of a pass while it chooses its segments.
#[derive(Debug)]
pub(super) struct Plan {
    urgency: Urgency,
    /// The segments that are still to be looked at, oldest first.
    wanted: VecDeque<Arc<Segment>>,
    chosen: Vec<Source>,
    footer_bytes: usize,
    /// The bytes of entries that this pass may still copy into rows, given the free disk space.
    allowance: u64,
}

impl Plan {
    pub(super) fn new(shared: &Shared, urgency: Urgency) -> Self {
        let allowance = match urgency {
            Urgency::Normal => u64::MAX,
            _ => shared.allowance().unwrap_or(0),
        };
        // On a nearly full disk, ignore the backlog and keep the pass small: each pass frees the space that the next
        // pass needs.
        let backlog = if urgency == Urgency::LowSpace { 0 } else { backlog(shared).min(BACKLOG_SEGMENTS_MAX) };
        let wanted = sealed(shared).into_iter().take(shared.checkpoint_segments.saturating_add(backlog)).collect();
        Self { urgency, wanted, chosen: Vec::new(), footer_bytes: 0, allowance }
    }

    /// Reads about `budget` bytes of footers. When finished, returns the chosen segments, which end before the first
    /// segment that has uncommitted entries.
    pub(super) fn step(&mut self, shared: &Shared, budget: usize) -> Result<Option<Vec<Source>>, Failed> {
        let mut used = 0;
        while self.footer_bytes < FOOTER_BYTES_MAX
            && let Some(segment) = self.wanted.pop_front()
        {
            let (mut source, usage) = Source::open(shared, segment)?;
            if self.chosen.is_empty() {
                self.report(shared, &source.segment, &usage.pinned);
            }
            if !usage.pinned.is_empty() {
                break;
            }
            let large_spans = usage.spans > 0 && usage.live_bytes / usage.spans >= shared.archive_span_bytes_min;
            source.keep = (large_spans && !is_sparse(usage.live_bytes, &source.segment))
                || !shared.row_garbage.may_copy(usage.live_bytes, source.segment.file.capacity, self.allowance);
            self.allowance -= if source.keep { 0 } else { usage.live_bytes };
            self.footer_bytes += source.memory_bytes();
            used += source.segment.sealed.get().map_or(0, |sealed| sealed.footer.length as usize);
            self.chosen.push(source);
            if used >= budget && !self.wanted.is_empty() {
                return Ok(None);
            }
        }
        Ok(Some(std::mem::take(&mut self.chosen)))
    }

    /// Reports to the host the groups that pin the oldest segment with uncommitted entries, so that the host rewrites
    /// those entries. Normally, also reports the groups that pin the other wanted segments. With many groups, the
    /// rewritten log tails are then durable before the pass has read the later footers.
    fn report(&self, shared: &Shared, oldest: &Segment, pinned: &[GroupId]) {
        let mut unreported = Vec::new();
        if is_behind(shared) && self.urgency != Urgency::LowSpace {
            // The entries of the last sealed segment are too recent to tell whether they will commit.
            let newest = sealed(shared).last().map_or(0, |s| s.use_number);
            if let Some(last) = self.wanted.iter().rfind(|s| s.use_number < newest) {
                unreported = pinning(shared, last.use_number);
            }
            unreported.extend(pinned);
            unreported.sort_unstable();
            unreported.dedup();
        } else if !pinned.is_empty() && is_early_rewrite_useful(shared) {
            unreported.extend(pinned);
        }
        let (groups, segment) = (pinned.to_vec(), oldest.use_number);
        *shared.pins.lock() = Pins { unreported, groups, segment, ..Pins::default() };
    }
}

/// The sealed segments, oldest first.
fn sealed(shared: &Shared) -> Vec<Arc<Segment>> {
    shared.index.read().segments.iter().filter(|s| s.sealed.get().is_some()).cloned().collect()
}

/// The number of segments that were begun after a checkpoint became due.
fn backlog(shared: &Shared) -> usize {
    let mut bytes = 0;
    let index = shared.index.read();
    let mut late = index.segments.iter().skip_while(|segment| {
        bytes += segment.file.capacity;
        bytes <= shared.journal_bytes_max / 2
    });
    late.next();
    late.count()
}

/// The groups with uncommitted entries in the segments up to `through`. The result may miss groups if the groups' slots
/// in the index are renumbered during the scan.
fn pinning(shared: &Shared, through: u64) -> Vec<GroupId> {
    let mut pinning = Vec::new();
    for chunk in 0.. {
        let index = shared.index.read();
        let Some(groups) = index.groups.chunks(GROUPS_AT_ONCE).nth(chunk) else { break };
        pinning.extend(groups.iter().filter(|g| g.pins_through(through)).map(|g| g.id));
    }
    pinning
}

/// Whether to request a rewrite of the uncommitted log tails for an early checkpoint. The tails must fit on the disk,
/// and the rewrite must free at least twice their size. Otherwise large tails would fill and pin new segments without
/// end.
fn is_early_rewrite_useful(shared: &Shared) -> bool {
    let (mut file_bytes, mut tail_bytes) = (0, 0);
    for segment in sealed(shared) {
        file_bytes += segment.file.capacity;
        tail_bytes += Source::open(shared, segment).map_or(0, |(_, usage)| usage.pinned_bytes);
    }
    tail_bytes <= file_bytes / 2 && shared.pool.fits(tail_bytes)
}
