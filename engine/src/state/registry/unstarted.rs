//! The groups that may have storage on this host, but no replica.
//!
//! A split in place creates its child's storage before the child's first journal record is written. A parent that stops
//! in between finishes the split when it restarts. If the parent is removed instead, the child's storage must be
//! deleted explicitly, or it would keep every other group from using its keys.
//!
//! Invariant: such a child is listed here, also after a restart, since its `placement` record precedes the split.

use crate::state::HostShared;
use longboat_io::JobState;
use longboat_raft::{GroupId, ReplicaId};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use std::collections::BTreeMap;

/// Each group, with the name of its factory. Read from the `placement` file on first use.
#[derive(Default)]
pub(crate) struct Unstarted(Mutex<Option<BTreeMap<GroupId, String>>>);

impl HostShared {
    fn unstarted(&self) -> MappedMutexGuard<'_, BTreeMap<GroupId, String>> {
        let recorded = || {
            let Some(file) = self.factories.catalog() else { return BTreeMap::new() };
            let groups = file.groups().into_iter().filter(|group| self.registry.membership(*group).is_none());
            groups.filter_map(|group| Some((group, file.replica(group)?.machine))).collect()
        };
        MutexGuard::map(self.splits.unstarted.0.lock(), |groups| groups.get_or_insert_with(recorded))
    }

    /// Lists a child, before its storage is created.
    pub(crate) fn note_unstarted(&self, child: GroupId, machine: &str) {
        self.unstarted().insert(child, machine.to_owned());
    }

    /// Removes a child from the list, because it now has a replica or its storage has been deleted.
    pub(crate) fn forget_unstarted(&self, child: GroupId) {
        self.unstarted().remove(&child);
    }

    pub(crate) fn has_unstarted(&self) -> bool {
        let mut groups = self.unstarted();
        groups.retain(|group, _| self.registry.membership(*group).is_none());
        !groups.is_empty()
    }

    /// Deletes the storage of a listed child that its parent will not start. A child that has a replica by now, or that
    /// a recovery is about to start, keeps its storage. Blocks, and must be repeated while the child's files are being
    /// deleted.
    pub(crate) fn delete_unstarted(&self, child: GroupId, replica: ReplicaId) -> Result<JobState, String> {
        let Some(machine) = self.unstarted().get(&child).cloned() else { return Ok(JobState::Done) };
        let is_awaited = self.stores.recoveries.pending(child, None).is_some() && !self.factories.is_deleted(child);
        if is_awaited || self.registry.membership(child).is_some() {
            return Ok(JobState::Done);
        }
        if !self.registry.begin_cleanup(child) {
            return Ok(JobState::Blocked);
        }
        let deleted = self.factories.delete_unused(&machine, child, replica);
        self.registry.finish_removal(child).into_iter().for_each(|mut reply| reply.resolve(Ok(())));
        deleted?;
        self.forget_unstarted(child);
        Ok(JobState::Done)
    }
}
