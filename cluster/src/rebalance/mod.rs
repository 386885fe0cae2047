//! Carries out the planner's steps on a live cluster: rebalancing, decommissioning and repair.
//!
//! An executor repeatedly surveys the hosts, plans, and starts steps. It stores nothing: the memberships record the
//! moves under way, and every host records the decommissions. So any host can resume the work.
//!
//! Invariants:
//! - Each step is conditional on the epoch and change ID that it was planned from, so concurrent executors are safe.
//! - Nothing changes before the first plan has succeeded.
//! - The executor is a future that uses only the host's clock and calls, so that the simulator can run it.

mod error;
mod executor;
mod handovers;
mod joiners;
mod options;
mod report;
mod running;
mod sizes;
mod steps;
mod surveyor;
mod targets;

pub use crate::survey::service::{PlannerService, verify_marks};
pub use error::RebalanceError;
pub use executor::Executor;
pub(crate) use joiners::{Joiners, patience_within};
pub use options::RebalanceOptions;
pub use report::{HostReport, HostState, RebalanceProgress, RebalanceReport};
pub(crate) use running::{Decommissions, running_decommissions};
pub(crate) use sizes::Sizes;
pub(crate) use steps::{Steps, TICK, basis_of, begin_step, is_conflict, unstarted_step};
pub(crate) use surveyor::Surveyed;
pub use surveyor::Surveyor;
pub(crate) use targets::Targets;

use crate::Node;
use longboat_engine::HostShared;
use std::time::Duration;

pub(crate) fn serve(node: &Node) {
    handovers::serve(node);
    running::serve(node);
    sizes::serve(node);
}

/// The time on the host's clock.
pub(crate) fn now(host: &HostShared) -> Duration {
    Duration::from_nanos(host.clock.now().0)
}
