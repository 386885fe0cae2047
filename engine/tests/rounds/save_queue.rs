//! Snapshot requests that wait for a save permit.

use crate::list::List;
use crate::single_host::{MILLI, SingleHost, outcome, voters};
use longboat_engine::{SnapshotOptions, SnapshotOutcome};
use longboat_io::Clock;
use longboat_raft::Time;
use longboat_rsm::{PendingBatch, RequestError};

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

    for _ in 0..2 {
        single.run_jobs();
        single.pass(5);
    }
    for pending in running.into_iter().chain([queued]) {
        assert!(matches!(outcome(pending), Ok(SnapshotOutcome::Saved { .. })));
    }
    assert_eq!(single.host.snapshots.save_permits.running(), 0);
}
