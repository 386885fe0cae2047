//! The bugs planted in this crate, which prove that a checker can detect a fault.

/// The name of each planted bug, and the rule that it breaks.
pub const PLANTS: &[(&str, &str)] = &[
    ("waiters-counted-too-early", "who begins to wait while a result is written is not woken"),
    ("waker-forgotten", "a future that waits for a request is not woken"),
    ("resolved-twice", "a later outcome takes the place of the first"),
    ("session-retry-applied", "a command of a session that is in the log twice is applied twice"),
    ("evicted-session-applied", "a retry in a session that was evicted is applied"),
    ("sessions-unbounded", "no session is evicted"),
    ("session-use-not-counted", "the session that was registered first is evicted, however often it is used"),
    ("unknown-outcome-sent-again", "a client without a session sends a command again that may have been applied"),
    ("sessions-not-saved", "snapshots lack the table of sessions"),
    ("storage-not-synced", "a snapshot without state is made although the storage is not durable"),
];
