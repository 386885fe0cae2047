//! Deletes the storage of the children that a replica has split off in place and not started, as part of its removal.

use crate::group::GroupShared;
use crate::group::admin::Reply;
use crate::host::start::Starter;
use crate::host::stored_lineage::stored_lineage;
use crate::mailbox::Command;
use longboat_io::{Job, JobState};
use longboat_logdb::GroupState;
use longboat_raft::GroupId;
use std::sync::Arc;

pub(super) struct AbandonJob {
    pub(super) starter: Arc<Starter>,
    pub(super) parent: GroupState,
    /// The children that are left, once the parent's log was read.
    pub(super) children: Option<Vec<GroupId>>,
    /// The request to remove the parent.
    pub(super) reply: Option<Reply<()>>,
}

impl Job for AbandonJob {
    fn step(&mut self, _budget: usize) -> JobState {
        let (host, group, replica) = (&self.starter.host, self.parent.group, self.parent.bootstrap.replica);
        let warn = |error: String| tracing::warn!(%group, error, "the storage of a removed replica's child may remain");
        let children = self.children.get_or_insert_with(|| {
            let lineage = stored_lineage(self.starter.snapshots.store(), &*self.starter.reader, &self.parent);
            let lineage = lineage.map_err(|error| warn(error.to_string())).unwrap_or_default();
            lineage.children().iter().map(|split| split.child).collect()
        });
        children.retain(|child| host.delete_unstarted(*child, replica).map_err(warn) == Ok(JobState::Blocked));
        if !children.is_empty() {
            return JobState::Blocked;
        }
        if let Some(reply) = self.reply.take() {
            host.command(GroupShared::worker_for(host, group), Command::Tombstone(group, replica, reply));
        }
        JobState::Done
    }
}
