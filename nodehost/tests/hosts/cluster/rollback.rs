//! A rollback replaces a group in one call, keeps its old state, and completes even if its caller stops.

use super::restore_sources::{G, OTHER, back_up, founded, options, start_by_hand};
use crate::recoveries::run_recovery;
use longboat::OnlineRestoreError as Refusal;
use longboat::view::{Finding, FindingKind, Severity};
use longboat::*;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use tempfile::TempDir;
use testkit::*;

fn rollback() -> OnlineRestoreOptions {
    options().groups([G]).rollback(true)
}

fn roll_back(hosts: &Hosts, at: u64, dir: impl AsRef<Path>) -> Result<OnlineRestoreReport, Refusal> {
    hosts[at].cluster().restore(dir, rollback()).wait()
}

fn kept(report: &OnlineRestoreReport) -> &KeptState {
    report.replaced[0].kept.as_ref().unwrap()
}

/// Returns hosts and a backup. The value of `G` is 5 in the backup, and 12 on the hosts.
fn diverged<M: TestMachine>(count: u64, on: &[u64]) -> (Hosts, TempDir) {
    let hosts = founded::<M>(count);
    hosts.create(G, "m", on).unwrap();
    hosts.put::<M>(on[0], G, 5);
    let dir = back_up(&hosts);
    hosts.put::<M>(on[0], G, 7);
    (hosts, dir)
}

/// Waits until these hosts run the group's second epoch with the backup's state.
fn await_rolled_back(hosts: &Hosts, on: &[u64]) {
    for &id in on {
        wait_for("the new epoch", || {
            hosts[id].cluster().node().host().group(G).is_some_and(|own| own.epoch() == GroupEpoch(2))
        });
    }
    on.iter().for_each(|id| assert_eq!(hosts.read::<Sum>(*id, G), 5));
}

for_each_kind! { Sum:
    a_rollback_is_undone_with_the_export_that_it_has_kept,
    a_group_without_a_factory_is_rolled_back_and_restarts_with_its_usual_call,
}

fn a_rollback_is_undone_with_the_export_that_it_has_kept<M: TestMachine<Query = (), Answer = u64>>() {
    let (mut hosts, dir) = diverged::<M>(4, &[2, 3, 4]);
    let planned = hosts[1].cluster().restore(&dir, rollback().dry_run(true)).wait().unwrap();
    assert_eq!((planned.replaced[0].group, &planned.replaced[0].kept, hosts.read::<M>(2, G)), (G, &None, 12));
    let report = roll_back(&hosts, 1, &dir).unwrap();
    assert_eq!((report.groups[0].epoch, hosts.holders(G), &kept(&report).log), (GroupEpoch(2), vec![2, 3, 4], &None));
    hosts.restart(3);
    hosts.connected();
    [2, 3, 4].into_iter().for_each(|id| assert_eq!(hosts.read::<M>(id, G), 5));

    let KeptState { host, export, .. } = kept(&report);
    assert!(roll_back(&hosts, host.0, export.as_ref().unwrap()).unwrap().is_complete());
    assert_eq!(hosts.put::<M>(4, G, 1), 13);
    wait_for("clean health", || hosts[1].cluster().health(TIMEOUT).wait().unwrap().findings.is_empty());
}

fn a_group_without_a_factory_is_rolled_back_and_restarts_with_its_usual_call<
    M: TestMachine<Query = (), Answer = u64>,
>() {
    let (mut hosts, dir, events) = (founded::<M>(3), temp_dir(), Events::default());
    hosts.close(1);
    hosts.open_with(1, |setup| setup.listeners = events.listeners());
    hosts.connected();
    start_by_hand::<M>(&hosts, G, &[1, 2, 3]);
    hosts.put::<M>(1, G, 5);
    export(&hosts[1].replica(G).unwrap(), &dir);
    for epoch in [2, 3].map(GroupEpoch) {
        assert_eq!(hosts.put::<M>(1, G, 7), 12);
        let old = hosts.group::<M>(1, G);
        assert_eq!(roll_back(&hosts, 2, &dir).unwrap().groups[0].stored, [1, 2, 3].map(HostId));
        assert!(old.read((), TIMEOUT).is_err());
        wait_for("the event", || events.of(G.0).contains(&ReplicaEvent::Restored { epoch }));
        hosts.restart(3);
        hosts.connected();
        start_by_hand::<M>(&hosts, G, &[1, 2, 3]);
        (1..=3).for_each(|id| assert_eq!(hosts.read::<M>(id, G), 5));
    }
}

