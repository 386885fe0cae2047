//! Nothing that hosts do while they run on wrong data directories, or in another cluster, causes a real group to be
//! deleted.

use super::second_faults::{GROUP, adopting, broken, finding, plain, start};
use longboat::planner::PlanOptions;
use longboat::view::FindingKind;
use longboat::*;
use std::ops::ControlFlow;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;
use testkit::*;

/// Starts the group on hosts 4 to 6 as an application does: with a bootstrap, or else by creating it.
fn begin(hosts: &Hosts, is_bootstrapped: bool) {
    hosts.connected();
    if is_bootstrapped {
        (4..=6).for_each(|id| begin_on(hosts, id));
    } else {
        until("the group", || hosts.create(GROUP, "list", &[4, 5, 6]).ok());
    }
}

/// Opens a host of release 0.1.4 on its directory in `wrong`.
fn open_wrongly(hosts: &mut Hosts, id: u64, wrong: &Path) {
    hosts.open_with(id, |setup| {
        setup.older_release();
        setup.config.data_dir = wrong.join(id.to_string());
    });
}

fn begin_on(hosts: &Hosts, id: u64) {
    let machine = hosts.machine::<List>(id, GROUP);
    hosts[id].start_replica(bootstrap(4..=6), group_config(GROUP.0, id), || machine).unwrap();
}

/// Three hosts have written 42, and then bootstrapped or created the group again on the directories in `wrong`. The
/// first of them is closed. Returns its replica.
fn begin_anew(wrong: &Path, is_bootstrapped: bool) -> (Hosts, ReplicaId) {
    let mut hosts = Hosts::in_memory(0, adopting);
    (4..=6).for_each(|id| hosts.open(id));
    hosts.connected();
    hosts.finalized();
    begin(&hosts, is_bootstrapped);
    hosts.put::<List>(4, GROUP, 42);
    (4..=6).for_each(|id| drop(hosts.read::<List>(id, GROUP)));
    let replica = hosts[4].cluster().node().host().hosted_replica(GROUP).unwrap().replica;
    hosts.close_all();
    (4..=6).for_each(|id| hosts.open_with(id, |s| s.config.data_dir = wrong.join(id.to_string())));
    hosts.connected();
    hosts.finalized();
    begin(&hosts, is_bootstrapped);
    (4..=6).for_each(|id| drop(hosts.read::<List>(id, GROUP)));
    hosts.close(4);
    (hosts, replica)
}

#[test]
fn the_first_host_to_return_from_a_wrong_directory_keeps_the_only_copy() {
    for is_bootstrapped in [true, false] {
        let wrong = temp_dir();
        let (mut hosts, replica) = begin_anew(wrong.path(), is_bootstrapped);
        hosts.open(4);
        let found = finding(&hosts[5], FindingKind::UnderReplicated, "host 4 ignores");
        assert_has(&found.remedy, "keep the data on host 4");
        wait_for("a plan without steps", || {
            hosts[5].cluster().layout().wait().unwrap().plan(&PlanOptions::default()).unwrap().steps.is_empty()
        });
        // The controller would request this move if its survey did not yet show that host 4 has the only copy.
        wait_for("the refusal", || {
            let error = hosts[5].cluster().move_replica(GROUP, replica, HostId(4), None, TIMEOUT).wait().unwrap_err();
            error.to_string().contains("only copy")
        });

        for id in [5, 6] {
            hosts.restart(id);
            hosts.connected();
        }
        wait_for("the recovery", || {
            hosts[4].cluster().recover(RecoverOptions::new([])).wait().is_ok_and(|report| report.is_complete())
        });
        let leader = until("a leader", || hosts[4].cluster().locate_group(GROUP, TIMEOUT).wait().ok());
        let on = leader.membership.host_of(leader.leader).unwrap();
        assert!(hosts.read::<List>(on.0, GROUP).contains(&42));
    }
}

