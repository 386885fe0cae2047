//! A host's metrics: their collection, their Prometheus text and the HTTP listener.
//! `docs/reference/metrics.md` lists them.
//!
//! Invariants: the number of series depends on the number of peers, never on that of groups. A scrape wakes no group.

mod activity;
mod catalog;
mod collector;
mod http;
mod listener;
mod text;

pub use activity::{Activity, Latencies};
pub(crate) use catalog::Sample;
pub(crate) use listener::{Bound, Listener, Source};
