//! Rebalances a cluster, and decommissions or repairs a host.
//!
//! Planning for many groups would hold up the poller, so each operation has a thread of its own.

use crate::blocking::block_on;
use crate::planner::{Goal, Layout};
use crate::rebalance::{Executor, RebalanceError, RebalanceOptions, RebalanceProgress, RebalanceReport, Surveyor};
use crate::{Cluster, ClusterError};
use longboat_engine::Reply;
use longboat_engine::util::NEVER;
use longboat_raft::HostId;
use longboat_rsm::Pending;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

impl Cluster {
    /// Moves replicas until the hosts are evenly loaded and each group is spread over the zones. Also replaces lost
    /// replicas, and continues to empty the hosts that are being decommissioned. Resolves when nothing is left to do.
    ///
    /// Only groups that have a factory move. Any host can make this call, even while another host does. Repeat the call
    /// to resume after an error or a crash. Check [`RebalanceReport::complete`] for groups that were left out.
    ///
    /// `progress` is called on another thread, about ten times per second. Returning `Break` cancels the operation, and
    /// so does dropping the result. Steps that have started still finish.
    ///
    /// The call fails without a change if `options` are invalid, or ask for more hosts or zones than there are. The
    /// call also fails if the work stalls or is cancelled, or if this host closes.
    pub fn rebalance(
        &self,
        options: &RebalanceOptions,
        progress: impl FnMut(&RebalanceProgress) -> ControlFlow<()> + Send + 'static,
    ) -> PendingRebalance<RebalanceReport> {
        self.start(Goal::Rebalance, options.clone(), progress)
    }

    /// Moves all replicas off another host, which may be down, and then retires that host. **With gossip, the host's ID
    /// can never be used again.** Without gossip, the other hosts remove the retired host from their peers.
    ///
    /// From the start, the host refuses new replicas. Unless [`PlanOptions::balance`](crate::planner::PlanOptions) is
    /// off, the call also does what [`rebalance`](Self::rebalance) does. Progress, cancellation and resumption work as
    /// in a rebalance.
    ///
    /// The call fails without a change if `host` is this host or unknown, or if no cluster is founded yet. It also
    /// fails without a change if a group on `host` cannot move: the group has no quorum or no factory, or too few hosts
    /// or zones would remain. The call may move replicas, but fails instead of retiring `host`, if another host is
    /// down. It fails in the same way if a group may exist only on hosts that are both down and being decommissioned:
    /// see [`RebalanceOptions::accept_data_loss`].
    pub fn decommission(
        &self,
        host: HostId,
        options: &RebalanceOptions,
        progress: impl FnMut(&RebalanceProgress) -> ControlFlow<()> + Send + 'static,
    ) -> PendingRebalance<RebalanceReport> {
        self.start(Goal::Decommission(host), options.clone(), progress)
    }

    /// Undoes a [`decommission`](Self::decommission), so that the host takes replicas again. Resolves once the hosts
    /// that are up have stored the cancellation. Replicas that have moved stay where they are.
    ///
    /// The call fails if `host` is unknown, or if the cluster uses gossip and `host` is retired already. Dropping the
    /// result cancels nothing.
    pub fn cancel_decommission(&self, host: HostId) -> PendingRebalance<()> {
        self.on_thread(move |cluster, _| block_on(Surveyor::new(&cluster.node).undo(host)))
    }

    /// Replaces the replicas that `host` has lost with its data directory by new replicas on the same host. Start the
    /// host first, with an empty directory, its old ID and its factories.
    ///
    /// Progress, cancellation and resumption work as in [`rebalance`](Self::rebalance). Groups without a quorum are
    /// [skipped](RebalanceReport::skipped). The call fails without a change if `host` is unknown, down or being
    /// decommissioned.
    ///
    /// The call keeps a replica on `host` if the other members may have restarted its group with an empty state,
    /// because that replica may have the only copy of some writes. It repairs the other replicas, and then fails with
    /// [`RebalanceError::OnlyCopy`]. See [`RebalanceOptions::accept_data_loss`].
    pub fn repair(
        &self,
        host: HostId,
        options: &RebalanceOptions,
        progress: impl FnMut(&RebalanceProgress) -> ControlFlow<()> + Send + 'static,
    ) -> PendingRebalance<RebalanceReport> {
        self.start(Goal::Repair(host), options.clone(), progress)
    }

