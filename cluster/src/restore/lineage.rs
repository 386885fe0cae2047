//! Uses the groups' lineages to decide whether a restored group without a range descriptor would share keys with
//! another group. Makes no calls to other hosts.
//!
//! An *owner* is a group that exists, or is about to be restored. Two owners have no key in common if
//! - one descends from the other, and the ancestor's state includes the split that leads to the descendant; or
//! - they descend from different children of one group, and one epoch of that group has made both splits. Their own
//!   states [decide that](crate::ownership::forks). Records and backups decide only where a state is lost, or lacks the
//!   prior splits.
//!
//! The existing groups satisfy these conditions among themselves, so a restored group is compared only with its nearest
//! relatives. A gone group, whose state no reachable host has, is no owner, but it keeps its
//! [claim](crate::ownership::claims). A restore ends the claim of a descendant whose keys it takes, and is refused by
//! any other claim.

use super::OnlineRestoreError;
use super::source::SourceBackup;
use super::spans::Spans;
use crate::backup::BackupManifest;
use crate::catalog::GroupRecord;
use crate::epochs::census::{Census, Holder};
use crate::nonce::is_of_later_life;
use crate::ownership::claims::{Branches, Claims};
use crate::ownership::forks::Forks;
use crate::survey::Links;
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::{EPOCH_MAX, TimelineId};
use longboat_raft::{GroupEpoch, GroupId, Index};
use longboat_rsm::lineage::nonces_agree;
use std::collections::{BTreeMap, BTreeSet};

/// The backup of some of the groups to restore.
struct Source<'a> {
    backup: &'a SourceBackup,
    /// The groups that the backup proves to have existed side by side, and their ancestors.
    backed_up: BTreeSet<GroupId>,
    /// The groups that other hosts had at the time of the backup, and their ancestors. The backup knows only their IDs.
    elsewhere: BTreeSet<GroupId>,
}

/// The splits among all groups that the cluster, the backup or a restored group knows.
pub(crate) struct Family<'a> {
    census: &'a Census,
    manifest: &'a BackupManifest,
    /// The exports may be of another timeline, which may have used the same epochs, and split into the same IDs at
    /// other keys.
    may_be_foreign: bool,
    sources: Vec<Source<'a>>,
    /// The groups to restore, with their lineages. Each lineage replaces any other known lineage of its group.
    restored: &'a BTreeMap<GroupId, Links>,
    /// Each group's parent, and the index of their split if it is known.
    parents: BTreeMap<GroupId, (GroupId, Option<Index>)>,
    /// The nonce of the split that created each group, according to the group's own state.
    nonces: BTreeMap<GroupId, u32>,
    /// For each pair of a parent ID and a child ID, the nonces of the splits between them. Only splits from which an
    /// owner descends are listed, each with one such owner.
    splits: BTreeMap<(GroupId, GroupId), BTreeMap<u32, GroupId>>,
    /// The branches that lead to the owners.
    branches: Branches,
    forks: Forks<'a>,
    claims: Claims,
    /// The groups that exist, and their ancestors.
    inhabited: BTreeSet<GroupId>,
    /// The existing groups that [vouch](Self::vouches) for their splits, and their ancestors.
    vouched: BTreeSet<GroupId>,
    /// The groups that a lineage shows to have had no parent.
    roots: BTreeSet<GroupId>,
    /// For each factory, an owner or a gone group whose known ancestors end at a group that may have split off any
    /// export.
    untraced: BTreeMap<Option<&'a str>, GroupId>,
    spans: Spans,
}

impl<'a> Family<'a> {
    pub(crate) fn new(
        census: &'a Census,
        manifest: &'a BackupManifest,
        backups: &'a [SourceBackup],
        restored: &'a BTreeMap<GroupId, Links>,
    ) -> Self {
        // An export without a backup is assumed to come from a cluster that was never restored.
        let is_of_this_timeline = |group| match backups.iter().find(|backup| backup.groups.contains(group)) {
            Some(backup) => backup.is_of(census.timeline),
            None => census.timeline == TimelineId::ZERO,
        };
        let (parents, nonces, splits, branches, claims, inhabited, vouched, sources, roots, untraced) =
            Default::default();
        let spans = Spans::new(census, restored, manifest);
        let mut family = Self {
            census,
            manifest,
            may_be_foreign: !restored.keys().all(is_of_this_timeline),
            sources,
            restored,
            parents,
            nonces,
            splits,
            branches,
            forks: Forks::default(),
            claims,
            inhabited,
            vouched,
            roots,
            untraced,
            spans,
        };
        let groups = census.groups();
        family.link(&groups);
        let existing = Vec::from_iter(groups.into_iter().filter(|group| census.exists(*group)));
        family.inhabited = family.with_ancestors(existing.iter().copied());
        family.vouched = family.with_ancestors(existing.iter().copied().filter(|group| family.vouches(*group)));
        family.sources = backups
            .iter()
            .filter(|backup| backup.groups.iter().any(|group| restored.contains_key(group)))
            .map(|backup| Source {
                backup,
                backed_up: family.with_ancestors(backup.epochs.keys().copied()),
                elsewhere: family.with_ancestors(backup.elsewhere.iter().copied()),
            })
            .collect();
        let parent = |group: GroupId| family.parents.get(&group).map(|(parent, _)| *parent);
        let branches = Branches::new(existing.into_iter().chain(restored.keys().copied()), parent);
        let claims = census.catalog.as_ref().map(|catalog| Claims::new(&catalog.groups, parent)).unwrap_or_default();
        (family.branches, family.claims) = (branches, claims);
        family.untraced = family.find_untraced();
        family
    }

