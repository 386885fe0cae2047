//! The planner's options, output and errors.

use longboat_raft::{GroupId, HostId, ReplicaId};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The most voters, and so the most zones, that a group can be asked to have.
const REPLICAS_MAX: usize = 15;
/// The most further groups that an error message names.
const LISTED_MAX: usize = 19;

/// What a plan is for. Public only for the simulator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// See [`Layout::plan`](super::Layout::plan).
    Rebalance,
    /// See [`Layout::plan_decommission`](super::Layout::plan_decommission).
    Decommission(HostId),
    /// See [`Layout::plan_repair`](super::Layout::plan_repair).
    Repair(HostId),
    /// The controller's goal. Unlike a rebalance, it leaves leaving hosts to their decommission, moves replicas between
    /// zones only if it balances or a group has lost its spread, and does what it can for a group that has too few
    /// hosts.
    Maintain,
    /// Like `Maintain`, for the catalog's group. That group also moves off leaving hosts, and is always spread.
    Catalog,
}

/// What the planner aims for.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PlanOptions {
    /// The number of voters of each group, from 1 to 15. By default, each group keeps its size. A group with a witness
    /// always keeps its size.
    pub replicas: Option<usize>,
    /// The fewest zones that a group's voters must span, from 1 to 15, unless the group has fewer voters. The default
    /// is the number of zones that the voters span now. Groups are always spread over as many zones as possible.
    pub min_zones: Option<usize>,
    /// Whether to also plan moves whose only purpose is to even out the hosts' load. Default: true.
    pub balance: bool,
}

/// The steps that a cluster needs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Plan {
    /// The steps, with the most urgent groups first. The steps of one group must run in this order.
    pub steps: Vec<Step>,
    /// Groups with a membership change under way. They are counted as if the change had finished, and get no step.
    pub pending: Vec<GroupId>,
    /// Groups that have no quorum, or need a step that is not possible.
    pub skipped: Vec<Skipped>,
    /// Groups that are not moved for zones or balance, because one of their members does not run. In a repair, the
    /// groups whose member on the repaired host does not run but is not known to be lost.
    pub unhealthy: Vec<GroupId>,
}

/// One change to one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Step {
    /// The group.
    pub group: GroupId,
    /// The change.
    #[serde(flatten)]
    pub action: Action,
    /// Why the change is needed.
    pub reason: Reason,
}

/// The change that a [`Step`] makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "action", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Action {
    /// Adds a member in the same role under a new ID, then removes the old member.
    Move {
        /// The old member.
        replica: ReplicaId,
        /// The old member's host.
        from: HostId,
        /// The new member's host. It may be `from` if the old member is lost.
        to: HostId,
    },
    /// Adds a voter.
    Add {
        /// The new voter's host.
        to: HostId,
    },
    /// Removes a member.
    Remove {
        /// The member.
        replica: ReplicaId,
        /// The member's host.
        from: HostId,
    },
}

/// The reason for a [`Step`], ordered by urgency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Reason {
    /// An earlier move cannot finish, because its target is down, leaving or unhealthy, has lost its data or makes
    /// no progress.
    Abort,
    /// The member is lost.
    Repair,
    /// The member's host is leaving.
    Decommission,
    /// The group does not have [`PlanOptions::replicas`] voters.
    Replicas,
    /// The group can be spread over the zones more evenly.
    Zones,
    /// The member's host has more load than the target host would have after the move.
    Balance,
}

/// A group that has no quorum, or needs a step that is not possible.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Skipped {
    /// The group.
    pub group: GroupId,
    /// The obstacle.
    pub reason: SkipReason,
}

