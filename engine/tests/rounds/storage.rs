//! The storage of on-disk state machines: when it is opened, when it is trusted, and what may be saved from it.

use crate::disk_list::{DiskList, Storage};
use crate::fixtures::submit;
use crate::single_host::{GROUP, MILLI, SingleHost, outcome, voters};
use crate::three_hosts::ThreeHosts;
use crate::transfers::installed;
use longboat_engine::group::snapshot::{SaveTask, SnapshotRequest};
use longboat_engine::mailbox::{ApplyItem, ApplyTask, Command};
use longboat_engine::util::NEVER;
use longboat_engine::{GroupShared, ReplicaConfig, SnapshotOptions, SnapshotOutcome, Start, StartError, Worker};
use longboat_io::Clock;
use longboat_raft::{Body, GroupId, HostId, Index, LogPos, Membership, Message, ReplicaId, SnapshotMeta, Term, Time};
use longboat_rsm::{OnDisk, RequestError};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tempfile::TempDir;

fn start(single: &SingleHost, storage: &Storage) -> Result<Arc<GroupShared>, StartError> {
    Ok(single.host.starter.start(vec![DiskList::spec(GROUP, 1, voters(1), storage)])?.remove(0))
}

#[test]
fn storage_that_may_be_in_use_is_not_opened() {
    let (single, storage) = (SingleHost::temporary(), Storage::default());
    // A replica stopped by an invariant violation is unregistered at once, but its jobs may still be running.
    single.host.shared.registry.quarantine(GROUP, Default::default(), Arc::default());
    assert!(matches!(start(&single, &storage), Err(StartError::Quarantined(GROUP))));
    assert!(!storage.lock().open, "opened storage that the previous incarnation may be using");
}

/// Joins together with group 2, so that the replica is recorded even if its storage fails to open.
fn join_with_another(single: &SingleHost, storage: &Storage) {
    let started = start_with_another(single, storage, || Start::Join);
    assert_eq!(started.expect("one of the groups starts").len(), 2);
}

fn start_with_another(
    single: &SingleHost,
    storage: &Storage,
    start: impl Fn() -> Start,
) -> Result<Vec<Arc<GroupShared>>, StartError> {
    let spec = |group, storage: &Storage| DiskList::spec(GroupId(group), 1, start(), storage);
    single.host.starter.start(vec![spec(GROUP.0, storage), spec(2, &Storage::default())])
}

#[test]
fn storage_that_can_not_be_opened_when_its_replica_joins_is_not_trusted_later() {
    let (mut single, storage) = (SingleHost::temporary(), Storage::default());
    // An earlier replica is still using the storage, which holds commands of unknown origin.
    (storage.lock().open, storage.lock().applied) = (true, 50);
    join_with_another(&single, &storage);
    single.listen(5);
    storage.lock().open = false;
    let machine = OnDisk(DiskList::on(&storage));
    let shared = single.start_machine(SingleHost::config(1), Start::Restart, machine);
    assert!(shared.machine.is_lost(), "the replica must wait for its leader's state");
}

#[test]
fn a_new_group_does_not_begin_on_storage_that_can_not_be_opened() {
    let (single, storage) = (SingleHost::temporary(), Storage::default());
    // The storage holds an earlier group's commands, and that group's replica is still using it.
    (storage.lock().open, storage.lock().applied) = (true, 50);
    let refused = start_with_another(&single, &storage, || voters(1));
    let refused = refused.map(|_| ()).expect_err("the group would later skip its first 50 commands");
    assert!(matches!(&refused, StartError::Machine { group: GROUP, .. }), "{refused}");
    assert!(single.host.shared.group(GroupId(2)).is_none(), "either all groups must start or none");
    (storage.lock().open, storage.lock().applied) = (false, 0);
    start_with_another(&single, &storage, || voters(1)).expect("nothing was recorded, and its storage is empty");
}

