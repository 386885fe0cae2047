//! The effect of a frame on its group, and the per-group summaries of effects in a segment's footer.
//!
//! A checkpoint needs the effects of a segment's frames but not their payloads, so it can read the footer alone.
//!
//! Invariant: when consecutive effects are joined into one, applying the result equals applying the original effects in
//! order.
//!
//! Layout in a footer, little-endian: flags (4: truncation 1, compaction 2, last of its group 4), span count (4),
//! metadata record length (4), zero (4), term (8), vote (8), commit (8); if flagged, the truncation index (8) and the
//! compaction point (16); the metadata record, padded to 8; then per span the term, first index and last index (8
//! each).

use crate::codec::{Malformed, put_record, whole_record};
use crate::index::Change;
use crate::journal::arena::{Arena, Chain, Unpacked};
use crate::journal::frame::Frame;
use crate::{Record, Update};
use bytes::Buf;
use longboat_raft::{HardState, Index, LogPos, ReplicaId, Run, Term};
use smallvec::SmallVec;

/// The size of an encoded effect's fixed part. It is no larger than the fixed part of a frame.
const FIXED_BYTES: usize = 40;
/// The encoded size of a `TermSpan`, in bytes.
pub(crate) const SPAN_BYTES: usize = 24;
const CUT: u32 = 1;
const COMPACT: u32 = 2;
const LAST: u32 = 4;

/// Consecutive entries of one term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TermSpan {
    pub(crate) term: Term,
    pub(crate) first: Index,
    pub(crate) last: Index,
}

/// The effect of one or more frames. Applied in the same order as an [`Update`]: record, truncation, entries,
/// compaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Effect {
    pub(crate) hard_state: HardState,
    pub(crate) cut_tail: Option<Index>,
    pub(crate) compact_to: Option<LogPos>,
    /// The metadata record. Boxed, because few effects have one.
    pub(crate) record: Option<Box<Record>>,
    /// The appended entries, as contiguous spans. Adjacent spans have different terms.
    pub(crate) spans: SmallVec<TermSpan, 1>,
}

impl Effect {
    /// Whether the next effect can be merged into this one. Metadata records and truncations prevent that: they would
    /// apply to a different state, and a frame with a record may be ignored as a whole.
    ///
    /// Appends may be reordered before a compaction, which only removes a prefix of the entries that already existed.
    /// The furthest of several compactions subsumes the others.
    fn takes(&self, record: bool, cut: bool) -> bool {
        !(self.record.is_some() || record || cut)
    }

    /// Merges the next effect into this one. [`Effect::takes`] must have returned true for the next effect.
    fn join(&mut self, hard_state: HardState, spans: impl Iterator<Item = TermSpan>, compact_to: Option<LogPos>) {
        self.hard_state = hard_state;
        spans.for_each(|span| append(&mut self.spans, span));
        if let Some(to) = compact_to
            && self.compact_to.is_none_or(|before| before.index < to.index)
        {
            self.compact_to = Some(to);
        }
    }

    /// The part of the effect's encoded length that grows when another effect is joined to it.
    fn joinable_len(&self) -> usize {
        self.spans.len() * SPAN_BYTES + if self.compact_to.is_some() { 16 } else { 0 }
    }

    /// The effect's size in a footer, in bytes.
    pub(crate) fn encoded_len(&self) -> usize {
        let mut len = FIXED_BYTES + self.joinable_len();
        len += if self.cut_tail.is_some() { 8 } else { 0 };
        if let Some(record) = &self.record {
            let mut bytes = Vec::new();
            put_record(&mut bytes, record);
            len += bytes.len().next_multiple_of(8);
        }
        len
    }

