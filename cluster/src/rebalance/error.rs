//! The errors of rebalancing, decommissioning and repair.

use crate::ClusterError;
use crate::planner::PlanError;
use longboat_raft::{GroupId, HostId};

/// The error returned by [`Cluster::rebalance`](crate::Cluster::rebalance) and the related calls.
///
/// If the first plan fails, nothing has changed. After any other error, repeat the call to resume.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RebalanceError {
    /// The planner could not make a plan.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// A host was asked to decommission itself.
    #[error("host {0} cannot decommission itself; use a host that stays")]
    LocalHost(HostId),
    /// The decommission to undo is complete.
    #[error("host {0} is retired, which cannot be undone; give its machine a new host ID")]
    Retired(HostId),
    /// The decommission was undone while it ran.
    #[error("the decommission of host {0} was undone")]
    Undone(HostId),
    /// The host to retire seems to have no replica left, but other hosts are down, and their groups may still have a
    /// member on it.
    #[error("cannot retire host {host} while hosts {down:?} are down; start or decommission them, then repeat this")]
    #[non_exhaustive]
    HostsDown {
        /// The host to retire.
        host: HostId,
        /// The hosts that did not answer.
        down: Vec<HostId>,
    },
    /// The host is down, and a group may have all its replicas on it and on other hosts that are both down and being
    /// decommissioned.
    #[error(
        "cannot retire host {host}: a group may exist only on hosts {down:?}, which are down; start them, or repeat this with accept_data_loss (--accept-data-loss); \
         the host keeps leaving unless you run this with --undo"
    )]
    #[non_exhaustive]
    MayLoseGroups {
        /// The host to retire.
        host: HostId,
        /// The hosts that did not answer.
        down: Vec<HostId>,
    },
    /// Nothing progressed for [`stall_timeout`](super::RebalanceOptions::stall_timeout).
    #[error("no progress within the timeout, with {remaining} steps left: {cause}; fix that and repeat this to resume")]
    #[non_exhaustive]
    Stalled {
        /// The number of steps that are planned or under way.
        remaining: usize,
        /// The last failure, or what was being waited for.
        cause: String,
    },
    /// A host could not do its part, such as storing a decommission.
    #[error("host {host} failed: {reason}")]
    #[non_exhaustive]
    HostFailed {
        /// The host.
        host: HostId,
        /// The host's error.
        reason: String,
    },
    /// The progress callback cancelled the call.
    #[error("cancelled; the moves under way finish by themselves")]
    Cancelled,
    /// The local host is closing or has failed.
    #[error("the host is closed")]
    Closed,
    /// The cluster's policy sets another number of replicas, so the controller would undo the change.
    #[error(
        "the cluster's policy keeps {policy} replicas of each group; change that with `longboat cluster set --replicas {asked}`"
    )]
    #[non_exhaustive]
    AgainstPolicy {
        /// The number in the options.
        asked: usize,
        /// The number in the policy.
        policy: usize,
    },
    /// The cluster's catalog, which decides decommissions, has no quorum or could not move off the host.
    #[error(transparent)]
    Catalog(ClusterError),
    /// The host to decommission or repair may have writes that no other host has. This happens if their group is
    /// missing from the other hosts, has restarted with an empty state, or shares its ID with another group. It also
    /// happens if the group lacks a leader or its state.
    #[error(
        "host {host} may have the only copy of some writes of group {group}; see `longboat cluster health`, or repeat this with accept_data_loss (--accept-data-loss)"
    )]
    #[non_exhaustive]
    OnlyCopy {
        /// The host.
        host: HostId,
        /// A group that may have such writes.
        group: GroupId,
    },
}

impl From<ClusterError> for RebalanceError {
    fn from(error: ClusterError) -> Self {
        if error == ClusterError::Closed { Self::Closed } else { Self::Catalog(error) }
    }
}