#[test]
fn a_majority_on_wrong_directories_is_sent_back_to_the_writes_that_the_other_host_has_missed() {
    let (wrong, mut hosts) = (temp_dir(), Hosts::in_memory(0, adopting));
    (4..=6).for_each(|id| hosts.open(id));
    hosts.connected();
    hosts.finalized();
    begin(&hosts, true);
    (4..=6).for_each(|id| drop(hosts.read::<List>(id, GROUP)));
    hosts.close(4);
    hosts.put::<List>(5, GROUP, 42);
    hosts.close_all();
    for id in [5, 6] {
        hosts.open_with(id, |s| s.config.data_dir = wrong.path().join(id.to_string()));
        begin_on(&hosts, id);
    }
    assert!(hosts.read::<List>(5, GROUP).is_empty());
    hosts.open(4);
    let found = finding(&hosts[4], FindingKind::UnderReplicated, "host 4 ignores");
    assert_has(&found.remedy, "start them on their own, which may have writes that host 4 lacks");

    (5..=6).for_each(|id| hosts.close(id));
    (5..=6).for_each(|id| hosts.open(id));
    assert!(hosts.read::<List>(5, GROUP).contains(&42));
}

#[test]
fn the_only_copy_is_reported_and_kept_although_it_fails_to_start_and_is_removed() {
    for is_bootstrapped in [true, false] {
        let wrong = temp_dir();
        let (mut hosts, replica) = begin_anew(wrong.path(), is_bootstrapped);
        hosts.open_with(4, broken);
        finding(&hosts[5], FindingKind::UnderReplicated, "host 4 ignores");
        let removed =
            until("the removal", || hosts[5].cluster().remove_replica(GROUP, replica, None, TIMEOUT).wait().ok());
        assert!(removed.data_left && hosts[4].has_replica(GROUP));
        finding(&hosts[5], FindingKind::Clash, "only copy of the earlier writes");
    }
}

#[test]
fn a_repair_of_its_host_gives_up_the_only_copy_only_if_the_loss_is_accepted() {
    for is_bootstrapped in [true, false] {
        let wrong = temp_dir();
        let (mut hosts, _) = begin_anew(wrong.path(), is_bootstrapped);
        hosts.open(4);
        finding(&hosts[5], FindingKind::UnderReplicated, "host 4 ignores");
        let repair = |change: fn(&mut RebalanceOptions)| {
            let mut options = RebalanceOptions::default();
            change(&mut options);
            hosts[5].cluster().repair(HostId(4), &options, |_| ControlFlow::Continue(())).wait()
        };
        wait_for("the repair's refusal", || {
            let outcome = repair(|options| options.stall_timeout = Duration::from_secs(1));
            matches!(outcome, Err(RebalanceError::OnlyCopy { host: HostId(4), group: GROUP, .. }))
        });
        wait_for("the dry run's obstacle", || {
            let report = repair(|options| options.dry_run = true);
            report.is_ok_and(|report| !report.complete && report.obstacle.is_some_and(|it| it.contains("only copy")))
        });
        wait_for("the refusal for the group", || {
            let outcome = hosts[5].cluster().repair_replica(GROUP, HostId(4), TIMEOUT).wait();
            outcome.is_err_and(|error| error.to_string().contains("only copy"))
        });
        wait_for("the repair", || {
            drop(repair(|options| options.accept_data_loss = true));
            hosts[5].cluster().health(TIMEOUT).wait().is_ok_and(|health| health.healthy)
        });
        assert!(hosts.read::<List>(4, GROUP).is_empty());
    }
}

