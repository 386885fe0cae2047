//! Finishes or undoes each interrupted decommission, once no host has worked on it for the length of the repair delay.
//! The delay gives an operator time to undo a decommission.
//!
//! The catalog decides how each decommission ends. A host that the catalog records as leaving is emptied and retired,
//! unless too few hosts or zones would remain. A host that the catalog records as active stays.

use super::{ControllerWait, decide, pooled};
use crate::Node;
use crate::catalog::{HostState, Summary};
use crate::planner::{Goal, HostLayout, PlanError, SkipReason};
use crate::rebalance::{
    Executor, RebalanceError, RebalanceOptions, RebalanceProgress, Surveyor, now, running_decommissions,
};
use longboat_io::Spawner;
use longboat_raft::HostId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

pub(super) struct Interrupted {
    node: Arc<Node>,
    pool: Arc<dyn Spawner>,
    /// When each unfinished decommission was first found without an executor.
    since: BTreeMap<HostId, Duration>,
    /// The last failure of the task that ends a decommission. That task holds a clone of the `Arc` while it runs.
    task: Arc<Mutex<Option<String>>>,
}

impl Interrupted {
    pub(super) fn new(node: Arc<Node>, pool: Arc<dyn Spawner>) -> Self {
        Self { node, pool, since: BTreeMap::new(), task: Arc::default() }
    }

    /// Takes over one overdue decommission if `may_act` is set. Returns a status entry for each decommission that no
    /// host was running.
    pub(super) async fn review(
        &mut self,
        summary: &Summary,
        hosts: &BTreeMap<HostId, HostLayout>,
        may_act: bool,
    ) -> Vec<ControllerWait> {
        let is_marked = |id| hosts.get(id).is_some_and(|host: &HostLayout| host.up && host.leaving);
        let unfinished = summary.hosts.iter().filter(|(id, host)| match host.state {
            HostState::Active => is_marked(*id),
            HostState::Leaving => true,
            HostState::Retired => false,
        });
        let mut unfinished: BTreeMap<_, _> = unfinished.map(|(id, host)| (*id, host.state)).collect();
        if unfinished.is_empty() {
            *self.task.lock() = None;
        } else {
            let up = hosts.iter().filter(|(_, host)| host.up).map(|(id, _)| *id).collect();
            let running = running_decommissions(self.node.rpc(), up).await;
            unfinished.retain(|host, _| !running.contains(host));
        }
        self.since.retain(|host, _| unfinished.contains_key(host));
        let (time, mut waiting) = (now(self.node.host()), Vec::new());
        for (host, state) in unfinished {
            let idle = time.saturating_sub(*self.since.entry(host).or_insert(time));
            // A host cannot decommission itself. The catalog moves off the host, and the controller moves with the
            // catalog.
            let is_possible = may_act && (state == HostState::Active || host != self.node.rpc().id());
            if decide::is_overdue(&summary.policy, idle) && is_possible && Arc::strong_count(&self.task) == 1 {
                self.since.remove(&host);
                self.take_over(host, state);
            }
            let remaining_s = summary.policy.repair_after.map(|delay| delay.saturating_sub(idle).as_secs());
            waiting.push(ControllerWait::Decommission { host, remaining_s });
        }
        waiting
    }

    /// The last failure of a decommission that was taken over, and is unfinished.
    pub(super) fn problem(&self) -> Option<String> {
        self.task.lock().clone()
    }

    fn take_over(&self, host: HostId, state: HostState) {
        let (node, task) = (Arc::clone(&self.node), Arc::clone(&self.task));
        let entry = node.decommissions.enter(host);
        self.node.spawn(pooled::run(Arc::clone(&self.pool), async move {
            let outcome = match state {
                HostState::Leaving => finish(&node, host, &task).await,
                _ => undo(&node, host, "the catalog records that it stays").await,
            };
            match outcome {
                Ok(()) | Err(RebalanceError::Cancelled | RebalanceError::Closed | RebalanceError::Undone(_)) => {}
                Err(error) => {
                    tracing::warn!(%host, %error, "cannot end an interrupted decommission; will retry");
                    *task.lock() = Some(failure(host, &error.to_string()));
                }
            }
            drop(entry);
        }));
    }
}

fn failure(host: HostId, cause: &str) -> String {
    format!("the decommission of host {host} is held up: {cause}")
}

/// Stops once the controller has dropped its clone of `task`.
async fn finish(node: &Arc<Node>, host: HostId, task: &Arc<Mutex<Option<String>>>) -> Result<(), RebalanceError> {
    tracing::warn!(%host, "resuming an interrupted decommission");
    let mut options = RebalanceOptions::default();
    options.plan.balance = false;
    let executor = Executor::new(Surveyor::new(node), Goal::Decommission(host), options).resuming();
    let proceed = |progress: &RebalanceProgress| {
        if let Some(problem) = &progress.problem {
            *task.lock() = Some(failure(host, problem));
        }
        if Arc::strong_count(task) > 1 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    let Err(error) = executor.run(proceed).await else { return Ok(()) };
    let RebalanceError::Plan(PlanError::Group { reason: SkipReason::TooFewHosts | SkipReason::TooFewZones, .. }) =
        error
    else {
        return Err(error);
    };
    // A host that is down may be able to take the replicas once it returns. And if the leaving host itself is down,
    // keeping it would not help.
    let hosts = Surveyor::new(node).exchange(false).await?;
    if hosts.iter().any(|(id, other)| !other.up && (*id == host || !other.leaving)) {
        return Err(error);
    }
    undo(node, host, &error.to_string()).await
}

async fn undo(node: &Arc<Node>, host: HostId, reason: &str) -> Result<(), RebalanceError> {
    tracing::warn!(%host, reason, "undoing an interrupted decommission");
    Surveyor::new(node).undo(host).await
}
