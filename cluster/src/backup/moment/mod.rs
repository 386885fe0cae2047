//! Makes a backup one moment: pins the state of every group, and then proves that no group has changed since.
//!
//! `protocol` has the calls. `pins` answers them on each host, and `saves` writes the state machines that a pin has
//! paused. `proof` is the coordinator, and `leases` keeps its holds and pins alive. `docs/internals/cluster.md` has the
//! argument.
//!
//! Invariant: write pauses and clocks only make it likely that the proof of a moment succeeds. The proof's correctness
//! depends on neither.

mod leases;
mod pins;
mod proof;
mod protocol;
mod saves;

pub use pins::PinStats;
pub(super) use pins::{Exported, Pins, serve};
pub(super) use proof::{Moment, Prover};
pub(super) use protocol::PinnedSpan;