#[test]
fn a_host_that_meets_another_cluster_keeps_its_data_and_health_fails() {
    let (wrong, mut hosts) = (temp_dir(), Hosts::in_memory(0, adopting));
    let begin_cluster = |hosts: &Hosts| {
        hosts.connected();
        hosts.finalized();
        begin(hosts, true);
        hosts[4].cluster().init(InitOptions::default()).wait().unwrap();
    };
    (4..=6).for_each(|id| hosts.open(id));
    begin_cluster(&hosts);
    hosts.put::<List>(4, GROUP, 42);
    (4..=6).for_each(|id| drop(hosts.read::<List>(id, GROUP)));
    hosts.close_all();
    (4..=6).for_each(|id| open_wrongly(&mut hosts, id, wrong.path()));
    begin_cluster(&hosts);
    hosts.close(4);
    hosts.open(4);
    finding(&hosts[4], FindingKind::Clash, "host 4 is refused by host 5 and host 6");
    finding(&hosts[5], FindingKind::Clash, "different clusters");
    hosts[5].cluster().delete_group(GROUP, Duration::from_secs(2)).wait().unwrap_err();
    assert!(hosts[4].has_replica(GROUP));

    [5, 6].into_iter().for_each(|id| hosts.close(id));
    [5, 6].into_iter().for_each(|id| hosts.open(id));
    wait_for("one cluster", || {
        let findings = hosts[4].cluster().health(Duration::from_secs(2)).wait().unwrap().findings;
        findings.iter().all(|found| found.kind != FindingKind::Clash)
    });
    assert!(hosts.read::<List>(5, GROUP).contains(&42));
}

/// Writes to a new group on hosts 1 to 3, and then has these hosts create and delete it on the directories in `wrong`.
fn delete_on_wrong_directories(hosts: &mut Hosts, wrong: &Path, is_initialized: bool) {
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    hosts.put::<List>(1, GROUP, 42);
    (1..=3).for_each(|id| drop(hosts.read::<List>(id, GROUP)));
    hosts.close_all();
    (1..=3).for_each(|id| open_wrongly(hosts, id, wrong));
    hosts.connected();
    hosts.finalized();
    if is_initialized {
        hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    }
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    let has_finished = |host: &NodeHost| {
        let deleted = host.cluster().node().host().factories.deleted(GROUP);
        deleted.is_some_and(|deleted| deleted.is_final())
    };
    wait_for("the deletion", || {
        hosts[1].cluster().delete_group(GROUP, TIMEOUT).wait().is_ok() && hosts.iter().all(has_finished)
    });
    [1, 2].into_iter().for_each(|id| hosts.close(id));
}

#[test]
fn no_backup_or_listing_of_strays_takes_in_the_deletions_of_another_cluster() {
    let (wrong, backup, mut hosts) = (temp_dir(), temp_dir(), start(3, plain));
    delete_on_wrong_directories(&mut hosts, wrong.path(), true);
    [1, 2].into_iter().for_each(|id| hosts.open(id));
    finding(&hosts[1], FindingKind::Clash, "different clusters");
    let findings = hosts[1].cluster().health(Duration::from_secs(2)).wait().unwrap().findings;
    assert!(findings.iter().all(|found| !found.remedy.contains("remove-data")), "{findings:?}");
    let listed = until("a listing", || hosts[1].cluster().stray_replicas(TIMEOUT).wait().ok());
    assert_eq!((listed.remaining.len(), listed.unreachable), (0, vec![HostId(3)]));
    let outcome =
        hosts[1].cluster().backup(backup.path(), BackupOptions::default(), |_| ControlFlow::Continue(())).wait();
    assert_eq!(Vec::from_iter(outcome.unwrap().manifest.groups.iter().map(|export| export.group)), [GROUP]);
    hosts.restart(3);
    wait_for("a listing", || hosts[1].cluster().stray_replicas(TIMEOUT).wait().is_ok());
    assert_eq!(hosts.holders(GROUP), [1, 2, 3]);
}