#[test]
fn a_new_group_does_not_begin_on_storage_that_has_commands() {
    let (single, storage) = (SingleHost::temporary(), Storage::default());
    storage.lock().applied = 50;
    let refused = start(&single, &storage).expect_err("the group's first 50 commands would be skipped");
    assert!(matches!(&refused, StartError::Machine { group: GROUP, .. }), "{refused}");
    (storage.lock().open, storage.lock().applied) = (false, 0);
    start(&single, &storage).expect("nothing was recorded, and its storage is empty");
}

#[test]
fn a_replica_whose_storage_took_too_long_to_open_is_not_started() {
    let (single, storage) = (SingleHost::temporary(), Storage::default());
    let shared = Arc::clone(&single.host.shared);
    storage.lock().when_opened = Some(Box::new(move || shared.lifecycle.begin_closing()));
    assert!(matches!(start(&single, &storage), Err(StartError::Closed(_))));
    assert!(storage.lock().told_to_stop, "the state machine's open was not signalled to stop");
    assert!(single.host.shared.group(GROUP).is_none(), "a replica started on a closed host");
}

#[test]
fn periodic_snapshots_follow_the_reported_durable_index_without_a_sync() {
    let (mut single, storage) = (SingleHost::temporary(), Storage::default());
    (storage.lock().is_durable, storage.lock().durable_lag) = (true, 3);
    let config = ReplicaConfig { snapshot_entries: 10, compaction_overhead: 0, ..SingleHost::config(1) };
    let shared = single.start_machine(config, voters(1), OnDisk(DiskList::on(&storage)));
    single.pass_with_jobs(10, 100);
    for first in (0..50).step_by(10) {
        drop(submit::<OnDisk<DiskList>>(&shared, first..first + 10, NEVER));
        single.pass_with_jobs(3, 5);
        assert_eq!(recorded(&single), Index(shared.published.applied().0 - 3));
    }
    assert_eq!(storage.lock().syncs, 0);

    let requested = shared.enqueue_snapshot(SnapshotOptions::default(), NEVER).unwrap();
    single.pass_with_jobs(3, 5);
    assert_eq!(outcome(requested), Ok(SnapshotOutcome::Saved { index: shared.published.applied() }));
    assert_eq!(storage.lock().syncs, 1);

    // The durable index that the storage reports does not advance.
    storage.lock().durable_lag = u64::MAX;
    drop(submit::<OnDisk<DiskList>>(&shared, 50..60, NEVER));
    single.pass_with_jobs(3, 5);
    assert_eq!((recorded(&single), storage.lock().syncs), (shared.published.applied(), 2));
}

fn recorded(single: &SingleHost) -> Index {
    single.host.steps[0].replicas().next().expect("the replica runs").snapshots().recorded()
}

/// A follower that has applied 0..305, restarted in isolation with `by` more commands in its storage than in its log.
fn ahead(by: u64) -> (ThreeHosts, Index) {
    let (mut three, _) = installed();
    // The leader sends the commit index to a forwarding host at once, so it is persisted with the entries.
    three.put_on(2, 300..305);
    three.until_values(2, 0..305);
    three.wires.filter(|_| None);
    let applied = three.one(2).shared.published.applied();
    three.restart(2, |storage| {
        let mut stored = storage.lock();
        stored.values.extend(305..305 + by);
        stored.applied = applied.0 + by;
        drop(stored);
        storage
    });
    three.pass(20);
    (three, applied)
}

#[test]
fn storage_that_is_ahead_of_the_log_is_not_exported() {
    let (mut three, _) = ahead(50);
    let target = TempDir::new().unwrap();
    let options = SnapshotOptions::export_to(target.path());
    let asked = three.one(2).shared.enqueue_snapshot(options, Time(u64::MAX)).unwrap();
    three.pass(100);
    let outcome = asked.wait_timeout(Duration::ZERO).expect("resolved");
    assert!(matches!(&outcome, Err(RequestError::Snapshot(text)) if text.contains("ahead")), "{outcome:?}");
}

