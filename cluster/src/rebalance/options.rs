//! The settings of an executor.

use crate::planner::{PlanError, PlanOptions};
use std::time::Duration;

/// The upper limit for the number of concurrent moves and for moves per second. Each running step keeps a few calls to
/// other hosts in flight.
const MOVES_MAX: usize = 1024;
/// The limit of the stall timeout, in milliseconds: a week.
const STALL_MS_MAX: usize = 604_800_000;

/// Options for [`Cluster::rebalance`](crate::Cluster::rebalance) and the related calls.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RebalanceOptions {
    /// What the planner aims for. A repair ignores this field.
    pub plan: PlanOptions,
    /// Whether to report the plan and change nothing. Default: false.
    pub dry_run: bool,
    /// The maximum number of moves under way, including those that other calls or the controller started. Default: 32;
    /// from 1 to 1,024.
    pub concurrent_moves: usize,
    /// The maximum number of moves under way to one host. Default: 8; from 1 to 1,024.
    pub concurrent_moves_per_host: usize,
    /// The maximum number of steps started per second. Default: 50; from 1 to 1,024.
    pub moves_per_second: u32,
    /// How long to wait for any step to finish. The time must cover the transfer of the largest snapshot. Default: 10
    /// minutes; from 1 ms to a week.
    pub stall_timeout: Duration,
    /// Whether the call may lose data. A decommission then retires a host even if a group may exist only there, or on
    /// other hosts that are down. A repair then deletes a replica that may have the only copy of some writes. Default:
    /// false.
    pub accept_data_loss: bool,
}

impl Default for RebalanceOptions {
    fn default() -> Self {
        Self {
            plan: PlanOptions::default(),
            dry_run: false,
            concurrent_moves: 32,
            concurrent_moves_per_host: 8,
            moves_per_second: 50,
            stall_timeout: Duration::from_secs(600),
            accept_data_loss: false,
        }
    }
}

impl RebalanceOptions {
    pub(super) fn validate(&self) -> Result<(), PlanError> {
        self.plan.validate()?;
        PlanError::check("concurrent_moves", self.concurrent_moves, MOVES_MAX)?;
        PlanError::check("concurrent_moves_per_host", self.concurrent_moves_per_host, MOVES_MAX)?;
        PlanError::check("moves_per_second", self.moves_per_second as usize, MOVES_MAX)?;
        let stall_ms = self.stall_timeout.as_millis().try_into().unwrap_or(usize::MAX);
        PlanError::check("stall_timeout in milliseconds", stall_ms, STALL_MS_MAX)
    }
}
