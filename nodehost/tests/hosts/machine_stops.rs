//! Stop signals of saves and recoveries, and the close of a state machine, for all three kinds.

use crate::many_groups::Summing;
use crate::placement::change;
use longboat::*;
use std::time::Duration;
use tempfile::TempDir;
use testkit::*;

macro_rules! with_each_kind {
    ($test:ident) => {
        $test::<Sum>();
        $test::<Viewed<Sum>>();
        $test::<Filed<Sum>>();
    };
}

/// One host whose groups have a single member.
struct Single {
    host: NodeHost,
    events: Events,
    exports: TempDir,
    _dir: TempDir,
}

impl Single {
    fn open(threads: Threads) -> Self {
        let (dir, events) = (temp_dir(), Events::default());
        let host = NodeHost::builder(NodeHostConfig { threads, ..host_config(&dir, 1) })
            .listeners(events.listeners())
            .open()
            .unwrap();
        Self { host, events, exports: temp_dir(), _dir: dir }
    }

    fn start<M: Summing>(&self, group: u64, probe: &Probe) -> Group<M> {
        let group = start_alone(&self.host, group, M::probed(probe));
        assert_eq!(group.propose(7, TIMEOUT).unwrap().wait(), Ok(7));
        group
    }

    fn export(&self, group: &Replica) -> Pending<SnapshotOutcome> {
        group.request_snapshot(SnapshotOptions::export_to(self.exports.path()), TIMEOUT).unwrap()
    }

    fn close_replica(&self, group: u64) -> Result<(), RequestError> {
        self.host.close_replica(GroupId(group)).unwrap().wait_timeout(TIMEOUT).expect("the close returns")
    }
}

fn assert_closed_once_and_last(probe: &Probe) {
    assert_eq!((probe.count(Call::Close), probe.calls().pop()), (1, Some(Call::Close)), "{:?}", probe.calls());
}

#[test]
fn a_save_is_interrupted_by_an_abort_and_by_a_stop() {
    fn test<M: Summing>() {
        let (single, probe) = (Single::open(Threads::Auto), Probe::default());
        let group = single.start::<M>(1, &probe);
        probe.hold(Call::Save);
        let export = single.export(&group);
        probe.wait_for(Call::Save, 1);
        assert!(group.abort_snapshots());
        assert_eq!(export.wait(), Err(RequestError::SnapshotAborted));
        assert_eq!(group.propose(1, TIMEOUT).unwrap().wait(), Ok(8));

        let export = single.export(&group);
        probe.wait_for(Call::Save, 2);
        assert_eq!(single.close_replica(1), Ok(()));
        assert!(export.wait().is_err());
        let round = [Call::Apply, Call::Save, Call::Interrupted];
        assert_eq!(probe.calls(), [&round[..], &round, &[Call::Close]].concat());
        assert_eq!(single.exports.path().read_dir().unwrap().count(), 0, "an interrupted save is discarded");
    }
    with_each_kind!(test);
}

#[test]
fn a_recovery_is_interrupted_by_a_stop_and_can_be_repeated() {
    fn test<M: Summing>() {
        let single = Single::open(Threads::Auto);
        single.export(&single.start::<M>(1, &Probe::default())).wait().unwrap();
        let export = single.exports.path().read_dir().unwrap().next().unwrap().unwrap().path();
        let start = ReplicaStart::from_snapshot(export, voters([1]));
        let probe = Probe::default();
        probe.hold(Call::Recover);
        let _handle = single.host.start_replica(start, group_config(2, 1), || M::probed(&probe)).unwrap();
        probe.wait_for(Call::Recover, 1);
        assert_eq!(single.close_replica(2), Ok(()));
        assert_eq!(probe.calls(), [Call::Recover, Call::Interrupted, Call::Close]);
        assert_eq!(single.host.info().machine_failures, 0);

        let group = single
            .host
            .start_replica(ReplicaStart::Restart, group_config(2, 1), || M::probed(&Probe::default()))
            .unwrap();
        assert_eq!(group.propose(1, TIMEOUT).unwrap().wait(), Ok(8));
    }
    with_each_kind!(test);
}

#[test]
fn a_stream_to_a_follower_is_interrupted_when_the_host_closes() {
    let (cluster, probe) = (Groups::start(0, 0), Probe::default());
    let group =
        cluster.host(1).start_replica(bootstrap([1]), cluster.config(1, 1), || Filed::<Sum>::probed(&probe)).unwrap();
    group.propose(7, TIMEOUT).unwrap().wait().unwrap();
    group.request_snapshot(SnapshotOptions::default().with_compaction_overhead(0), TIMEOUT).unwrap().wait().unwrap();
    wait_for("a compacted log", || group.info().first_index > Index(1));
    probe.hold(Call::Save);
    let joining = || Filed::<Sum>::probed(&Probe::default());
    cluster.host(2).start_replica(ReplicaStart::Join, cluster.config(2, 1), joining).unwrap();
    change(&group, ConfigChange::new().add_non_voting(ReplicaId(2), HostId(2))).unwrap();
    probe.wait_for(Call::Save, 1);
    cluster.host(1).close(TIMEOUT).unwrap();
    assert_eq!(probe.calls(), [Call::Apply, Call::Save, Call::Interrupted, Call::Close]);
}

