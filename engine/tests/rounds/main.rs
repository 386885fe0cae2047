//! Engine tests that drive the workers round by round, with a manual clock and a network that the test controls. They
//! cover the work that a round leaves, the order of journal writes, and the snapshot lifecycle.
#![allow(clippy::unwrap_used, unreachable_pub)]

mod admission;
#[path = "../../../raft/tests/scenarios/anything.rs"]
mod anything;
mod corruption;
mod crashes;
mod damaged;
mod disk_list;
mod drain;
mod forwards;
mod full_disk;
mod guards;
mod hostile;
mod hosts;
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
mod save_queue;
mod single_host;
mod slices;
mod stalls;
mod storage;
mod stores;
mod strays;
mod three_hosts;
mod transfer_limits;
mod transfers;
mod verify;
mod wire;

use longboat_engine::mailbox::Command;
use longboat_engine::{AdminRequest, Changed};
use longboat_io::Clock;
use longboat_raft::{
    Body, ConfigChange, EntryKind, HostId, Index, LogPos, Member, Message, Origin, ReplicaId, RunBuilder, StoreId,
    Term, Time,
};
use longboat_rsm::{Pending, RequestError, Stage};
use single_host::{GROUP, MILLI, SingleHost, outcome, voters};
use std::sync::Arc;
use std::time::Duration;

#[test]
fn batch_larger_than_the_queue_is_not_retryable() {
    let dir = tempfile::tempdir().expect("a directory");
    let single = SingleHost::open(dir.path());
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
    let dir = tempfile::tempdir().expect("a directory");
    let mut single = SingleHost::open(dir.path());
    // The other two voters are unreachable, so no leader is ever elected.
    let shared = single.start(1, voters(3)).expect("starts");
    single.pass(300);
    let deadline = single.clock.now().plus_nanos(500 * MILLI);
    let change = ConfigChange::add_learner(ReplicaId(4), Member { host: HostId(4), store: StoreId::ZERO });
    let pending: Pending<Changed> =
        shared.request(deadline, |reply| AdminRequest::Change(change, reply)).expect("taken");
    single.pass(400);
    assert_eq!(single.step(), 1);
    single.pass(200);
    let error = outcome(pending).expect_err("there is no leader");
    assert_eq!(error, RequestError::Timeout { stage: Stage::NoLeader, may_have_applied: false });
}

#[test]
fn a_change_that_waited_is_made_as_soon_as_there_is_a_leader() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut single = SingleHost::open(dir.path());
    let shared = single.start(1, voters(1)).expect("starts");
    let deadline = single.clock.now().plus_nanos(5000 * MILLI);
    let change = ConfigChange::add_learner(ReplicaId(4), Member { host: HostId(4), store: StoreId::ZERO });
    let pending: Pending<Changed> =
        shared.request(deadline, |reply| AdminRequest::Change(change, reply)).expect("taken");
    single.pass(500);
    assert!(outcome(pending).expect("the change is applied").membership.learners.contains(&ReplicaId(4)));
}

/// A repeated request must not complete early: until the tombstone is durable, a power loss brings the data back.
#[test]
fn repeated_removal_resolves_with_the_first() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut single = SingleHost::open(dir.path());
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
    assert!(matches!(single.host.starter.remove_data(GROUP), Err(RequestError::NotHere(GROUP))));
    assert_eq!(Arc::strong_count(&shared), 1, "a reference to the removed replica was leaked");
}

#[test]
fn a_follower_is_woken_for_a_disk_only_when_it_has_something_to_apply() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut single = SingleHost::open(dir.path());
    let shared = single.start(1, voters(3)).expect("starts");
    single.step();
    single.write();
    let notifier = Arc::clone(&single.host.shared.mailboxes.step(0).notifier);
    for (index, commit) in [(1, 0), (2, 2)] {
        let mut chunk = RunBuilder::new();
        chunk.push(EntryKind::Empty, 0, b"");
        let runs = [chunk.seal(Term(1), Index(index), Origin::default())].into_iter().collect();
        let prev = if index == 1 { LogPos::ZERO } else { LogPos { term: Term(1), index: Index(1) } };
        let body = Body::Append { prev, commit: Index(commit), runs };
        let message = Box::new(Message { from: ReplicaId(2), to: ReplicaId(1), term: Term(1), body });
        let from = HostId(2);
        single
            .host
            .shared
            .command(0, Command::Deliver { shared: Arc::clone(&shared), history: shared.history(), from, message });
        single.step();
        notifier.take();
        single.write();
        assert_eq!(notifier.take(), commit > 0, "entry {index}, committed through {commit}");
    }
    single.step();
    assert_eq!(shared.published.commit().0, 2);
}
