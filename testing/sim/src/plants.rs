//! The bugs planted in this crate, which prove that a checker can detect a fault.

/// The name of each planted bug, and the rule that it breaks.
pub const PLANTS: &[(&str, &str)] = &[
    ("shrunk-without-its-schedule", "the simulator prints a shrunk run without the schedule under which it fails"),
    ("another-failure-shrunk", "the simulator accepts a shrunk run that fails in a different way"),
];

/// The planted bugs that random simulation runs detect within a few seeds. Scenarios and models detect the others.
const IN_WORLDS: &[&str] = &[
    "ack-before-durable",
    "duplicate-append-acked-in-flight",
    "request-vote-before-durable",
    "vote-lost-on-recycle",
    "reopen-without-rewrite",
    "commit-old-term-by-counting",
    "aba-token",
    "apply-before-durable",
    "session-retry-applied",
    "evicted-session-applied",
    "sessions-unbounded",
    "session-use-not-counted",
    "sessions-not-saved",
    "unknown-outcome-sent-again",
    "saves-unbounded",
    "orphans-kept",
    "relief-only-counted",
];

/// The planted bugs that only the mixed workload detects, each with the number of initial seeds to skip when searching
/// for it.
const IN_MIXED_WORLDS: &[(&str, u64)] = &[("seat-not-checked", 0), ("second-read-index-skipped", 31)];

/// The seed from which random runs search for a planted bug.
pub fn first_seed(name: &str) -> u64 {
    let mixed = IN_MIXED_WORLDS.iter().find(|(bug, _)| *bug == name);
    mixed.map_or(0, |(_, skipped)| crate::workload::mixed::FIRST_SEED + skipped)
}

/// Whether random runs detect a planted bug within a few seeds.
pub fn is_found_by_seeds(name: &str) -> bool {
    IN_WORLDS.contains(&name) || IN_MIXED_WORLDS.iter().any(|(bug, _)| *bug == name)
}

/// The planted bugs of all crates, sorted by name. A bug planted in two crates is listed once.
pub fn all() -> Vec<(&'static str, &'static str)> {
    let crates = [
        longboat_raft::PLANTS,
        longboat_io::PLANTS,
        longboat_rsm::PLANTS,
        longboat_logdb::PLANTS,
        longboat_transport::PLANTS,
        longboat_engine::PLANTS,
        longboat_cluster::PLANTS,
        PLANTS,
    ];
    let mut all = crates.concat();
    all.sort_unstable();
    all.dedup_by_key(|(name, _)| *name);
    all
}
