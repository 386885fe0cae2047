//! Engine tests that drive the workers round by round, with a manual clock and a network that the test controls. They
//! cover the work that a round leaves, the order of journal writes, and the snapshot lifecycle.
#![allow(clippy::unwrap_used, unreachable_pub)]

mod admission;
#[path = "../../../raft/tests/scenarios/anything.rs"]
mod anything;
mod corruption;
mod count;
mod crashes;
mod damaged;
mod disk_list;
mod drain;
mod elections;
mod fixtures;
mod forwards;
mod full_disk;
mod guards;
mod hostile;
mod hosts;
mod hung_directory;
mod hung_saves;
mod hung_streams;
mod interleavings;
mod layers;
mod lifecycle;
mod links;
mod list;
mod log;
mod memory;
mod overtaken;
mod panics;
mod pipeline;
mod reads;
mod replace;
mod replies;
mod reply_memory;
mod save_queue;
mod single_host;
mod slices;
mod stalls;
mod storage;
mod stores;
mod strays;
mod sync_pacing;
mod three_hosts;
mod transfer_limits;
mod transfers;
mod verify;
mod wire;

use fixtures::{append_one, request_change};
use longboat_engine::mailbox::Command;
use longboat_raft::{ConfigChange, EntryKind, HostId, Message, ReplicaId, Term, Time};
use longboat_rsm::{RequestError, Stage};
use single_host::{GROUP, SingleHost, outcome, voters};
use std::sync::Arc;
use std::time::Duration;
use three_hosts::member;

#[test]
fn batch_larger_than_the_queue_is_not_retryable() {
    let single = SingleHost::temporary();
    let shared = single.start_machine(SingleHost::config(1), voters(1), list::List::default());
    let limit = SingleHost::engine().queue_entries_max;
    let propose = |count| shared.enqueue::<list::List>(vec![7; count].into_iter(), Default::default(), Time(u64::MAX));
    let refused = propose(limit + 1).map(|_| ()).expect_err("the batch exceeds the queue limit");
    assert_eq!(refused, RequestError::TooMany { asked: limit + 1, limit });
    assert!(propose(limit).is_ok());
    assert_eq!(propose(1).map(|_| ()), Err(RequestError::Busy));
}

#[test]
fn change_waiting_for_a_leader_does_not_spin_the_worker() {
    let mut single = SingleHost::temporary();
    // The other two voters are unreachable, so no leader is ever elected.
    let shared = single.start(1, voters(3)).expect("starts");
    single.pass(300);
    let pending = request_change(&shared, ConfigChange::add_learner(ReplicaId(4), member(4)), single.after(500));
    single.pass(400);
    assert_eq!(single.step(), 1);
    single.pass(200);
    let error = outcome(pending).expect_err("there is no leader");
    assert_eq!(error, RequestError::Timeout { stage: Stage::NoLeader, may_have_applied: false });
}

#[test]
fn a_change_that_waited_is_made_as_soon_as_there_is_a_leader() {
    let mut single = SingleHost::temporary();
    let shared = single.start(1, voters(1)).expect("starts");
    let pending = request_change(&shared, ConfigChange::add_learner(ReplicaId(4), member(4)), single.after(5000));
    single.pass(500);
    assert!(outcome(pending).expect("the change is applied").membership.learners.contains(&ReplicaId(4)));
}

/// A repeated request must not complete early: until the tombstone is durable, a power loss brings the data back.
#[test]
fn repeated_removal_resolves_with_the_first() {
    let mut single = SingleHost::temporary();
    let shared = single.start(1, voters(1)).expect("starts");
    single.pass(300);
    assert!(single.host.starter.stop(GROUP));
    let before = single.host.starter.remove_data(GROUP).expect("the replica is stopping");
    let twice = single.host.starter.remove_data(GROUP).expect("the replica is stopping");
    single.pass(2);
    single.step();
    let later = single.host.starter.remove_data(GROUP).expect("the removal is in progress");
    let later = later.wait_timeout(Duration::ZERO).expect_err("the files are not deleted yet");
    single.run_jobs();
    for removal in [before, twice, later] {
        outcome(removal).expect("removed");
    }
    assert!(matches!(single.host.starter.remove_data(GROUP), Err(RequestError::GroupNotFound(GROUP))));
    assert_eq!(Arc::strong_count(&shared), 1, "a reference to the removed replica was leaked");
}

#[test]
fn a_follower_is_woken_for_a_disk_only_when_it_has_something_to_apply() {
    let mut single = SingleHost::temporary();
    let shared = single.start(1, voters(3)).expect("starts");
    single.step();
    single.write();
    let notifier = Arc::clone(&single.host.shared.mailboxes.step(0).notifier);
    for (index, commit) in [(1, 0), (2, 2)] {
        let body = append_one(1, index, commit, EntryKind::Empty, b"");
        let message = Box::new(Message { from: ReplicaId(2), to: ReplicaId(1), term: Term(1), body });
        let deliver =
            Command::Deliver { shared: Arc::clone(&shared), history: shared.history(), from: HostId(2), message };
        single.host.shared.command(0, deliver);
        single.step();
        notifier.take();
        single.write();
        assert_eq!(notifier.take(), commit > 0, "entry {index}, committed through {commit}");
    }
    single.step();
    assert_eq!(shared.published.commit().0, 2);
}
