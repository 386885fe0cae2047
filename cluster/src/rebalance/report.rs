//! The progress and the result of an executor.

use crate::planner::{Layout, Skipped, Step};
use longboat_engine::HostHealth;
use longboat_raft::{GroupId, HostId};
use serde::Serialize;
use std::collections::BTreeMap;

/// The progress of a rebalance, decommission or repair.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct RebalanceProgress {
    /// The number of steps that this call has finished.
    pub done: usize,
    /// The number of steps under way, including those that another call started.
    pub running: usize,
    /// The number of planned steps that have not started. The number changes with the plan.
    pub remaining: usize,
    /// The latest failure of a step, unless a step has succeeded since. Failed steps are planned again. If there is no
    /// failure, the text names the host that the plan avoids because of its health.
    pub problem: Option<String>,
}

/// The result of a rebalance, decommission or repair.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct RebalanceReport {
    /// Whether this is only a plan.
    pub dry_run: bool,
    /// Whether no group was left out: `skipped`, `unhealthy`, `unsurveyed` and `obstacle` are empty. For a
    /// decommission, it means only that there is no `obstacle` and every group has a quorum. A decommission that cannot
    /// empty its host returns an error instead of a report.
    pub complete: bool,
    /// Whether a host was retired.
    pub retired: bool,
    /// The steps that this call finished, or would take.
    pub steps: Vec<Step>,
    /// The hosts, sorted by ID.
    pub hosts: Vec<HostReport>,
    /// Groups that have no quorum, or need a step that is not possible.
    pub skipped: Vec<Skipped>,
    /// See [`Plan::unhealthy`](crate::planner::Plan::unhealthy).
    pub unhealthy: Vec<GroupId>,
    /// The hosts that did not answer, if there are so many that all replicas of some group could be on them. While the
    /// catalog does not answer, the list also has the hosts that may have lost a whole group. A group that exists only
    /// on these hosts appears nowhere in the report.
    pub unsurveyed: Vec<HostId>,
    /// In the dry run of a decommission, why the host could not be retired. In the dry run of a repair, why the repair
    /// would fail.
    ///
    /// A repair also sets the field if it finds no replica on any host. A rebalance does the same, but only if the
    /// calling host has reached none of its seeds (the hosts that it first contacts to join). Finally, a repair sets
    /// the field if one of the repaired host's groups has a replica that ignores the members now serving the group.
    /// That replica may have the only copy of some writes.
    pub obstacle: Option<String>,
}

/// A host in a [`RebalanceReport`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct HostReport {
    /// The host's ID.
    pub host: HostId,
    /// The host's zone.
    pub zone: Option<String>,
    /// The host's state.
    pub state: HostState,
    /// The host's [health](crate::planner::HostLayout::health). The field is serialized only if the host is not fit.
    #[serde(skip_serializing_if = "is_fit")]
    pub health: HostHealth,
    /// The number of the host's replicas at the start.
    pub before: usize,
    /// The number of the host's replicas at the end.
    pub after: usize,
}

fn is_fit(health: &HostHealth) -> bool {
    health.is_fit()
}

/// The state of a host in a [`HostReport`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum HostState {
    /// The host answers.
    Up,
    /// The host does not answer.
    Down,
    /// The host is being decommissioned.
    Leaving,
    /// This call retired the host.
    Retired,
}

/// Describes the hosts of the final layout, except those that left earlier. `subject` is the host to decommission.
pub(super) fn hosts(
    before: &BTreeMap<HostId, usize>,
    layout: &Layout,
    subject: Option<(HostId, HostState)>,
) -> Vec<HostReport> {
    let describe = |(id, after): (HostId, usize)| {
        let (host, before) = (layout.hosts.get(&id).cloned().unwrap_or_default(), before.get(&id).map_or(0, |n| *n));
        let state = match subject {
            Some((subject, state)) if subject == id => state,
            _ if host.leaving && !host.up && before + after == 0 => return None,
            _ if host.leaving => HostState::Leaving,
            _ if host.up => HostState::Up,
            _ => HostState::Down,
        };
        Some(HostReport { host: id, zone: host.zone, state, health: host.health, before, after })
    };
    layout.replica_counts().into_iter().filter_map(describe).collect()
}
