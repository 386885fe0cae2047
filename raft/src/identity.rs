//! Names one *incarnation* of a group: its ID, epoch and origin. Identifiers in the code call an incarnation a `life`.
//! An ID alone is not enough: imports, restores and recoveries begin new incarnations under the same ID, and a rollback
//! lets an unrelated group take the ID.
//!
//! Invariant: records of groups are compared only through [`Relation`].

use crate::{Fingerprint, GroupEpoch, GroupId, History, LogPos, Membership, stable_hash};

/// One incarnation of a group: its ID, epoch and origin.
#[derive(Clone, Copy, Debug)]
pub struct GroupIdentity {
    /// The ID.
    pub group: GroupId,
    /// The epoch and the origin, which may be unknown.
    pub history: History,
}

/// How one incarnation of a group relates to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// The two incarnations have the same epoch, and are not known to have different origins.
    Same,
    /// The first incarnation has the later epoch.
    Supersedes,
    /// The first incarnation has the earlier epoch.
    Superseded,
    /// The two incarnations have different IDs, or different origins in the same epoch.
    Unrelated,
}

impl GroupIdentity {
    /// The incarnation of `group` that has this history.
    pub fn new(group: GroupId, history: impl Into<History>) -> Self {
        Self { group, history: history.into() }
    }

    /// The first incarnation of the child that the entry at `split` in this incarnation's log creates with these
    /// members.
    #[must_use]
    pub fn child(self, child: GroupId, split: LogPos, members: &Membership) -> Self {
        let origin = stable_hash([self.group.0, self.epoch().0, split.term.0, split.index.0]);
        Self::new(child, History::new(GroupEpoch(1), Fingerprint::of(members, Some(origin))))
    }

    /// The epoch.
    pub fn epoch(self) -> GroupEpoch {
        self.history.epoch()
    }

    /// How it relates to `other`.
    pub fn relation_to(self, other: Self) -> Relation {
        if self.group == other.group { Relation::of(self.history, other.history) } else { Relation::Unrelated }
    }

    /// Whether deleting the incarnation `deleted` also ends this incarnation.
    pub fn ends_with(self, deleted: Self) -> bool {
        matches!(self.relation_to(deleted), Relation::Same | Relation::Superseded)
    }
}

impl Relation {
    /// How `one` relates to `other`, if both belong to one ID.
    pub fn of(one: History, other: History) -> Self {
        match one.epoch().cmp(&other.epoch()) {
            std::cmp::Ordering::Less => Self::Superseded,
            std::cmp::Ordering::Greater => Self::Supersedes,
            std::cmp::Ordering::Equal if one.conflicts_with(other) => Self::Unrelated,
            std::cmp::Ordering::Equal => Self::Same,
        }
    }
}
