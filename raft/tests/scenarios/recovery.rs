//! Replicas that lost their state machine or part of their log.

use crate::cluster::*;
use longboat_raft::*;

/// Replicas 1 to 3, led by 1. Replica `n` has restarted with the data loss that `guard` describes.
fn guarded(n: u64, guard: Guard) -> Cluster {
    let mut c = Cluster::elected();
    c.write(1, &["a", "b"]);
    let disk = Disk { guard, ..c.node(n).disk.clone() };
    c.add(config(n), disk);
    c.net.clear();
    c
}

#[test]
fn a_replica_without_a_snapshot_does_not_campaign() {
    let mut c = guarded(2, Guard::NeedsSnapshot { through: Index::ZERO });
    c.isolate_each(&[1, 3]);
    c.pass(10 * ELECTION);
    assert_eq!((c.core(2).role(), c.core(2).term()), (Role::Follower, Term(1)));
    // The replica still votes and acknowledges appends.
    c.heal();
    let ask = Body::RequestVote { pre: false, transfer: true, last: pos(1, 9) };
    c.give(message(3, 2, 2, ask));
    assert_eq!(c.net.pop_front(), Some(message(2, 3, 2, Body::VoteResponse { pre: false, granted: true })));
    c.give(append(3, 2, 2, pos(1, 3), 2, &[run(2, 4, &["c"])]));
    assert!(c.net.contains(&message(2, 3, 2, Body::AppendAccepted { matched: Index(4) })), "{:?}", c.net);
    assert!(c.node(2).payloads().is_empty(), "applied entries without a state machine");
}

/// A leader sends no heartbeats while a member acknowledges appends, so appends must trigger the request too.
#[test]
fn replica_with_lost_state_requests_a_snapshot_despite_appends() {
    let mut c = guarded(2, Guard::NeedsSnapshot { through: Index::ZERO });
    for (index, text) in [(4, "c"), (5, "d")] {
        c.give(append(1, 2, 1, pos(1, index - 1), 3, &[run(1, index, &[text])]));
        let asked = c.count_in_flight(|m| matches!(m.body, Body::SnapshotNeeded { .. }) && m.to == id(1));
        assert_eq!(asked, 1, "{:?}", c.net);
        c.net.clear();
    }
}

#[test]
fn a_replica_behind_its_machine_does_not_campaign() {
    let mut c = Cluster::elected();
    c.write(1, &["a", "b"]);
    let restored = Restored { machine: Index(3), ..c.node(2).disk.restored() };
    let (saved, last) = (restored.hard_state.commit, restored.last.index);
    assert_eq!((last, saved < last), (Index(3), true));
    let core = Core::new(config(2), restored, c.now).unwrap();
    assert_eq!(core.commit(), last, "entries that the state machine has applied are committed");
    let restored = Restored { machine: Index(7), ..c.node(2).disk.restored() };
    c.node(2).core = Core::new(config(2), restored, c.now).unwrap();
    c.end_round(2);
    assert_eq!(c.core(2).commit(), saved, "the commit index must not move if the state machine is ahead of the log");
    c.campaign(2);
    assert_eq!(c.core(2).role(), Role::Follower);
    c.write(1, &["c", "d", "e", "f"]);
    c.pass(2 * HEARTBEAT);
    c.elect(2);
}

#[test]
fn a_replica_that_lost_entries_acknowledges_nothing() {
    let mut c = guarded(2, Guard::LostLog { through: Index(3) });
    c.give(append(1, 2, 1, pos(1, 3), 3, &[run(1, 4, &["c"])]));
    c.give(message(1, 2, 1, Body::Heartbeat { commit: Index(3), read_round: 0, delegate: false }));
    let asks = message(2, 1, 1, Body::SnapshotNeeded { at_least: Index(3) });
    assert!(c.net.iter().all(|m| *m == asks), "{:?}", c.net);
    assert_eq!((c.net.len(), c.core(2).last()), (2, pos(1, 3)));
}

#[test]
fn a_replica_that_lost_entries_does_not_vote() {
    let mut c = guarded(2, Guard::LostLog { through: Index(3) });
    for pre in [true, false] {
        c.give(message(3, 2, 2, Body::RequestVote { pre, transfer: true, last: pos(1, 9) }));
    }
    assert!(c.net.is_empty(), "{:?}", c.net);
}

