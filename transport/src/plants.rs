//! The bugs planted in this crate, which prove that a checker can detect a fault.

/// The name of each planted bug, and the rule that it breaks.
pub const PLANTS: &[(&str, &str)] =
    &[("looked-before-it-sleeps", "a worker misses a notification that arrives while it parks")];
