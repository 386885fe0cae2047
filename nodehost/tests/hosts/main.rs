//! Complete hosts over loopback TCP and real directories.
#![allow(clippy::unwrap_used)]

/// Defines a module for each generic test, which runs it with each kind of a test machine.
macro_rules! for_each_kind {
    ($machine:ident: $($test:ident,)*) => {$(
        mod $test {
            #[test]
            fn exclusive() {
                super::$test::<testkit::$machine>();
            }

            #[test]
            fn concurrent() {
                super::$test::<testkit::Viewed<testkit::$machine>>();
            }

            #[test]
            fn on_disk() {
                super::$test::<testkit::Filed<testkit::$machine>>();
            }
        }
    )*};
}

mod admission;
mod backup;
mod btrfs;
mod change_streams;
mod client;
mod closing;
mod cluster;
mod codecs;
mod commit_notices;
mod compressed;
mod connections;
mod corruption;
mod defaults;
mod descriptors;
mod discovery;
mod disk;
mod exports;
mod faulty;
mod file_system;
mod files;
mod follower_reads;
mod forked;
mod gray_reports;
mod later_syncs;
mod leaders;
mod leases;
mod lifecycle;
mod log_text;
mod long_lookups;
mod machine_stops;
mod managed;
mod many_groups;
mod members;
mod membership_reads;
mod metrics;
mod neighbours;
mod opens;
mod origins;
mod own_network;
mod own_storage;
mod placement;
mod planner;
mod queues;
mod rebalance;
mod reclaim;
mod recoveries;
mod refusals;
mod replication;
mod reports;
mod restarts;
mod serde_types;
mod session_refusals;
mod sessions;
mod slow_links;
mod snapshots;
mod splits;
mod stalls;
mod status;
mod stopping;
mod stores;
mod testing;
mod tls;
mod upgrades;
mod verify;
mod wakers;
mod witness;
