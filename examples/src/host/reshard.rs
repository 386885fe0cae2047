//! Splits and merges. The slot map records each one first, and every step is safe to repeat, also from several hosts at
//! once. So an interrupted operation is finished by running it again from the start.
//!
//! Invariant: the map is never proof of what a group owns. An operation is committed, and a group is deleted, only after
//! the groups themselves have confirmed their slots.

use super::cluster::{Cluster, READ_TIMEOUT, Result, TIMEOUT, is_unknown, only};
use crate::kv::{Answer, Command, Pair, Query, Reshard, SplitPlan};
use crate::slot_map::{Boundary, MapCommand, NO_GROUP, Operation, SlotMap};
use crate::slots::slot;
use longboat::{GroupId, PlacementError, RequestError, SplitError};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a command retries a failing operation. The map's leader then takes over.
const COMMAND_RETRY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a merge's reply waits for the deletion of its source.
pub(super) const DELETE_SOON: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(50);

const MISMATCH: &str = "ERR the groups do not own the slots that the slot map gives them, so nothing was changed";

fn unknown(error: String) -> String {
    format!("UNKNOWN {error}; it may continue, and repeating the command waits for it")
}

impl Cluster {
    /// Makes `at` the first slot of a range. Returns its group, or the text of an error reply.
    pub(super) fn split(&self, at: u16, deadline: Instant) -> Result<GroupId, String> {
        self.set_boundary(at, true, deadline, || self.begin_split(at, deadline))
    }

    /// Merges the range that `at` starts into the preceding one. Returns as [`Cluster::split`] does.
    pub(super) fn merge(&self, at: u16, deadline: Instant) -> Result<GroupId, String> {
        let lock = self.exclude_backups(&format!("a merge at slot {at}"));
        let _lock = lock.map_err(|error| format!("TRYAGAIN {error}"))?;
        self.set_boundary(at, false, deadline, || self.begin(MapCommand::Merge(at)))
    }

    /// Proposes only once: a copy that arrived after the reply could undo a later operation.
    fn begin(&self, command: MapCommand) -> Result<Arc<SlotMap>, String> {
        self.change_slot_map(command).map_err(|error| match error.may_have_applied {
            true => unknown(error.to_string()),
            false => format!("TRYAGAIN cannot change the slot map: {error}"),
        })
    }

    /// Begins a split, with an ID from the catalog if there is one.
    fn begin_split(&self, at: u16, deadline: Instant) -> Result<Arc<SlotMap>, String> {
        let _turn = self.allocating.try_lock_until(deadline).ok_or("TRYAGAIN other splits are waiting for IDs")?;
        let mut map = self.slot_map();
        while map.may_split(at) {
            let child = self.allocate_id(deadline).map_err(|error| format!("TRYAGAIN {error}"))?;
            // A new catalog may count from below the IDs of an earlier one, and the map takes only rising IDs.
            let child = child.filter(|child| *child >= map.next_child());
            map = self.begin(child.map_or(MapCommand::Split(at), |child| MapCommand::SplitInto(at, child.0)))?;
            // Another host has come first with a higher ID.
            if map.may_split(at) {
                if Instant::now() + RETRY_DELAY >= deadline || self.is_stopped() {
                    return Err("TRYAGAIN other splits have overtaken this one".to_owned());
                }
                std::thread::sleep(RETRY_DELAY);
            }
        }
        Ok(map)
    }

    /// Has `begin` record a split or merge in the slot map, and carries it out.
    fn set_boundary(
        &self,
        at: u16,
        wanted: bool,
        deadline: Instant,
        begin: impl FnOnce() -> Result<Arc<SlotMap>, String>,
    ) -> Result<GroupId, String> {
        while let Err(error) = self.open_slot_map(deadline).and_then(|()| self.require_current_map(READ_TIMEOUT)) {
            if Instant::now() + RETRY_DELAY >= deadline || self.is_stopped() {
                self.lives.want();
                return Err(format!("TRYAGAIN cannot read the slot map: {error}"));
            }
            std::thread::sleep(RETRY_DELAY);
        }
        let mut map = begin()?;
        let mut refusal = None;
        if let Some((id, operation)) = map.operation_at(at).filter(|_| map.starts_range(at) != wanted) {
            while self.slot_map().operations().contains_key(&id) {
                if let Some(_reservation) = self.reserve(id) {
                    refusal = self.finish(id, operation, COMMAND_RETRY_TIMEOUT).map_err(|e| unknown(e.to_string()))?;
                    break;
                } else if Instant::now() >= deadline {
                    return Err(unknown("the operation is in progress".to_owned()));
                }
                std::thread::sleep(RETRY_DELAY);
            }
            map = self.slot_map();
        }
        if map.starts_range(at) == wanted && map.operation_at(at).is_none() {
            return Ok(map.owner(at));
        }
        Err(refusal.unwrap_or("TRYAGAIN another split or merge of this range interfered; see LONGBOAT SLOTS".into()))
    }

