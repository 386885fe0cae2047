//! Tracks whether each replica of a host has reached the commit index that its group had when the replica started.
//!
//! Most replicas learn that index from their leader's messages, and publish it. An idle leader sends only heartbeats,
//! which do not carry the commit index. So the host requests a read index for a replica with an idle leader.
//!
//! Invariants: a replica that has caught up stays so until it stops. Nothing is tracked until the first query.

use super::NodeHost;
use crate::after;
use longboat_cluster::restart::UnstartedMembers;
use longboat_engine::GroupShared;
use longboat_raft::{GroupId, Index};
use longboat_rsm::Pending;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// The polling interval of `wait_caught_up`.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// One poll stops after it has found this many replicas that have not caught up.
const BEHIND_PER_POLL: usize = 1024;
/// The minimum budget of read index requests in flight. Each successful request lets the current poll send two more, so
/// the request rate adapts to how fast the leaders answer. A host that is busy catching up is therefore not flooded
/// with repeated requests.
const READS_MIN: usize = 32;
/// The timeout of a read index request, after which it is repeated. Short, because closing the host waits for it.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Tracks the replicas that have not caught up.
#[derive(Default)]
pub(super) struct CatchUp {
    /// Counters of the calls that start replicas: how many have begun, and how many have returned.
    starts_begun: AtomicU64,
    starts_ended: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The counts of start calls and replica failures at the time when `behind` and `has_failed` were computed.
    listed_at: Option<(u64, u64)>,
    behind: Vec<Behind>,
    has_failed: bool,
}

struct Behind {
    replica: Weak<GroupShared>,
    read: Option<Pending<Index>>,
}

/// A guard that keeps the host from reporting that it has caught up while replicas are being started.
pub(crate) struct Starting<'a>(&'a CatchUp);

impl Drop for Starting<'_> {
    fn drop(&mut self) {
        self.0.starts_ended.fetch_add(1, Ordering::SeqCst);
    }
}

impl NodeHost {
    /// Returns whether every running replica has applied all that its group had committed when the replica started.
    ///
    /// The call does not block, and is cheap enough for a readiness probe. The result is also `false` in these cases:
    ///
    /// - Replicas are being started.
    /// - The host has stored replicas, but has not started any yet.
    /// - A replica has failed, is quarantined or could not be restarted by its factory.
    /// - The host has failed or is closing.
    /// - The host is empty and has no cluster.
    ///
    /// A replica that has caught up is still reported as caught up if it later lags or loses its leader.
    ///
    /// After a restart, the result stays `false` until the host has the [managed](crate::Factory) replicas that it
    /// gained while it was down, such as the children of splits. If this host lacks the factory of such a replica, the
    /// replica makes the result `false` only while the host's peers show that the replica is needed.
    ///
    /// Poll this method: a replica of an idle group may have to ask its leader, and only a later call sees the answer.
    ///
    /// Each call asks about at most 1,024 groups, so poll often if a host has many more. Start all unmanaged replicas
    /// in one call, because the host may report that it has caught up between two start calls.
    ///
    /// A member whose data is lost does not affect the result, because its host must run before the member can be
    /// repaired. So only `drain` and the cluster's health check show whether the groups would keep their quorums if
    /// another host stopped.
    pub fn is_caught_up(&self) -> bool {
        let (catch_up, counters) = (&self.inner.catch_up, &self.inner.shared.counters);
        let starts = catch_up.starts_ended.load(Ordering::SeqCst);
        if catch_up.starts_begun.load(Ordering::SeqCst) != starts || self.inner.check_serving().is_err() {
            return false;
        }
        if self.inner.shared.awaits_cluster()
            || self.inner.node.missing_replicas().is_searching()
            || !UnstartedMembers::groups(&self.inner.node).is_empty()
        {
            return false;
        }
        if starts == 0 {
            return self.stopped_groups().is_empty();
        }
        let failures = counters.machine_failures.load(Ordering::SeqCst) + counters.violations.load(Ordering::SeqCst);
        let mut state = catch_up.state.lock();
        let is_stale = state.listed_at.replace((starts, failures)) != Some((starts, failures));
        if is_stale {
            let behind = self.shared_groups().into_iter().filter(|replica| !replica.published.has_caught_up());
            state.behind = behind.map(|replica| Behind { replica: Arc::downgrade(&replica), read: None }).collect();
        }
        let (was_behind, mut found) = (!state.behind.is_empty(), 0);
        let in_flight = state.behind.iter().rev().take(BEHIND_PER_POLL).filter(|behind| behind.read.is_some()).count();
        let mut reads_left = READS_MIN.saturating_sub(in_flight);
        // Iterate from the end of the list, so that removing a replica is cheap.
        for at in (0..state.behind.len()).rev() {
            if found == BEHIND_PER_POLL {
                break;
            } else if state.behind[at].poll(&mut reads_left) {
                found += 1;
            } else {
                state.behind.swap_remove(at);
            }
        }
        if found == 0 && (is_stale || was_behind || state.has_failed) {
            (state.behind, state.has_failed) = (Vec::new(), !self.broken_groups().is_empty());
        }
        found == 0 && !state.has_failed
    }