#[test]
fn lost_entries_are_recovered_by_a_snapshot_that_covers_them() {
    let mut c = guarded(2, Guard::LostLog { through: Index(5) });
    let snapshot =
        |index| Body::Snapshot(Box::new(SnapshotMeta { pos: pos(1, index), membership: voters(&[1, 2, 3]) }));
    c.give(message(1, 2, 1, snapshot(4)));
    assert!(
        c.net.is_empty() && c.core(2).guard() != Guard::None,
        "accepted a snapshot that does not cover the lost entries"
    );
    assert_eq!(c.core(2).dropped(), 1);
    c.give(message(1, 2, 1, snapshot(5)));
    assert_eq!(c.net.pop_front(), Some(message(2, 1, 1, Body::AppendAccepted { matched: Index(5) })));
    assert_eq!((c.core(2).guard(), c.core(2).start()), (Guard::None, pos(1, 5)));
    c.give(message(3, 2, 2, Body::RequestVote { pre: false, transfer: true, last: pos(1, 9) }));
    assert_eq!(c.net.pop_front(), Some(message(2, 3, 2, Body::VoteResponse { pre: false, granted: true })));
}

/// Node 2 restarts with an empty log cache. Its first entry is readable, and its second is corrupt.
#[test]
fn entries_after_a_corrupt_one_wait_for_a_snapshot_that_covers_it() {
    let mut c = Cluster::elected();
    c.write(1, &["a"]);
    c.write(1, &["b"]);
    c.pass(2 * HEARTBEAT);
    let mut restored = c.node(2).disk.restored();
    restored.hard_state.commit = Index(3);
    let first = restored.runs.drain(..).next().expect("the first entry");
    c.node(2).core = Core::new(config(2), restored, c.now).unwrap();
    c.end_round(2);
    c.net.clear();
    let read = |c: &mut Cluster, answer| {
        let fetch = c.node(2).fetches.pop().expect("a log fetch");
        c.core(2).fetched(fetch.ticket, answer);
        c.end_round(2);
        fetch.lo
    };
    assert_eq!(read(&mut c, Ok(vec![first])), Index(1));
    assert_eq!(read(&mut c, Err(FetchError::Damaged)), Index(2));
    assert!(c.node(2).fetches.is_empty(), "the corrupt entry was fetched again");
    assert_eq!((c.core(2).guard(), c.core(2).handed()), (Guard::NeedsSnapshot { through: Index(2) }, Index(1)));
    c.give(message(1, 2, 1, Body::Heartbeat { commit: Index(3), read_round: 0, delegate: false }));
    assert!(c.net.contains(&message(2, 1, 1, Body::SnapshotNeeded { at_least: Index(2) })), "{:?}", c.net);
    let snapshot =
        |index| Body::Snapshot(Box::new(SnapshotMeta { pos: pos(1, index), membership: voters(&[1, 2, 3]) }));
    c.give(message(1, 2, 1, snapshot(1)));
    assert_ne!(c.core(2).guard(), Guard::None, "accepted a snapshot that ends before the corrupt entry");
    c.give(message(1, 2, 1, snapshot(2)));
    assert_eq!((c.core(2).guard(), c.node(2).recovers.len(), c.core(2).last()), (Guard::None, 1, pos(1, 3)));
}

#[test]
fn replica_without_a_snapshot_recovers_from_the_leaders() {
    let mut c = Cluster::new(&[1, 2, 3]);
    c.auto_snapshots = true;
    c.elect(1);
    c.write(1, &["a", "b"]);
    let disk = Disk { guard: Guard::NeedsSnapshot { through: Index::ZERO }, ..c.node(2).disk.clone() };
    c.add(config(2), disk);
    c.read(2, 9);
    c.settle();
    assert_eq!(c.node(2).reads, [ReadReady { context: 9, index: None }]);
    c.pass(3 * HEARTBEAT);
    assert_eq!((c.node(2).recovers.len(), c.node(2).installs.len(), c.core(2).guard()), (1, 0, Guard::None));
    assert_eq!(c.core(2).start(), LogPos::ZERO, "acknowledged entries were discarded");
    c.core(1).snapshot_finished(id(2), true);
    c.write(1, &["c"]);
    c.pass(2 * HEARTBEAT);
    assert_eq!(c.node(2).payloads(), ["c"]);
    c.elect(2);
}

/// The replica restarts with a snapshot at index 4 whose state is lost. It then recovers from a snapshot at index 2,
/// and applies entry 3.
#[test]
fn no_snapshot_takes_a_restarted_replica_below_what_it_has_applied_since() {
    let mut c = Cluster::elected();
    c.write(1, &["a", "b", "c"]);
    c.pass(2 * HEARTBEAT);
    let guard = Guard::NeedsSnapshot { through: Index::ZERO };
    let restored = Restored { guard, applied: Index(4), ..c.node(2).disk.restored() };
    let mut core = Core::new(config(2), restored, c.now).unwrap();
    let meta = SnapshotMeta { pos: pos(1, 2), membership: voters(&[1, 2, 3]) };
    let snapshot = message(1, 2, 1, Body::Snapshot(Box::new(meta)));
    core.step(c.now, snapshot.clone()).unwrap();
    assert_eq!((core.guard(), core.handed()), (Guard::None, Index(2)));
    core.take_output(c.now, &mut Output::default());
    core.applied(Index(3));
    core.lose_machine(c.now);
    core.step(c.now, snapshot).unwrap();
    assert_eq!((core.guard(), core.dropped()), (guard, 1));
}

