//! End-to-end tests of the test host, and of the programs that drive real processes.
#![allow(clippy::unwrap_used, unreachable_pub)]

mod chaos;
mod cluster;
mod processes;
mod restore;
mod scale;
