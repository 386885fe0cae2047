//! End-to-end tests of the example programs.
#![allow(clippy::unwrap_used, unreachable_pub)]

mod catalog;
mod chaos;
mod clients;
mod cluster;
mod deploy;
mod disk_kv;
mod layout;
mod output;
mod power;
mod processes;
mod range_kv;
mod range_redis;
mod ranges;
mod reconciliation;
mod resharding;
mod restore;
mod scale;
mod sharded_kv;
mod small;
