//! A host's metrics: their collection, their Prometheus text and the HTTP listener.
//! A test generates the tables of `docs/reference/metrics.md` from their help texts.
//!
//! Invariants: the number of series depends on the number of peers, not on the number of groups. At most thirty groups
//! appear in labels. A scrape wakes no group but the catalog's.

mod activity;
mod catalog;
mod cluster;
mod collector;
mod hottest;
mod http;
mod listener;
mod text;

pub use activity::{Activity, Latencies};
pub(crate) use catalog::Sample;
pub(crate) use hottest::Hottest;
pub(crate) use listener::{Bound, Listener, Source};
