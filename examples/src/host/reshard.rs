//! Splits and merges. The slot map records each one first, and every step is safe to repeat, also from several hosts at
//! once. So an interrupted operation is finished by running it again from the start.

use super::cluster::{Cluster, Result, TIMEOUT, only};
use crate::kv::{Answer, Command, Query, Reshard, SplitPlan};
use crate::slot_map::{Boundary, MapCommand, Operation};
use longboat::{GroupId, Pending, PlacementError, RequestError, SplitError};
use std::time::{Duration, Instant};

/// How long a failing operation is retried before its command gets an error.
const RETRY_FOR: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(50);

impl Cluster {
    /// Makes `at` the first slot of a range. Returns its group, or the text of an error reply.
    pub(super) fn split(&self, at: u16) -> Result<GroupId, String> {
        self.set_boundary(at, true)
    }

    /// Merges the range that `at` starts into the preceding one. Returns as [`Cluster::split`] does.
    pub(super) fn merge(&self, at: u16) -> Result<GroupId, String> {
        self.set_boundary(at, false)
    }

    fn set_boundary(&self, at: u16, wanted: bool) -> Result<GroupId, String> {
        let begin = if wanted { MapCommand::Split(at) } else { MapCommand::Merge(at) };
        self.retry(|_| self.create_slot_map())
            .map_err(|error| format!("TRYAGAIN cannot create the slot map: {error}"))?;
        let unknown =
            |error| format!("UNKNOWN {error}; the operation may continue, and repeating the command waits for it");
        let mut map = self.retry(|_| self.change_slot_map(begin)).map_err(unknown)?;
        let mut refusal = None;
        if let Some((id, operation)) = map.operation_at(at).filter(|_| map.starts_range(at) != wanted) {
            refusal = self.finish(id, operation).map_err(unknown)?;
            map = self.slot_map();
        }
        match refusal {
            _ if map.starts_range(at) == wanted && map.operation_at(at).is_none() => Ok(map.owner(at)),
            Some(error) if error.is_transient() => Err(format!("TRYAGAIN {error}")),
            Some(error) => Err(format!("ERR {error}")),
            None => Err("TRYAGAIN another split or merge of this range interfered; see LONGBOAT SLOTS".to_owned()),
        }
    }

    /// Carries out an operation of the slot map. Returns the library's refusal if this call cancelled a split.
    pub(super) fn finish(&self, id: u64, operation: &Operation) -> Result<Option<SplitError>> {
        match operation {
            Operation::Split(split) => self.retry(|is_last| self.finish_split(id, split, is_last)),
            Operation::Merge(merge) => {
                self.retry(|_| self.copy_and_activate(id, merge))?;
                let map = self.retry(|_| self.change_slot_map(MapCommand::Commit(id)))?;
                // The merge is complete. A deletion that has to wait for a host is left to the map's leader.
                let deletion = map.operations().iter().find(|(_, next)| **next == Operation::Delete(merge.right));
                if let Some(Err(error)) = deletion.map(|(id, _)| self.delete(*id, GroupId(merge.right))) {
                    tracing::info!(%error, group = merge.right, "the merged group will be deleted later");
                }
                Ok(None)
            }
            Operation::Delete(group) => self.delete(id, GroupId(*group)).map(|()| None),
        }
    }

    /// Repeats `attempt`, and tells it whether this is the last one.
    fn retry<T>(&self, mut attempt: impl FnMut(bool) -> Result<T>) -> Result<T> {
        let mut first_failure = None;
        loop {
            let is_last = first_failure.is_some_and(|at: Instant| at.elapsed() > RETRY_FOR);
            match attempt(is_last) {
                Err(_) if !is_last && !self.is_stopped() => first_failure.get_or_insert_with(Instant::now),
                result => return result,
            };
            std::thread::sleep(RETRY_DELAY);
        }
    }

    /// Proposes a step, which the group ignores if it has completed the operation.
    fn step(&self, group: GroupId, operation: u64, step: Reshard) -> Result<()> {
        only(self.propose(group, &[Command::Reshard { operation, step }], TIMEOUT).wait()).map(drop)
    }

    fn finish_split(&self, id: u64, split: &Boundary, is_last: bool) -> Result<Option<SplitError>> {
        let (parent, child, mut refusal) = (GroupId(split.left), GroupId(split.right), None);
        if !self.describe(parent)?.ownership().has_completed(id) {
            let argument = SplitPlan { operation: id, slots: split.slots.clone(), at: split.at }.encode();
            let pending = self.host().split_group(parent, child, self.machine_type(), &argument, TIMEOUT);
            match pending.and_then(Pending::wait) {
                Ok(_) => return self.change_slot_map(MapCommand::Commit(id)).map(|_| None),
                // `ChildExists` usually comes from another attempt at this split.
                Err(RequestError::SplitRefused(error))
                    if is_last || !(error.is_transient() || matches!(error, SplitError::ChildExists { .. })) =>
                {
                    // Another attempt may be in the parent's log. After this step it has succeeded or never will.
                    self.step(parent, id, Reshard::Assign(split.slots.clone()))?;
                    refusal = Some(error);
                }
                Err(error) => return Err(error.into()),
            }
        }
        let happened = self.describe(parent)?.ownership().matches(&(split.slots.start..split.at));
        self.change_slot_map(if happened { MapCommand::Commit(id) } else { MapCommand::Cancel(id) })?;
        Ok(refusal)
    }

    /// The merge recipe: freeze the source for good, copy its keys from where the target stands, and activate them.
    fn copy_and_activate(&self, id: u64, merge: &Boundary) -> Result<()> {
        let (target, source) = (GroupId(merge.left), GroupId(merge.right));
        let progress = self.describe(target)?;
        if progress.ownership().has_completed(id) {
            return Ok(());
        }
        self.step(source, id, Reshard::Assign(0..0))?;
        let mut after = progress.imported().map(<[u8]>::to_vec);
        while let Answer::Page(pairs) = only(self.read(source, &[Query::Page(after)], TIMEOUT).wait())?
            && let Some((last, _)) = pairs.last()
        {
            after = Some(last.clone());
            self.step(target, id, Reshard::Import(pairs))?;
        }
        let keys = self.describe(source)?.keys();
        self.step(target, id, Reshard::Activate { source: source.0, slots: merge.slots.clone(), at: merge.at, keys })
    }

    fn delete(&self, id: u64, group: GroupId) -> Result<()> {
        match self.host().delete_group(group, TIMEOUT).wait() {
            Ok(()) | Err(PlacementError::UnknownGroup(_) | PlacementError::GroupDeleted(_)) => {}
            Err(error) => return Err(error.into()),
        }
        self.change_slot_map(MapCommand::Commit(id)).map(drop)
    }
}
