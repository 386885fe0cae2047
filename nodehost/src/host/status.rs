//! The status of a host's replicas, with diagnoses.

use super::NodeHost;
use crate::group::replica::Replica;
use longboat_engine::{GroupSummary, ReplicaStatus, is_worker_thread};
use longboat_raft::GroupId;
use longboat_rsm::{Pending, RequestError};
use std::time::Duration;

/// How long a step worker may take to return one page of replica summaries: far longer than a round, and shorter than a
/// metrics scrape.
const WORKER_TIMEOUT: Duration = Duration::from_secs(5);

impl NodeHost {
    /// Returns one row for each replica on this host, sorted by group ID, including stopped, failed and quarantined
    /// replicas. The call wakes no quiesced group.
    ///
    /// Blocks while the step workers summarize their replicas, 1,024 at a time, so the rows are not from one instant.
    /// If a worker does not answer for 5 seconds, its replicas have [`Problem::WorkerStalled`](crate::Problem) and only
    /// the fields that [`Replica::info`] also has. A call from a state machine's `apply` cannot wait for workers, and
    /// gets only those fields for every running replica.
    pub fn group_summaries(&self) -> Vec<GroupSummary> {
        self.inner.shared.group_summaries((!is_worker_thread()).then_some(WORKER_TIMEOUT))
    }

    /// Like [`Replica::status`], but also finds a replica that is stopped, failed or quarantined.
    ///
    /// # Errors
    /// Returns [`RequestError::GroupNotFound`] if the host has no data of `group`. See also [`Replica::status`].
    pub fn group_status(&self, group: GroupId) -> Result<Pending<ReplicaStatus>, RequestError> {
        self.inner.shared.group_status(group)
    }
}

impl Replica {
    /// Resolves to this replica's status: its role and indexes, the progress of each follower if it leads, and a
    /// diagnosis with a cause and a remedy for each problem.
    ///
    /// The replica's step worker answers from local state, in the next iteration of its loop. The call needs no quorum,
    /// sends no message and does not wake a quiesced group. After the replica has stopped, the call resolves at once
    /// and reports any failure.
    ///
    /// # Errors
    /// Returns [`RequestError::Busy`] if 1,024 admin requests are queued. Resolves to [`RequestError::Stopped`] if the
    /// host closes or fails meanwhile.
    pub fn status(&self) -> Result<Pending<ReplicaStatus>, RequestError> {
        self.shared.status()
    }
}
