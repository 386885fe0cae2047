//! The bugs planted in this crate, which prove that a checker can detect a fault.

/// The name of each planted bug, and the rule that it breaks.
pub const PLANTS: &[(&str, &str)] = &[
    (
        "hanging-step-keeps-its-slot",
        "a snapshot job that hangs holds up those behind it though there are spare threads",
    ),
    (
        "replaced-step-frees-a-slot-twice",
        "a snapshot job that hung frees a thread's place when it was replaced and when it returns",
    ),
];
