//! Decides by lineage which recorded groups may own the keys of a restored or recovered group. Makes no calls.
//!
//! A group *claims* its keys while the catalog would let its recorded epoch serve, whether or not a host has it: a lost
//! data directory may return. Restores and recoveries keep this invariant: no two claims share a key. They displace the
//! descendants that are gone (no reachable host has their state) and whose keys they take back, and compare a group
//! with each of its ancestors in turn:
//! - If a host has the ancestor's present epoch, its lineage decides.
//! - Otherwise [`Claims::rival`] does.

use crate::catalog::{GroupRecord, GroupState};
use longboat_engine::config::FIRST_EPOCH;
use longboat_raft::{GroupEpoch, GroupId};
use std::collections::{BTreeMap, BTreeSet};

/// For each ancestor of a set of groups, the children that lead to a group in the set. Each child is paired with one
/// such descendant.
#[derive(Default)]
pub(crate) struct Branches(BTreeMap<GroupId, BTreeMap<GroupId, GroupId>>);

impl Branches {
    pub(crate) fn new(groups: impl Iterator<Item = GroupId>, parent: impl Fn(GroupId) -> Option<GroupId>) -> Self {
        let mut branches = Self::default();
        for group in groups {
            let mut child = group;
            while let Some(parent) = parent(child).filter(|parent| !branches.has(*parent, child)) {
                branches.0.entry(parent).or_default().insert(child, group);
                child = parent;
            }
        }
        branches
    }

    pub(crate) fn has(&self, parent: GroupId, child: GroupId) -> bool {
        self.0.get(&parent).is_some_and(|children| children.contains_key(&child))
    }

    /// The groups that have a branch.
    pub(crate) fn parents(&self) -> impl Iterator<Item = GroupId> + '_ {
        self.0.keys().copied()
    }

    /// The children of `parent`, each with its descendant.
    pub(crate) fn of(&self, parent: GroupId) -> impl Iterator<Item = (GroupId, GroupId)> + '_ {
        self.0.get(&parent).into_iter().flatten().map(|(child, descendant)| (*child, *descendant))
    }

    /// A descendant of a sibling of `child`. A sibling is skipped if `is_of_same_life` says that one epoch of `parent`
    /// split off both children.
    pub(crate) fn beside(
        &self,
        parent: GroupId,
        child: GroupId,
        is_of_same_life: impl Fn(GroupId) -> bool,
    ) -> Option<GroupId> {
        let mut others = self.of(parent).filter(|(sibling, _)| *sibling != child && !is_of_same_life(*sibling));
        others.next().map(|(_, descendant)| descendant)
    }
}

/// The claims in a catalog.
#[derive(Default)]
pub(crate) struct Claims {
    /// The epochs of the groups that have a claim.
    epochs: BTreeMap<GroupId, GroupEpoch>,
    /// The groups that have had more than one epoch, with or without a claim.
    renewed: BTreeSet<GroupId>,
    all: Branches,
    /// The branches of the claims, without the children that may never have been split off.
    certain: Branches,
}

impl Claims {
    pub(crate) fn new(records: &BTreeMap<GroupId, GroupRecord>, parent: impl Fn(GroupId) -> Option<GroupId>) -> Self {
        let claims = || records.iter().filter(|(_, record)| record.claims_keys());
        let live = claims().filter(|(_, record)| record.state == GroupState::Live);
        Self {
            epochs: claims().map(|(group, record)| (*group, record.epoch)).collect(),
            renewed: records.iter().filter(|(_, record)| record.epoch > FIRST_EPOCH).map(|(group, _)| *group).collect(),
            all: Branches::new(claims().map(|(group, _)| *group), &parent),
            certain: Branches::new(live.map(|(group, _)| *group), &parent),
        }
    }

    pub(crate) fn branches(&self) -> &Branches {
        &self.all
    }

    /// A group that may claim keys which `parent` has given to `child`, if no host has the present epoch of `parent`.
    /// The rival is `parent` itself, unless it is in the epoch `with_split`, or a group below a sibling from another
    /// epoch of `parent`.
    pub(crate) fn rival(
        &self,
        parent: GroupId,
        child: GroupId,
        with_split: Option<GroupEpoch>,
        is_of_same_life: impl Fn(GroupId) -> bool,
    ) -> Option<GroupId> {
        // There is no rival if the parent has had only one epoch, or if a live group at or below `child` still has a
        // claim. A restore or recovery that gave the keys back to the parent would have ended that claim.
        if !self.renewed.contains(&parent) || self.certain.has(parent, child) {
            return None;
        }
        self.nearest(parent, child, with_split, is_of_same_life)
    }

    /// Like [`Self::rival`], without assuming that the catalog has seen the epoch of `parent` which split off `child`.
    pub(crate) fn nearest(
        &self,
        parent: GroupId,
        child: GroupId,
        with_split: Option<GroupEpoch>,
        is_of_same_life: impl Fn(GroupId) -> bool,
    ) -> Option<GroupId> {
        if self.epochs.get(&parent).is_some_and(|epoch| Some(*epoch) != with_split) {
            Some(parent)
        } else {
            self.all.beside(parent, child, is_of_same_life)
        }
    }
}
