//! Asks the step workers for status reports, and adds the reports of the replicas that are not running.
//!
//! Invariant: a caller has at most one outstanding request per worker, so a worker builds at most one page of summaries
//! per round for that caller.

use crate::group::GroupShared;
use crate::group::admin::Reply;
use crate::mailbox::Command;
use crate::state::HostShared;
use crate::status::problem::Problem;
use crate::status::{GroupSummary, ReplicaStatus};
use crate::util::NEVER;
use longboat_raft::GroupId;
use longboat_rsm::{Pending, RequestError};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

/// The most requests of one replica that may be queued when its status is requested.
const QUEUED_MAX: u32 = 1024;

impl GroupShared {
    /// Requests the replica's status. The status of a stopped replica is available at once.
    ///
    /// # Errors
    /// [`RequestError::Busy`] if too many requests are queued.
    pub fn status(self: &Arc<Self>) -> Result<Pending<ReplicaStatus>, RequestError> {
        let (pending, mut reply) = Reply::new(NEVER);
        if self.is_closed() {
            reply.resolve(Ok(self.unloaded_status()));
        } else if !self.admit_admin_request(QUEUED_MAX) {
            return Err(RequestError::Busy);
        } else {
            self.host.command(self.worker(), Command::Status(Arc::clone(self), reply));
        }
        Ok(pending)
    }

    /// The status of a replica that is not in its worker's table.
    pub(crate) fn unloaded_status(&self) -> ReplicaStatus {
        // The replica's handle does not show whether it was quarantined or stopped on request, so ask the registry.
        let failure = self.host.registry.failure(self.group).filter(|f| f.status.problem == Some(Problem::Quarantined));
        let status = failure.map(|f| f.status).filter(|s| s.replica == self.replica);
        status.unwrap_or_else(|| self.published_status()).with_host_failure(self.host.lifecycle.failure())
    }
}

impl HostShared {
    /// Requests the status of the group's replica, whether it runs or not.
    ///
    /// # Errors
    /// [`RequestError::GroupNotFound`] if there is none. See also [`GroupShared::status`].
    pub fn group_status(&self, group: GroupId) -> Result<Pending<ReplicaStatus>, RequestError> {
        let (running, stored) = self.registry.find(group);
        if let Some(shared) = running {
            return shared.status();
        }
        let stored = || stored.filter(|state| !state.removed).as_ref().map(ReplicaStatus::stored);
        let status = self.registry.failure(group).map(|failure| failure.status).or_else(stored);
        let (pending, mut reply) = Reply::new(NEVER);
        reply
            .resolve(Ok(status.ok_or(RequestError::GroupNotFound(group))?.with_host_failure(self.lifecycle.failure())));
        Ok(pending)
    }

    /// The error for a request to a group that does not run here. If the group's state machine has failed, the error
    /// says so.
    pub fn not_running(&self, group: GroupId) -> RequestError {
        let error = self.registry.failure(group).map(|failure| failure.error);
        error
            .filter(|e| matches!(e, RequestError::MachineFailed { .. } | RequestError::NotBegun(_)))
            .unwrap_or(RequestError::GroupNotFound(group))
    }

    /// Summarizes every replica except the catalog's replica, by group. A worker has `timeout` for each page, and is
    /// not asked if `timeout` is `None`. The replicas that no worker reports are summarized from their published state.
    pub fn group_summaries(&self, timeout: Option<Duration>) -> Vec<GroupSummary> {
        let mut rows = Vec::with_capacity(self.registry.running_count());
        let stalled = timeout.map_or_else(Vec::new, |timeout| self.ask_workers(timeout, &mut rows));
        let mut rows = self.complete(rows, &stalled);
        rows.retain(|row| !self.factories.is_catalog(row.group));
        rows
    }

