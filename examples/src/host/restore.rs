//! Makes restored groups agree with the restored slot map. A backup exports its groups at different moments, so some can
//! be from before a split or merge and others from after it. The same holds after a recovery that has lost writes.
//!
//! Every export has all writes from before the backup, so either copy of a key will do. A group that is *behind* the map
//! would give wrong results: it repeats the operations that it lacks, with IDs that the map has passed. A group that is
//! *ahead* refuses keys, until the map has repeated its operations. In a consistent cluster nothing changes.

use super::catalog::{self, Inventory};
use super::cluster::{Cluster, Described, READ_TIMEOUT, Result, TIMEOUT};
use super::epochs::Epochs;
use super::layout::was_resharded;
use super::reshard::DELETE_SOON;
use crate::kv::{Command, Pair, Reshard};
use crate::slot_map::{Boundary, MAP_GROUP, MapCommand, Operation, SlotMap};
use longboat::{ClientError, ClientErrorKind, GroupId, RequestError, SplitError};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

/// The most deletions in a batch.
const DELETIONS_MAX: usize = 1024;

type Groups = BTreeMap<GroupId, Result<Described>>;

/// The result of comparing the groups with the slot map.
pub(super) struct Repair {
    /// The groups that may be behind the map, and must not be served.
    pub(super) unchecked: BTreeSet<GroupId>,
    /// The epochs in which all groups agree with the map, or why some keys may be unavailable.
    pub(super) epochs: Result<Epochs, String>,
}

impl Cluster {
    /// Makes all repairs that the available groups allow. Fails if the slot map is unavailable.
    pub(super) fn repair_restored(&self) -> Result<Repair> {
        while !self.is_stopped() {
            let inventory = self.inventory();
            if let Some(repair) = self.repair_once(&*self.slot_map_of(&inventory)?, &inventory) {
                return Ok(repair);
            }
        }
        Err("the host is closing".into())
    }

    /// Reads the slot map, if there is one.
    pub(super) fn slot_map_of(&self, inventory: &Inventory) -> Result<Arc<SlotMap>> {
        // A restore of the cluster calls the groups of other hosts unrestored.
        let may_be_elsewhere = || self.has_catalog() && self.host().unrestored_groups().contains(&MAP_GROUP);
        if inventory.groups.contains(&MAP_GROUP) || inventory.require_complete().is_err() && may_be_elsewhere() {
            return Ok(self.fetch_slot_map(READ_TIMEOUT)?);
        }
        Ok(self.slot_map())
    }

    /// Returns `None` after a repair, since more may follow. `map` must have been read after the inventory.
    fn repair_once(&self, map: &SlotMap, inventory: &Inventory) -> Option<Repair> {
        let groups = self.describe_all(inventory.data_groups(), TIMEOUT);
        let is_changed = |group: &GroupId| map.slots_of(*group) != self.initial_map().slots_of(*group);
        let (mut unchecked, mut obstacle) = (BTreeSet::new(), inventory.require_complete().err());
        if obstacle.is_some() {
            let absent = map.ranges().map(|(_, group)| group).filter(|group| !groups.contains_key(group));
            unchecked.extend(absent.filter(is_changed));
        }
        for (&group, described) in groups.range(..map.next_child()) {
            let error = match described.as_ref().map(|state| self.repair_behind(map, inventory, &groups, group, state))
            {
                Ok(Ok(true)) => return None,
                Ok(Ok(false)) => continue,
                Ok(Err(error)) => {
                    unchecked.insert(group);
                    error.to_string()
                }
                Err(error) => {
                    unchecked.extend(Some(group).filter(is_changed));
                    error.to_string()
                }
            };
            obstacle = Some(format!("group {group}: {error}"));
        }
        // A map that is in another backup must not get a twin.
        if map.version() > 0 || !self.host().unrestored_groups().contains(&MAP_GROUP) {
            match self.repair_ahead(map, inventory, &groups) {
                Ok(true) => return None,
                Ok(false) => {}
                Err(error) => obstacle = Some(error.to_string()),
            }
        }
        if let Err(error) = self.delete_merged(map, &groups) {
            obstacle = Some(error.to_string());
        }
        Some(Repair { unchecked, epochs: obstacle.map_or_else(|| Ok(Epochs::of(inventory.replicas())), Err) })
    }