#[test]
fn the_kept_export_has_every_write_that_was_acknowledged_during_the_rollback() {
    let (hosts, dir) = diverged::<Sum>(3, &[1, 2, 3]);
    let (highest, is_done) = (AtomicU64::new(0), AtomicBool::new(false));
    let report = std::thread::scope(|scope| {
        let _done = SetOnDrop(&is_done);
        for group in (1..=3).map(|id| hosts.group::<Sum>(id, G)) {
            let (highest, is_done) = (&highest, &is_done);
            scope.spawn(move || {
                while let (false, Ok(pending)) = (is_done.load(SeqCst), group.propose(1, TIMEOUT)) {
                    highest.fetch_max(pending.wait().unwrap_or(0), SeqCst);
                }
            });
        }
        wait_for("writes", || highest.load(SeqCst) > 50);
        roll_back(&hosts, 1, &dir).unwrap()
    });
    await_rolled_back(&hosts, &[1, 2, 3]);
    let KeptState { host, export, log, .. } = kept(&report);
    let logged = log.iter().map(|log| std::fs::read_to_string(log).unwrap().lines().count() as u64).sum::<u64>();
    let _ = roll_back(&hosts, host.0, export.as_ref().unwrap()).unwrap();
    assert!(hosts.read::<Sum>(1, G) + logged >= highest.load(SeqCst));
}

#[test]
fn a_group_whose_machines_have_failed_keeps_its_snapshot_and_log() {
    let (hosts, dir) = diverged::<Sum>(3, &[1, 2, 3]);
    (1..=3).for_each(|id| assert_eq!(hosts.read::<Sum>(id, G), 12));
    (1..=3).for_each(|id| _ = snapshot(&hosts[id].replica(G).unwrap()));
    (1..=3).for_each(|id| hosts.probe(id).fail(Call::Apply));
    let leader = hosts.leader(G);
    assert!(hosts.group::<Sum>(leader, G).propose(0xab, TIMEOUT).unwrap().wait().is_err());
    wait_for("the failure", || hosts[leader].stopped_groups() == [G]);
    (1..=3).for_each(|id| _ = hosts[id].close_replica(G).map(Pending::wait));
    (1..=3).for_each(|id| hosts.probe(id).clear());
    let report = roll_back(&hosts, 1, &dir).unwrap();
    await_rolled_back(&hosts, &[1, 2, 3]);
    let KeptState { host, export, log, .. } = kept(&report);
    let line: serde_json::Value =
        serde_json::from_str(&std::fs::read_to_string(log.as_ref().unwrap()).unwrap()).unwrap();
    assert_has(line["command"].as_str().unwrap(), "ab");
    let _ = roll_back(&hosts, host.0, export.as_ref().unwrap()).unwrap();
    assert_eq!(hosts.read::<Sum>(1, G), 12);
}

#[test]
fn storage_that_no_replica_can_export_is_overwritten_only_on_request() {
    let (hosts, dir) = diverged::<Filed<Sum>>(1, &[1]);
    hosts[1].close_replica(G).unwrap().wait().unwrap();
    for dry_run in [true, false] {
        let refused = hosts[1].cluster().restore(&dir, rollback().dry_run(dry_run)).wait();
        assert!(matches!(refused, Err(Refusal::StorageNotKept(G))), "{refused:?}");
    }
    let _ = hosts[1].cluster().restore(&dir, rollback().overwrite_storage(true)).wait().unwrap();
    assert_eq!(hosts.read::<Filed<Sum>>(1, G), 5);
}

/// The findings of health that name `G`.
fn findings(hosts: &Hosts) -> Vec<Finding> {
    let all = hosts[1].cluster().health(TIMEOUT).wait().unwrap().findings;
    all.into_iter().filter(|finding| finding.groups.contains(&G)).collect()
}

