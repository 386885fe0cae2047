//! The bugs planted in this crate, which prove that a checker can detect a fault.

/// The name of each planted bug, and the rule that it breaks.
pub const PLANTS: &[(&str, &str)] = &[
    ("seat-not-checked", "the catalog gives the seat of an initial member to a second store of its host"),
    ("second-read-index-skipped", "a replica confirms its pin for a backup without asking a quorum again"),
];