    /// Like [`Cluster::finish`], for an operation that its command has left.
    pub(super) fn resume(&self, id: u64, operation: &Operation, timeout: Duration) -> Result<Option<String>> {
        let _lock = match operation {
            Operation::Split(_) => None,
            Operation::Merge(merge) => match self.exclude_backups(&format!("a merge at slot {}", merge.at)) {
                // The keys of a frozen group must wait neither for the catalog nor for a backup. That backup has the
                // source, since its deletion waits, and a restore completes the merge.
                Err(_) if self.describe(GroupId(merge.right))?.is_frozen() => {
                    return self.finish_merge(id, merge, timeout).map(|(refusal, _)| refusal);
                }
                lock => lock?,
            },
            Operation::Delete(group) => self.exclude_backups(&format!("the deletion of group {group}"))?,
        };
        self.finish(id, operation, timeout)
    }

    /// Carries out an operation of the slot map, and retries each step for `timeout`. Returns the text of an error
    /// reply if this call cancelled it.
    fn finish(&self, id: u64, operation: &Operation, timeout: Duration) -> Result<Option<String>> {
        let error = match self.carry_out(id, operation, timeout) {
            Err(error) => error,
            outcome => return outcome,
        };
        let Some(group) = self.lost_party(operation) else { return Err(error) };
        self.change_slot_map(MapCommand::Cancel(id))?;
        self.lives.want();
        Ok(Some(format!("ERR the slots of group {group} have no owner; restore it, or run LONGBOAT RECREATE")))
    }

    fn carry_out(&self, id: u64, operation: &Operation, timeout: Duration) -> Result<Option<String>> {
        match operation {
            Operation::Split(split) => self.retry(timeout, |is_last| {
                self.finish_split(id, split, is_last).or_else(|e| self.is_finished(id).then_some(None).ok_or(e))
            }),
            Operation::Merge(merge) => {
                let (refusal, map) = self.finish_merge(id, merge, timeout)?;
                // The merge is complete. A deletion that has to wait for a host is left to the map's leader.
                let deletion = map.operations().iter().find(|(_, next)| **next == Operation::Delete(merge.right));
                if let Some(Err(error)) = deletion.map(|(id, _)| self.delete(*id, GroupId(merge.right), DELETE_SOON)) {
                    tracing::info!(%error, group = merge.right, "the merged group will be deleted later");
                }
                Ok(refusal)
            }
            Operation::Delete(group) => self.delete(id, GroupId(*group), TIMEOUT).map(|()| None),
        }
    }

    /// A deleted group without which the operation can never finish. The reconciliation sees to what it has left.
    fn lost_party(&self, operation: &Operation) -> Option<GroupId> {
        let (Operation::Split(boundary) | Operation::Merge(boundary)) = operation else { return None };
        let is_lost = |group: &GroupId| *group == NO_GROUP || self.is_deleted(*group);
        [boundary.left, boundary.right].map(GroupId).into_iter().find(is_lost)
    }

    /// The groups of an operation that another host has finished may have changed again, or may no longer exist.
    fn is_finished(&self, id: u64) -> bool {
        self.fetch_slot_map(READ_TIMEOUT).is_ok_and(|map| !map.operations().contains_key(&id))
    }

    /// All of a merge but the deletion of its source. Also returns the resulting map.
    fn finish_merge(&self, id: u64, merge: &Boundary, timeout: Duration) -> Result<(Option<String>, Arc<SlotMap>)> {
        let copy = |_| self.copy_and_activate(id, merge).or_else(|e| self.is_finished(id).then_some(false).ok_or(e));
        let happened = self.retry(timeout, copy)?;
        let end = if happened { MapCommand::Commit(id) } else { MapCommand::Cancel(id) };
        let map = self.retry(timeout, |_| Ok(self.change_slot_map(end.clone())?))?;
        Ok(((!happened && map.starts_range(merge.at)).then(|| MISMATCH.to_owned()), map))
    }

    /// Repeats `attempt`, and tells it whether this is the last one.
    fn retry<T>(&self, timeout: Duration, mut attempt: impl FnMut(bool) -> Result<T>) -> Result<T> {
        let mut first_failure = None;
        loop {
            let is_last = first_failure.is_some_and(|at: Instant| at.elapsed() > timeout);
            match attempt(is_last) {
                Err(_) if !is_last && !self.is_stopped() => first_failure.get_or_insert_with(Instant::now),
                result => return result,
            };
            std::thread::sleep(RETRY_DELAY);
        }
    }

    /// Proposes a step, which the group ignores if it has completed the operation.
    pub(super) fn step(&self, group: GroupId, operation: u64, step: Reshard) -> Result<()> {
        only(self.propose(group, &[Command::Reshard { operation, step }], TIMEOUT).wait()).map(drop)
    }

    /// Has the library split a group, which refuses if it has completed the operation.
    pub(super) fn split_group(&self, id: u64, split: &Boundary) -> Result<(), RequestError> {
        let argument = SplitPlan { operation: id, slots: split.slots.clone(), at: split.at }.encode();
        let (parent, child) = (GroupId(split.left), GroupId(split.right));
        self.host().cluster().split_group(parent, child, self.machine_type(), &argument, TIMEOUT).wait()?;
        Ok(())
    }

