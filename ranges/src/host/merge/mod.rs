//! Merges neighbouring ranges. `testing/sim/src/model/merge.rs` specifies and checks the protocol, whose commands are
//! in [`step`](crate::model::step).
//!
//! - `attempt` drives one merge, from any host.
//! - `shrink` finds the ranges that should merge.
//! - `settle` finishes the merges that a driver has abandoned, and deletes merged ranges.
//! - `view` and `verdict` decide who serves which keys after a recovery or a restore.
//! - `gaps` gives an owner to the keys of lost ranges.
//!
//! Invariant: no driver acts on a state that it has not read linearizably, and none stores anything.

mod attempt;
mod gaps;
#[cfg(feature = "testing")]
pub(crate) mod manual;
mod settle;
mod shrink;
mod tasks;
mod verdict;
mod view;

pub(crate) use view::serve;

use crate::host::driver::Driver;
use crate::host::machine::Space;
use crate::model::machine::RangeMachine;
use attempt::{Obstacle, STEP_TIMEOUT, Terms};
use std::sync::Arc;

/// Starts the tasks of one key space. The tasks run until the host closes.
pub(crate) fn start<M: RangeMachine>(driver: Driver<M>, space: &Arc<Space>) {
    let driver = Arc::new(driver);
    shrink::start(Arc::clone(&driver), Arc::clone(space));
    settle::start(driver, Arc::clone(space));
}
