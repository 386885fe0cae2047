//! The bugs planted in this crate, which prove that a checker can detect a fault.

/// The name of each planted bug, and the rule that it breaks.
pub const PLANTS: &[(&str, &str)] = &[
    ("vote-lost-on-recycle", "a group's newest term and vote are dropped when their journal segment is recycled"),
    ("reopen-without-rewrite", "a reopened journal trusts its last record without writing and syncing it again"),
];