    /// Like [`Self::group_summaries`], for a task on the poller, and with the catalog's replica. The workers have
    /// `budget` for all their pages, and only a worker that sends no page counts as stalled. Also returns the number of
    /// replicas that the workers did not reach.
    pub async fn summarize(&self, budget: Duration) -> (Vec<GroupSummary>, usize) {
        let mut asked: Vec<_> =
            (0..self.mailboxes.all_step().len()).map(|worker| (worker, 0, self.ask(worker, 0))).collect();
        let (mut rows, mut timer) = (Vec::with_capacity(self.registry.running_count()), self.calls.sleep(budget));
        std::future::poll_fn(|cx| {
            asked.retain_mut(|(worker, slot, pending)| {
                while let Poll::Ready(page) = Pin::new(&mut *pending).poll(cx) {
                    // After an error, the host has failed or closed.
                    let (page, next_slot) = page.unwrap_or_default();
                    rows.extend(page);
                    let Some(next_slot) = next_slot else { return false };
                    (*slot, *pending) = (next_slot, self.ask(*worker, next_slot));
                }
                true
            });
            if asked.is_empty() { Poll::Ready(()) } else { Pin::new(&mut timer).poll(cx).map(drop) }
        })
        .await;
        let unexamined = if asked.is_empty() { 0 } else { self.registry.running_count().saturating_sub(rows.len()) };
        let stalled: Vec<_> = asked.iter().filter(|(_, slot, _)| *slot == 0).map(|(worker, ..)| *worker).collect();
        (self.complete(rows, &stalled), unexamined)
    }

    /// Adds the replicas that no worker has reported, and sorts all.
    fn complete(&self, mut rows: Vec<GroupSummary>, stalled: &[usize]) -> Vec<GroupSummary> {
        rows.sort_unstable_by_key(|row| row.group);
        let mut others = Vec::new();
        if rows.len() != self.registry.running_count() {
            let is_missing =
                |shared: &&Arc<GroupShared>| rows.binary_search_by_key(&shared.group, |r| r.group).is_err();
            others.extend(self.registry.running().iter().filter(is_missing).map(|shared| {
                let row = shared.published_status().summary;
                let stalled = stalled.contains(&shared.worker()).then_some(Problem::WorkerStalled);
                GroupSummary { problem: row.problem.or(stalled), ..row }
            }));
        }
        self.registry.each_failure(|failure| others.push(failure.status.summary));
        others.extend(self.registry.filter_stored(|state| Some(ReplicaStatus::stored(state).summary)));
        if !others.is_empty() {
            // A group may have several rows: a failed replica is also listed as stored, and any replica may have
            // stopped since it was reported. The sort is stable, so the deduplication keeps the group's first row.
            rows.append(&mut others);
            rows.sort_by_key(|row| row.group);
        }
        rows.dedup_by_key(|row| row.group);
        if self.lifecycle.has_failed() {
            rows.iter_mut().for_each(|row| row.problem = Some(Problem::HostFailed));
        }
        rows
    }

    /// Requests the page of a worker's summaries that begins at `first_slot`, and the first slot of the next page.
    fn ask(&self, worker: usize, first_slot: u32) -> Pending<(Vec<GroupSummary>, Option<u32>)> {
        let (pending, reply) = Reply::new(NEVER);
        self.command(worker, Command::Summarize(first_slot, reply));
        pending
    }

    /// Collects the pages of all workers, which build them in parallel. Returns the workers that timed out.
    fn ask_workers(&self, timeout: Duration, rows: &mut Vec<GroupSummary>) -> Vec<usize> {
        let ask = |worker, first_slot| (worker, self.ask(worker, first_slot));
        let mut asked: std::collections::VecDeque<_> =
            (0..self.mailboxes.all_step().len()).map(|worker| ask(worker, 0)).collect();
        let mut stalled = Vec::new();
        while let Some((worker, pending)) = asked.pop_front() {
            match pending.wait_timeout(timeout) {
                Ok(Ok((page, next_slot))) => {
                    asked.extend(next_slot.map(|slot| ask(worker, slot)));
                    rows.extend(page);
                }
                // The host has failed or closed.
                Ok(Err(_)) => {}
                Err(_) => stalled.push(worker),
            }
        }
        stalled
    }
}