    fn finish_split(&self, id: u64, split: &Boundary, is_last: bool) -> Result<Option<String>> {
        let (parent, mut refusal) = (GroupId(split.left), None);
        let before = self.describe(parent)?;
        if before.operation() < id && before.slots == split.slots {
            match self.split_group(id, split) {
                Ok(()) => return Ok(self.change_slot_map(MapCommand::Commit(id)).map(|_| None)?),
                // `ChildExists` usually comes from another attempt at this split.
                Err(RequestError::SplitRefused(error))
                    if is_last || !(error.is_transient() || matches!(error, SplitError::ChildExists { .. })) =>
                {
                    // Another attempt may be in the parent's log. After this step it has succeeded or never will.
                    self.step(parent, id, Reshard::Assign(split.slots.clone()))?;
                    refusal = Some(format!("{} {error}", if error.is_transient() { "TRYAGAIN" } else { "ERR" }));
                }
                Err(error) => return Err(error.into()),
            }
        }
        // Groups that were restored from after the map may have been split further.
        let happened = self.describe(parent)?.stored.end <= split.at
            && self.describe(GroupId(split.right))?.stored.start == split.at;
        self.change_slot_map(if happened { MapCommand::Commit(id) } else { MapCommand::Cancel(id) })?;
        Ok(refusal.or((!happened && before.slots != split.slots).then(|| MISMATCH.to_owned())))
    }

    /// The merge recipe: freeze the source for good, copy its keys from where the target stands, and activate them.
    /// Returns `false`, without a change, if the groups are in a state that this merge cannot have come from.
    pub(super) fn copy_and_activate(&self, id: u64, merge: &Boundary) -> Result<bool> {
        let (target, source, moving) = (GroupId(merge.left), GroupId(merge.right), merge.at..merge.slots.end);
        // In this order, any progress of the target implies that the source is frozen.
        let (to, from) = (self.describe(target)?, self.describe(source)?);
        if to.slots == merge.slots {
            return Ok(from.is_frozen());
        }
        let may_freeze = from.operation() < id && to.shard.imported().is_none();
        let may_import = to.operation() < id && to.slots == (merge.slots.start..merge.at);
        if !may_import || from.stored != moving || !(from.is_frozen() || may_freeze) {
            return Ok(false);
        }
        self.step(source, id, Reshard::Assign(0..0))?;
        let import = |pairs| self.step(target, id, Reshard::Import(pairs));
        self.scan(source, to.shard.imported().map(<[u8]>::to_vec), &moving, import)?;
        let keys = self.describe(source)?.shard.keys();
        let activate = Reshard::Activate { source: source.0, slots: merge.slots.clone(), at: merge.at, keys };
        self.step(target, id, activate)?;
        Ok(self.describe(target)?.slots == merge.slots)
    }

    /// Visits the pages of a group's keys after `after` that are in `slots`.
    pub(super) fn scan(
        &self,
        group: GroupId,
        mut after: Option<Vec<u8>>,
        slots: &Range<u16>,
        mut visit: impl FnMut(Vec<Pair>) -> Result<()>,
    ) -> Result<()> {
        loop {
            let Answer::Page(mut pairs) = only(self.read(group, &[Query::Page(after)], TIMEOUT).wait())? else {
                return Err("a group gave the wrong kind of answer".into());
            };
            let Some((last, _)) = pairs.last() else { return Ok(()) };
            after = Some(last.clone());
            pairs.retain(|(key, _)| slots.contains(&slot(key)));
            if !pairs.is_empty() {
                visit(pairs)?;
            }
        }
    }

    /// Whether the groups to which `map` gives these slots confirm that they own them.
    fn are_owned(&self, map: &SlotMap, slots: &Range<u16>) -> Result<bool> {
        for (range, owner) in map.ranges() {
            let part = range.start.max(slots.start)..range.end.min(slots.end);
            if !part.is_empty() {
                let owned = self.describe(owner)?.slots;
                if part.start < owned.start || owned.end < part.end {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Carries out the map's deletion of a group.
    fn delete(&self, id: u64, group: GroupId, timeout: Duration) -> Result<()> {
        self.delete_source(group, timeout)?;
        Ok(self.change_slot_map(MapCommand::Commit(id)).map(drop)?)
    }

    /// Deletes the source of a merge, once other groups own all its slots.
    pub(super) fn delete_source(&self, group: GroupId, timeout: Duration) -> Result<()> {
        match self.describe_all([group], timeout).remove(&group).expect("it has an entry for each group") {
            Ok(source) if source.is_frozen() && self.are_owned(&self.slot_map(), &source.stored)? => {
                match self.host().cluster().delete_group(group, timeout).wait() {
                    Ok(()) | Err(PlacementError::GroupDeleted(_)) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            Ok(_) => return Err(format!("keeping group {group}, because no other group owns its slots yet").into()),
            // Every host has answered.
            Err(e) if is_unknown(&*e) => {}
            Err(_) if self.is_deleted(group) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
