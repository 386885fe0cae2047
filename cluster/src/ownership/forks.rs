//! Decides from the states of two groups whether they descend from one history of a common ancestor. Makes no calls.
//!
//! The later of two splits cannot take the keys of the earlier split. The later split's descendants list the earlier
//! split among their [prior splits](longboat_rsm::lineage::Lineage::prior_splits). If they do not, a restore or a
//! recovery has *forked* the ancestor's history between the two splits. Splits are compared by nonce, so this needs no
//! record of the ancestor, and a reused ID cannot mislead it.

use crate::nonce::is_of_later_life;
use crate::survey::Links;
use longboat_raft::{GroupId, Index};
use longboat_rsm::lineage::{Lineage, PRIOR_SPLITS_MAX};
use std::collections::{BTreeMap, BTreeSet};

/// A group, with the nonce of the split that created it, or zero.
type Ancestor = (GroupId, u32);

/// A split, as one of its descendants knows it.
#[derive(Clone, Copy)]
struct Split<'a> {
    index: Index,
    nonce: u32,
    descendant: GroupId,
    prior: &'a BTreeSet<u32>,
    /// `prior` has all earlier splits of the same group.
    is_complete: bool,
}

impl Split<'_> {
    /// Whether one history has both splits, or `None` if the later split does not remember enough.
    fn agrees_with(&self, other: &Self) -> Option<bool> {
        let (earlier, later) = if self.index < other.index { (self, other) } else { (other, self) };
        let has_both = earlier.nonce == later.nonce || later.prior.contains(&earlier.nonce);
        (has_both || later.is_complete).then_some(has_both)
    }
}

/// The splits from which some groups descend, by ancestor and nonce.
#[derive(Default)]
pub(crate) struct Forks<'a>(BTreeMap<Ancestor, BTreeMap<u32, Split<'a>>>);

impl<'a> Forks<'a> {
    pub(crate) fn add(&mut self, group: GroupId, links: &'a Links) {
        for (ancestor, split) in splits(group, links) {
            let known = self.0.entry(ancestor).or_default().entry(split.nonce).or_insert(split);
            if !known.is_complete {
                *known = split;
            }
        }
    }

    /// Whether one history of `ancestor` is proven to have the splits with these nonces.
    pub(crate) fn are_of_one_history(&self, ancestor: Ancestor, nonces: [u32; 2]) -> bool {
        let [one, other] = nonces.map(|nonce| self.0.get(&ancestor)?.get(&nonce));
        one.zip(other).and_then(|(one, other)| one.agrees_with(other)) == Some(true)
    }

    /// Groups that descend from another history of `ancestor` than `group` does.
    pub(crate) fn rivals(&self, group: GroupId, links: &'a Links, ancestor: GroupId) -> Vec<GroupId> {
        let Some((ancestor, own)) = splits(group, links).find(|((id, _), _)| *id == ancestor) else {
            return Vec::new();
        };
        let others = self.0.get(&ancestor).into_iter().flat_map(BTreeMap::values);
        others.filter(|other| other.agrees_with(&own) == Some(false)).map(|other| other.descendant).collect()
    }

    /// The restored or recovered ancestors whose descendants come from two histories. Each ancestor is listed with two
    /// such descendants.
    pub(crate) fn list(&self) -> impl Iterator<Item = (GroupId, [GroupId; 2])> {
        self.0.iter().filter_map(|(&(ancestor, _), splits)| {
            let mut splits = Vec::from_iter(splits.values());
            splits.sort_unstable_by_key(|split| split.index);
            let is_fork = |pair: &&[&Split<'_>]| {
                pair[0].agrees_with(pair[1]) == Some(false) && pair.iter().any(|split| is_of_later_life(split.nonce))
            };
            splits.windows(2).find(is_fork).map(|pair| (ancestor, [pair[0].descendant, pair[1].descendant]))
        })
    }
}

/// The restored or recovered ancestors whose descendants among these groups come from two histories. Each ancestor is
/// listed with two such descendants.
pub fn among<'a>(lineages: impl Iterator<Item = (GroupId, &'a Lineage)>) -> Vec<(GroupId, [GroupId; 2])> {
    let all = Vec::from_iter(lineages.map(|(group, lineage)| (group, Links::new(lineage, None))));
    let mut forks = Forks::default();
    all.iter().for_each(|(group, links)| forks.add(*group, links));
    forks.list().collect()
}

/// The splits with nonces that led to a group. A range has none here, since its descriptor decides.
fn splits(group: GroupId, links: &Links) -> impl Iterator<Item = (Ancestor, Split<'_>)> {
    let (prior, created) = (&links.prior_splits, links.ancestry().map(|(.., nonce)| nonce).chain([0]));
    let all = links.line(group).zip(created).map(move |((_, (parent, index), nonce), created)| {
        let is_complete = prior.contains(&nonce) && (prior.len() < PRIOR_SPLITS_MAX || prior.contains(&created));
        ((parent, created), Split { index, nonce, descendant: group, prior, is_complete })
    });
    all.filter(|(_, split)| split.nonce != 0 && links.keys.is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARENT: GroupId = GroupId(1);

    /// The child of the last of these splits, whose nonces are also their indexes.
    fn child(splits: impl IntoIterator<Item = u32>) -> Links {
        let prior_splits = BTreeSet::from_iter(splits);
        let nonce = *prior_splits.last().expect("has a split");
        Links { parent: Some((PARENT, Index(nonce.into()))), nonce, prior_splits, ..Links::default() }
    }

    /// Whether the two lineages are proven to share one history, and whether they are proven to have different
    /// histories.
    fn compare(one: &Links, other: &Links) -> (bool, bool) {
        let mut forks = Forks::default();
        forks.add(GroupId(2), one);
        forks.add(GroupId(3), other);
        let are_rivals = forks.rivals(GroupId(2), one, PARENT) == [GroupId(3)];
        assert_eq!(are_rivals, forks.rivals(GroupId(3), other, PARENT) == [GroupId(2)]);
        (forks.are_of_one_history((PARENT, 0), [one.nonce, other.nonce]), are_rivals)
    }

    #[test]
    fn the_later_split_decides_unless_it_has_forgotten_some() {
        let earlier = child([5, 6]);
        assert_eq!(compare(&earlier, &child([5, 6, 7, 8])), (true, false));
        assert_eq!(compare(&earlier, &child([5, 7, 8])), (false, true));
        assert_eq!(compare(&earlier, &child((7..).take(PRIOR_SPLITS_MAX))), (false, false));
        assert_eq!(compare(&earlier, &Links { prior_splits: BTreeSet::new(), ..child([8]) }), (false, false));
    }
}