#[test]
fn every_kind_of_stop_closes_the_state_machine_once() {
    fn test<M: Summing>() {
        for threads in [Threads::Compact, Threads::Separate] {
            let single = Single::open(threads);
            let probes = [(); 4].map(|()| Probe::default());
            let groups: Vec<Group<M>> = (1..).zip(&probes).map(|(id, probe)| single.start(id, probe)).collect();
            assert_eq!(single.close_replica(1), Ok(()));
            assert_closed_once_and_last(&probes[0]);
            probes[1].fail(Call::Apply);
            groups[1].propose(1, TIMEOUT).unwrap().wait().unwrap_err();
            probes[1].wait_for(Call::Close, 1);
            single.host.stop_replica(GroupId(3)).unwrap();
            single.host.close(TIMEOUT).unwrap();
            assert!(groups.iter().all(|group| group.stale_read(()).is_err()));
            probes.iter().for_each(assert_closed_once_and_last);
            drop((groups, single));
            probes.iter().for_each(assert_closed_once_and_last);
        }
    }
    with_each_kind!(test);
}

#[test]
fn the_close_waits_for_a_lookup_on_a_client_thread() {
    fn test<M: Summing>() {
        let (single, probe) = (Single::open(Threads::Separate), Probe::default());
        let group = single.start::<M>(1, &probe);
        probe.hold(Call::Lookup);
        let reader = group.clone();
        let read = std::thread::spawn(move || reader.stale_read(()));
        probe.wait_for(Call::Lookup, 1);
        let closed = single.host.close_replica(GroupId(1)).unwrap();
        wait_for("the stop", || group.leader().is_none());
        // The apply worker handles this group after the stop of the first.
        single.start::<Sum>(2, &Probe::default());
        let closed = closed.wait_timeout(Duration::ZERO).expect_err("the lookup is still running");
        probe.release();
        assert_eq!(closed.wait(), Ok(()));
        read.join().unwrap().unwrap();
        assert_eq!(probe.calls(), [Call::Apply, Call::Lookup, Call::Released, Call::Close]);
    }
    with_each_kind!(test);
}

#[test]
fn a_close_error_reaches_one_caller_and_the_listener() {
    fn test<M: Summing>() {
        let single = Single::open(Threads::Auto);
        let probes = [(); 4].map(|()| Probe::default());
        probes[1].on(Call::Close, || panic!("broken"));
        probes.iter().for_each(|probe| probe.on(Call::Close, || Err(MachineError::user("flush failed"))));
        let _handles: Vec<Group<M>> = (1..).zip(&probes).map(|(id, probe)| single.start(id, probe)).collect();
        let failed = |reason: &str| RequestError::MachineCloseFailed { replica: ReplicaId(1), reason: reason.into() };
        assert_eq!(single.close_replica(1), Err(failed("flush failed")));
        assert_eq!(single.close_replica(2), Err(failed("broken")));
        let again = single
            .host
            .start_replica(ReplicaStart::Restart, group_config(1, 1), || M::probed(&Probe::default()))
            .unwrap();
        assert_eq!(again.propose(1, TIMEOUT).unwrap().wait(), Ok(8));

        // Nobody waits for group 3, and group 4 stops with the host.
        single.host.stop_replica(GroupId(3)).unwrap();
        let error = single.host.close(TIMEOUT).unwrap_err();
        assert!(matches!(error, CloseError::MachineCloseFailed { group: GroupId(3 | 4), others: 1, .. }), "{error}");
        assert!(error.to_string().contains("flush failed"), "{error}");
        for (group, expected) in (1..).zip(["flush failed", "broken", "flush failed", "flush failed"]) {
            let reason = |event| match event {
                ReplicaEvent::MachineCloseFailed { reason, .. } => Some(reason),
                _ => None,
            };
            assert_eq!(until("the event", || single.events.of(group).into_iter().find_map(reason)), expected);
        }
        probes.iter().for_each(assert_closed_once_and_last);
    }
    with_each_kind!(test);
}

#[test]
fn a_state_machine_that_outlasts_its_host_is_closed_by_its_last_call() {
    let (single, probe) = (Single::open(Threads::Auto), Probe::default());
    let group = single.start::<Viewed<Sum>>(1, &probe);
    probe.hold(Call::Lookup);
    let reader = group.clone();
    let read = std::thread::spawn(move || reader.stale_read(()));
    probe.wait_for(Call::Lookup, 1);
    let closed = single.host.close_replica(GroupId(1)).unwrap();
    assert!(single.host.close(Duration::ZERO).is_err());
    assert_eq!((closed.wait(), probe.count(Call::Close)), (Err(RequestError::MachineStalled(GroupId(1))), 0));
    probe.release();
    assert_eq!(read.join().unwrap(), Ok(7));
    probe.wait_for(Call::Close, 1);
    assert_closed_once_and_last(&probe);
}

#[test]
fn storage_that_was_opened_for_a_refused_start_is_closed() {
    let (single, probe) = (Single::open(Threads::Auto), Probe::default());
    let refused = single.host.start_replica(ReplicaStart::Restart, group_config(1, 1), || Filed::<Sum>::probed(&probe));
    assert!(matches!(refused, Err(StartError::NotFound(_))), "{refused:?}");
    assert_eq!(probe.calls(), [Call::Close]);
    assert_eq!(single.host.close_replica(GroupId(1)).err(), Some(RequestError::GroupNotFound(GroupId(1))));
}
