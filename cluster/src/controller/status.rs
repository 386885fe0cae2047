//! What the controller does and why it waits, and how any host asks for that.

use crate::planner::SkipReason;
use crate::rpc::{FanOut, Method};
use crate::{Cluster, ClusterError, Node, PendingCluster};
use longboat_engine::calls::CallError;
use longboat_raft::{GroupId, HostId};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// The pause before asking again while no host runs the controller.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The longest wait for one round of answers.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);

/// What the controller does. Returned by [`Cluster::controller_status`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ControllerStatus {
    /// The host that runs the controller, which is the host of the catalog's leader.
    pub host: HostId,
    /// Whether the controller has collected the state of all hosts since it started on that host. Until then, the other
    /// fields are empty.
    pub surveyed: bool,
    /// The hosts whose replicas the controller is rebuilding.
    pub replacing: Vec<HostId>,
    /// The number of steps that the controller has finished since it started on that host.
    pub done: usize,
    /// The number of steps under way.
    pub running: usize,
    /// The number of planned steps that have not started.
    pub remaining: usize,
    /// What the controller leaves undone for now, and why.
    pub waiting: Vec<ControllerWait>,
    /// The latest failure of a step, unless a step has succeeded since. Failed steps are planned again.
    pub problem: Option<String>,
    /// Problems of hosts, which the health report shows as findings.
    #[serde(skip)]
    pub(crate) troubles: Vec<Trouble>,
}

/// What only the controller knows about a host, from watching it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Trouble {
    Crashing(HostId),
    /// The last move of this factory's replica to this host failed with this error.
    Failing(HostId, String, String),
}

/// A reason why the controller leaves something undone. Its text names the remedy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ControllerWait {
    /// So many hosts are down that a temporary outage is more likely than their permanent loss, so their replicas are
    /// not rebuilt.
    #[non_exhaustive]
    MostHostsDown {
        /// The hosts that have replicas and do not answer.
        down: Vec<HostId>,
    },
    /// A host is down, and may return.
    #[non_exhaustive]
    RepairDelay {
        /// The host.
        host: HostId,
        /// The seconds until its replicas are rebuilt.
        remaining_s: u64,
    },
    /// A host is down or has lost replicas, and the policy forbids repairs.
    #[non_exhaustive]
    RepairOff {
        /// The host.
        host: HostId,
    },
    /// A host has been down for longer than the policy's `repair_after`, but another host's replicas are being rebuilt
    /// first.
    #[non_exhaustive]
    Queued {
        /// The host.
        host: HostId,
    },
    /// Groups need a step, but an obstacle prevents it.
    #[non_exhaustive]
    Skipped {
        /// The obstacle.
        reason: SkipReason,
        /// The number of groups.
        count: usize,
        /// The first ten of these groups.
        groups: Vec<GroupId>,
    },
    /// A decommission is unfinished, and no host runs it.
    #[non_exhaustive]
    Decommission {
        /// The leaving host.
        host: HostId,
        /// The seconds until the controller finishes or undoes the decommission, unless the policy forbids repairs.
        remaining_s: Option<u64>,
    },
    /// Replicas have failed or are stuck on hosts that are up.
    #[non_exhaustive]
    FailedReplicas {
        /// The number of groups with such a replica.
        count: usize,
        /// The first ten of these groups.
        groups: Vec<GroupId>,
        /// The seconds until the first replica is rebuilt. `None` if the controller will not rebuild the replicas. That
        /// is the case if the policy forbids repairs. It is also the case if two replicas of a group have the same kind
        /// of fault, or a replica has found an invariant violation.
        remaining_s: Option<u64>,
    },
    /// Groups are no longer spread over the zones. The controller waits until a host that could restore the spread has
    /// been up for the policy's `repair_after`.
    #[non_exhaustive]
    Spread {
        /// The number of groups.
        count: usize,
        /// The first ten of these groups.
        groups: Vec<GroupId>,
    },
}

impl ControllerStatus {
    /// Whether the controller's last check of the cluster found nothing to do and nothing to wait for.
    pub fn is_idle(&self) -> bool {
        self.surveyed && self.running + self.remaining == 0 && self.waiting.is_empty() && self.problem.is_none()
    }
}

fn list(items: &[impl ToString]) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Lists the first of `count` groups.
fn list_first(groups: &[GroupId], count: usize) -> String {
    match count.saturating_sub(groups.len()) {
        0 => list(groups),
        more => format!("{} and {more} more", list(groups)),
    }
}

