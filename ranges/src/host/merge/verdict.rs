//! The check of key ownership: decides what becomes of the ranges that are not serving, from a consistent snapshot of
//! all descriptors. This module makes no calls.
//!
//! Invariants: a range announces its claim before it looks for rival claims, and serves only once its rivals have
//! withdrawn their claims. A retired range revives only while another range is checking.

use crate::model::descriptor::{CHECKED_TENURE, Descriptor, Merge, State};
use crate::model::message::Target;
use crate::model::span::Span;
use crate::model::step::Verdict;
use longboat::GroupId;
use std::collections::{BTreeMap, BTreeSet};

struct Member<'a> {
    group: GroupId,
    range: &'a Descriptor,
    /// The positions of the members whose spans or reservations overlap this member's.
    rivals: Vec<usize>,
    /// The range was merged, and the checking range before it has reverted to a state from before the merge.
    follows_older: bool,
}

impl Member<'_> {
    /// If two ranges have equal tenure, the range with the later first key wins. A range starts after each of its
    /// ancestors, and has the newer rows.
    fn rank(&self, key: &[u8]) -> (u64, &[u8], GroupId) {
        (self.range.tenure_of(key), self.range.span.start(), self.group)
    }
}

/// The members, ordered by their first key.
struct View<'a>(Vec<Member<'a>>);

/// The verdicts for the ranges that need not wait, at the wall-clock time `unix_micros`. This function never seals a
/// retired range, because sealing needs no view of all ranges.
pub(super) fn verdicts(ranges: &BTreeMap<GroupId, Descriptor>, unix_micros: u64) -> Vec<(GroupId, Verdict)> {
    let view = View::of(ranges);
    // A stale replica of any range may claim keys whose owner was lost, so the view may not show the tenure to exceed.
    // So the new tenure is derived from the wall clock. It then also exceeds that of a lost range that only a backup
    // still has, since merges raise a tenure more slowly than the clock advances.
    let tenure = ranges.values().map(Descriptor::highest_tenure).fold(CHECKED_TENURE + unix_micros, u64::max);
    // Only the check of the left neighbour can revive these ranges. A frozen range may be about to retire.
    let undecided = view.0.iter().filter(|own| own.follows_older || matches!(own.range.state(), State::Frozen(_)));
    let undecided = BTreeSet::from_iter(undecided.map(|own| own.range.span.start()));
    let has_revivals = view.0.iter().any(|own| view.can_revive(own));
    let verdict = |own: &Member<'_>| match own.range.state() {
        State::Checking => {
            let must_wait = own.range.span.end().is_some_and(|end| undecided.contains(end));
            view.of_checking(own, (!must_wait).then_some(Verdict::ResumeAbove(tenure)), has_revivals)
        }
        State::Frozen(merge) if !ranges.contains_key(&merge.target) => Some(view.without_target(own, merge)),
        _ if view.can_revive(own) => Some(Verdict::Revive),
        State::Retired if own.follows_older => Some(Verdict::Yield(own.range.span.start().to_vec())),
        _ => None,
    };
    view.0.iter().filter_map(|own| Some((own.group, verdict(own)?))).collect()
}

impl<'a> View<'a> {
    fn of(ranges: &'a BTreeMap<GroupId, Descriptor>) -> Self {
        let checking = ranges.values().filter(|range| *range.state() == State::Checking);
        let ends = BTreeSet::from_iter(checking.filter_map(|range| Some((range.span.end()?, range.generation))));
        let mut members = Vec::from_iter(ranges.iter().map(|(&group, range)| {
            let start = range.span.start();
            let is_later = ends.range((start, 0)..=(start, range.generation)).next().is_some();
            let follows_older = is_later && *range.state() == State::Retired;
            Member { group, range, rivals: Vec::new(), follows_older }
        }));
        members.sort_by_key(|member| member.range.span.start());
        for left in 0..members.len() {
            let range = members[left].range;
            let reach =
                if let State::Reserved(merge) = range.state() { merge.source_span.end() } else { range.span.end() };
            for right in left + 1..members.len() {
                if reach.is_some_and(|end| end <= members[right].range.span.start()) {
                    break;
                }
                members[left].rivals.push(right);
                members[right].rivals.push(left);
            }
        }
        Self(members)
    }

