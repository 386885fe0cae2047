//! Copies what a stopped replica has stored, before a rollback replaces it.

use crate::host::load_log::READ_BYTES;
use crate::host::restart_check::memberships;
use crate::host::start::Starter;
use longboat_logdb::GroupState;
use longboat_raft::{GroupId, HostId, Index, Run};
use longboat_rsm::snapshot::SnapshotError;
use std::collections::BTreeSet;
use std::path::Path;

/// A stopped replica. Its methods block.
#[derive(Debug)]
pub struct StoppedState<'a> {
    starter: &'a Starter,
    state: GroupState,
}

impl Starter {
    /// The group's replica, if it is stopped and its records are intact.
    pub fn stopped_state(&self, group: GroupId) -> Option<StoppedState<'_>> {
        let state = self.host.registry.stored(group).filter(|state| !state.removed && state.quarantined.is_none())?;
        Some(StoppedState { starter: self, state })
    }
}

impl StoppedState<'_> {
    /// The hosts of the replica's last committed membership, and of all later memberships in its log.
    pub fn member_hosts(&self) -> BTreeSet<HostId> {
        let state = &self.state;
        let base = state.snapshot.as_ref().map_or(&state.bootstrap.membership, |snapshot| &snapshot.meta.membership);
        let known = memberships(&*self.starter.reader, state, base).unwrap_or_else(|| vec![base.clone()]);
        let committed = known.iter().rposition(|members| members.change_id <= state.hard_state.commit).unwrap_or(0);
        known[committed..].iter().flat_map(|members| members.hosts.values().map(|member| member.host)).collect()
    }

    /// Exports the replica's newest snapshot into `dir`, unless the snapshot is corrupt or has no state. Returns the
    /// snapshot's index.
    ///
    /// # Errors
    /// If the export cannot be written.
    pub fn export_snapshot(&self, dir: &Path) -> Result<Option<Index>, SnapshotError> {
        let Some(index) = self.state.snapshot.as_ref().map(|record| record.meta.pos.index) else { return Ok(None) };
        match self.starter.snapshots.store().export((self.state.group, self.state.bootstrap.replica), index, dir) {
            Ok(_) => Ok(Some(index)),
            Err(error) if error.is_unusable() || matches!(error, SnapshotError::Stateless) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the replica's log in batches, from the first run with an entry after `index`. The iterator ends at a run
    /// that cannot be read.
    pub fn log_after(&self, index: Index) -> impl Iterator<Item = Vec<Run>> {
        let (state, mut read) = (&self.state, index.max(self.state.start.index));
        std::iter::from_fn(move || {
            let rest = (read < state.last.index).then(|| read.next())?;
            let runs = self.starter.reader.entries(state.group, rest, state.last.index, READ_BYTES).ok()?;
            read = runs.last()?.last();
            Some(runs)
        })
    }
}
