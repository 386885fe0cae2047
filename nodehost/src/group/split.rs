//! The public calls that split a group.

use crate::group::replica::Replica;
use longboat_raft::GroupId;
use longboat_rsm::lineage::SplitChild;
use longboat_rsm::{Pending, RequestError, SplitDone};
use std::time::Duration;

impl Replica {
    /// Splits a new group, `child`, off this group at one log index. A follower forwards the request to the leader.
    ///
    /// The child has the same members on the same hosts. Each host builds the child's state machine with the factory
    /// named `machine_type`. The child's state is what [`StateMachine::save_split`](crate::StateMachine::save_split)
    /// writes on that host. `argument` tells the state machine which part moves, and has at most 64 KiB. Resolves once
    /// the child has committed an entry.
    ///
    /// The catalog first reserves the child's ID, as for [`Cluster::split_group`](crate::Cluster::split_group). In an
    /// upgraded cluster that has no catalog yet, the call resolves to [`RequestError::NotFinalized`].
    ///
    /// # Errors
    /// Returns or resolves to [`RequestError::SplitRefused`] if nothing was changed.
    /// After an error for which [`RequestError::may_have_applied`] is true, the split may still happen, and then
    /// finishes by itself. Repeating the request is safe: it fails with
    /// [`SplitError::ChildExists`](crate::SplitError::ChildExists) once the split has happened.
    pub fn split(
        &self,
        child: GroupId,
        machine_type: &str,
        argument: &[u8],
        timeout: Duration,
    ) -> Result<Pending<SplitDone>, RequestError> {
        if self.shared.host.is_catalog_waived() {
            return longboat_cluster::split::split(&self.shared, child, machine_type, argument, timeout);
        }
        self.shared.check_open()?;
        let cluster = self.shared.host.hooks.get().ok_or(RequestError::Stopped)?;
        cluster.split_recorded((self.shared.group, child), (machine_type, argument), timeout)
    }

    /// Returns the groups that have split off this group, oldest first, as far as this replica has applied the log.
    /// Deleted children stay listed.
    ///
    /// Splits that a cluster made below feature level 2 may be missing. A witness knows no children.
    pub fn children(&self) -> Vec<SplitChild> {
        self.shared.lineage().children().to_vec()
    }
}