/// If the replica accepted the snapshot, a crash could leave its state machine ahead of its log.
#[test]
fn recovering_replica_drops_a_snapshot_ahead_of_its_durable_log() {
    let mut c = Cluster::elected();
    c.write(1, &["a"]);
    let disk = Disk { guard: Guard::NeedsSnapshot { through: Index::ZERO }, ..c.node(2).disk.clone() };
    c.add(config(2), disk);
    c.node(2).slow_disk = true;
    c.give(append(1, 2, 1, pos(1, 2), 3, &[run(1, 3, &["b"])]));
    let meta = SnapshotMeta { pos: pos(1, 3), membership: voters(&[1, 2, 3]) };
    let snapshot = message(1, 2, 1, Body::Snapshot(Box::new(meta.clone())));
    c.give(snapshot.clone());
    assert_eq!((c.core(2).dropped(), c.node(2).recovers.len()), (1, 0));
    c.complete_all(2);
    c.give(snapshot);
    assert_eq!((c.core(2).dropped(), &c.node(2).recovers[..]), (1, &[meta][..]));
}

#[test]
fn no_snapshot_is_requested_until_it_would_cover_the_needed_index() {
    let mut c = Cluster::elected();
    let before = c.core(1).dropped();
    c.give(message(9, 1, 1, Body::SnapshotNeeded { at_least: Index(1) }));
    assert_eq!(
        (c.core(1).dropped() - before, c.core(1).snapshot_floor(id(9))),
        (1, Index(0)),
        "a non-member's request must be dropped"
    );
    c.give(message(2, 1, 1, Body::SnapshotNeeded { at_least: Index(9) }));
    assert!(c.node(1).snapshots_wanted.is_empty());
    assert_eq!(c.core(1).snapshot_floor(id(2)), Index(9));
    c.write(1, &["1", "2", "3", "4", "5", "6", "7", "8"]);
    for _ in 0..2 {
        c.give(message(2, 1, 1, Body::SnapshotNeeded { at_least: Index(9) }));
    }
    assert_eq!(c.node(1).snapshots_wanted, [id(2)], "the snapshot must be requested exactly once");
    c.core(1).snapshot_sending(id(2), pos(1, 9));
    c.give(message(2, 1, 1, Body::SnapshotNeeded { at_least: Index(9) }));
    assert_eq!(c.node(1).snapshots_wanted.len(), 1, "requested a second snapshot while the first is being sent");
}

/// Replica 3 has no state. It has acknowledged what `lead` proposed, which replica 2 lacks. Replica 1 is down.
fn with_entries_only_on_a_replica_without_state(lead: impl FnOnce(&mut Cluster)) -> Cluster {
    let mut c = guarded(3, Guard::NeedsSnapshot { through: Index::ZERO });
    c.isolate(2);
    lead(&mut c);
    c.write(1, &["c"]);
    assert_eq!(c.node(1).payloads(), ["a", "b", "c"]);
    c.heal();
    c.isolate(1);
    c
}

#[test]
fn a_replica_without_state_supplies_its_log_and_steps_down() {
    let mut c = with_entries_only_on_a_replica_without_state(|_| {});
    c.pass(20 * ELECTION);
    assert_eq!((c.core(2).role(), c.node(2).payloads()), (Role::Leader, ["a", "b", "c"].map(String::from).to_vec()));
    assert!(c.node(3).payloads().is_empty());
}

#[test]
fn a_replica_without_state_campaigns_in_the_committed_membership() {
    let add = ConfigChange::add_learner(id(4), Member::default());
    let mut c = with_entries_only_on_a_replica_without_state(|c| c.write_change(1, add));
    assert!(!c.core(3).membership().contains(id(4)));
    c.pass(20 * ELECTION);
    assert_eq!((c.core(2).role(), c.node(2).payloads().len()), (Role::Leader, 3));
    assert!(c.core(3).membership().contains(id(4)) && c.core(3).handed().is_zero());
}

#[test]
fn a_replica_without_state_does_not_help_a_candidate_that_needs_a_snapshot() {
    let mut c = Cluster::elected();
    c.isolate(2);
    c.write(1, &["a"]);
    c.pass(2 * HEARTBEAT);
    c.compact(3);
    let now = c.now;
    c.core(3).lose_machine(now);
    c.heal();
    c.isolate(1);
    c.pass(10 * ELECTION);
    assert!(c.core(3).role() == Role::Follower && c.core(3).last().term == Term(1));
}