/// Why a group cannot be changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SkipReason {
    /// A membership change needs a quorum.
    #[error("no quorum of its voters is running and can be reached; `longboat cluster health` has the remedy")]
    NoQuorum,
    /// Every host that could take a replica already has one.
    #[error(
        "too few hosts can take a replica: each must be up, run the group's machine type and reach its members; add a \
         host, ask for fewer replicas, or resolve what `longboat cluster health` finds"
    )]
    TooFewHosts,
    /// The group would span fewer zones than [`PlanOptions::min_zones`].
    #[error("it would span too few zones; add a host in another zone, or lower the minimum number of zones")]
    TooFewZones,
    /// No factory can start a new replica of the group.
    #[error("it was not started by a factory; replace its replica by hand")]
    Unmanaged,
    /// A host could take a new replica, but still stores a stray replica of the same group.
    #[error(
        "a host that could take it keeps a stray replica of it; run `longboat cluster cleanup` or `longboat remove-data`"
    )]
    StrayReplica,
}

/// The reason why there is no plan.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PlanError {
    /// An option is out of range.
    #[error("{name} is {value}; it must be from 1 to {max}")]
    #[non_exhaustive]
    InvalidOption {
        /// The option.
        name: &'static str,
        /// The option's value.
        value: usize,
        /// The option's upper limit.
        max: usize,
    },
    /// The host is not in the layout.
    #[error("host {0} is unknown; check its ID")]
    UnknownHost(HostId),
    /// The host to repair is down.
    #[error("host {0} is down; start it, with an empty data directory if that is lost, or decommission it")]
    HostDown(HostId),
    /// The host to repair is being decommissioned.
    #[error("host {0} is being decommissioned; finish or undo that instead")]
    HostLeaving(HostId),
    /// A group would need more hosts than can take replicas.
    #[error("too few hosts: {needed} are needed, and {available} can take replicas")]
    #[non_exhaustive]
    TooFewHosts {
        /// The number of replicas asked for.
        needed: usize,
        /// The number of hosts that are up, are not leaving and have the factory.
        available: usize,
    },
    /// A group would need more zones than the available hosts are in.
    #[error("too few zones: {needed} are needed, and the hosts that can take replicas are in {available}")]
    #[non_exhaustive]
    TooFewZones {
        /// The number of zones asked for.
        needed: usize,
        /// The number of zones.
        available: usize,
    },
    /// A group cannot be moved off the host to decommission.
    #[error("cannot move group {group}{}: {reason}", list_alike(others, *reason))]
    #[non_exhaustive]
    Group {
        /// The first such group.
        group: GroupId,
        /// The obstacle.
        reason: SkipReason,
        /// The other such groups.
        others: Vec<Skipped>,
    },
}

/// Names the first groups that were skipped for this reason.
fn list_alike(others: &[Skipped], reason: SkipReason) -> String {
    let mut alike = others.iter().filter(|other| other.reason == reason);
    let listed: String = alike.by_ref().take(LISTED_MAX).map(|other| format!(", {}", other.group)).collect();
    match alike.count() {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}

impl Default for PlanOptions {
    fn default() -> Self {
        Self { replicas: None, min_zones: None, balance: true }
    }
}

impl PlanOptions {
    pub(crate) fn validate(&self) -> Result<(), PlanError> {
        PlanError::check("replicas", self.replicas.unwrap_or(1), REPLICAS_MAX)?;
        PlanError::check("min_zones", self.min_zones.unwrap_or(1), REPLICAS_MAX)
    }
}

impl PlanError {
    pub(crate) fn check(name: &'static str, value: usize, max: usize) -> Result<(), Self> {
        if (1..=max).contains(&value) { Ok(()) } else { Err(Self::InvalidOption { name, value, max }) }
    }
}

impl Action {
    /// Returns the host that gets a new replica, if any.
    pub fn target(self) -> Option<HostId> {
        match self {
            Self::Move { to, .. } | Self::Add { to } => Some(to),
            Self::Remove { .. } => None,
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let group = self.group;
        match self.action {
            Action::Move { replica, from, to } => {
                write!(f, "move replica {replica} of group {group} from host {from} to host {to}")
            }
            Action::Add { to } => write!(f, "add a replica of group {group} on host {to}"),
            Action::Remove { replica, from } => write!(f, "remove replica {replica} of group {group} from host {from}"),
        }
    }
}