#[test]
fn snapshot_needs_no_later_command() {
    let (mut three, applied) = ahead(50);
    assert_eq!(three.save(2), Ok(applied));
    // A power loss drops the unsynced commands, all of which are after the snapshot.
    three.restart(2, |storage| {
        let mut stored = storage.lock();
        stored.values.truncate(305);
        stored.applied = applied.0;
        drop(stored);
        storage
    });
    three.pass(20);
    assert!(!three.one(2).shared.published.needs_snapshot(), "requested a snapshot although nothing it needs was lost");
}

/// An isolated follower that has lost its storage. Its log is compacted through the returned index.
fn lost() -> (ThreeHosts, Index) {
    let (mut three, _) = installed();
    three.put(300..305);
    three.until_values(2, 0..305);
    let index = three.save(2).unwrap();
    three.wires.filter(|_| None);
    three.restart(2, |_| Storage::default());
    three.pass(20);
    (three, index)
}

#[test]
fn a_snapshot_without_files_brings_no_state_back() {
    let (mut three, index) = lost();
    let shared = Arc::clone(&three.one(2).shared);
    let term = shared.published.term();
    // The transfer was declined as redundant before the state was lost, but its Raft message arrives afterwards.
    let membership = Membership::clone(&shared.membership());
    let meta = SnapshotMeta { pos: LogPos::new(term, index), membership };
    let (from, to, body) = (ReplicaId(1), ReplicaId(2), Body::Snapshot(Box::new(meta)));
    let message = Box::new(Message { from, to, term, body });
    let installs = || shared.published.counters.installed.load(Ordering::Relaxed);
    let before = installs();
    let deliver = Command::Deliver { history: shared.history(), shared: Arc::clone(&shared), from: HostId(1), message };
    three.one(2).host.shared.mailboxes.step(0).command(deliver);
    three.pass(50);
    assert_eq!(installs(), before, "installed a snapshot that has no files");
    three.check();
    three.wires.open();
    three.until_values(2, 0..305);
}

#[test]
fn wait_applied_does_not_resolve_on_lost_state() {
    let (mut three, index) = lost();
    let deadline = three.clock.now().plus_nanos(60_000 * MILLI);
    let waits = three.one(2).shared.enqueue_wait(index, deadline).unwrap();
    three.pass(50);
    let waits = waits.wait_timeout(Duration::ZERO).expect_err("the replica has applied nothing");
    three.wires.open();
    three.until_values(2, 0..305);
    three.pass(20);
    assert!(waits.wait_timeout(Duration::ZERO).expect("resolved").expect("reached") >= index);
}

#[test]
fn an_assertion_in_an_apply_worker_stops_one_replica() {
    let (mut single, storage) = (SingleHost::temporary(), Storage::default());
    let shared = start(&single, &storage).expect("starts");
    single.pass(300);
    assert_eq!(shared.leader().map(|l| l.1), Some(ReplicaId(1)));
    // Queue a save whose index differs from the state machine's applied index.
    let meta = SnapshotMeta { pos: LogPos::new(Term(1), Index(999)), membership: Default::default() };
    let request = SnapshotRequest::periodic(&shared);
    let save = Box::new(SaveTask {
        needs_state: false,
        sync: longboat_engine::group::snapshot::SyncKind::Awaited,
        earliest: meta.pos.index,
        meta,
        previous: Index::ZERO,
        request,
    });
    let task = ApplyTask { shared: Arc::clone(&shared), items: [ApplyItem::Save(save)].into_iter().collect() };
    single.host.shared.mailboxes.apply(0).push(&mut vec![task]);
    single.host.applies[0].run_round(single.clock.now());
    single.pass(10);
    assert!(matches!(shared.refusal(), Some(RequestError::MachineFailed { .. })), "{:?}", shared.refusal());
    assert!(single.host.shared.group(GROUP).is_none(), "the replica must stop cleanly");
}
