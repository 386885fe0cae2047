//! The bugs planted in this crate, which prove that a checker can detect a fault.

/// The name of each planted bug, and the rule that it breaks.
pub const PLANTS: &[(&str, &str)] = &[
    ("ack-before-durable", "append and vote responses are sent before their writes are durable"),
    ("relief-only-counted", "evicted entries are released from the budget but stay in memory"),
    ("beat-hash-ignored", "hosts do not compare their quiesced groups"),
    ("gone-notice-dropped", "a replica that stops on a live host does not notify its peers"),
    ("looked-before-it-sleeps", "a worker misses a notification that arrives while it parks"),
    ("woken-before-it-is-left", "a worker is notified before its work is queued"),
    ("reasons-taken-in-two-steps", "a ready flag set while the flags are being taken is lost"),
    ("looked-before-it-moved-in", "work queued while a replica is being loaded is missed"),
    ("command-flag-cleared-late", "a command queued while the mailbox is being drained is missed"),
    ("gone-asked-before-leaving", "a command queued while its worker exits is never resolved"),
    ("frames-unbounded", "a worker's mailbox accepts frames beyond its bound"),
    ("wish-looked-for-too-early", "a wake request that races with its batch becoming durable is lost"),
    ("left-in-a-closed-queue", "a request queued while its replica closes is never resolved"),
    ("put-back-behind", "requeued proposals are ordered after newer ones"),
    ("waiting-group-held-twice", "a group waiting for a job is also assigned to a runner being replaced"),
    ("group-of-another-runner-given-back", "a replaced runner releases a group in which its successor has stalled"),
    ("wait-for-an-ended-job", "a group waits forever for a job that has already ended"),
    ("task-during-recover", "entries are applied while the state machine is recovering"),
    ("orphans-kept", "snapshots that no record refers to are not deleted"),
    ("hanging-group-not-busy", "a stalled group's tasks also run on the replacement thread"),
    ("replaced-runner-goes-on", "a replaced runner keeps taking tasks from its successor's queue"),
    ("saves-unbounded", "concurrent snapshot saves are not limited"),
    ("commands-fill-the-disk", "proposals are accepted regardless of free disk space"),
    ("hash-order-on-the-wire", "stop notices are sent in hash map order, which breaks determinism"),
];