#[test]
fn a_rollback_that_cannot_keep_a_copy_fails_health_until_it_can_or_an_operator_does_without() {
    for is_fixed in [true, false] {
        let (hosts, dir) = diverged::<Filed<Sum>>(2, &[1, 2]);
        hosts.create(OTHER, "m", &[1]).unwrap();
        assert_eq!((hosts.put::<Filed<Sum>>(1, OTHER, 1), hosts.read::<Filed<Sum>>(1, G)), (1, 12));
        let later = back_up(&hosts);
        hosts.probe(2).fail(Call::Save);
        let held_up = roll_back(&hosts, 1, &dir).unwrap_err();
        assert!(matches!(held_up, Refusal::RollbackUnfinished(_)), "{held_up}");
        assert_has(&held_up.to_string(), "--overwrite-storage");
        let [finding] = &findings(&hosts)[..] else { panic!("{:?}", findings(&hosts)) };
        assert_eq!((finding.kind, finding.severity), (FindingKind::RollingBack, Severity::Error));
        let forced = rollback().overwrite_storage(true);
        for (source, other) in
            [(&dir, forced.clone().dry_run(true)), (&later, forced.clone()), (&later, forced.clone().groups([OTHER]))]
        {
            let refused = hosts[1].cluster().restore(source, other).wait();
            assert!(matches!(refused, Err(Refusal::RollbackInProgress(G))), "{refused:?}");
        }
        if is_fixed {
            hosts.probe(2).clear();
        } else {
            let report = hosts[2].cluster().restore(&dir, forced).wait().unwrap();
            assert_eq!(report.groups[0].epoch, GroupEpoch(2));
            assert_has(kept(&report).export.as_ref().unwrap().to_str().unwrap(), "before-epoch-2");
        }
        wait_for("clean health", || findings(&hosts).is_empty());
        assert_eq!(hosts.read::<Filed<Sum>>(1, G), 5);
        let repeat = hosts[1].cluster().restore(&dir, options().groups([G])).wait().unwrap();
        assert_eq!(repeat.groups[0].outcome, RestoreOutcome::Resumed);
    }
}

#[test]
fn a_rollback_waits_for_an_on_disk_replica_that_a_crash_has_stopped_before_its_export() {
    let (mut hosts, dir) = (founded::<Filed<Sum>>(1), temp_dir());
    start_by_hand::<Filed<Sum>>(&hosts, G, &[1]);
    hosts.put::<Filed<Sum>>(1, G, 5);
    export(&hosts[1].replica(G).unwrap(), &dir);
    hosts.put::<Filed<Sum>>(1, G, 7);
    hosts.probe(1).fail(Call::Save);
    assert!(matches!(roll_back(&hosts, 1, &dir), Err(Refusal::RollbackUnfinished(_))));
    hosts.abort(1);
    hosts.probe(1).clear();
    hosts.open(1);
    assert_has(&roll_back(&hosts, 1, &dir).unwrap_err().to_string(), "start that replica");
    start_by_hand::<Filed<Sum>>(&hosts, G, &[1]);
    let own = || hosts[1].cluster().node().host().hosted_replica(G);
    wait_for("the new epoch", || own().is_some_and(|own| own.epoch == GroupEpoch(2)));
    let old = hosts.dir(1).join("rolled-back/1-before-epoch-2").read_dir().unwrap().map(|entry| entry.unwrap().path());
    let old = old.into_iter().find(|path| path.is_dir()).unwrap();
    let undo = || hosts[1].cluster().restore(&old, rollback().overwrite_storage(true)).wait().ok();
    let _ = until("the undoing", undo);
    start_by_hand::<Filed<Sum>>(&hosts, G, &[1]);
    assert_eq!(hosts.read::<Filed<Sum>>(1, G), 12);
}

#[test]
fn the_export_of_a_replica_that_lags_does_not_stand_for_the_stopped_replicas() {
    let (mut hosts, dir) = (founded::<Filed<Sum>>(3), temp_dir());
    start_by_hand::<Filed<Sum>>(&hosts, G, &[1, 2, 3]);
    hosts.put::<Filed<Sum>>(1, G, 5);
    export(&hosts[1].replica(G).unwrap(), &dir);
    assert_eq!(hosts.read::<Filed<Sum>>(3, G), 5);
    hosts.close(3);
    (0..20).for_each(|_| _ = hosts.put::<Filed<Sum>>(1, G, 1));
    for id in [1, 2] {
        assert_eq!(hosts.read::<Filed<Sum>>(id, G), 25);
        let compaction = SnapshotOptions::default().with_compaction_overhead(0);
        hosts[id].replica(G).unwrap().request_snapshot(compaction, TIMEOUT).unwrap().wait().unwrap();
        // Host 3 gets neither the log nor a snapshot.
        hosts.probe(id).fail(Call::Save);
    }
    hosts.open(3);
    hosts.connected();
    hosts[3].start_replica(bootstrap([1, 2, 3]), group_config(G.0, 3), || hosts.machine::<Filed<Sum>>(3, G)).unwrap();
    wait_for("the rollback", || matches!(roll_back(&hosts, 1, &dir), Err(Refusal::RollbackUnfinished(_))));
    [1, 2].into_iter().for_each(|id| hosts[id].close_replica(G).unwrap().wait().unwrap());
    wait_for("the cause", || {
        roll_back(&hosts, 1, &dir).unwrap_err().to_string().contains("has writes that no export has")
    });
    for id in [1, 2] {
        assert_eq!(hosts[id].cluster().node().host().hosted_replica(G).unwrap().epoch, GroupEpoch(1));
    }
}