#[test]
fn a_host_that_joins_a_cluster_brings_no_deletion_into_its_catalog() {
    let (wrong, mut hosts) = (temp_dir(), start(3, plain));
    delete_on_wrong_directories(&mut hosts, wrong.path(), false);
    [1, 2].into_iter().for_each(|id| hosts.open(id));
    wait_for("the reports of all hosts", || {
        hosts[1].cluster().stray_replicas(TIMEOUT).wait().is_ok_and(|report| report.unreachable.is_empty())
    });
    let contents = until("the catalog", || hosts[1].cluster().catalog(TIMEOUT).wait().ok());
    assert_eq!((contents.groups[&GROUP].state, hosts.holders(GROUP)), (GroupState::Live, vec![1, 2]));
}

#[test]
fn a_deletion_on_wrong_directories_stays_there_without_a_catalog() {
    let (wrong, mut hosts) = (temp_dir(), Hosts::start(3, plain));
    hosts.finalized();
    delete_on_wrong_directories(&mut hosts, wrong.path(), false);
    hosts.open(1);
    // Long enough for a replica without a leader to write to host 3, and to search for its group.
    sleep(Duration::from_secs(5));
    assert_eq!(hosts.holders(GROUP), [1]);
    hosts.open(2);
    assert_eq!(hosts.read::<List>(1, GROUP).first(), Some(&42));
    hosts.connected();
    assert_eq!(until("the catalog", || hosts[1].cluster().init(InitOptions::default()).wait().ok()).groups, 1);
}

/// Hosts without a catalog write to a new group on the first three. All then run on the directories in `wrong`, where
/// the group is created again.
fn create_twin(count: u64, wrong: &Path) -> Hosts {
    let mut hosts = Hosts::start(count, plain);
    hosts.finalized();
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    hosts.put::<List>(1, GROUP, 42);
    (1..=3).for_each(|id| drop(hosts.read::<List>(id, GROUP)));
    hosts.close_all();
    (1..=count).for_each(|id| hosts.open_with(id, |s| s.config.data_dir = wrong.join(id.to_string())));
    hosts.connected();
    hosts.finalized();
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    (1..=3).for_each(|id| drop(hosts.read::<List>(id, GROUP)));
    hosts
}

/// Has host `last` delete the twin, and returns hosts 1 and 2 to their directories while host `last` still runs on its
/// wrong directory.
fn assert_outlives_twin(mut hosts: Hosts, last: u64) {
    wait_for("the deletion", || {
        drop(hosts[last].cluster().delete_group(GROUP, Duration::from_secs(1)).wait());
        hosts[last].cluster().node().host().factories.deleted(GROUP).is_some() && !hosts[last].has_replica(GROUP)
    });
    hosts.ids().into_iter().filter(|id| *id != last).for_each(|id| hosts.close(id));
    hosts.open(1);
    // Long enough for the deletion to be repeated, and for a replica without a leader to search for its group.
    sleep(Duration::from_secs(4));
    assert_eq!(hosts.holders(GROUP), [1]);
    (2..last).for_each(|id| hosts.open(id));
    assert_eq!(hosts.read::<List>(1, GROUP).first(), Some(&42));
    hosts.connected();
    assert_eq!(until("the catalog", || hosts[1].cluster().init(InitOptions::default()).wait().ok()).groups, 1);
}

#[test]
fn a_deletion_of_a_twin_that_has_reached_no_quorum_spares_the_real_group() {
    let wrong = temp_dir();
    let mut hosts = create_twin(3, wrong.path());
    [1, 2].into_iter().for_each(|id| hosts.close(id));
    assert_outlives_twin(hosts, 3);
}

#[test]
fn a_repeated_deletion_of_a_twin_spares_the_real_group() {
    let wrong = temp_dir();
    let mut hosts = create_twin(3, wrong.path());
    [1, 2].into_iter().for_each(|id| hosts.close(id));
    let delete = |hosts: &Hosts| hosts[3].cluster().delete_group(GROUP, Duration::from_secs(2)).wait();
    wait_for("the deletion", || delete(&hosts).is_err() && !hosts[3].has_replica(GROUP));
    [1, 2].into_iter().for_each(|id| hosts.open(id));
    assert_eq!(hosts.read::<List>(1, GROUP).first(), Some(&42));
    delete(&hosts).unwrap_err();
    assert_eq!(hosts.holders(GROUP), [1, 2]);
}