    /// Asks all known hosts for their replicas, and resolves to the [planner](crate::planner)'s input. The call wakes
    /// no quiesced group. It takes 3 seconds if a host is down, and 10 seconds if a host has stalled.
    pub fn layout(&self) -> PendingRebalance<Layout> {
        self.on_thread(|cluster, _| block_on(Surveyor::new(&cluster.node).layout()))
    }

    /// Works towards `goal` on the thread that polls it, so `progress` may borrow.
    #[doc(hidden)]
    pub async fn pursue(
        &self,
        goal: Goal,
        mut options: RebalanceOptions,
        progress: impl FnMut(&RebalanceProgress) -> ControlFlow<()>,
    ) -> Result<RebalanceReport, RebalanceError> {
        if matches!(goal, Goal::Repair(_)) {
            options.plan = Default::default();
        }
        Executor::new(Surveyor::new(&self.node), goal, options).run(progress).await
    }

    fn start(
        &self,
        goal: Goal,
        options: RebalanceOptions,
        mut progress: impl FnMut(&RebalanceProgress) -> ControlFlow<()> + Send + 'static,
    ) -> PendingRebalance<RebalanceReport> {
        self.on_thread(move |cluster, caller| {
            let progress =
                |at: &RebalanceProgress| if caller.strong_count() == 0 { ControlFlow::Break(()) } else { progress(at) };
            block_on(cluster.pursue(goal, options, progress))
        })
    }

    /// Runs `run` on a new thread. Its weak reference stays alive until the caller drops the returned handle, which
    /// lets `run` detect a cancellation.
    fn on_thread<T: Send + 'static>(
        &self,
        run: impl FnOnce(Self, Weak<()>) -> Result<T, RebalanceError> + Send + 'static,
    ) -> PendingRebalance<T> {
        let ((result, mut reply), wanted) = (Reply::new(NEVER), Arc::new(()));
        let (cluster, caller, host) = (self.clone(), Arc::downgrade(&wanted), self.node.rpc().id());
        let thread = std::thread::Builder::new().name(format!("lb{host}-plan"));
        let reason = match thread.spawn(move || reply.resolve(Ok(run(cluster, caller)))) {
            Ok(_) => "the operation's thread has panicked".to_owned(),
            Err(error) => format!("cannot spawn a thread: {error}"),
        };
        PendingRebalance { result, abandoned: ClusterError::Failed { host, reason }, _wanted: wanted }
    }
}

/// A running [rebalance](Cluster::rebalance), or a related operation. `.await` it on any executor, or
/// [`wait`](Self::wait).
///
/// The operation runs without being polled. Dropping this handle cancels a rebalance, decommission or repair, which can
/// be resumed.
#[derive(Debug)]
#[must_use = "dropping it cancels the operation"]
pub struct PendingRebalance<T> {
    result: Pending<Result<T, RebalanceError>>,
    /// The error if the thread gives no result.
    abandoned: ClusterError,
    _wanted: Arc<()>,
}

impl<T: Send + 'static> PendingRebalance<T> {
    /// Blocks until the operation ends. Never call this inside a state machine or a factory.
    ///
    /// # Errors
    /// The reason why the operation failed.
    pub fn wait(self) -> Result<T, RebalanceError> {
        block_on(self)
    }
}

impl<T: Send + 'static> Future for PendingRebalance<T> {
    type Output = Result<T, RebalanceError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.result)
            .poll(cx)
            .map(|outcome| outcome.unwrap_or_else(|_| Err(self.abandoned.clone().into())))
    }
}
