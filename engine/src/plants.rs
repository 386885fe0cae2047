//! The bugs planted in this crate, which prove that a checker can detect a fault.

/// The name of each planted bug, and the rule that it breaks.
pub const PLANTS: &[(&str, &str)] = &[
    ("ack-before-durable", "append and vote answers leave before what they rest on is durable"),
    ("relief-only-counted", "log that replicas are asked to let go of does not count any more, and stays in memory"),
    ("beat-hash-ignored", "hosts do not compare who is silent between them"),
    ("gone-notice-dropped", "a replica that stops on a live host tells nobody"),
    (
        "suspicion-missed-while-agreeing",
        "a follower that falls silent does not ask whether its leader's host is suspected",
    ),
    ("looked-before-it-sleeps", "a worker that was notified while it fell asleep sleeps on"),
    ("woken-before-it-is-left", "a worker is notified of what is not there yet"),
    ("reasons-taken-in-two-steps", "a reason that is set while reasons are taken is lost"),
    ("looked-before-it-moved-in", "what was left for a replica while it moved in is not seen"),
    ("command-flag-cleared-late", "a command that is left while commands are taken is not seen"),
    ("gone-asked-before-leaving", "a command that is left while its worker goes waits for ever"),
    ("frames-unbounded", "frames are taken for a worker that has too much waiting"),
    ("wish-looked-for-too-early", "a worker that asks for its batch while that becomes durable is not woken"),
    ("left-in-a-closed-queue", "a request that is left while its replica closes is not resolved"),
    ("put-back-behind", "proposals that were put back come after what was left later"),
    ("waiting-group-held-twice", "a group that waits for a job is also given to a runner that is replaced just then"),
    ("group-of-another-runner-given-back", "a replaced runner gives back a group that its successor has hung in since"),
    ("wait-for-an-ended-job", "a group whose job has ended before it waits for that waits for ever"),
    ("task-during-recover", "entries are applied while the state machine is being replaced"),
    ("orphans-kept", "snapshots that no record names stay"),
    ("hanging-group-not-busy", "a group whose call hangs is given more to do by the worker's next thread"),
    ("replaced-runner-goes-on", "a thread whose call hung goes on with the worker that another thread has taken over"),
    ("saves-unbounded", "a host saves as many snapshots at once as are due"),
    ("commands-fill-the-disk", "clients' commands are taken whatever is left on the disk"),
    ("hash-order-on-the-wire", "hosts are told that replicas are gone in the order of a hash map: no run repeats"),
];
