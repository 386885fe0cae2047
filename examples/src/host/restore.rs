//! Makes restored groups agree with the restored slot map. A backup exports its groups at different moments, so some can
//! be from before a split or merge and others from after it.
//!
//! Every export has all writes from before the backup, so either copy of a key will do. A group that is *behind* the map
//! would give wrong results: it repeats the operations that it lacks, with IDs that the map has passed. A group that is
//! *ahead* refuses keys, until the map has repeated its operations. In a consistent cluster nothing changes.

use super::cluster::{Cluster, Described, READ_TIMEOUT, Result, Survey, TIMEOUT};
use super::layout::was_resharded;
use crate::kv::{Command, Pair, Reshard};
use crate::slot_map::{Boundary, MAP_GROUP, MapCommand, Operation, SlotMap};
use longboat::{GroupId, RequestError};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Instant;

/// The most deletions in a batch.
const DELETIONS_MAX: usize = 1024;

type Groups = BTreeMap<GroupId, Result<Described>>;

impl Cluster {
    /// Makes one repair, and returns whether there was one. `map` must have been read after the survey.
    pub(super) fn repair_restored(&self, map: &SlotMap, survey: &Survey) -> Result<bool> {
        let groups = self.describe_all(data_groups(survey), TIMEOUT);
        for (&group, described) in groups.range(..map.next_child()) {
            match described {
                Ok(described) if self.repair_behind(map, survey, &groups, group, described)? => return Ok(true),
                Err(error) if map.slots_of(group) != self.initial_map().slots_of(group) => {
                    return Err(format!("cannot compare group {group} with the slot map: {error}").into());
                }
                _ => {}
            }
        }
        // The map is in another backup, and must not get a twin.
        if map.version() == 0 && self.host().unrestored_groups().contains(&MAP_GROUP) {
            return Ok(false);
        }
        Ok(self.repair_ahead(map, survey, &groups).unwrap_or_else(|error| {
            tracing::warn!(%error, "the slot map lacks a split or merge, whose keys are unavailable; restart to retry");
            false
        }))
    }

    /// Whether a restore lacks this group, and no newer slot map can lead elsewhere.
    pub(super) fn is_unrestored(&self, group: GroupId) -> bool {
        let host = self.host();
        host.unrestored_groups().contains(&group) && (self.slot_map().version() > 0 || !was_resharded(host))
    }

    /// Routes by what the groups own, for a restore that lacks the slot map.
    pub(super) fn derive_slot_map(&self) {
        let groups = self.describe_all(data_groups(&self.survey(READ_TIMEOUT)), READ_TIMEOUT);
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
        survey: &Survey,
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
            self.repeat_split(map, survey, groups, next, &boundary(map.owner(wanted.end), wanted.end, has.end))?;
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

    /// Splits a group again or, if its child exists, drops the child's keys from it.
    fn repeat_split(&self, map: &SlotMap, survey: &Survey, groups: &Groups, id: u64, split: &Boundary) -> Result<()> {
        let (parent, moved) = (GroupId(split.left), split.at..split.slots.end);
        if !groups.contains_key(&GroupId(split.right)) {
            require_all(survey)?;
            match self.split_group(id, split) {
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

    /// Has the map repeat the next split or merge that it lacks.
    fn repair_ahead(&self, map: &SlotMap, survey: &Survey, groups: &Groups) -> Result<bool> {
        let is_idle = |group| map.operations().values().all(|operation| !operation.involves(group));
        let mut described = groups.iter().filter_map(|(id, described)| Some((*id, described.as_ref().ok()?)));
        let child = groups.get(&map.next_child()).and_then(|child| child.as_ref().ok());
        let source = described.find(|(id, group)| group.is_frozen() && !map.slots_of(*id).is_empty() && is_idle(*id));
        let Some(at) = child.or(source.map(|(_, source)| source)).map(|group| group.stored.start) else {
            return self.pass_operations(map, groups);
        };
        let deadline = Instant::now() + TIMEOUT;
        if map.version() == 0 {
            require_all(survey)?;
            self.create_slot_map(survey, deadline)?;
        } else if self.fetch_slot_map(TIMEOUT)?.version() == map.version() {
            if child.is_some() { self.split(at, deadline) } else { self.merge(at, deadline) }?;
            return Ok(child.is_none() || self.slot_map().next_child() > map.next_child());
        }
        Ok(true)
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

fn data_groups(survey: &Survey) -> BTreeSet<GroupId> {
    let replicas = survey.values().flatten().flat_map(|page| &page.replicas);
    replicas.map(|replica| replica.group).filter(|group| *group != MAP_GROUP).collect()
}

fn require_all(survey: &Survey) -> Result<()> {
    let error = survey.values().find_map(|answer| answer.as_ref().err());
    error.map_or(Ok(()), |error| Err(format!("a split or merge overlapped the backup, and {error}").into()))
}