    fn rivals(&self, own: &Member<'_>) -> impl Iterator<Item = &Member<'a>> {
        own.rivals.iter().map(|at| &self.0[*at])
    }

    fn of_checking(&self, own: &Member<'_>, resume: Option<Verdict>, has_revivals: bool) -> Option<Verdict> {
        if self.is_in_merge(own) {
            return None;
        }
        if let Some(key) = self.first_lost(own) {
            // A rival that loses an earlier key also gives up this key. A range that revives may make the rival lose
            // such a key.
            let keeps_it = |winner: &Member<'_>| {
                *winner.range.state() != State::Checking
                    || !(has_revivals || self.is_in_merge(winner) || self.first_lost(winner).is_some_and(|it| it < key))
            };
            return self.winners(own, key).any(keeps_it).then(|| Verdict::Yield(key.to_vec()));
        }
        let is_contested =
            self.rivals(own).any(|other| *other.range.state() == State::Checking || self.can_revive(other));
        resume.filter(|_| !is_contested)
    }

    /// Whether a Commit or a Thaw may be on its way for some keys of `own`.
    fn is_in_merge(&self, own: &Member<'_>) -> bool {
        let overlaps = |other: &Span| !own.range.span.intersection(other).is_empty();
        self.rivals(own).any(|other| match other.range.state() {
            State::Reserved(merge) => overlaps(&merge.source_span),
            State::Frozen(_) => overlaps(&other.range.span),
            _ => false,
        })
    }

    fn first_lost<'v>(&'v self, own: &Member<'v>) -> Option<&'v [u8]> {
        // Ranks change only at these keys.
        let mut edges = Vec::new();
        for range in self.rivals(own).map(|other| other.range).chain([own.range]) {
            edges.push(range.span.start());
            edges.extend(range.standing.annex.as_ref().map(|(start, _)| &start[..]));
        }
        edges.into_iter().filter(|key| own.range.span.contains(key) && self.loses(own, key)).min()
    }

    /// A target that is lost may have committed the merge, and served newer rows. But if another range serves the
    /// target's keys, the target had forgotten the merge.
    fn without_target(&self, own: &Member<'_>, merge: &Merge) -> Verdict {
        let before = Target::Before(Some(own.range.span.start().to_vec()));
        let succeeds = |other: &Member<'_>| {
            let (range, state) = (other.range, other.range.state());
            // A range that has absorbed the target has a generation higher than the target's generation after Reserve
            // and the decision, whether or not that range serves now.
            let is_later = state.claims() && range.generation > merge.target_version.generation + 2;
            (is_later || state.published().serves()) && before.is_in(&range.span)
        };
        if self.0.iter().any(succeeds) { Verdict::Doubt } else { Verdict::Retire }
    }

    fn can_revive(&self, own: &Member<'_>) -> bool {
        let start = own.range.span.start();
        let freezes =
            |other: &Member<'_>| matches!(other.range.state(), State::Frozen(_)) && other.range.span.contains(start);
        let is_retired = matches!(own.range.state(), State::Retired | State::Superseded);
        is_retired && self.is_missed(own) && !self.rivals(own).any(freezes) && !self.loses(own, start)
    }

    /// Whether another range shows a state from before this range retired. The mere absence of the keys' owner does not
    /// count, because a backup may have newer rows.
    fn is_missed(&self, own: &Member<'_>) -> bool {
        let is_outranked = |other: &Member<'_>| {
            let shared = own.range.span.intersection(&other.range.span);
            !shared.is_empty() && own.rank(shared.start()) > other.rank(shared.start())
        };
        own.follows_older || self.rivals(own).filter(|other| *other.range.state() == State::Checking).any(is_outranked)
    }

    fn loses(&self, own: &Member<'_>, key: &[u8]) -> bool {
        self.winners(own, key).next().is_some()
    }

    /// The ranges to which `own` loses `key`.
    fn winners(&self, own: &Member<'_>, key: &[u8]) -> impl Iterator<Item = &Member<'a>> {
        self.rivals(own).filter(move |other| other.range.span.contains(key)).filter(move |other| {
            match other.range.state() {
                State::Checking => other.rank(key) > own.rank(key),
                state => state.published().serves(),
            }
        })
    }
}