    fn encode(&self, is_last: bool, out: &mut Vec<u8>) {
        let flags = [(self.cut_tail.is_some(), CUT), (self.compact_to.is_some(), COMPACT), (is_last, LAST)];
        let flags = flags.iter().map(|(set, flag)| if *set { *flag } else { 0 }).sum::<u32>();
        let at = out.len();
        out.extend_from_slice(&flags.to_le_bytes());
        out.extend_from_slice(&(self.spans.len() as u32).to_le_bytes());
        out.extend_from_slice(&[0; 8]);
        let HardState { term, vote, commit } = self.hard_state;
        for word in [term.0, vote.0, commit.0] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        let compact = self.compact_to.map(|to| [to.term.0, to.index.0]);
        for word in self.cut_tail.map(|from| from.0).into_iter().chain(compact.into_iter().flatten()) {
            out.extend_from_slice(&word.to_le_bytes());
        }
        if let Some(record) = &self.record {
            let from = out.len();
            put_record(out, record);
            let len = out.len() - from;
            out[at + 8..at + 12].copy_from_slice(&(len as u32).to_le_bytes());
            out.resize(from + len.next_multiple_of(8), 0);
        }
        for span in &self.spans {
            for word in [span.term.0, span.first.0, span.last.0] {
                out.extend_from_slice(&word.to_le_bytes());
            }
        }
    }

    /// Decodes the next effect of a verified footer, and whether it is the last of its group.
    ///
    /// # Errors
    /// The encoding is invalid or unsupported.
    pub(crate) fn take(input: &mut &[u8]) -> Result<(Self, bool), Malformed> {
        let (flags, spans) = (input.try_get_u32_le()?, input.try_get_u32_le()? as usize);
        let record_len = input.try_get_u64_le()? as u32 as usize;
        if flags & !(CUT | COMPACT | LAST) != 0 {
            return Err(Malformed("footer: unknown flags"));
        }
        let hard_state = HardState {
            term: Term(input.try_get_u64_le()?),
            vote: ReplicaId(input.try_get_u64_le()?),
            commit: Index(input.try_get_u64_le()?),
        };
        let cut_tail = if flags & CUT != 0 { Some(Index(input.try_get_u64_le()?)) } else { None };
        let compact_to = match flags & COMPACT {
            0 => None,
            _ => Some(LogPos::new(Term(input.try_get_u64_le()?), Index(input.try_get_u64_le()?))),
        };
        let padded = record_len.next_multiple_of(8);
        if input.len() < padded || spans > (input.len() - padded) / SPAN_BYTES {
            return Err(Malformed("footer: lengths exceed its size"));
        }
        let record = match record_len {
            0 => None,
            len => Some(Box::new(whole_record(&input[..len])?)),
        };
        input.advance(padded);
        let mut effect = Self { hard_state, cut_tail, compact_to, record, spans: SmallVec::with_capacity(spans) };
        for _ in 0..spans {
            let (term, first) = (Term(input.get_u64_le()), Index(input.get_u64_le()));
            effect.spans.push(TermSpan { term, first, last: Index(input.get_u64_le()) });
        }
        Ok((effect, flags & LAST != 0))
    }
}

fn span_of(run: &Run) -> TermSpan {
    TermSpan { term: run.term(), first: run.first(), last: run.last() }
}

/// Appends `span` to the earlier spans.
fn append(spans: &mut SmallVec<TermSpan, 1>, span: TermSpan) {
    match spans.last_mut() {
        Some(last) if last.term == span.term => last.last = span.last,
        _ => spans.push(span),
    }
}

fn joined(mut spans: impl Iterator<Item = TermSpan>) -> SmallVec<TermSpan, 1> {
    // There is usually one span.
    let Some(first) = spans.next() else { return SmallVec::new() };
    let mut all = SmallVec::inline([first]);
    spans.for_each(|span| append(&mut all, span));
    all
}

impl From<&Update> for Effect {
    fn from(u: &Update) -> Self {
        let spans = joined(u.runs.iter().map(span_of));
        let (hard_state, cut_tail, compact_to) = (u.hard_state, u.cut_tail, u.compact_to);
        Self { hard_state, cut_tail, compact_to, record: u.record.clone(), spans }
    }
}