impl fmt::Display for ControllerStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { replacing, running, remaining, .. } = self;
        match replacing.as_slice() {
            _ if !self.surveyed => write!(f, "starting"),
            _ if self.is_idle() => write!(f, "idle"),
            _ if running + remaining == 0 => write!(f, "waiting"),
            [] => write!(f, "moving replicas: {running} under way, {remaining} to go"),
            [host] => write!(f, "replacing host {host}: {running} under way, {remaining} to go"),
            hosts => write!(f, "replacing hosts {}: {running} under way, {remaining} to go", list(hosts)),
        }?;
        self.problem.iter().try_for_each(|problem| write!(f, "; {problem}"))
    }
}

impl fmt::Display for ControllerWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MostHostsDown { down } => write!(
                f,
                "nothing is repaired while half of the hosts or more are down ({}); `longboat cluster health` has the \
                 remedy",
                list(down)
            ),
            Self::RepairDelay { host, remaining_s } => {
                write!(f, "host {host} is down; its replicas are rebuilt in {remaining_s} s unless it returns")
            }
            Self::RepairOff { host } => write!(
                f,
                "host {host} is down or has lost replicas, and repair is off; run `longboat cluster set --repair-after 10m`"
            ),
            Self::Queued { host } => write!(f, "host {host} is down, and is replaced after the current one"),
            Self::Decommission { host, remaining_s } => {
                write!(f, "the decommission of host {host} was interrupted")?;
                remaining_s.iter().try_for_each(|seconds| write!(f, ", and is taken over in {seconds} s"))?;
                write!(f, "; `longboat decommission {host}` finishes it, and --undo keeps the host")
            }
            Self::Skipped { reason, count, groups } => {
                write!(f, "cannot repair group {}: {reason}", list_first(groups, *count))
            }
            Self::FailedReplicas { count, groups, remaining_s: Some(seconds) } => {
                write!(
                    f,
                    "a replica of group {} has failed or is stuck; its repair is due in {seconds} s",
                    list_first(groups, *count)
                )
            }
            Self::FailedReplicas { count, groups, remaining_s: None } => write!(
                f,
                "replicas of group {} have failed or are impaired, and are not replaced, because two of them have the \
                 same problem, a replica has found an invariant violation, or repair is off; follow the remedy of \
                 that group's finding",
                list_first(groups, *count)
            ),
            Self::Spread { count, groups } => write!(
                f,
                "spreads group {} over the zones again once a host there has been up for the repair delay, and has \
                 restarted if the group failed on it; `longboat rebalance` needs only a host there that is up, and has no \
                 non-voting or stray replica of the group",
                list_first(groups, *count)
            ),
        }
    }
}

impl Cluster {
    /// Asks the controller what it does, and why it waits.
    ///
    /// Fails with [`ClusterError::NoCatalog`] before the cluster is initialized, and with
    /// [`ClusterError::CatalogUnavailable`] if the catalog has no leader within `timeout`.
    pub fn controller_status(&self, timeout: Duration) -> PendingCluster<ControllerStatus> {
        let node = Arc::clone(&self.node);
        self.node.run(async move {
            let (rpc, deadline) = (node.rpc(), node.rpc().after(timeout));
            node.find_catalog(timeout).await?;
            loop {
                let mut answers =
                    FanOut::new(node.hosts(), |host| status_of(&node, host, rpc.until(deadline).min(ROUND_TIMEOUT)));
                while let Some((_, answer)) = answers.next().await {
                    if let Ok(Some(status)) = answer {
                        return Ok(status);
                    }
                }
                if rpc.until(deadline) <= RETRY_PAUSE {
                    return Err(ClusterError::CatalogUnavailable {
                        reason: "no host that answers leads it".to_owned(),
                    });
                }
                node.sleep(RETRY_PAUSE).await?;
            }
        })
    }
}

#[derive(Serialize, Deserialize)]
struct GetStatus;

impl Method for GetStatus {
    const ID: u8 = 85;
    /// `None` unless the host leads the catalog.
    type Reply = Option<(ControllerStatus, Vec<Trouble>)>;
}

async fn status_of(node: &Node, host: HostId, timeout: Duration) -> Result<Option<ControllerStatus>, CallError> {
    let reply = node.rpc().ask(host, &GetStatus, timeout).await?;
    Ok(reply.map(|(status, troubles)| ControllerStatus { troubles, ..status }))
}

fn own_status(node: &Arc<Node>) -> Option<ControllerStatus> {
    node.catalog().ok()?.leader_term()?;
    Some(ControllerStatus { host: node.rpc().id(), ..node.controller.status.lock().clone() })
}

pub(super) fn serve(node: &Arc<Node>) {
    node.serve(|node, GetStatus, _| async move {
        let mut status = own_status(&node)?;
        let troubles = std::mem::take(&mut status.troubles);
        Some((status, troubles))
    });
}
