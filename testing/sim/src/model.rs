//! The model checker: explores the event orders of a small group running the production Raft core.
//!
//! A *state* consists of all replicas (core, disk, batches in flight), the network, the remaining fault and request
//! budgets, and the checkers' history. Every enabled *action* leads to another state, and equal states are visited
//! once. [`explore()`] spends half of its state budget on trying every short sequence of actions, and the rest on
//! random walks that reach long sequences.
//!
//! [`longboat_raft::Core`] is real, with all its inputs and outputs: ordered batches, held and early messages,
//! committed entries and `applied`, snapshots and log reads. Time, the disk (atomic, ordered batches) and the network
//! (ordered links, with budgets for loss, duplication and delay) are modelled.
//!
//! Time appears as events: an election timeout, a due heartbeat, or a long period without messages. The core's clock
//! advances by one nanosecond or by more than two election timeouts; as [`longboat_raft::Core::hash_timeless`]
//! explains, it only matters whether a leader was heard within an election timeout. Randomness only affects the length
//! of timeouts, so it has no effect here.
//!
//! For speed, replicas and packets are interned and a state is a few integers. An action changes one replica, so the
//! core runs once per pair of replica state and input, and the result is cached.
//!
//! [`split`], [`merge`] and [`txn`] have separate, abstract models of those protocols.
//!
//! The model must not depend on hosts, workers or the rest of the simulator.

mod act;
mod check;
mod configs;
mod explore;
mod forwarded;
mod hash;
mod leases;
pub mod merge;
mod node;
mod read_checks;
mod recovery;
mod search;
pub mod split;
mod state;
mod trace;
pub mod txn;

pub use configs::{Config, all, named};
pub use explore::{Found, Limits, Outcome, explore};
