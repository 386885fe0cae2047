//! The bugs planted in this crate, which prove that a checker can detect a fault.

/// The name of each planted bug, and the rule that it breaks.
pub const PLANTS: &[(&str, &str)] = &[
    ("hanging-step-keeps-its-slot", "a stalled snapshot job blocks the queue although spare threads exist"),
    (
        "replaced-step-frees-a-slot-twice",
        "a stalled snapshot job frees its slot twice: when it is replaced and when it returns",
    ),
];