    /// Whether the group descends from the same splits as the restored groups. Those splits then conflict with no
    /// existing group.
    fn vouches(&self, group: GroupId) -> bool {
        let is_same = |(child, (parent, _), nonce): (GroupId, (GroupId, Index), u32)| {
            self.parents.get(&child).is_some_and(|(known, _)| *known == parent)
                && nonces_agree(nonce, self.nonce(child))
        };
        let agrees = |links: &Links| {
            // The ID of the group's root ancestor may belong to a child in a different history.
            let last = links.line(group).last().map_or(group, |(_, (parent, _), _)| parent);
            let is_root = links.parent.is_none() || links.reaches_root();
            links.line(group).all(is_same) && !(is_root && self.nonces.contains_key(&last))
        };
        let holders = self.census.holders(group);
        holders.iter().any(|holder| holder.trace.links.as_ref().is_some_and(agrees))
    }

    /// Looks for absent groups that are younger than the backup, and for which no source says whether they had a
    /// parent.
    fn find_untraced(&self) -> BTreeMap<Option<&'a str>, GroupId> {
        // A catalog record without hosts only notes a deletion, so it does not show that the group had no parent.
        let is_root = |group| self.census.record(group).is_some_and(|record| !record.hosts.is_empty());
        let has_sources = self.restored.keys().all(|group| self.source_of(*group).is_some());
        let is_backed_up = |group| has_sources && self.sources.iter().all(|source| source.backed_up.contains(&group));
        let is_untraced = |group: GroupId| {
            !(self.parents.contains_key(&group)
                || is_backed_up(group)
                || self.roots.contains(&group)
                || is_root(group)
                || self.census.exists(group))
        };
        // A restored catalog has forgotten the parents of deleted groups, so a gone group below a deleted group could
        // not be displaced.
        let owners = [self.claims.branches(), &self.branches]
            .into_iter()
            .flat_map(|all| all.parents().filter(|group| is_untraced(*group)).flat_map(|group| all.of(group)));
        owners.map(|(_, owner)| (self.census.factory(owner), owner)).collect()
    }

    /// Collects each group's parent from all sources of lineage. A source that is read later overrides an earlier one.
    fn link(&mut self, groups: &BTreeSet<GroupId>) {
        let (census, mut known) = (self.census, Vec::new());
        for &group in groups {
            let holders = census.holders(group);
            for links in holders.iter().filter_map(|holder| holder.trace.links.as_ref()) {
                self.parents.extend(links.children.keys().map(|child| (*child, (group, None))));
                known.push((group, links));
            }
            // A deletion also names the children from before lineages were stored, which no state can confirm.
            let is_older = |child: &&GroupId| {
                let holders = census.holders(**child);
                let own = holders.iter().filter_map(|holder| holder.trace.links.as_ref());
                own.chain(self.restored.get(child)).any(|links| links.parent.is_none())
            };
            if holders.is_empty() {
                let lives = census.traces(group).filter_map(|(_, trace)| trace.deleted.as_ref());
                let children = Vec::from_iter(lives.flat_map(|life| &life.children).filter(|child| !is_older(child)));
                self.parents.extend(children.into_iter().map(|child| (*child, (group, None))));
            }
        }
        let exported = self.manifest.cluster.iter().flat_map(|cluster| &cluster.groups);
        self.parents.extend(exported.filter_map(|export| Some((export.group, (export.parent?, None)))));
        self.parents.extend(groups.iter().filter_map(|group| Some((*group, (census.record(*group)?.parent?, None)))));
        let restored = Vec::from_iter(self.restored.iter().map(|(group, links)| (*group, links)));
        for &(owner, links) in known.iter().filter(|(group, _)| !self.restored.contains_key(group)).chain(&restored) {
            self.forks.add(owner, links);
            for (child, (parent, _), nonce) in links.line(owner).filter(|_| links.keys.is_none()) {
                self.splits.entry((parent, child)).or_default().insert(nonce, owner);
            }
        }
        known.extend(restored);
        let complete = known.iter().filter(|(_, links)| links.reaches_root());
        self.roots.extend(
            complete
                .filter_map(|(_, links)| links.ancestry().last().map(|last| last.1).or(links.parent))
                .map(|(root, _)| root),
        );
        let inherited = known.iter().flat_map(|(_, links)| links.ancestry());
        let own = known.iter().filter_map(|(group, links)| Some((*group, links.parent?, links.nonce)));
        for (group, (parent, index), nonce) in inherited.chain(own) {
            self.parents.insert(group, (parent, Some(index)));
            self.nonces.insert(group, nonce);
        }
    }

    /// Checks one of the restored groups. Returns the existing ancestor on whose state the answer rests, if there is
    /// such an ancestor.
    pub(crate) fn check(&self, group: GroupId, factory: Option<&str>) -> Result<Option<GroupId>, OnlineRestoreError> {
        let own = &self.restored[&group];
        if own.keys.is_some() {
            self.spans.check(group, factory)?;
        }
        let mut unborn = self.census.unborn_children(group, own.keys.is_some());
        if let Some(relative) = unborn.find(|child| !self.has_split(own, *child)) {
            return Err(OnlineRestoreError::RelativeUnavailable { group, relative });
        }
        if own.keys.is_some() {
            return Ok(None);
        }
        if let Some((_, owner)) = self.branches.of(group).find(|(child, _)| !self.has_split(own, *child)) {
            let is_certain = self.restored.contains_key(&owner) || !self.census.holders(owner).is_empty();
            return Err(conflict(group, owner, is_certain));
        }
        if let Some(owner) = self.below_lacking_split(group, own).or_else(|| self.below_repeated_split(group, own)) {
            return Err(OnlineRestoreError::KeysOwned { group, owner });
        }
        // A group to restore may be unknown here, and so may its factory.
        if let Some(&owner) = self.untraced.get(&factory).or_else(|| self.untraced.get(&None)) {
            return Err(OnlineRestoreError::KeysOwned { group, owner });
        }
        // Imports can make the ancestors form a cycle.
        let (mut child, mut seen) = (group, BTreeSet::from([group]));
        while let Some(&(parent, _)) = self.parents.get(&child).filter(|(parent, _)| seen.insert(*parent)) {
            if self.restored.contains_key(&parent) {
                return Ok(None);
            } else if self.census.exists(parent) {
                self.check_ancestor(group, parent, child)?;
                return Ok(Some(parent));
            }
            if let Some(owner) = self.forked(group, parent, child).or_else(|| self.rival(parent, child)) {
                return Err(OnlineRestoreError::KeysOwned { group, owner });
            }
            let is_of_same_life = |sibling| self.are_of_one_life(parent, [child, sibling]);
            let is_checked = |sibling| self.branches.has(parent, sibling) || is_of_same_life(sibling);
            let with_split = self.exported_epoch(parent).filter(|_| !self.may_be_foreign);
            if (self.may_be_foreign || (self.has_timelines() && !self.claims.branches().has(parent, child)))
                && let Some(gone) = self.claims.nearest(parent, child, with_split, is_checked)
            {
                return Err(conflict(group, gone, false));
            }
            if let Some(other) = self.claims.rival(parent, child, self.exported_epoch(parent), is_of_same_life) {
                return Err(conflict(group, other, !self.census.current_holders(other).is_empty()));
            }
            child = parent;
        }
        match self.possible_ancestor(child, factory).filter(|_| child != group) {
            Some(owner) => Err(OnlineRestoreError::KeysOwned { group, owner }),
            None => Ok(None),
        }
    }

    /// An owner that descends from a split of `group` which `own` lacks, whatever other groups have the child's ID.
    fn below_lacking_split(&self, group: GroupId, own: &Links) -> Option<GroupId> {
        self.splits.range((group, GroupId(0))..=(group, GroupId(u64::MAX))).find_map(|(&(_, child), all)| {
            all.iter().find(|(nonce, _)| !own.has_split(child, Index::ZERO, **nonce)).map(|(_, owner)| *owner)
        })
    }

    /// An owner that descends from another split between the same two IDs as `group` does.
    fn below_repeated_split(&self, group: GroupId, own: &Links) -> Option<GroupId> {
        own.line(group).find_map(|(child, (parent, _), nonce)| {
            let mut all = self.splits.get(&(parent, child))?.iter();
            all.find(|(other, _)| !nonces_agree(**other, nonce)).map(|(_, owner)| *owner)
        })
    }

    /// For each restored group, the records that end the gone descendants whose keys it takes back. Ranges that merge
    /// need no such records: they do not serve while the catalog lists a gone range.
    pub(crate) fn displaced(&self) -> BTreeMap<GroupId, Vec<(GroupId, GroupRecord)>> {
        let (census, mut displaced) = (self.census, BTreeMap::<_, Vec<_>>::new());
        let is_owner = |group: GroupId| self.restored.contains_key(&group) || census.exists(group);
        let parent = |group: &GroupId| self.parents.get(group).map(|(parent, _)| *parent);
        for (&gone, record) in census.catalog.iter().flat_map(|catalog| &catalog.groups) {
            if !record.claims_keys() || is_owner(gone) || census.merges(gone) {
                continue;
            }
            // Imports can make the ancestors form a cycle.
            let line = std::iter::successors(Some(gone), parent).take(self.parents.len());
            let splits = line.filter_map(|child| Some((child, parent(&child)?)));
            // A restore may have imported a group that descends from a child of another timeline, so check each split
            // between the gone group and its owner.
            let below = splits.clone().take_while(|(_, above)| !is_owner(*above));
            if let Some((child, owner)) = splits.clone().find(|(_, above)| is_owner(*above))
                && self.restored.get(&owner).is_some_and(|links| {
                    !self.has_split(links, child)
                        || self.is_unproven(self.source_of(owner), child)
                        || below.clone().any(|(own, _)| self.is_unproven(self.source_of(owner), own))
                })
            {
                let epoch = GroupEpoch(census.last_epoch(gone).0 + 1).min(EPOCH_MAX);
                displaced.entry(owner).or_default().push((gone, record.to_displaced(epoch, parent(&gone))));
            }
        }
        displaced
    }

    /// An existing group that may have split off `last` in an earlier epoch, if this timeline has never heard of that
    /// split.
    fn possible_ancestor(&self, last: GroupId, factory: Option<&str>) -> Option<GroupId> {
        let (census, mut exports) = (self.census, self.manifest.groups.iter());
        let is_known = self.roots.contains(&last)
            || census.record(last).is_some()
            || self.inhabited.contains(&last)
            || exports.any(|export| export.group == last);
        let may_be_it = |other: &GroupId| {
            census.exists(*other) && census.last_epoch(*other) > FIRST_EPOCH && census.factory(*other) == factory
        };
        if is_known { None } else { self.inhabited.iter().copied().find(may_be_it) }
    }

    /// Checks that an existing ancestor of `group` has split off `child`. One replica proves it, since splits are
    /// committed.
    fn check_ancestor(&self, group: GroupId, ancestor: GroupId, child: GroupId) -> Result<(), OnlineRestoreError> {
        let holders = self.census.current_holders(ancestor);
        // The ancestor's unfinished recovery may create the child again, or continue from before the split.
        if holders.iter().any(|holder| Some(holder.replica.epoch) < self.census.ordered_epoch(ancestor)) {
            return Err(conflict(group, ancestor, false));
        }
        if holders.iter().filter_map(|holder| holder.trace.links.as_ref()).any(|links| self.has_split(links, child)) {
            return Ok(());
        }
        let is_current =
            |Holder { replica, trace, .. }: &Holder<'_>| trace.is_loaded && replica.leader == Some(replica.replica);
        Err(conflict(group, ancestor, holders.iter().any(is_current)))
    }

    /// Whether the exports, or the groups that earlier restores have brought into the cluster, may be of different
    /// timelines.
    fn has_timelines(&self) -> bool {
        self.may_be_foreign || self.census.timeline != TimelineId::ZERO
    }

    fn source_of(&self, restored: GroupId) -> Option<&'a SourceBackup> {
        self.sources.iter().map(|source| source.backup).find(|backup| backup.groups.contains(&restored))
    }

    /// Whether only the group's ID suggests that it is the same group that the backup knows.
    fn is_unproven(&self, backup: Option<&SourceBackup>, child: GroupId) -> bool {
        let exported = backup.and_then(|backup| backup.epochs.get(&child).copied());
        let is_renewed = self.census.record(child).is_some_and(|it| it.epoch > exported.unwrap_or(FIRST_EPOCH));
        (self.may_be_foreign || (self.has_timelines() && is_renewed)) && !self.nonces.contains_key(&child)
    }

    fn exported_epoch(&self, group: GroupId) -> Option<GroupEpoch> {
        let exports = &self.manifest.groups;
        exports.binary_search_by_key(&group, |export| export.group).ok().map(|at| exports[at].epoch)
    }

    /// An owner that descends from another history of `parent` than the restored `group`, which is below `child`.
    fn forked(&self, group: GroupId, parent: GroupId, child: GroupId) -> Option<GroupId> {
        let may_serve = |owner| !self.census.current_holders(owner).is_empty();
        let mut rivals = self.forks.rivals(group, &self.restored[&group], parent).into_iter();
        rivals.find(|owner| may_serve(*owner) || !self.vouched.contains(&child))
    }

    /// An owner below a sibling of `child`, if their absent `parent` may have split them off in different epochs.
    fn rival(&self, parent: GroupId, child: GroupId) -> Option<GroupId> {
        if self.vouched.contains(&child) {
            return None;
        }
        let mut deleted = self.census.traces(parent).filter_map(|(_, trace)| trace.deleted.as_ref());
        let needs_proof = self.may_be_foreign || deleted.any(|life| !life.nonces.is_empty());
        // A sibling may come from an epoch of the parent that is earlier or later than the exported epoch.
        let mut exported = self.sources.iter().filter_map(|source| source.backup.epochs.get(&parent));
        let is_renewed = self.census.last_epoch(parent) > FIRST_EPOCH || exported.any(|epoch| *epoch > FIRST_EPOCH);
        let is_late = |group| is_renewed || is_of_later_life(self.nonce(group));
        let is_beside = |sibling| {
            self.sources.iter().any(|source| source.backed_up.contains(&child) && source.elsewhere.contains(&sibling))
        };
        let seems_of_one_life = |sibling| match self.has_timelines() {
            // Each timeline can have a first epoch with this ID. No sibling has come from another timeline while
            // `child` has a claim.
            true => is_beside(sibling) && self.claims.branches().has(parent, child),
            false => is_beside(sibling) || !(is_late(child) || is_late(sibling)),
        };
        let is_repeated = |sibling| self.splits.get(&(parent, sibling)).is_some_and(|all| all.range(1..).count() > 1);
        self.branches.beside(parent, child, |sibling| {
            let is_likely = !needs_proof && seems_of_one_life(sibling);
            !is_repeated(sibling) && (is_likely || self.are_of_one_life(parent, [child, sibling]))
        })
    }

    /// Whether an owner's state, one backup, or a deleted epoch of `parent` that a host remembers, has both children.
    fn are_of_one_life(&self, parent: GroupId, children: [GroupId; 2]) -> bool {
        let is_backed_up = |Source { backup, backed_up, .. }: &Source<'_>, child: &GroupId| {
            let exported = backup.nonces.get(child).copied();
            backed_up.contains(child)
                && !self.is_unproven(Some(backup), *child)
                && (exported.is_some() || !self.may_be_foreign)
                && (self.nonce(*child) == 0 || exported == Some(self.nonce(*child)))
        };
        let mut lives = self.census.traces(parent).filter_map(|(_, trace)| trace.deleted.as_ref());
        self.forks.are_of_one_history((parent, self.nonce(parent)), children.map(|child| self.nonce(child)))
            || self.sources.iter().any(|source| children.iter().all(|child| is_backed_up(source, child)))
            || lives.any(|life| {
                let has_nonce = |nonce| nonce == 0 || life.nonces.is_empty() || life.nonces.contains(&nonce);
                children.iter().all(|child| life.children.contains(child) && has_nonce(self.nonce(*child)))
            })
    }

    /// Whether a lineage has the split that created `child`, and not merely a split into the child's ID.
    fn has_split(&self, links: &Links, child: GroupId) -> bool {
        let created = self.parents.get(&child).and_then(|(_, index)| *index);
        links.has_split(child, created.unwrap_or_default(), self.nonce(child))
    }

    fn nonce(&self, child: GroupId) -> u32 {
        self.nonces.get(&child).copied().unwrap_or(0)
    }

    fn with_ancestors(&self, groups: impl Iterator<Item = GroupId>) -> BTreeSet<GroupId> {
        let mut all = BTreeSet::new();
        for mut group in groups {
            while all.insert(group)
                && let Some((parent, _)) = self.parents.get(&group)
            {
                group = *parent;
            }
        }
        all
    }
}

fn conflict(group: GroupId, other: GroupId, is_certain: bool) -> OnlineRestoreError {
    match is_certain {
        true => OnlineRestoreError::KeysOwned { group, owner: other },
        false => OnlineRestoreError::RelativeUnavailable { group, relative: other },
    }
}
