//! The bugs planted in this crate, which prove that a checker can detect a fault.

/// The name of each planted bug, and the rule that it breaks.
pub const PLANTS: &[(&str, &str)] = &[
    ("ack-before-durable", "append and vote responses are sent before the entries or the vote are durable"),
    ("duplicate-append-acked-in-flight", "an append whose entries are still in flight is acknowledged at once"),
    ("request-vote-before-durable", "RequestVote is sent before the candidate's term and own vote are durable"),
    ("commit-old-term-by-counting", "a leader commits entries of an earlier term by counting replicas"),
    ("aba-token", "a completed write marks overwritten indexes as durable without regard to later tail cuts"),
    ("apply-before-durable", "committed entries are applied before they are durable locally"),
    ("quiesce-without-match", "a group quiesces although a follower's log or commit index differs from the leader's"),
    ("quiesce-before-commit-durable", "a replica quiesces before its commit index is durable"),
    ("suspected-leader-kept", "a follower whose leader's host is suspected does not forget that leader"),
    ("payload-to-witness", "a leader sends a witness the payloads of commands"),
    ("witness-campaigns", "a witness campaigns and leads"),
    ("two-changes-in-flight", "a leader proposes a membership change before the previous one is in effect"),
    ("transfer-to-a-laggard", "the target of a transfer is told to campaign before its log is complete"),
    ("two-votes-in-a-term", "a replica votes for a second candidate in the same term"),
    ("vote-for-an-older-log", "a replica votes for a candidate whose log is older than its own"),
    ("two-of-five", "less than a majority commits"),
    ("joint-by-one-half", "one half of a joint configuration decides alone"),
    ("read-before-own-commit", "a leader serves reads before it committed in its own term"),
    ("read-joins-a-running-round", "a read is confirmed by a round that began before it arrived"),
    ("leader-reads-alone", "a leader skips check-quorum and serves reads without confirming its leadership"),
    ("forward-of-another-term-appended", "a leader appends a run forwarded to the leader of another term"),
    ("closed-forward-appended", "a leader appends a forwarded run that it has closed"),
    ("closed-at-the-commit-index", "a leader that closes forwarded proposals forgets its uncommitted entries"),
    ("closed-by-another-terms-leader", "a leader closes proposals that were forwarded to the leader of another term"),
];