#[test]
fn a_copy_that_reaches_the_disk_reserve_is_abandoned() {
    let ((mut hosts, dir), disk) = (diverged::<Filed<Sum>>(1, &[1]), SlowDisk::default());
    hosts.close(1);
    let small = Arc::new(disk.clone());
    hosts.open_with(1, |setup| setup.builder(|builder| builder.file_system(small)));
    assert_eq!(hosts.read::<Filed<Sum>>(1, G), 12);
    hosts.probe(1).hold(Call::Save);
    let pending = hosts[1].cluster().restore(&dir, rollback());
    hosts.probe(1).wait_until_held();
    disk.set_free_bytes(hosts.config(1).disk_reserve_bytes - 1);
    assert_has(&pending.wait().unwrap_err().to_string(), "does not fit above disk_reserve_bytes");
    disk.set_free_bytes(1 << 40);
    hosts.probe(1).release();
    wait_for("the rollback", || hosts.read::<Filed<Sum>>(1, G) == 5);
}

#[test]
fn a_rollback_that_would_use_the_disk_reserve_is_refused() {
    let ((mut hosts, dir), disk) = (diverged::<Sum>(1, &[1]), SlowDisk::default());
    hosts.close(1);
    let small = Arc::new(disk.clone());
    hosts.open_with(1, |setup| setup.builder(|builder| builder.file_system(small)));
    disk.set_free_bytes(hosts.config(1).disk_reserve_bytes + 10);
    wait_for("the refusal", || {
        let planned = hosts[1].cluster().restore(&dir, rollback().dry_run(true)).wait();
        planned.is_err_and(|error| error.to_string().contains("free some space"))
    });
    assert!(roll_back(&hosts, 1, &dir).is_err());
    assert_eq!(hosts.read::<Sum>(1, G), 12);
}

#[test]
fn a_rollback_whose_caller_has_left_stops_no_replica() {
    let (hosts, dir) = diverged::<Sum>(1, &[1]);
    assert!(hosts[1].cluster().restore_while(&dir, rollback(), |_| {}, || false).wait().is_err());
    assert_eq!(hosts.put::<Sum>(1, G, 1), 13);
}

#[test]
fn a_group_never_seems_unknown_during_its_rollbacks() {
    let ((hosts, dir), is_done) = (diverged::<Sum>(1, &[1]), AtomicBool::new(false));
    let client = hosts[1].client::<Sum>("m").unwrap();
    std::thread::scope(|scope| {
        let _done = SetOnDrop(&is_done);
        scope.spawn(|| {
            while !is_done.load(SeqCst) {
                assert!([5, 12].contains(&client.read(G, &(), TIMEOUT).wait().unwrap()));
                hosts[1].cluster().locate_group(G, TIMEOUT).wait().unwrap();
            }
        });
        (0..10).for_each(|_| assert!(roll_back(&hosts, 1, &dir).unwrap().is_complete()));
    });
}

#[test]
fn a_late_deletion_of_the_old_replica_spares_the_new_replica_with_its_id() {
    let (hosts, dir) = diverged::<Sum>(1, &[1]);
    let [old, new] = [(); 2].map(|()| {
        hosts[1].cluster().delete_group(G, TIMEOUT).wait().unwrap();
        let _ = hosts[1].cluster().restore(&dir, options().groups([G])).wait().unwrap();
        hosts.group::<Sum>(1, G).replica()
    });
    assert_eq!(old, new);
    hosts[1].cluster().node().host().hooks.get().unwrap().replica_removed(G, old, GroupEpoch(2));
    back_up(&hosts);
    assert_eq!(hosts.put::<Sum>(1, G, 1), 6);
}

#[test]
fn an_export_that_cannot_be_loaded_names_the_old_state() {
    let (hosts, dir) = diverged::<Sum>(1, &[1]);
    hosts.probe(1).fail(Call::Recover);
    assert_has(&roll_back(&hosts, 1, &dir).unwrap_err().to_string(), "old state is in the directory `rolled-back`");
}

#[test]
fn a_host_that_stops_before_the_rollback_is_recorded_leaves_the_group_whole() {
    let (mut hosts, dir) = diverged::<Sum>(4, &[1, 2, 3]);
    let unrelated = hosts.take(4);
    let stop = move |at: OnlineRestoreProgress| {
        if at.phase == OnlineRestorePhase::Restore {
            let _ = unrelated.abort();
        }
    };
    let refused = hosts[1].cluster().restore_with_progress(&dir, rollback(), stop).wait();
    assert!(matches!(refused, Err(Refusal::Cluster(ClusterError::HostsUnreachable { .. }))), "{refused:?}");
    assert_eq!(hosts.put::<Sum>(2, G, 1), 13);
    wait_for("the staged exports to go", || (1..=3).all(|id| !has_files(&hosts.dir(id).join("restores"))));
}