impl From<&Frame> for Effect {
    fn from(f: &Frame) -> Self {
        let spans = joined(f.runs.iter().map(|r| TermSpan { term: r.term, first: r.first, last: r.last }));
        let (hard_state, cut_tail, compact_to) = (f.hard_state, f.cut_tail, f.compact_to);
        Self { hard_state, cut_tail, compact_to, record: f.record.clone(), spans }
    }
}

/// The combined effects of one group's frames in a segment.
#[derive(Debug)]
struct Summary {
    /// The group's earlier effects, into which nothing more can be merged. They are encoded in the arena, oldest first.
    closed: Chain,
    last: Open,
}

/// A group's last effect, into which its next effect may be merged. Every group has such an effect, so the usual kinds
/// are stored compactly.
#[derive(Clone, Debug)]
enum Open {
    /// The last effect has a metadata record, so nothing can be merged into it. It is already encoded in the arena.
    None,
    HardState(HardState),
    Append(HardState, TermSpan),
    Other(Box<Effect>),
}

impl Open {
    fn of(effect: Effect) -> Self {
        let is_plain = effect.cut_tail.is_none() && effect.compact_to.is_none() && effect.record.is_none();
        match effect.spans[..] {
            [] if is_plain => Self::HardState(effect.hard_state),
            [span] if is_plain => Self::Append(effect.hard_state, span),
            _ => Self::Other(Box::new(effect)),
        }
    }

    fn into_effect(self) -> Option<Effect> {
        match self {
            Self::None => None,
            Self::HardState(hard_state) => Some(Effect { hard_state, ..Effect::default() }),
            Self::Append(hard_state, span) => Some(Effect { hard_state, spans: [span].into(), ..Effect::default() }),
            Self::Other(effect) => Some(*effect),
        }
    }

    /// The effect's hard state and last span, if an append can be joined to them.
    #[inline]
    fn end(&mut self) -> Option<(&mut HardState, &mut TermSpan)> {
        match self {
            Self::Append(hard_state, span) => Some((hard_state, span)),
            Self::Other(effect) if effect.record.is_none() => Some((&mut effect.hard_state, effect.spans.last_mut()?)),
            _ => None,
        }
    }
}

impl Summary {
    #[cfg(test)]
    fn new(first: Effect) -> Self {
        Self { closed: Chain::default(), last: Open::of(first) }
    }

    /// Adds the effect of the group's next frame. Returns the footer's growth in bytes.
    #[inline(never)]
    fn add(&mut self, next: Effect, arena: &mut Arena) -> usize {
        if let Some(mut last) = std::mem::replace(&mut self.last, Open::None).into_effect() {
            if last.takes(next.record.is_some(), next.cut_tail.is_some()) {
                let before = last.joinable_len();
                last.join(next.hard_state, next.spans.into_iter(), next.compact_to);
                let growth = last.joinable_len() - before;
                self.last = Open::of(last);
                return growth;
            }
            arena.push(&mut self.closed, |out| last.encode(false, out));
        }
        if next.record.is_some() {
            // Nothing can be merged into an effect with a metadata record, and a decoded membership takes most of a
            // kilobyte. So encode the effect now.
            return arena.push(&mut self.closed, |out| next.encode(false, out));
        }
        let bytes = next.encoded_len();
        self.last = Open::of(next);
        bytes
    }

    /// Like [`Summary::add`], for an update that is about to be written.
    #[inline(always)]
    fn add_update(&mut self, next: &Update, arena: &mut Arena) -> usize {
        if let (Some((hard_state, span)), [first, ..], [.., last]) = (self.last.end(), &next.runs[..], &next.runs[..])
            && Change::is_plain(next)
            && first.term() == span.term
            && last.term() == span.term
        {
            // Fast path: an append in the same term.
            (*hard_state, span.last) = (next.hard_state, last.last());
            return 0;
        }
        self.add(Effect::from(next), arena)
    }

