//! What a newer snapshot supersedes: pending commands, an unfinished recovery, and log that a state machine still
//! needs.

use crate::damaged::uncompacted;
use crate::three_hosts::ThreeHosts;
use longboat_engine::group::queue::Deadlines;
use longboat_engine::mailbox::{Command, Recovery};
use longboat_engine::replica::tracker::{Ticket, Tracker};
use longboat_raft::{Index, LogPos, Term, Time};
use longboat_rsm::{Completion, Pending, RequestError};
use std::sync::Arc;
use std::time::Duration;

/// The replica was leader, was partitioned with many uncommitted entries, and became leader again after another leader
/// had truncated those entries.
#[test]
fn command_covered_by_a_snapshot_is_not_reported_dropped() {
    let mut tracker = Tracker::default();
    let mut appended = |sequence, term, index| {
        let results = Completion::<u32>::new();
        let mut deadlines = Deadlines::default();
        deadlines.note(0, Time(1000));
        let ticket =
            Ticket { results: results.clone(), first_sequence: sequence, count: 1, deadlines, notifies: false };
        tracker.appended(ticket, Term(term), Index(index));
        Pending::new(results, 0)
    };
    let (cut, covered) = (appended(1, 2, 50), appended(2, 4, 12));
    tracker.skipped(LogPos::new(Term(5), Index(30)));
    let ended = |pending: Pending<u32>| pending.wait_timeout(Duration::ZERO).expect("the proposal has completed");
    assert_eq!(ended(cut), Err(RequestError::Dropped));
    assert_eq!(
        ended(covered),
        Err(RequestError::OutcomeUnknown),
        "a command that the snapshot covers may have been applied"
    );
}

/// A follower whose own snapshot is corrupt. It has recorded a newer snapshot from its leader, but has not recovered
/// from it yet. With `behind`, it also lacks the log up to that snapshot. Returns the cluster, the follower, and the
/// corrupt snapshot's index.
fn recovering(behind: bool) -> (ThreeHosts, u64, Index) {
    let (mut three, leader, victim) = uncompacted();
    three.until_values(victim, 0..10);
    let own = three.save(victim).unwrap();
    if behind {
        three.wires.isolate(victim);
    }
    three.put_on(leader, 10..60);
    if !behind {
        three.until_values(victim, 0..60);
    }
    let newer = three.save(leader).unwrap();
    if behind {
        three.compact(leader);
    }
    three.damage_snapshot(victim, own);
    three.restart(victim, |storage| storage);
    three.wires.open();
    three.one(victim).pool_paused = true;
    for _ in 0..5000 {
        if three.recorded(victim) >= newer {
            return (three, victim, own);
        }
        three.one(victim).jobs.step_all();
        three.pass(3);
    }
    panic!("the follower never received the leader's snapshot");
}

#[test]
fn log_is_retained_while_a_recovery_needs_it() {
    let (mut three, victim, _) = recovering(false);
    three.compact(victim);
    three.check();
    three.one(victim).pool_paused = false;
    three.until_values(victim, 0..60);
    three.compact(victim);
    assert_eq!(three.start_index(victim), three.recorded(victim), "the log must be compacted after the recovery");
}

#[test]
fn result_of_a_superseded_recovery_is_ignored() {
    let (mut three, victim, own) = recovering(true);
    let shared = Arc::clone(&three.one(victim).shared);
    three.one(victim).host.shared.mailboxes.step(0).command(Command::Recovered(
        Arc::clone(&shared),
        own,
        Recovery::Lost,
    ));
    three.pass(5);
    assert!(!shared.published.needs_snapshot(), "a stale recovery failure discarded the newer snapshot");
    three.one(victim).pool_paused = false;
    three.until_values(victim, 0..60);
}
