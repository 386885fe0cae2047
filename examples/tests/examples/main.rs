//! End-to-end tests of the example programs.
#![allow(clippy::unwrap_used, unreachable_pub)]

mod chaos;
mod cluster;
mod deploy;
mod disk_kv;
mod power;
mod processes;
mod range_redis;
mod ranges;
mod resources;
mod restore;
mod scale;
mod shared;
mod small;
mod watches;
