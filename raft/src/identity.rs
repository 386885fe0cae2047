//! The *identity* of a group: its ID, epoch and origin. An ID alone is not enough: imports, restores and recoveries
//! begin new epochs under the same ID, and a rollback lets an unrelated group take the ID.
//!
//! Invariant: code that asks whether two stored records describe the same group compares them only through
//! [`Relation`].

use crate::{Fingerprint, GroupEpoch, GroupId, History, LogPos, Membership, stable_hash};

/// The identity of a group: its ID, epoch and origin.
#[derive(Clone, Copy, Debug)]
pub struct GroupIdentity {
    /// The ID.
    pub group: GroupId,
    /// The epoch and the origin, which may be unknown.
    pub history: History,
}

/// How one group identity relates to another identity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// The two identities have the same epoch, and are not known to have different origins.
    Same,
    /// The first identity has the later epoch.
    Supersedes,
    /// The first identity has the earlier epoch.
    Superseded,
    /// The two identities have different IDs, or different origins in the same epoch.
    Unrelated,
}

impl GroupIdentity {
    /// The identity of `group` with the epoch and origin in `history`.
    pub fn new(group: GroupId, history: impl Into<History>) -> Self {
        Self { group, history: history.into() }
    }

    /// The initial identity of a child of this group. The entry at `split` in this group's log creates the child with
    /// `members`.
    #[must_use]
    pub fn child(self, child: GroupId, split: LogPos, members: &Membership) -> Self {
        let origin = stable_hash([self.group.0, self.epoch().0, split.term.0, split.index.0]);
        Self::new(child, History::new(GroupEpoch(1), Fingerprint::of(members, Some(origin))))
    }

    /// The epoch.
    pub fn epoch(self) -> GroupEpoch {
        self.history.epoch()
    }

    /// How this identity relates to `other`.
    pub fn relation_to(self, other: Self) -> Relation {
        if self.group == other.group { Relation::of(self.history, other.history) } else { Relation::Unrelated }
    }

    /// Whether deleting the group with the identity `deleted` also deletes the group with this identity.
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