    fn encode(&self, closed: &mut Unpacked, out: &mut Vec<u8>) {
        let newest = closed.copy(self.closed, out);
        match self.last.clone().into_effect() {
            Some(last) => last.encode(true, out),
            // Mark the newest encoded effect as the group's last. Its first byte is the low byte of its flags.
            None => out[newest] |= LAST as u8,
        }
    }
}

/// Each group's summary of its frames in the active segment, by the group's slot in the log index. A group without
/// frames in that segment takes four bytes.
#[derive(Debug, Default)]
pub(crate) struct Summaries {
    /// For each slot, its position in `all` plus one; zero for none.
    places: Vec<u32>,
    all: Vec<Summary>,
    closed: Arena,
    bytes: usize,
}

impl Summaries {
    /// Resets for a new segment.
    pub(crate) fn clear(&mut self) {
        self.places.fill(0);
        self.all.clear();
        self.closed.clear();
        self.bytes = 0;
    }

    /// Frees unused capacity.
    pub(crate) fn shrink(&mut self) {
        self.places.shrink_to_fit();
        self.all.shrink_to_fit();
    }

    /// The total size of all summaries in a footer, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Prefetches the group's summary, if it has one.
    pub(crate) fn prefetch(&self, slot: u32) {
        if let Some(at) = self.places.get(slot as usize).and_then(|place| place.checked_sub(1)) {
            longboat_raft::prefetch::prefetch(&self.all[at as usize]);
        }
    }

    fn place(&mut self, slot: u32) -> &mut u32 {
        let slot = slot as usize;
        if slot >= self.places.len() {
            self.places.resize(slot + 1, 0);
        }
        &mut self.places[slot]
    }

    /// Adds the effect of the group's next frame.
    pub(crate) fn add(&mut self, slot: u32, next: Effect) {
        match *self.place(slot) {
            0 => self.begin(slot, next),
            place => self.bytes += self.all[place as usize - 1].add(next, &mut self.closed),
        }
    }

    /// Like [`Summaries::add`], for an update that is about to be written.
    #[inline(always)]
    pub(crate) fn add_update(&mut self, slot: u32, next: &Update) {
        match *self.place(slot) {
            0 => self.begin(slot, Effect::from(next)),
            place => self.bytes += self.all[place as usize - 1].add_update(next, &mut self.closed),
        }
    }

    #[cold]
    #[inline(never)]
    fn begin(&mut self, slot: u32, first: Effect) {
        let mut summary = Summary { closed: Chain::default(), last: Open::None };
        self.bytes += summary.add(first, &mut self.closed);
        self.all.push(summary);
        *self.place(slot) = self.all.len() as u32;
    }

