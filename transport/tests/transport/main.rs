//! Tests of the TCP transport over loopback, with well-behaved hosts and with raw clients.
//!
//! No test measures time. Tests wait by polling a bounded number of times.

#![allow(clippy::unwrap_used)]

mod support;

mod allocations;
mod lanes;
mod refusals;
mod restarts;
mod tls;