/// Begins a rollback at `at`, which is then recorded and waits for the export of the old state on host 2.
fn begin_held(hosts: &Hosts, at: u64, dir: &TempDir) -> PendingRestore<OnlineRestoreReport> {
    hosts.probe(2).hold(Call::Save);
    let pending = hosts[at].cluster().restore(dir, rollback());
    hosts.probe(2).wait_until_held();
    pending
}

#[test]
fn an_unrelated_host_that_stops_during_the_rollback_does_not_hold_it_up() {
    let (mut hosts, dir) = diverged::<Sum>(4, &[1, 2, 3]);
    let pending = begin_held(&hosts, 1, &dir);
    hosts.abort(4);
    hosts.probe(2).release();
    assert!(pending.wait().unwrap().is_complete());
    await_rolled_back(&hosts, &[1, 2, 3]);
}

#[test]
fn the_cluster_finishes_a_rollback_whose_caller_has_crashed() {
    let (mut hosts, dir) = diverged::<Sum>(5, &[1, 2, 3]);
    let pending = begin_held(&hosts, 4, &dir);
    hosts.abort(4);
    assert!(matches!(pending.wait(), Err(Refusal::Closed)));
    drop(dir);
    hosts.probe(2).release();
    await_rolled_back(&hosts, &[1, 2, 3]);
}

#[test]
fn a_rollback_waits_for_a_member_until_it_returns_or_is_declared_lost() {
    for returns in [true, false] {
        let (mut hosts, dir) = diverged::<Sum>(3, &[1, 2, 3]);
        hosts.create(OTHER, "m", &[1]).unwrap();
        let pending = begin_held(&hosts, 1, &dir);
        hosts.partition(&[2]);
        let held_up = pending.wait().unwrap_err();
        assert!(matches!(held_up, Refusal::RollbackUnfinished(_)), "{held_up}");
        assert_has(&roll_back(&hosts, 3, &dir).unwrap_err().to_string(), "hosts [2] do not");
        assert!([1, 3].into_iter().all(|id| hosts[id].replica(G).is_err()));
        wait_for("the remedy", || matches!(&findings(&hosts)[..], [only] if only.remedy.contains("recover --lost 2")));
        assert_eq!(hosts.put::<Sum>(1, OTHER, 1), 1);
        hosts.probe(2).release();
        hosts.abort(2);
        hosts.partition(&[]);
        if returns {
            hosts.open(2);
        } else {
            let _ = run_recovery(&hosts[1], RecoverOptions::new([HostId(2)]).timeout(TIMEOUT));
        }
        await_rolled_back(&hosts, &hosts.ids());
    }
}

#[test]
fn a_group_does_not_split_once_its_rollback_is_recorded() {
    let hosts = founded::<Counters>(3);
    hosts.create(G, "m", &[1, 2, 3]).unwrap();
    let dir = back_up(&hosts);
    let split = {
        let (group, is_first) = (hosts.group::<Counters>(1, G), Arc::new(AtomicBool::new(true)));
        move |at: OnlineRestoreProgress| {
            if at.phase == OnlineRestorePhase::Restore && is_first.swap(false, SeqCst) {
                drop(group.split(OTHER, "m", &[50], TIMEOUT).unwrap());
            }
        }
    };
    // A split during the staging either refuses the rollback, or is refused.
    let outcome = hosts[1].cluster().restore_with_progress(&dir, rollback(), split).wait();
    let to = hosts.read::<Counters>(1, G).to;
    match outcome {
        Ok(_) => assert_eq!((to, hosts.holders(OTHER)), (100, vec![])),
        Err(Refusal::KeysOwned { .. } | Refusal::RelativeUnavailable { .. }) => {
            wait_for("the split", || hosts.read::<Counters>(1, G).to == 50);
        }
        Err(error) => panic!("{error}"),
    }

    let dir = back_up(&hosts);
    let pending = begin_held(&hosts, 1, &dir);
    assert!(hosts[3].cluster().split_group(G, GroupId(9), "m", &[20], TIMEOUT).wait().is_err());
    hosts.probe(2).release();
    assert!(pending.wait().unwrap().is_complete() && hosts.holders(GroupId(9)).is_empty());
}
