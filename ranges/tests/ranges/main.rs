//! The range store on real hosts, through its public API.
#![allow(clippy::unwrap_used)]

mod growth;
mod kv;
mod machines;
mod operations;
mod ownership;
mod random;
mod simulated;
mod storage;
mod support;
mod versions;
mod watch;
