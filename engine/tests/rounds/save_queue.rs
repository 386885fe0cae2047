//! Snapshot requests that wait for a save permit or for their turn.

use crate::fixtures::{NEVER, request_snapshot, submit};
use crate::list::List;
use crate::single_host::{MILLI, SingleHost, outcome, voters};
use longboat_engine::{EngineConfig, GroupShared, ReplicaConfig, SnapshotOptions, SnapshotOutcome};
use longboat_io::Clock;
use longboat_raft::Time;
use longboat_rsm::{PendingBatch, RequestError};
use std::sync::Arc;

#[test]
fn a_queued_request_can_be_aborted_stopped_or_time_out_and_does_not_pause_its_group() {
    let mut single = SingleHost::temporary();
    let config = SingleHost::config_of;
    let groups: Vec<_> =
        (1..=36).map(|group| single.start_machine(config(group), voters(1), List::default())).collect();
    single.pass(300);
    let never = Time(u64::MAX);
    let request = |at: usize, deadline| groups[at].enqueue_snapshot(SnapshotOptions::default(), deadline).unwrap();
    let running: Vec<_> = (0..32).map(|at| request(at, never)).collect();
    single.pass(1);
    let [aborted, stopped, queued] = [32, 33, 34].map(|at| request(at, never));
    let late = request(35, single.clock.now().plus_nanos(5 * MILLI));
    single.pass(1);
    assert_eq!(single.host.snapshots.save_permits.running(), 32);

    let repeated = request(34, never);
    let applied = || groups[34].published.applied().0;
    let before = applied();
    let write = groups[34].enqueue::<List>([7].into_iter(), Default::default(), never).unwrap();
    assert!(groups[32].abort_snapshots() && single.host.starter.stop(groups[33].group));
    single.pass(50);
    single.host.snapshots.check_stalls(single.clock.now());
    assert_eq!(applied(), before + 1);
    assert!(PendingBatch::new(write.into_vec()).wait()[0].is_ok());
    assert_eq!(outcome(repeated), Err(RequestError::Busy));
    assert_eq!(outcome(aborted), Err(RequestError::SnapshotAborted));
    assert_eq!(outcome(stopped), Err(RequestError::Stopped));
    assert!(matches!(outcome(late), Err(RequestError::Timeout { .. })));

    single.pass_with_jobs(35, 5);
    for pending in running.into_iter().chain([queued]) {
        assert!(matches!(outcome(pending), Ok(SnapshotOutcome::Saved { .. })));
    }
    assert_eq!(single.host.snapshots.save_permits.running(), 0);
}

/// Starts groups of an exclusive state machine, on a host that allows all of them to be saved at once.
fn start(count: u64, snapshot_entries: u64) -> (SingleHost, Vec<Arc<GroupShared>>) {
    let mut single = SingleHost::temporary_with(EngineConfig { snapshot_saves_max: 32, ..SingleHost::engine() });
    let config = |group| ReplicaConfig { snapshot_entries, ..SingleHost::config_of(group) };
    let groups = (1..=count).map(|group| single.start_machine(config(group), voters(1), List::default())).collect();
    single.pass(300);
    (single, groups)
}

/// Writes to each group while no job runs, and returns the IDs of the groups that do not apply the write.
fn paused(single: &mut SingleHost, groups: &[Arc<GroupShared>]) -> Vec<u64> {
    single.pass(5);
    groups.iter().for_each(|group| drop(submit::<List>(group, [1], NEVER)));
    single.pass(5);
    let is_paused = |group: &&Arc<GroupShared>| group.published.applied() < group.published.commit();
    groups.iter().filter(is_paused).map(|group| group.group.0).collect()
}

#[test]
fn snapshots_and_exports_that_are_requested_together_pause_one_group_at_a_time() {
    let ((mut single, groups), dir) = (start(32, 0), tempfile::tempdir().unwrap());
    let options = [SnapshotOptions::default(), SnapshotOptions::export_to(dir.path())].into_iter().cycle();
    let request = |(group, options): (&Arc<GroupShared>, _)| group.enqueue_snapshot(options, NEVER).unwrap();
    let requests: Vec<_> = groups.iter().zip(options).map(request).collect();
    for _ in &groups {
        assert_eq!(paused(&mut single, &groups).len(), 1);
        single.run_jobs();
    }
    assert_eq!(paused(&mut single, &groups), [0; 0]);
    for request in requests {
        assert!(matches!(outcome(request), Ok(SnapshotOutcome::Saved { .. } | SnapshotOutcome::Exported { .. })));
    }
}

#[test]
fn automatic_snapshots_that_are_due_together_pause_one_group_at_a_time() {
    let (mut single, groups) = start(4, 100);
    groups.iter().for_each(|group| drop(submit::<List>(group, 0..100, NEVER)));
    for _ in &groups {
        assert_eq!(paused(&mut single, &groups).len(), 1);
        single.run_jobs();
    }
    single.pass(5);
    assert!(groups.iter().all(|group| group.published.start().0 >= 100));
}

#[test]
fn repeated_requests_to_one_group_do_not_keep_another_group_waiting() {
    let (mut single, groups) = start(2, 0);
    for at in [0, 0, 0, 0, 1] {
        drop(request_snapshot(&groups[at]));
        paused(&mut single, &groups);
    }
    single.pass_with_jobs(2, 5);
    assert_eq!(paused(&mut single, &groups), [2]);
}

#[test]
fn a_waiting_request_can_be_aborted_and_gets_its_turn_once_the_running_save_makes_no_progress() {
    let (mut single, groups) = start(3, 0);
    let [_running, aborted, _next] = [0, 1, 2].map(|at| {
        single.pass(1);
        request_snapshot(&groups[at])
    });
    let mut paused_after = |millis, steps_jobs| {
        single.pass(millis);
        if steps_jobs {
            single.step_jobs();
        }
        single.host.snapshots.check_stalls(single.clock.now());
        paused(&mut single, &groups)
    };
    assert_eq!(paused_after(5, true), [1]);
    assert!(groups[1].abort_snapshots());
    assert_eq!(paused_after(4000, true), [1]);
    assert_eq!(outcome(aborted), Err(RequestError::SnapshotAborted));
    assert_eq!(paused_after(4000, false), [1]);
    assert_eq!(paused_after(1000, false), [1, 3]);
}