#[test]
fn a_deletion_of_a_twin_that_a_host_without_a_member_records_spares_the_real_group() {
    let wrong = temp_dir();
    assert_outlives_twin(create_twin(4, wrong.path()), 4);
}

#[test]
fn a_deletion_of_a_bootstrapped_twin_spares_the_real_group() {
    let (wrong, mut hosts) = (temp_dir(), Hosts::start(4, adopting));
    bootstrap_on_three(&hosts);
    hosts.put::<List>(1, GROUP, 42);
    (1..=3).for_each(|id| drop(hosts.read::<List>(id, GROUP)));
    hosts.close_all();
    (1..=4).for_each(|id| hosts.open_with(id, |s| s.config.data_dir = wrong.path().join(id.to_string())));
    bootstrap_on_three(&hosts);
    assert_outlives_twin(hosts, 4);
}

fn bootstrap_on_three(hosts: &Hosts) {
    hosts.connected();
    hosts.finalized();
    for id in 1..=3 {
        hosts[id].start_replica(bootstrap(1..=3), group_config(GROUP.0, id), List::default).unwrap();
    }
    (1..=3).for_each(|id| drop(hosts.read::<List>(id, GROUP)));
}

/// Hosts without a catalog, all on their own directories. Host 4 kept its directory while the other hosts deleted a
/// twin group that had a cursor. The record of such a deletion outranks the record of a group without a cursor.
fn with_record_of_twin() -> Hosts {
    let (wrong, mut hosts) = (temp_dir(), Hosts::start(4, plain));
    hosts.finalized();
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    hosts.put::<List>(1, GROUP, 42);
    (1..=3).for_each(|id| drop(hosts.read::<List>(id, GROUP)));
    (1..=3).for_each(|id| hosts.close(id));
    (1..=3).for_each(|id| hosts.open_with(id, |s| s.config.data_dir = wrong.path().join(id.to_string())));
    hosts.connected();
    hosts.finalized();
    until("the twin", || hosts.create(GROUP, "list", &[1, 2, 3]).ok());
    (1..=3).for_each(|id| drop(hosts.read::<List>(id, GROUP)));
    until("a cursor", || hosts[1].cursor(GROUP, "audit").ok()?.create(CursorOptions::default(), TIMEOUT).wait().ok());
    wait_for("the record", || {
        let is_deleted = hosts[1].cluster().delete_group(GROUP, TIMEOUT).wait().is_ok();
        let record = hosts[4].cluster().node().host().factories.deleted(GROUP);
        is_deleted && record.is_some_and(|deleted| deleted.hosts.is_empty())
    });
    (1..=3).for_each(|id| hosts.close(id));
    (1..=3).for_each(|id| hosts.open(id));
    hosts.connected();
    assert_eq!(hosts.read::<List>(1, GROUP).first(), Some(&42));
    hosts
}

#[test]
fn the_record_of_a_twin_does_not_hide_that_the_real_group_needs_a_recovery() {
    let mut hosts = with_record_of_twin();
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    wait_for("a search without a leader", || {
        let located = hosts[4].cluster().locate_group(GROUP, Duration::from_secs(1)).wait();
        matches!(located, Err(PlacementError::NoLeader(_) | PlacementError::Timeout(_)))
    });
    let options = RecoverOptions::new([2, 3].map(HostId)).timeout(TIMEOUT);
    let _ = until("the recovery", || hosts[1].cluster().recover(options.clone()).wait().ok());
    assert_eq!(hosts.read::<List>(1, GROUP).first(), Some(&42));
}

