//! What a newer snapshot has overtaken: commands that wait, a recovery that is not over, log that a state machine still needs.

use crate::trio::Trio;
use longboat_engine::replica::tracker::{Ticket, Tracker};
use longboat_engine::shared::group::queue::Deadlines;
use longboat_engine::shared::mailbox::Command;
use longboat_engine::shared::mailbox::Recovery;
use longboat_raft::{HostId, Index, LogPos, Term, Time};
use longboat_rsm::{Completion, Pending, RequestError};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// It led, was cut off with many entries, and led again behind a leader that had cut them off.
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
    let ended = |pending: Pending<u32>| pending.wait_timeout(Duration::ZERO).expect("ended");
    assert_eq!(ended(cut), Err(RequestError::Dropped));
    assert_eq!(ended(covered), Err(RequestError::OutcomeUnknown), "it may well have been applied");
}

/// A follower that has recorded a newer snapshot of its leader's than its own one, which is damaged, and whose state machine has yet to
/// recover from it. `behind`: it lacks the log up to there. Returns it, and the index of its own one.
fn recovering(behind: bool) -> (Trio, u64, Index) {
    let mut trio = Trio::down(3, |config| config.auto_compaction = false);
    trio.in_memory = true;
    trio.bootstrap();
    let leader = trio.leader();
    let hit = leader % 3 + 1;
    trio.put_on(leader, 0..10);
    trio.until_values(hit, 0..10);
    let own = trio.save(hit).unwrap();
    if behind {
        trio.wires.filter(move |frame| (frame.from != HostId(hit) && frame.to != HostId(hit)).then_some(frame));
    }
    trio.put_on(leader, 10..60);
    if !behind {
        trio.until_values(hit, 0..60);
    }
    let newer = trio.save(leader).unwrap();
    if behind {
        trio.compact(leader);
    }
    trio.damage_snapshot(hit, own);
    trio.restart(hit, |storage| storage);
    trio.wires.open();
    trio.one(hit).pool_stands = true;
    for _ in 0..5000 {
        if trio.recorded(hit) >= newer {
            return (trio, hit, own);
        }
        trio.one(hit).jobs.step_all();
        trio.pass(3);
    }
    panic!("it never gets its leader's snapshot");
}

#[test]
fn log_stays_that_a_state_machine_needs_which_is_being_recovered() {
    let (mut trio, hit, _) = recovering(false);
    trio.compact(hit);
    trio.check();
    trio.one(hit).pool_stands = false;
    trio.until_values(hit, 0..60);
    trio.compact(hit);
    assert_eq!(trio.start_index(hit), trio.recorded(hit), "now it may go");
}

#[test]
fn how_an_older_recovery_ends_is_of_no_concern() {
    let (mut trio, hit, own) = recovering(true);
    let shared = Arc::clone(&trio.one(hit).shared);
    trio.one(hit).host.shared.workers[0].command(Command::Recovered(Arc::clone(&shared), own, Recovery::Lost));
    trio.pass(5);
    assert!(!shared.published.needs_snapshot.load(Ordering::Relaxed), "it has a newer one");
    trio.one(hit).pool_stands = false;
    trio.until_values(hit, 0..60);
}
