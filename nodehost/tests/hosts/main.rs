//! Whole hosts over loopback TCP and real directories.
#![allow(clippy::unwrap_used)]

mod aliases;
mod closing;
mod cluster;
mod compressed;
mod connections;
mod descriptors;
mod disk;
mod faulty;
mod files;
mod forked;
mod import;
mod import_guards;
mod journal;
mod leaders;
mod lifecycle;
mod machine;
mod members;
mod neighbours;
mod origins;
mod placement;
mod reclaim;
mod refusals;
mod replication;
mod reports;
mod rot;
mod sessions;
mod snapshots;
mod stalls;
mod stopping;
mod stores;
mod trap;
mod upgrades;
mod verify;
mod wakers;
mod witness;
