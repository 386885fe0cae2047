//! Snapshot requests that are refused or ignored, races with stopping a replica, and joint configurations in snapshots.

use crate::fixtures::{append_one, heartbeat, request_change, request_snapshot, submit};
use crate::guards::SoleLeader;
use crate::list::{List, Open};
use crate::single_host::{GROUP, MILLI, SingleHost, outcome, spec, voters};
use crate::three_hosts::ThreeHosts;
use crate::transfers::led;
use longboat_engine::config::UNSYNCED_BYTES_MAX;
use longboat_engine::mailbox::Command;
use longboat_engine::{Changed, EngineConfig, ReplicaConfig, SnapshotOptions, SnapshotOutcome, Start};
use longboat_io::Clock;
use longboat_raft::{
    Body, Change, ChangeKind, ConfigChange, EntryKind, GroupEpoch, HostId, Index, LogPos, Member, Promotion,
    ProposeOptions, ReplicaId, StoreId, Term, Time, Transition,
};
use longboat_rsm::{Concurrent, Pending, RequestError, SnapshotRefusal};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

#[test]
fn a_replica_that_has_applied_nothing_saves_nothing() {
    // The other voters are absent, so there is no leader and nothing is applied.
    let mut led = SoleLeader::on(SingleHost::temporary(), voters(3), |_| {});
    assert_eq!(led.applied(), Index::ZERO);
    let refused = Err(RequestError::SnapshotRefused(SnapshotRefusal::NothingApplied));
    assert_eq!(led.snapshot(SnapshotOptions::default()), refused);
    let dir = TempDir::new().unwrap();
    assert_eq!(led.snapshot(SnapshotOptions::export_to(dir.path())), refused);
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

/// Simulator seed 13315: the restarted replica pinned an entry that had been compacted from its store.
#[test]
fn replica_stopped_during_compaction_restarts_with_the_compacted_log() {
    let mut three = ThreeHosts::new(0, |_| {});
    three.put(0..30);
    three.one(1).writer_paused = true;
    let options = SnapshotOptions::default().with_compaction_overhead(3);
    let asked = three.one(1).shared.enqueue_snapshot(options, Time(u64::MAX)).unwrap();
    three.pass(20);
    let before = three.start_index(1);
    let open = asked.wait_timeout(Duration::ZERO);
    drop(open.expect_err("the snapshot record and the compaction are not durable yet"));
    assert!(three.one(1).host.starter.stop(GROUP));
    three.pass(1);
    three.one(1).writer_paused = false;
    let now = three.clock.now();
    three.restart_replica_at(1, now);
    three.pass(300);
    let (start, index) = (three.start_index(1), three.recorded(1));
    assert!(start > before && start.0 == index.0 - 3, "{start} of {index}");
    three.put(30..40);
    three.until_values(1, 0..40);
}

#[test]
fn snapshot_request_sets_log_retention_in_only_one_way() {
    let mut led = SoleLeader::new(|_| {});
    led.put(0..10);
    let both = SnapshotOptions::default().with_compaction_overhead(1).with_compaction_index(Index(3));
    let refused = led.ask(both).map(drop);
    assert_eq!(refused, Err(RequestError::SnapshotRefused(SnapshotRefusal::TwoOverrides)));
    let dir = TempDir::new().unwrap();
    let export = led.ask(SnapshotOptions::export_to(dir.path()).with_compaction_overhead(1)).map(drop);
    assert_eq!(export, Err(RequestError::SnapshotRefused(SnapshotRefusal::ExportKeepsLog)));
    led.settle();
    assert_eq!((led.start(), led.files()), (Index::ZERO, Vec::new()), "a refused request took effect");
}

#[test]
fn request_during_another_save_is_ignored() {
    let mut single = SingleHost::temporary();
    let shared = single.lead(SingleHost::config(1), Concurrent(Open::default()));
    let put = |single: &mut SingleHost, values: std::ops::Range<u64>| {
        drop(submit::<Concurrent<Open>>(&shared, values, single.after(1000)));
        single.pass(5);
        shared.published.applied()
    };
    let ask = || request_snapshot(&shared);
    // Applies continue during the save, which stays pending because the pool is not stepped.
    let index = put(&mut single, 0..10);
    let first = ask();
    assert!(put(&mut single, 10..20) > index);
    let second = ask();
    single.pass(5);
    let early = second.wait_timeout(Duration::ZERO).expect("the second request completes at once");
    assert_eq!(early, Ok(SnapshotOutcome::Ignored));
    single.run_jobs();
    single.pass(5);
    assert_eq!(outcome(first), Ok(SnapshotOutcome::Saved { index }));
    // The ignored request does not count as a save.
    let third = ask();
    single.pass(5);
    single.run_jobs();
    single.pass(5);
    assert!(matches!(outcome(third), Ok(SnapshotOutcome::Saved { index: later }) if later > index));
}

/// The host closes during two saves. One state machine is saved from a view while applies continue. The other is
/// blocked by its save.
#[test]
fn host_closed_during_saves_is_freed() {
    let mut single = SingleHost::temporary();
    let groups = [
        single.start_machine(SingleHost::config_of(1), voters(1), Concurrent(Open::default())),
        single.start_machine(SingleHost::config_of(2), voters(1), List::default()),
    ];
    single.pass(300);
    groups[0].enqueue::<Concurrent<Open>>(std::iter::once(7), ProposeOptions::default(), Time(u64::MAX)).unwrap();
    groups[1].enqueue::<List>(std::iter::once(7), ProposeOptions::default(), Time(u64::MAX)).unwrap();
    single.pass(5);
    let asked = groups.map(|shared| request_snapshot(&shared));
    single.pass(5);
    assert_eq!(single.host.shared.mailboxes.apply(0).in_use().len(), 2);
    single.close();
    assert_eq!(asked.map(outcome), [Err(RequestError::Stopped), Err(RequestError::Stopped)]);
}

/// The log is compacted during a joint configuration. A member that joins then gets both the old and the new voter set
/// from the snapshot, and leaves the joint configuration with the others.
#[test]
fn a_joint_configuration_comes_with_a_snapshot() {
    let (mut three, _) = led(1);
    let member = Member { host: HostId(9), store: StoreId::ZERO };
    let (kind, promotion) = (ChangeKind::AddLearner, Promotion::Never);
    let changes = vec![Change { kind, replica: ReplicaId(9), member, promotion }];
    let enter = ConfigChange { transition: Transition::JointExplicit, changes, after: None };
    let ask = |three: &mut ThreeHosts, change| -> Pending<Changed> {
        let deadline = three.clock.now().plus_nanos(20_000 * MILLI);
        request_change(&three.one(1).shared, change, deadline)
    };
    let joint = ask(&mut three, enter);
    three.until("a joint configuration", |three| three.one(1).shared.membership().is_joint());
    joint.wait_timeout(Duration::ZERO).expect("resolved").expect("in effect");
    let index = three.save(1).unwrap();
    assert_eq!(three.start_index(1), index, "the entry that entered the joint configuration must be compacted");
    three.join(2);
    three.until("an install", |three| three.one(2).storage.lock().recovered > 0);
    let membership = |three: &mut ThreeHosts, id| three.one(id).shared.membership();
    let (here, there) = (membership(&mut three, 2), membership(&mut three, 1));
    assert!(here.is_joint() && here == there, "{here:?}, {there:?}");
    // The joint configuration survives a restart.
    three.restart(2, |storage| storage);
    assert!(three.one(2).shared.membership().is_joint());
    three.wires.open();
    let left = ask(&mut three, ConfigChange::leave_joint());
    three.until("the end of the joint configuration", |three| !three.one(2).shared.membership().is_joint());
    three.pass(50);
    left.wait_timeout(Duration::ZERO).expect("resolved").expect("left");
    three.put(300..310);
    three.until_values(2, 0..310);
}

/// Takes the step worker's queued commands, so that the test can requeue them later.
fn take_commands(single: &SingleHost) -> Vec<Command> {
    single.host.shared.mailboxes.step(0).take_commands()
}

fn requeue(single: &SingleHost, commands: Vec<Command>) {
    commands.into_iter().for_each(|command| single.host.shared.mailboxes.step(0).command(command));
}

/// A replica is registered before its worker loads it, which can take a while when thousands start.
#[test]
fn replica_stopped_while_starting_does_not_keep_running() {
    let mut single = SingleHost::temporary();
    single.start(1, voters(1)).unwrap();
    let load = take_commands(&single);
    assert!(single.host.starter.stop(GROUP));
    single.step();
    requeue(&single, load);
    single.pass(5);
    assert!(single.host.shared.group(GROUP).is_none(), "the replica did not stop");
    single.start(1, Start::Restart).unwrap();
}

#[test]
fn late_removal_does_not_affect_the_next_incarnation() {
    let mut single = SingleHost::temporary();
    single.start(1, voters(1)).unwrap();
    single.pass(300);
    assert!(single.host.starter.stop(GROUP));
    let stop = take_commands(&single);
    let removal = single.host.starter.remove_data(GROUP).expect("the replica is stopping");
    let remove = take_commands(&single);
    requeue(&single, stop);
    single.pass(5);
    single.start(1, Start::Restart).unwrap();
    single.pass(5);
    requeue(&single, remove);
    single.pass(5);
    assert_eq!(outcome(removal), Err(RequestError::StillRunning(GROUP)));
}

/// Other workers may be blocked on the budget that one worker's unsynced writes used up.
#[test]
fn all_workers_are_woken_when_the_unsynced_budget_frees_up() {
    let mut single = SingleHost::temporary_with(EngineConfig { step_workers: 2, ..SingleHost::engine() });
    let of_the_first = |group: &u64| {
        let shared = single.start_machine(SingleHost::config_of(*group), voters(1), List::default());
        (shared.worker() == 0).then_some(shared)
    };
    let shared = (1..100).find_map(|group| of_the_first(&group)).expect("each worker has some groups");
    single.pass(300);
    shared.enqueue::<List>(std::iter::once(7), ProposeOptions::default(), Time(u64::MAX)).unwrap();
    single.step();
    let host = Arc::clone(&single.host.shared);
    assert!(host.budgets.unsynced_bytes() > 0);
    host.budgets.add_unsynced(UNSYNCED_BYTES_MAX - host.budgets.unsynced_bytes());
    host.mailboxes.step(1).notifier.take();
    single.write();
    single.step();
    assert!(host.mailboxes.step(1).notifier.take(), "the other worker was not woken");
}

/// Over its lifetime a replica may hear from any number of senders that it does not know as members, and the next such
/// sender may be the current leader.
#[test]
fn replica_accepts_a_new_sender_after_many_unknown_ones() {
    let mut single = SingleHost::temporary();
    single.start(1, voters(3)).unwrap();
    single.pass(5);
    let mut ask = |replica, term, pre| {
        let body = Body::RequestVote { pre, transfer: !pre, last: LogPos::new(Term(5), Index(100)) };
        single.hear(3, GroupEpoch(1), replica, term, body);
        single.poll();
        single.step();
        single.host.steps[0].replicas().next().expect("the replica is running").core.term()
    };
    for unknown in 1000..1400 {
        ask(unknown, 1, true);
    }
    assert_eq!(ask(2000, 6, false), Term(6));
}

#[test]
fn reads_complete_when_responses_are_slower_than_heartbeats() {
    const TAKES_MILLIS: u64 = 80;
    let mut single = SingleHost::temporary();
    let shared = single.start_machine(SingleHost::config(1), voters(3), List::default());
    single.pass(5);
    let deadline = single.clock.now().plus_nanos(60_000 * MILLI);
    let (completion, slots) = shared.enqueue_reads::<List>(std::iter::once(()), deadline).unwrap();
    let mut read = Some(Pending::new(completion, slots.start));
    let mut answers = VecDeque::new();
    for now in 0..3000 {
        if now % 20 == 0 {
            single.hear(3, GroupEpoch(1), 3, 1, heartbeat(0));
        }
        while answers.front().is_some_and(|(at, _)| *at <= now) {
            let (_, context) = answers.pop_front().unwrap();
            single.hear(3, GroupEpoch(1), 3, 0, Body::ReadIndexResponse { context, index: Some(Index::ZERO) });
        }
        single.poll();
        single.pass(1);
        for message in single.said() {
            if let Body::ReadIndex { context } = message.body {
                answers.push_back((now + TAKES_MILLIS, context));
            }
        }
        match read.take().unwrap().wait_timeout(Duration::ZERO) {
            Ok(answer) => return assert_eq!(answer, Ok(Vec::new())),
            Err(open) => read = Some(open),
        }
    }
    panic!("the read never completed");
}

/// The log writer takes several rounds for the replicas' bootstrap records. Each such record discards its replica's
/// earlier writes.
#[test]
fn writes_of_a_large_start_follow_its_bootstrap_records() {
    const GROUPS: u64 = 10_000;
    let dir = TempDir::new().unwrap();
    let mut single = SingleHost::open(dir.path());
    let specs = (1..=GROUPS).rev().map(|group| spec(SingleHost::config_of(group), voters(3), List::default()));
    let last = single.host.starter.start(specs.collect()).expect("starts").pop().unwrap();
    assert_eq!(last.group, GROUP);
    single.step();
    single.hear(2, last.epoch(), 2, 5, heartbeat(0));
    single.poll();
    single.step();
    single.write();
    drop((last, single));
    let found = SingleHost::open(dir.path()).found.clone();
    assert_eq!(found.iter().filter(|state| state.bootstrap.membership.voters.len() == 3).count() as u64, GROUPS);
    assert_eq!(found.iter().find(|state| state.group == GROUP).unwrap().hard_state.term.0, 5);
}

#[test]
fn follower_frees_applied_entries_if_no_further_message_comes() {
    let mut single = SingleHost::temporary();
    let config = ReplicaConfig { quiesce_after_nanos: 5_000 * MILLI, ..SingleHost::config(1) };
    let shared = single.start_with(config, voters(3)).expect("starts");
    single.hear(2, shared.epoch(), 2, 1, Body::Heartbeat { commit: Index::ZERO, read_round: 0, delegate: true });
    for index in [1, 2] {
        single.hear(2, shared.epoch(), 2, 1, append_one(1, index, index - 1, EntryKind::Empty, b""));
        single.listen(3);
    }
    let cached = |single: &SingleHost| single.host.steps[0].replicas().next().unwrap().core.cached_bytes();
    let both = cached(&single);
    assert_eq!(shared.published.applied(), Index(1));
    single.pass(80);
    assert_eq!(cached(&single), both / 2);
}
