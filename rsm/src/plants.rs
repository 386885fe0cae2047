//! The bugs planted in this crate, which prove that a checker can detect a fault.

/// The name of each planted bug, and the rule that it breaks.
pub const PLANTS: &[(&str, &str)] = &[
    ("waiters-counted-too-early", "a thread that starts waiting during completion is not woken"),
    ("waker-forgotten", "a future that waits for a request is not woken"),
    ("resolved-twice", "a later outcome overwrites the first"),
    ("session-retry-applied", "a retried session command is applied twice"),
    ("evicted-session-applied", "a retry in a session that was evicted is applied"),
    ("sessions-unbounded", "no session is evicted"),
    ("session-use-not-counted", "sessions are evicted in registration order instead of LRU order"),
    ("unknown-outcome-sent-again", "a client without a session retries a command that may have been applied"),
    ("sessions-not-saved", "snapshots omit the session table"),
    ("storage-not-synced", "a metadata-only snapshot is saved before the storage is durable"),
];