#[test]
fn the_record_of_a_twin_does_not_keep_the_real_group_off_its_host() {
    let hosts = with_record_of_twin();
    until("the move", || hosts[1].cluster().move_replica(GROUP, ReplicaId(3), HostId(4), None, TIMEOUT).wait().ok());
    assert_eq!(hosts.read::<List>(4, GROUP).first(), Some(&42));
}

#[test]
fn the_record_of_a_twin_does_not_stall_the_deletion_of_the_real_group() {
    let mut hosts = with_record_of_twin();
    hosts.close(3);
    wait_for("the deletion's start", || {
        hosts[1].cluster().delete_group(GROUP, Duration::from_secs(2)).wait().unwrap_err();
        hosts.holders(GROUP).is_empty()
    });
    hosts.open(3);
    wait_for("the deletion's end", || hosts.holders(GROUP).is_empty());
}

#[test]
fn a_repair_keeps_the_only_copy_after_the_other_members_of_its_twin_have_moved() {
    let (wrong, mut hosts) = (temp_dir(), Hosts::start(3, adopting));
    bootstrap_on_three(&hosts);
    hosts.put::<List>(1, GROUP, 42);
    hosts.close_all();
    (1..=3).for_each(|id| hosts.open_with(id, |s| s.config.data_dir = wrong.path().join(id.to_string())));
    bootstrap_on_three(&hosts);
    for old in [2, 3] {
        let new = HostId(hosts.add_host());
        hosts.connected();
        until("the move", || hosts[2].cluster().move_replica(GROUP, ReplicaId(old), new, None, TIMEOUT).wait().ok());
    }
    hosts.restart(1);
    hosts.connected();
    finding(&hosts[4], FindingKind::UnderReplicated, "host 1 ignores a majority");
    wait_for("the refusal of a repair", || {
        let repair = hosts[4].cluster().repair(HostId(1), &RebalanceOptions::default(), |_| ControlFlow::Continue(()));
        matches!(repair.wait(), Err(RebalanceError::OnlyCopy { group: GROUP, .. }))
    });
    wait_for("the refusal of its step", || {
        let error = hosts[4].cluster().repair_replica(GROUP, HostId(1), TIMEOUT).wait().unwrap_err();
        error.to_string().contains("only copy")
    });
    assert_eq!(hosts[1].cluster().node().host().hosted_replica(GROUP).unwrap().replica, ReplicaId(1));
}

#[test]
fn a_replica_with_writes_that_an_older_copy_has_lost_stops_and_is_reported() {
    let (mut hosts, older) = (start(3, plain), temp_dir());
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    (1..=3).for_each(|id| drop(hosts.read::<List>(id, GROUP)));
    [3, 1].into_iter().for_each(|id| hosts.close(id));
    copy_dir(hosts.dir(1), older.path());
    hosts.open(1);
    (0..50).for_each(|value| _ = hosts.put::<List>(2, GROUP, value));
    hosts.close(1);
    let term = |hosts: &Hosts, id| hosts.group::<List>(id, GROUP).info().term;
    let lost_term = term(&hosts, 2);
    hosts.close(2);

    hosts.open(3);
    // Entries of equal terms would look alike.
    loop {
        hosts.open_with(1, |s| s.config.data_dir = older.path().to_owned());
        let is_later = term(&hosts, 3) > lost_term;
        hosts.put::<List>(3, GROUP, 99);
        if is_later {
            break;
        }
        hosts.close(1);
        hosts.restart(3);
    }
    hosts.open(2);
    wait_for("the older copy to fail", || hosts[1].info().failed.is_some());
    let is_quarantined = |row: &GroupSummary| row.group == GROUP && row.problem == Some(Problem::Quarantined);
    wait_for("the quarantine", || hosts[2].group_summaries().iter().any(is_quarantined));
    let health = hosts[3].cluster().health(Duration::from_secs(5)).wait().unwrap();
    assert!(health.findings.iter().any(|found| found.groups.contains(&GROUP)), "{health:?}");
    assert!(hosts[2].has_replica(GROUP));
}