    /// Deletes again the groups that a restore has brought back from before their merge. They are frozen by now.
    fn delete_merged(&self, map: &SlotMap, groups: &Groups) -> Result<()> {
        let is_busy = |group: GroupId| {
            map.operations().values().any(|next| next.involves(group) || *next == Operation::Delete(group.0))
        };
        for (&group, described) in groups.range(..map.next_child()).filter(|_| self.has_catalog()) {
            if described.as_ref().is_ok_and(Described::is_frozen) && map.slots_of(group).is_empty() && !is_busy(group) {
                // The restore holds the lock until the group has its voters, and would fail without it.
                if !self.host().cluster().catalog(READ_TIMEOUT).wait()?.summary.locks.is_empty() {
                    return Err(format!("group {group} was merged, and is deleted once the catalog is unlocked").into());
                }
                let _lock = self.exclude_backups(&format!("the deletion of group {group}"))?;
                self.delete_source(group, DELETE_SOON)?;
                tracing::info!(%group, "deleted a restored group whose slots were merged into another");
            }
        }
        Ok(())
    }

    /// Whether a restore lacks the slot map.
    pub(super) fn lacks_slot_map(&self) -> bool {
        self.host().unrestored_groups().contains(&MAP_GROUP)
            && (!self.has_catalog() || self.is_recorded(MAP_GROUP) == Some(false))
    }

    /// Whether a restore left this group out here, and no newer slot map can lead elsewhere.
    pub(super) fn is_unrestored(&self, group: GroupId) -> bool {
        let host = self.host();
        host.unrestored_groups().contains(&group) && (self.slot_map().version() > 0 || !was_resharded(host))
    }

    /// Routes by what the groups own, for a restore that lacks the slot map.
    pub(super) fn derive_slot_map(&self) {
        let groups = self.describe_all(self.inventory().data_groups(), READ_TIMEOUT);
        let (initial, mut map) = (self.initial_map(), SlotMap::clone(&self.slot_map()));
        let owns_any =
            |group: &Described, slots: &Range<u16>| group.slots.start < slots.end && slots.start < group.slots.end;
        for (id, group) in groups.iter().filter_map(|(id, group)| Some((*id, group.as_ref().ok()?))) {
            // Hosts that route by the initial map must not find another owner.
            let is_rival = |other: GroupId, state: &Result<Described>| match state {
                Ok(state) => owns_any(state, &group.slots),
                Err(_) => owns_any(group, &initial.slots_of(other)),
            };
            if !group.is_frozen() && !groups.iter().any(|(other, state)| *other != id && is_rival(*other, state)) {
                map.assign(group.slots.clone(), id);
            }
        }
        self.route_by(map);
    }

    fn repair_behind(
        &self,
        map: &SlotMap,
        inventory: &Inventory,
        groups: &Groups,
        group: GroupId,
        described: &Described,
    ) -> Result<bool> {
        let (has, wanted, next) = (&described.slots, map.slots_of(group), described.operation() + 1);
        let pending = map.operations().iter().find(|(_, operation)| operation.involves(group));
        if described.is_frozen() || described.operation() >= pending.map_or(map.version() + 1, |(id, _)| *id) {
            return Ok(false);
        }
        let boundary = |right: GroupId, at, end| Boundary { left: group.0, right: right.0, slots: has.start..end, at };
        if wanted.is_empty() {
            self.step(group, next, Reshard::Assign(0..0))?;
        } else if has.end > wanted.end {
            self.repeat_split(map, inventory, groups, next, &boundary(map.owner(wanted.end), wanted.end, has.end))?;
        } else if has.end < wanted.end && described.operation() == 0 {
            // Until now it accepts every key.
            self.step(group, next, Reshard::Assign(has.clone()))?;
        } else if has.end < wanted.end {
            let mut merged = groups.range(..map.next_child()).filter(|(id, _)| map.slots_of(**id).is_empty());
            let is_next = |source: &&Described| source.is_frozen() && source.stored.start == has.end;
            let source = merged.find_map(|(id, source)| Some((*id, source.as_ref().ok().filter(is_next)?)));
            let Some((id, source)) = source else { return Ok(false) };
            return self.copy_and_activate(next, &boundary(id, has.end, source.stored.end));
        } else {
            // The target may have copied keys already, and would miss later writes.
            let Some((id, Operation::Merge(merge))) = pending else { return Ok(false) };
            if merge.right != group.0 {
                return Ok(false);
            }
            self.step(group, *id, Reshard::Assign(0..0))?;
        }
        Ok(true)
    }