    /// Blocks until [`is_caught_up`](Self::is_caught_up). Call it after a restart, before the host gets clients and
    /// before the next host is restarted.
    ///
    /// # Errors
    /// Returns the groups that have not caught up, sorted, when `timeout` elapses or the host fails or closes. The list
    /// includes each group whose replica is missing or was stopped by a failure. If no replica has been started yet,
    /// the list includes all stored groups.
    pub fn wait_caught_up(&self, timeout: Duration) -> Result<(), Vec<GroupId>> {
        let until = after(timeout);
        while !self.is_caught_up() {
            if Instant::now() >= until || self.inner.check_serving().is_err() {
                let running = self.shared_groups();
                let mut groups = if running.is_empty() { self.stopped_groups() } else { Vec::new() };
                groups.extend(
                    running.iter().filter(|replica| !replica.published.has_caught_up()).map(|replica| replica.group),
                );
                groups.extend(self.broken_groups());
                groups.extend(self.inner.node.missing_replicas().groups());
                groups.extend(UnstartedMembers::groups(&self.inner.node));
                groups.sort_unstable();
                groups.dedup();
                return Err(groups);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// The groups whose replica has stopped or could not start because of a failure.
    fn broken_groups(&self) -> Vec<GroupId> {
        let corrupt = self.inner.starter().map_or_else(Vec::new, |starter| starter.quarantined());
        let unstarted = corrupt.into_iter().map(|replica| replica.group).chain(self.inner.node.unstarted_groups());
        unstarted.filter(|group| !self.is_catalog(*group)).chain(self.failed_groups()).collect()
    }

    /// Records that a call which starts replicas is in progress, until the guard is dropped.
    pub(crate) fn starting(&self) -> Starting<'_> {
        self.inner.catch_up.starts_begun.fetch_add(1, Ordering::SeqCst);
        Starting(&self.inner.catch_up)
    }
}

impl Behind {
    /// Returns whether the replica runs and is still behind. Requests a read index if the replica needs one and
    /// `reads_left` allows it.
    fn poll(&mut self, reads_left: &mut usize) -> bool {
        let Some(replica) = self.replica.upgrade().filter(|replica| !replica.is_closed()) else { return false };
        let published = &replica.published;
        match self.read.take().map(|read| read.wait_timeout(Duration::ZERO)) {
            Some(Err(pending)) => self.read = Some(pending),
            Some(Ok(Ok(index))) => {
                *reads_left += 2;
                published.learn_commit(index);
            }
            _ if published.catch_up_target().is_some() || replica.leader().is_none() => {}
            // A witness cannot read, and serves no client that could notice its lag.
            _ if replica.witness => published.learn_commit(published.commit()),
            _ if *reads_left == 0 => {}
            _ => {
                *reads_left -= 1;
                self.read = replica.enqueue_read_index(replica.deadline_after(READ_TIMEOUT)).ok();
            }
        }
        !replica.published.has_caught_up()
    }
}
