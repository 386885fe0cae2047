//! Transactions through the public API, on real hosts and on simulated time.
#![allow(clippy::unwrap_used)]

mod basics;
mod limits;
mod support;
