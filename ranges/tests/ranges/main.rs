//! The range store on real hosts, through its public API.
#![allow(clippy::unwrap_used)]

mod absences;
mod applications;
mod capacity;
mod costs;
mod deletion;
mod disk_space;
mod from_backup;
mod gaps;
mod growth;
mod history;
mod kv;
mod machines;
mod merge_limits;
mod merge_races;
mod merge_recovery;
mod merge_remedies;
mod merged_ids;
mod merges;
mod missed_rebuild;
mod monitoring;
mod operations;
mod outdated;
mod ownership;
mod random;
mod recovery_gaps;
mod seeds;
mod simulated;
mod slow_requests;
mod storage;
mod strict;
mod support;
mod versions;
mod wal;
mod watch;
mod watch_lag;
