//! Scripted scenarios for situations that random runs rarely reach.
//!
//! Each is a function that panics if the property in its name does not hold. They are in the library because both the
//! tests and `longboat-sim mutants` run them.

pub mod calls;
pub mod catch_up;
pub mod change_streams;
pub mod client;
mod cluster;
pub mod disk_full;
pub mod frames;
pub mod gray;
pub mod health;
pub mod leadership;
pub mod links;
pub mod mistakes;
pub mod moments;
pub mod origins;
pub mod placement;
pub mod quiesce;
pub mod rebalance;
pub mod replay;
pub mod resources;
pub mod scale;
pub mod splits;

/// Planted bugs, each with the scenario that detects it.
pub const DETECTORS: &[(&str, fn())] = &[
    ("commands-fill-the-disk", disk_full::a_host_whose_disk_is_nearly_full_refuses_commands_and_nothing_else),
    ("gone-notice-dropped", quiesce::followers_of_a_replica_that_stops_are_told_before_the_next_beat),
    ("beat-hash-ignored", quiesce::a_lost_word_of_a_stopped_leader_is_found_by_the_beats),
    ("hash-order-on-the-wire", replay::a_second_run_of_a_seed_is_the_same_run),
    ("shrunk-without-its-schedule", replay::a_smaller_world_fails_as_it_was_seen_to),
    ("another-failure-shrunk", replay::a_smaller_world_fails_alike),
];