    /// Passes the encoded summaries of these slots to `put`, in order.
    pub(crate) fn encode(&self, slots: impl Iterator<Item = u32>, mut put: impl FnMut(&[u8])) {
        let (mut closed, mut bytes) = (self.closed.open(), Vec::new());
        for slot in slots {
            let place = self.places[slot as usize].checked_sub(1).expect("a listed group has a frame in the segment");
            bytes.clear();
            self.all[place as usize].encode(&mut closed, &mut bytes);
            put(&bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SnapshotRecord;
    use crate::fold::Folded;
    use longboat_raft::{GroupId, SnapshotMeta};

    fn pos(term: u64, index: u64) -> LogPos {
        LogPos::new(Term(term), Index(index))
    }

    fn appends(spans: &[(u64, u64, u64)]) -> Effect {
        let span = |&(term, first, last): &(u64, u64, u64)| TermSpan {
            term: Term(term),
            first: Index(first),
            last: Index(last),
        };
        let hard_state = HardState { commit: Index(spans.last().map_or(0, |s| s.1)), ..HardState::default() };
        Effect { hard_state, spans: joined(spans.iter().map(span)), ..Effect::default() }
    }

    fn taken(mut input: &[u8]) -> Vec<Effect> {
        let mut all = Vec::new();
        loop {
            let (effect, is_last) = Effect::take(&mut input).expect("what was written");
            all.push(effect);
            if is_last {
                assert!(input.is_empty(), "{} bytes left", input.len());
                return all;
            }
        }
    }

    /// The successive effects on one group: appends over several terms, truncations, compactions, a leader's snapshot,
    /// a removal.
    fn life() -> Vec<Effect> {
        let meta = SnapshotMeta { pos: pos(4, 40), ..SnapshotMeta::default() };
        let snapshot = Record::Snapshot(SnapshotRecord { meta, bytes: 1, resets_log: true });
        vec![
            appends(&[(1, 1, 5)]),
            appends(&[(1, 6, 7), (2, 8, 9)]),
            Effect { compact_to: Some(pos(1, 4)), ..Effect::default() },
            Effect { compact_to: Some(pos(2, 9)), ..appends(&[]) },
            appends(&[(2, 10, 12)]),
            Effect { cut_tail: Some(Index(11)), ..appends(&[(3, 11, 11)]) },
            Effect { compact_to: Some(pos(2, 10)), ..appends(&[(3, 12, 13)]) },
            Effect { record: Some(Box::new(snapshot)), ..appends(&[(4, 41, 41)]) },
            appends(&[(4, 42, 50)]),
            Effect { record: Some(Box::new(Record::Removed { replica: ReplicaId(0) })), ..Effect::default() },
            appends(&[]),
        ]
    }

    #[test]
    fn joined_effects_come_to_the_same_as_one_by_one() {
        let life = life();
        // Try every contiguous part of this sequence of effects as the contents of a segment.
        for from in 0..life.len() {
            for to in from + 1..=life.len() {
                let mut folded = Folded::new(GroupId(1));
                for effect in &life[..from] {
                    folded.apply(effect).expect("valid");
                }
                let mut joined = folded.clone();
                let mut summaries = Summaries::default();
                life[from..to].iter().for_each(|effect| summaries.add(7, effect.clone()));
                for effect in &life[from..to] {
                    folded.apply(effect).expect("valid");
                }
                let mut bytes = Vec::new();
                summaries.encode(std::iter::once(7), |part| bytes.extend(part));
                assert_eq!(bytes.len(), summaries.bytes(), "effects {from}..{to}");
                for effect in taken(&bytes) {
                    joined.apply(&effect).unwrap_or_else(|e| panic!("{from}..{to}: {e}"));
                }
                assert_eq!(joined, folded, "effects {from}..{to}");
            }
        }
    }

    #[test]
    fn effects_round_trip_and_report_their_length() {
        for effect in life() {
            let mut bytes = Vec::new();
            Summary::new(effect.clone()).encode(&mut Arena::default().open(), &mut bytes);
            assert_eq!(bytes.len(), effect.encoded_len(), "{effect:?}");
            assert_eq!(taken(&bytes), [effect]);
        }
    }

    #[test]
    fn appends_and_compactions_without_end_take_one_place() {
        let mut arena = Arena::default();
        let mut summary = Summary::new(appends(&[(1, 1, 1)]));
        for n in 2..1000 {
            summary.add(Effect { compact_to: Some(pos(1, n - 1)), ..appends(&[(1, n, n)]) }, &mut arena);
        }
        let mut bytes = Vec::new();
        summary.encode(&mut arena.open(), &mut bytes);
        assert_eq!(bytes.len(), FIXED_BYTES + 16 + SPAN_BYTES);
    }

    #[test]
    fn lengths_that_do_not_fit_are_refused() {
        let mut bytes = Vec::new();
        Summary::new(appends(&[(1, 1, 5)])).encode(&mut Arena::default().open(), &mut bytes);
        for len in 0..bytes.len() {
            assert!(Effect::take(&mut &bytes[..len]).is_err(), "{len} bytes");
        }
        for (at, what) in [(0, 8), (4, 2), (8, 1)] {
            let mut bad = bytes.clone();
            bad[at] = what;
            assert!(Effect::take(&mut &bad[..]).is_err(), "{what} at {at}");
        }
    }
}
