//! Transactions through the public API, on real hosts and on simulated time.
#![allow(clippy::unwrap_used)]

mod anomalies;
mod basics;
mod costs;
mod expiry;
mod gate;
mod limits;
mod operations;
mod races;
mod script;
mod seeds;
mod simulated;
mod support;