    /// Splits a group again or, if its child exists, drops the child's keys from it. It keeps those of a deleted child.
    fn repeat_split(
        &self,
        map: &SlotMap,
        inventory: &Inventory,
        groups: &Groups,
        id: u64,
        split: &Boundary,
    ) -> Result<()> {
        let (parent, child, moved) = (GroupId(split.left), GroupId(split.right), split.at..split.slots.end);
        if !groups.contains_key(&child) {
            inventory.require_complete()?;
            match self.split_group(id, split) {
                // Unless another host is repeating the split too, the ID is used up.
                Err(RequestError::SplitRefused(error @ SplitError::ChildExists { .. })) => {
                    let is_unknown = |error: &ClientError| error.kind == ClientErrorKind::UnknownGroup;
                    let is_nowhere = || self.describe(child).is_err_and(|e| e.downcast_ref().is_some_and(is_unknown));
                    let is_given_up = if self.has_catalog() { self.is_deleted(child) } else { is_nowhere() };
                    return if is_given_up { self.take_back(map, split) } else { Err(error.into()) };
                }
                Err(RequestError::SplitRefused(error)) if !error.is_transient() => {
                    tracing::warn!(%error, %parent, "cannot repeat a split");
                }
                result => return Ok(result?),
            }
        } else if self.are_owned(map, &moved)? {
            self.scan(parent, None, &moved, |pairs: Vec<Pair>| {
                let deletions: Vec<_> = pairs.into_iter().map(|(key, _)| Command::Del { key: key.into() }).collect();
                let delete = |batch| self.propose(parent, batch, TIMEOUT).wait();
                Ok(deletions.chunks(DELETIONS_MAX).flat_map(delete).try_for_each(|result| result.map(drop))?)
            })?;
        }
        self.step(parent, id, Reshard::Assign(split.slots.start..split.at))
    }

    /// Has the map return a deleted child's slots to the parent, which has their keys: a merge with nothing to copy.
    fn take_back(&self, map: &SlotMap, split: &Boundary) -> Result<()> {
        let is_it = |operation: &Operation| matches!(operation, Operation::Merge(merge) if merge.right == split.right);
        let next = match map.operations().iter().find(|(_, operation)| operation.involves(GroupId(split.right))) {
            Some((id, operation)) if is_it(operation) => MapCommand::Commit(*id),
            Some((id, _)) => MapCommand::Cancel(*id),
            None if map.operations().values().any(|operation| operation.involves(GroupId(split.left))) => {
                return Err("it is in another split or merge".into());
            }
            None => MapCommand::Merge(split.at),
        };
        Ok(self.change_slot_map(next).map(drop)?)
    }

    /// Has the map repeat the next split or merge that it lacks.
    fn repair_ahead(&self, map: &SlotMap, inventory: &Inventory, groups: &Groups) -> Result<bool> {
        let is_idle = |group| map.operations().values().all(|operation| !operation.involves(group));
        let mut described = groups.iter().filter_map(|(id, described)| Some((*id, described.as_ref().ok()?)));
        let child = match groups.range(map.next_child()..).next() {
            Some((id, child)) => Some((*id, child.as_ref().map_err(ToString::to_string)?)),
            None => None,
        };
        let source = described.find(|(id, group)| group.is_frozen() && !map.slots_of(*id).is_empty() && is_idle(*id));
        let Some(at) = child.or(source).map(|(_, group)| group.stored.start) else {
            return self.pass_operations(map, groups);
        };
        let deadline = Instant::now() + TIMEOUT;
        if map.version() == 0 {
            inventory.require_complete()?;
            self.create_slot_map(&inventory.survey, deadline)?;
        } else if self.fetch_slot_map(TIMEOUT)?.version() == map.version() {
            let Some((child, _)) = child else { return Ok(self.merge(at, deadline).map(|_| true)?) };
            let command = self.split_into(map, inventory, at, child)?;
            self.set_boundary(at, true, deadline, || self.begin(command))?;
            return Ok(self.slot_map().next_child() > map.next_child());
        }
        Ok(true)
    }

    /// The command that records an existing child. The map can never take in the IDs that it skips.
    fn split_into(&self, map: &SlotMap, inventory: &Inventory, at: u16, child: GroupId) -> Result<MapCommand> {
        let (host, skipped) = (self.host(), map.next_child()..child);
        if skipped.is_empty() && host.finalized_level() < catalog::LEVEL {
            return Ok(MapCommand::Split(at));
        } else if let Some(group) = host.unrestored_groups().into_iter().find(|group| skipped.contains(group)) {
            return Err(format!("group {group} must be restored first").into());
        } else if !skipped.is_empty() {
            inventory.require_complete()?;
        }
        if host.finalized_level() < catalog::LEVEL {
            return Err("a split overlapped the backup; run `longboat upgrade finalize`".into());
        }
        Ok(MapCommand::SplitInto(at, child.0))
    }

    /// Raises the map's version to the groups' last operation, since they would ignore new ones with lower IDs.
    fn pass_operations(&self, map: &SlotMap, groups: &Groups) -> Result<bool> {
        let last = groups.values().flatten().map(Described::operation).max().unwrap_or(0);
        let is_behind = (1..last).contains(&map.version());
        // No operation has this ID.
        while is_behind && self.change_slot_map(MapCommand::Cancel(0))?.version() < last {}
        Ok(is_behind)
    }
}
