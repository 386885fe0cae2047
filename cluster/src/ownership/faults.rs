//! Finds the keys that descriptors cover twice, or not at all. Makes no calls.

use longboat_raft::GroupId;
use longboat_rsm::{RangeDescriptor, RangeState};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The most bytes of a key that a message shows.
const SHOWN_BYTES_MAX: usize = 64;

/// A span of a key space that does not have exactly one owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OwnershipFault {
    /// The name of the key space.
    pub space: String,
    /// The first key.
    pub start: Vec<u8>,
    /// The first key after the span, or `None` if it has no end.
    pub end: Option<Vec<u8>>,
    /// Two groups that both own the span. Empty if no group owns the span.
    pub owners: Vec<GroupId>,
}

/// Returns the faults, by key space and key. A retired range owns nothing.
pub fn ownership_faults<'a>(ranges: impl IntoIterator<Item = (GroupId, &'a RangeDescriptor)>) -> Vec<OwnershipFault> {
    let mut ranges = Vec::from_iter(ranges);
    ranges.retain(|(_, range)| range.state != RangeState::Retired);
    ranges.retain(|(_, range)| range.end.as_ref().is_none_or(|end| *end > range.start));
    ranges.sort_by_key(|(group, range)| (&range.space, &range.start, range.generation, *group));
    let mut faults = Vec::new();
    for ranges in ranges.chunk_by(|one, other| one.1.space == other.1.space) {
        let mut add = |start: &[u8], end: Option<&[u8]>, owners| {
            let (space, start, end) = (ranges[0].1.space.clone(), start.to_vec(), end.map(<[u8]>::to_vec));
            faults.push(OwnershipFault { space, start, end, owners });
        };
        // The end of the keys that have an owner so far, and the group that reaches it.
        let (mut covered, mut furthest) = (Some(&[][..]), GroupId::ZERO);
        for &(group, range) in ranges {
            let (start, end) = (&range.start[..], range.end.as_deref());
            match covered {
                Some(covered) if covered < start => add(covered, Some(start), Vec::new()),
                Some(covered) if covered == start => {}
                _ => add(start, covered.into_iter().chain(end).min(), vec![furthest, group]),
            }
            if covered.is_some_and(|covered| end.is_none_or(|end| end > covered)) {
                (covered, furthest) = (end, group);
            }
        }
        covered.into_iter().for_each(|covered| add(covered, None, Vec::new()));
    }
    faults
}

/// The spans without an owner. A key space that has only retired ranges counts as one gap.
pub(crate) fn gaps<'a>(ranges: impl Iterator<Item = (GroupId, &'a RangeDescriptor)> + Clone) -> Vec<OwnershipFault> {
    let mut gaps = ownership_faults(ranges.clone());
    gaps.retain(|fault| fault.owners.is_empty());
    let mut has_owner = BTreeMap::<_, bool>::new();
    ranges.for_each(|(_, range)| *has_owner.entry(&range.space).or_default() |= range.state != RangeState::Retired);
    gaps.extend(has_owner.into_iter().filter(|(_, has)| !has).map(|(space, _)| OwnershipFault::whole_gap(space)));
    gaps
}

impl OwnershipFault {
    /// The fault of a key space in which no range owns keys.
    pub(crate) fn whole_gap(space: &str) -> Self {
        Self { space: space.to_owned(), start: Vec::new(), end: None, owners: Vec::new() }
    }
}

impl fmt::Display for OwnershipFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = |key: &[u8]| {
            let (shown, rest) = key.split_at(key.len().min(SHOWN_BYTES_MAX));
            format!("\"{}{}\"", shown.escape_ascii(), if rest.is_empty() { "" } else { "…" })
        };
        match self.owners[..] {
            [one, other] => write!(f, "groups {one} and {other} both own")?,
            _ => f.write_str("no group owns")?,
        }
        let (start, end) = (shown(&self.start), self.end.as_deref().map(shown).unwrap_or_default());
        write!(f, " the keys {start}..{end} of {:?}", self.space)
    }
}
