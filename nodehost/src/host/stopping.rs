//! Waits for a replica's stop or removal, so that the call that follows does not race with it.
//!
//! Invariant: a worker thread never waits, because the stop may need that thread. Every wait is bounded, and the
//! caller then fails as it would have without waiting.

use super::NodeHost;
use crate::group::replica::Replica;
use crate::{after, wait_until};
use longboat_engine::is_worker_thread;
use longboat_raft::GroupId;
use longboat_rsm::RequestError;
use std::time::Duration;

/// The longest wait for a stop that is known to be coming. It may include an election, or closing on-disk storage.
const STOP_WAIT: Duration = Duration::from_secs(30);
/// The longest wait to learn whether a replica is still a member. The wait lasts this whole time if the replica's
/// leader does not answer.
const MEMBERSHIP_WAIT: Duration = Duration::from_secs(5);

impl NodeHost {
    /// Waits until those of `groups` that are stopping have stopped.
    pub(crate) fn await_stops(&self, groups: impl IntoIterator<Item = GroupId>) {
        groups.into_iter().for_each(self.stop_waiter());
    }

    /// Returns a function that waits until one group's stopping replica has stopped. All calls of the function share a
    /// time limit, which begins with the first wait.
    pub(super) fn stop_waiter(&self) -> impl FnMut(GroupId) {
        let mut deadline = None;
        move |group| {
            let has_stopped = || !self.inner.shared.is_about_to_stop(group);
            if !is_worker_thread() && !has_stopped() {
                wait_until(*deadline.get_or_insert_with(|| after(STOP_WAIT)), has_stopped);
            }
        }
    }
}

impl Replica {
    /// Returns whether the group has removed this replica, after waiting for the notice that stops it. Until that
    /// notice arrives, the remaining members may need this replica's log and vote.
    pub(super) fn await_removal(&self) -> bool {
        if !is_worker_thread() {
            let is_removed = || self.membership().removed.contains(&self.replica());
            // Without a leader there is nobody to ask, and a joining replica may never have one.
            if self.shared.leader().is_some() {
                let deadline = after(MEMBERSHIP_WAIT);
                // After a linearizable read, the local membership includes every completed change.
                let read = self.read_index(MEMBERSHIP_WAIT).map(|read| read.wait_timeout(MEMBERSHIP_WAIT));
                if !matches!(read, Ok(Ok(Ok(_)))) {
                    wait_until(deadline, || self.shared.is_closed());
                }
            }
            wait_until(after(STOP_WAIT), || !is_removed() || self.shared.is_closed());
        }
        self.shared.refusal() == Some(RequestError::Removed)
    }
}
