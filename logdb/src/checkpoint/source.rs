//! A segment in a checkpoint pass: the segment's live data, and a cursor over the groups in its footer.
//!
//! The footer's list of frames is reduced to a byte total per group and then dropped, so a pass uses memory per group
//! and not per frame.

use crate::checkpoint::{Failed, GROUPS_AT_ONCE, gc};
use crate::index::Span;
use crate::journal::effect::Effect;
use crate::journal::format::{FOOTER_ITEM_BYTES, FooterGroup};
use crate::journal::segment::Segment;
use crate::kv::Reference;
use crate::reader::{Gather, read_footer};
use crate::shared::Shared;
use bytes::Bytes;
use longboat_raft::{GroupId, Index, Run};
use std::sync::Arc;

/// A sealed segment being checkpointed.
#[derive(Debug)]
pub(super) struct Source {
    pub(super) segment: Arc<Segment>,
    /// Whether to archive the segment instead of copying its entries.
    pub(super) keep: bool,
    /// The total bytes of all references to the segment.
    pub(super) referred: u64,
    /// The groups with a frame in the segment, in ascending order. Each group comes with its live bytes at the time
    /// when the footer was read.
    groups: Vec<(GroupId, u64)>,
    summaries: Vec<u8>,
    /// The number of group summaries that `take_summary` has consumed so far, and their total size in bytes.
    taken: usize,
    taken_bytes: usize,
}

/// The live contents of a sealed segment.
#[derive(Debug, Default)]
pub(super) struct Usage {
    /// The groups with uncommitted entries in the segment.
    pub(super) pinned: Vec<GroupId>,
    /// The total size of the frames with uncommitted entries.
    pub(super) pinned_bytes: u64,
    /// The total size of the frames with live entries, and the number of groups that have such frames.
    pub(super) live_bytes: u64,
    pub(super) spans: u64,
}

impl Source {
    /// Reads and verifies the footer: a group that is missed here would be checkpointed with uncommitted entries.
    pub(super) fn open(shared: &Shared, segment: Arc<Segment>) -> Result<(Self, Usage), Failed> {
        let footer = segment.footer_body().map_err(|e| Failed::Fatal(format!("checkpoint: {e}")))?;
        let header = segment.sealed.get().expect("only sealed segments are checkpointed").footer;
        let items = &footer.as_chunks::<FOOTER_ITEM_BYTES>().0[..header.groups as usize];
        let mut groups: Vec<_> = items.iter().map(|item| (FooterGroup::decode(item).group, 0)).collect();
        let (mut usage, mut spans) = (Usage::default(), Vec::new());
        for some in groups.chunks_mut(GROUPS_AT_ONCE) {
            let index = shared.index.read();
            let found = some.iter().map(|(id, _)| index.group(*id));
            spans.extend(found.map(|g| Some((*g?.span(segment.use_number)?, g?.commit))));
            drop(index);
            // A group may have very many frames, so their sizes are added up without the index lock.
            for ((id, bytes), found) in some.iter_mut().zip(spans.drain(..)) {
                let Some((span, commit)) = found else { continue };
                *bytes = span_bytes(&segment, &footer, &span);
                usage.spans += 1;
                usage.live_bytes += *bytes;
                if span.hi > commit {
                    let uncommitted = Span { lo: commit.next().max(span.lo), ..span };
                    usage.pinned_bytes += span_bytes(&segment, &footer, &uncommitted);
                    usage.pinned.push(*id);
                }
            }
        }
        let summaries = footer[header.summaries()].to_vec();
        Ok((Self { segment, keep: false, referred: 0, groups, summaries, taken: 0, taken_bytes: 0 }, usage))
    }

    pub(super) fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.groups.iter().map(|(group, _)| *group)
    }

    /// The memory that this source uses, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&self.groups[..]) + self.summaries.len()
    }

    /// Adds the group's summary to `effects`, if this segment has one, and returns the summary's size. Must be called
    /// for all of [`Source::groups`], in order.
    pub(super) fn take_summary(&mut self, group: GroupId, effects: &mut Vec<Effect>) -> Result<usize, Failed> {
        if self.groups.get(self.taken).is_none_or(|(next, _)| *next != group) {
            return Ok(0);
        }
        let malformed =
            |why| Failed::Fatal(format!("checkpoint: footer of {}: {why}", self.segment.file.path.display()));
        let mut rest = &self.summaries[self.taken_bytes..];
        loop {
            let (effect, is_last) = Effect::take(&mut rest).map_err(malformed)?;
            effects.push(effect);
            if is_last {
                break;
            }
        }
        let bytes = self.summaries.len() - rest.len() - self.taken_bytes;
        self.taken += 1;
        self.taken_bytes += bytes;
        Ok(bytes)
    }

    /// Reads about `bytes` of a span from `next` on. Returns `None` at the span's end, or if the remaining entries must
    /// stay in the segment, because it is to be archived or they are unreadable.
    pub(super) fn read(&self, group: GroupId, span: &Span, next: Index, bytes: usize) -> Option<Vec<Run>> {
        if self.keep || next > span.hi {
            return None;
        }
        let mut part = Gather { group, next, hi: span.hi, bytes_left: bytes.max(1), runs: Vec::new() };
        let read = read_footer(&self.segment, span, &mut part);
        if read.is_err() || part.next == next {
            // Leave the unreadable entries in the segment instead of failing the pass, so that other groups are
            // unaffected. Whoever reads these entries later gets the error.
            tracing::warn!(%group, from = %next, error = ?read.err(), "checkpoint cannot read log entries; archiving their segment");
            return None;
        }
        Some(part.runs)
    }

    /// Returns a reference to `span`, which belongs to the group whose summary was taken last. The reference may
    /// overstate its size, which is safe: see [`Reference::starting_at`].
    pub(super) fn refer(&mut self, span: &Span) -> Reference {
        let bytes = self.groups[..self.taken].last().map_or(0, |(_, bytes)| *bytes).max(1);
        self.referred += bytes;
        Reference { use_number: span.segment, last: span.hi, at: span.at, count: span.count, bytes }
    }
}

/// About how many bytes of the segment this span's entries take. Counts entire frames, as the footer lists them.
fn span_bytes(segment: &Segment, footer: &Bytes, span: &Span) -> u64 {
    let (mut bytes, mut after) = (0, None);
    for frame in gc::items(segment, footer, span.at, span.count).rev() {
        if frame.first <= span.hi && after.is_none_or(|next| span.lo < next) {
            bytes += u64::from(frame.length);
        }
        after = Some(frame.first);
    }
    bytes.max(1)
}
