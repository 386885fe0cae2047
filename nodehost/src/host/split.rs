//! Splits a group from any host.

use super::NodeHost;
use longboat_raft::GroupId;
use longboat_rsm::{Pending, RequestError, SplitDone};
use std::time::Duration;

impl NodeHost {
    /// Like [`Replica::split`](crate::Replica::split), on any host. Without a local replica of `parent`, it asks a host
    /// that has one. If the cluster has a catalog, that decides the child's ID.
    ///
    /// # Errors
    /// As [`Replica::split`](crate::Replica::split). Resolves to [`RequestError::NotHere`] if all hosts answer and none runs a
    /// replica of `parent`.
    pub fn split_group(
        &self,
        parent: GroupId,
        child: GroupId,
        machine_type: &str,
        argument: &[u8],
        timeout: Duration,
    ) -> Result<Pending<SplitDone>, RequestError> {
        longboat_cluster::split::split_recorded(&self.inner.node, (parent, child), (machine_type, argument), timeout)
    }
}
