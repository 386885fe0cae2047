//! A repair that meets another fault loses neither data nor a voter, and does not get stuck.

use longboat::view::{Finding, FindingKind};
use longboat::*;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::Duration;
use testkit::*;

pub(super) const GROUP: GroupId = GroupId(9);
const OTHER: GroupId = GroupId(1);
/// The pause before each poll, so that polling does not keep the cluster busy.
const POLL: Duration = Duration::from_millis(50);

/// Hosts with a catalog, whose repairs are off.
pub(super) fn start(count: u64, configure: impl Fn(&mut Setup) + Send + Sync + 'static) -> Hosts {
    let hosts = Hosts::start(count, configure);
    hosts.finalized();
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    set(&hosts, PolicyChange::default().repair_after(None));
    hosts
}

pub(super) fn plain(s: &mut Setup) {
    s.factory::<List>("list");
}

pub(super) fn adopting(s: &mut Setup) {
    s.factory_with::<List>("list", |factory| factory.adopts(|group| group == GROUP));
}

pub(super) fn broken(s: &mut Setup) {
    let factory = Factory::new("list", |_, _| Err::<List, _>(MachineError::user("no storage")));
    s.factories = vec![factory.adopts(|group| group == GROUP)];
}

/// A factory that builds all replicas except those of these groups.
fn failing_for(groups: [GroupId; 2]) -> impl FnOnce(&mut Setup) {
    let build = move |group, _| match groups.contains(&group) {
        true => Err(MachineError::user("no storage")),
        false => Ok(List::default()),
    };
    move |s| s.factories = vec![Factory::new("list", build).config(|group| group_config(group.0, 0))]
}

#[track_caller]
pub(super) fn finding(host: &NodeHost, kind: FindingKind, cause: &str) -> Finding {
    until(&format!("{kind:?} with {cause:?}"), || {
        sleep(POLL);
        let health = host.cluster().health(Duration::from_secs(2)).wait().unwrap();
        health.findings.into_iter().find(|found| found.kind == kind && found.cause.contains(cause))
    })
}

fn decommission(host: &NodeHost, id: u64) -> Result<RebalanceReport, RebalanceError> {
    let mut options = RebalanceOptions::default();
    options.plan.balance = false;
    host.cluster().decommission(HostId(id), &options, |_| ControlFlow::Continue(())).wait()
}

fn backup(host: &NodeHost) -> BackupManifest {
    let mut options = BackupOptions::default();
    options.barrier_timeout = Duration::from_secs(2);
    options.allow_inconsistent = true;
    host.cluster().backup(temp_dir().path(), options, |_| ControlFlow::Continue(())).wait().unwrap().manifest
}

fn set(hosts: &Hosts, change: PolicyChange) {
    wait_for("the policy", || hosts[1].cluster().set_policy(change, TIMEOUT).wait().is_ok());
}

fn repair(hosts: &Hosts) {
    set(hosts, PolicyChange::default().repair_after(Some(Duration::from_secs(1))));
}

/// The hosts of a group's voters, if it has no other members and none is fenced.
fn voters(hosts: &Hosts, group: GroupId) -> Option<Vec<u64>> {
    sleep(POLL);
    let GroupLocation { membership, fenced, .. } = hosts[1].cluster().locate_group(group, TIMEOUT).wait().ok()?;
    let mut on = Vec::from_iter(membership.hosts.values().map(|member| member.host.0));
    on.sort_unstable();
    (on.len() == membership.voters.len() && fenced.is_empty()).then_some(on)
}

#[track_caller]
fn await_on(hosts: &Hosts, group: GroupId, expected: &[u64]) {
    wait_for(&format!("voters on {expected:?}"), || voters(hosts, group).is_some_and(|on| on == expected));
}

fn create_with_witness(hosts: &Hosts) {
    let new = NewGroup::new(GROUP, "list", [1, 2].map(HostId)).and_witness(HostId(3));
    hosts[1].cluster().create_group(new, TIMEOUT).wait().unwrap();
}

fn bootstrap_on(hosts: &Hosts, id: u64) {
    let machine = hosts.machine::<List>(id, GROUP);
    hosts[id].start_replica(bootstrap(1..=3), group_config(GROUP.0, id), || machine).unwrap();
}

/// Four hosts. The group was started by hand on the first three, so its membership records no store IDs.
fn start_adopted() -> Hosts {
    let hosts = start(4, adopting);
    (1..=3).for_each(|id| bootstrap_on(&hosts, id));
    (0..20).for_each(|value| _ = hosts.put::<List>(3, GROUP, value));
    (1..=3).for_each(|id| drop(hosts.read::<List>(id, GROUP)));
    hosts
}

fn await_fence(hosts: &Hosts) {
    let store = Some(hosts[3].info().store);
    wait_for("the fence", || [1, 2, 4].iter().all(|id| hosts[*id].peer_store(HostId(3)) == store));
}

/// Runs host 3 once on a wrong directory, and leaves it closed.
fn fence(hosts: &mut Hosts) {
    let wrong = temp_dir();
    hosts.close(3);
    hosts.open_with(3, |s| s.config.data_dir = wrong.path().to_owned());
    await_fence(hosts);
    hosts.close(3);
}

#[test]
fn a_failed_replica_with_the_only_copy_of_a_write_is_kept() {
    let mut hosts = start(3, plain);
    create_with_witness(&hosts);
    let later = GroupId(10);
    for group in [OTHER, later] {
        hosts.create(group, "list", &[1, 2, 3]).unwrap();
        hosts.read::<List>(1, group);
    }
    hosts.put::<List>(2, GROUP, 1);
    hosts.close(2);
    hosts.put::<List>(1, GROUP, 42);
    hosts.close(1);
    hosts.open_with(1, failing_for([GROUP, later]));
    hosts.open(2);
    repair(&hosts);
    // Both failed replicas are due for repair at once, and the later group can spare its replica.
    wait_for("the deletion", || !hosts[1].has_replica(later));
    set(&hosts, PolicyChange::default().repair_after(None));
    assert!(hosts[1].has_replica(GROUP));
    hosts.restart(1);
    assert!(hosts.read::<List>(2, GROUP).contains(&42));
}

#[test]
fn a_fenced_voter_is_kept_until_the_others_have_applied_everything() {
    let mut hosts = start_adopted();
    fence(&mut hosts);
    hosts.open(3);
    await_fence(&hosts);
    hosts.put::<List>(1, GROUP, 41);
    let leader = hosts[1].cluster().locate_group(GROUP, TIMEOUT).wait().unwrap().leader.0;
    let follower = 3 - leader;
    hosts.read::<List>(follower, GROUP);
    hosts.probe(follower).hang(Call::Apply);
    hosts.put::<List>(leader, GROUP, 42);
    let repair = |timeout| hosts[1].cluster().repair_replica(GROUP, HostId(3), timeout).wait();
    repair(Duration::from_secs(2)).unwrap_err();
    wait_for("the old replica to run again", || {
        let runs =
            |row: &GroupSummary| (row.group, row.replica) == (GROUP, ReplicaId(3)) && row.role != ReplicaRole::Stopped;
        hosts[3].group_summaries().iter().any(runs)
    });
    hosts.probe(follower).release();
    assert_eq!(repair(TIMEOUT).unwrap().membership.voters.len(), 3);
    assert!(hosts.read::<List>(3, GROUP).contains(&42));
}

#[test]
fn a_fenced_voter_whose_host_cannot_start_another_is_replaced_elsewhere() {
    let mut hosts = start_adopted();
    fence(&mut hosts);
    hosts.open_with(3, broken);
    repair(&hosts);
    await_on(&hosts, GROUP, &[1, 2, 4]);
}

#[test]
fn a_fenced_voter_that_is_also_corrupt_is_replaced_elsewhere() {
    let mut hosts = start_adopted();
    fence(&mut hosts);
    damage_journal(&hosts.dir(3).join("journal"), GROUP.0);
    hosts.open(3);
    repair(&hosts);
    await_on(&hosts, GROUP, &[1, 2, 4]);
}

#[test]
fn a_replica_that_was_bootstrapped_after_a_wipe_hears_its_leader_and_is_rebuilt() {
    let mut hosts = start_adopted();
    hosts.wipe(3);
    hosts.open_without_seats(3, |hosts| bootstrap_on(hosts, 3));
    await_fence(&hosts);
    hosts.put::<List>(1, GROUP, 42);
    wait_for("a heartbeat", || {
        hosts.put::<List>(1, GROUP, 43);
        sleep(POLL);
        hosts[3].group_summaries().iter().any(|row| row.group == GROUP && row.leader.is_some())
    });
    repair(&hosts);
    let on = until("the repair", || voters(&hosts, GROUP).filter(|on| on.len() == 3));
    assert!(hosts.read::<List>(on[2], GROUP).contains(&42));
}

#[test]
fn a_dead_voter_is_replaced_while_the_host_of_another_keeps_crashing() {
    let mut hosts = start(5, plain);
    hosts.create(GROUP, "list", &[1, 4, 5]).unwrap();
    hosts.create(OTHER, "list", &[1, 2, 3]).unwrap();
    hosts.read::<List>(5, GROUP);
    hosts.abort(4);
    let mut restarts = 0;
    wait_for("the repair", || {
        hosts.abort(5);
        hosts.open(5);
        restarts += 1;
        if restarts == 4 {
            repair(&hosts);
        }
        // The pauses between restarts grow, so that even on a slow machine a replica move eventually completes within
        // one pause.
        sleep(Duration::from_millis(1000 + 200 * restarts));
        let members = hosts[1].cluster().locate_group(GROUP, TIMEOUT).wait().map(|at| at.membership.hosts);
        members.is_ok_and(|members| members.values().all(|member| member.host != HostId(4)))
    });
}

#[test]
fn a_spare_whose_recovery_hangs_is_passed_over() {
    let mut hosts = start(5, |s| {
        plain(s);
        if s.id == 4 {
            s.config.snapshot_stall_ms = 500;
        }
    });
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    hosts.put::<List>(1, GROUP, 42);
    hosts.probe(4).hang(Call::Recover);
    hosts.abort(3);
    repair(&hosts);
    await_on(&hosts, GROUP, &[1, 2, 5]);
    hosts.probe(4).release();
}

#[test]
fn a_group_with_a_witness_is_healthy_at_its_own_size() {
    let hosts = start(4, plain);
    create_with_witness(&hosts);
    hosts.create(OTHER, "list", &[1, 2, 3]).unwrap();
    set(&hosts, PolicyChange::default().replicas(Some(4)));
    await_on(&hosts, OTHER, &[1, 2, 3, 4]);
    wait_for("clean health", || {
        sleep(POLL);
        hosts[1].cluster().health(TIMEOUT).wait().is_ok_and(|health| health.healthy)
    });
    await_on(&hosts, GROUP, &[1, 2, 3]);
}

/// Runs one of hosts 1 and 2 once on a wrong directory, so that the other host fences it.
fn visit_wrong_directory(hosts: &mut Hosts, id: u64) {
    let wrong = temp_dir();
    for is_wrong in [true, false] {
        hosts.close(id);
        hosts.open_with(id, |s| _ = is_wrong.then(|| s.config.data_dir = wrong.path().to_owned()));
        wait_for("the store", || hosts[3 - id].peer_store(HostId(id)) == Some(hosts[id].info().store));
    }
}

#[test]
fn followers_that_have_fenced_each_other_are_reported_and_make_a_drain_unsafe() {
    let mut hosts = start_adopted();
    [3, 4].into_iter().for_each(|id| hosts.close(id));
    [2, 1].into_iter().for_each(|id| visit_wrong_directory(&mut hosts, id));
    hosts.open(3);
    hosts.put::<List>(3, GROUP, 42);
    wait_for("the finding", || {
        let health = hosts[3].cluster().health(Duration::from_secs(5)).wait().unwrap();
        health.findings.iter().any(|finding| finding.groups.contains(&GROUP))
    });
    assert!(!hosts[3].drain(Duration::from_secs(2)).unwrap().is_safe());
}

#[test]
fn a_replica_is_not_deleted_for_a_majority_that_has_begun_anew() {
    let mut hosts = start_adopted();
    hosts.close(4);
    [2, 3].into_iter().for_each(|id| hosts.wipe(id));
    [2, 3].into_iter().for_each(|id| hosts.open_without_seats(id, |hosts| bootstrap_on(hosts, id)));
    wait_for("the fences", || {
        [2, 3].iter().all(|id| hosts[1].peer_store(HostId(*id)) == Some(hosts[*id].info().store))
    });
    hosts.close(1);
    hosts.put::<List>(2, GROUP, 99);
    let remove = || hosts[2].replica(GROUP).unwrap().remove(ReplicaId(1), TIMEOUT).unwrap().wait();
    wait_for("the removal", || {
        remove().is_ok() || !hosts[2].replica(GROUP).unwrap().membership().contains(ReplicaId(1))
    });
    hosts.open(1);
    hosts.connected();
    // This asks host 1 to delete the replica.
    drop(hosts[2].cluster().remove_replica(GROUP, ReplicaId(1), None, Duration::from_secs(10)).wait());
    assert!(hosts[1].has_replica(GROUP));

    let found = finding(&hosts[2], FindingKind::Clash, "only copy of the earlier writes");
    assert!(found.remedy.contains("recover") && !found.remedy.contains("remove-data"), "{found:?}");
    let refused = decommission(&hosts[2], 1);
    assert!(matches!(refused, Err(RebalanceError::OnlyCopy { group: GROUP, .. })), "{refused:?}");
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    let lost = || RecoverOptions::new([2, 3, 4].map(HostId));
    wait_for("the recovery", || hosts[1].cluster().recover(lost()).wait().is_ok());
    assert_eq!(hosts.read::<List>(1, GROUP), Vec::from_iter(0..20));
}

#[test]
fn a_host_that_dies_as_it_starts_a_group_by_hand_makes_backups_incomplete() {
    let mut hosts = start(4, plain);
    hosts.create(OTHER, "list", &[1, 2, 3]).unwrap();
    until("the reports", || hosts[1].cluster().stray_replicas(TIMEOUT).wait().ok());
    hosts[3].start_replica(bootstrap([3]), group_config(GROUP.0, 3), List::default).unwrap();
    hosts.abort(3);
    until("the catalog", || hosts[1].cluster().catalog(TIMEOUT).wait().ok());
    assert!(!backup(&hosts[1]).is_complete());
}

/// Four hosts, of which the last has no replica of the catalog.
fn start_with_outsider() -> Hosts {
    let mut hosts = start(3, plain);
    hosts.create(OTHER, "list", &[1, 2, 3]).unwrap();
    hosts.add_host();
    wait_for("the report", || {
        sleep(POLL);
        hosts[1].cluster().catalog(TIMEOUT).wait().is_ok_and(|all| all.summary.hosts.contains_key(&HostId(4)))
    });
    hosts
}

#[test]
fn backups_and_repairs_are_incomplete_while_the_catalog_cannot_say_what_wiped_hosts_had() {
    let mut hosts = start(3, plain);
    hosts.create(OTHER, "list", &[1]).unwrap();
    hosts.create(GROUP, "list", &[3]).unwrap();
    [2, 3].into_iter().for_each(|id| hosts.wipe(id));
    [2, 3].into_iter().for_each(|id| hosts.open(id));
    hosts.connected();
    let (cluster, options) = (hosts[1].cluster(), RebalanceOptions::default());
    let proceed = |_: &_| ControlFlow::Continue(());
    for report in [cluster.repair(HostId(3), &options, proceed), cluster.rebalance(&options, proceed)] {
        let report = report.wait().unwrap();
        assert!(!report.complete && report.unsurveyed.contains(&HostId(3)), "{report:?}");
    }
    let mut brief = BackupOptions::default();
    brief.barrier_timeout = Duration::from_secs(2);
    let refused = cluster.backup(temp_dir().path(), brief, |_| ControlFlow::Continue(())).wait();
    assert!(matches!(refused, Err(BackupError::Cluster(ClusterError::CatalogUnavailable { .. }))), "{refused:?}");
}

#[test]
fn a_repair_among_hosts_without_any_replica_is_incomplete() {
    let hosts = Hosts::start(2, plain);
    let repair = hosts[1].cluster().repair(HostId(2), &RebalanceOptions::default(), |_| ControlFlow::Continue(()));
    let report = repair.wait().unwrap();
    assert!(!report.complete, "{report:?}");
    assert_has(&report.obstacle.unwrap(), "no host that answers has any replica");
}

#[test]
fn a_group_whose_host_is_on_a_wrong_directory_is_not_given_up() {
    let (mut hosts, wrong) = (start_with_outsider(), temp_dir());
    hosts.create(GROUP, "list", &[4]).unwrap();
    hosts.put::<List>(4, GROUP, 42);
    hosts.close(4);
    hosts.open_with(4, |s| s.config.data_dir = wrong.path().to_owned());
    let found = finding(&hosts[1], FindingKind::Missing, "host 4 does not have");
    assert!(found.remedy.starts_with("check `data_dir` on host 4"), "{found:?}");
    let (cluster, mut options) = (hosts[1].cluster(), RebalanceOptions::default());
    options.dry_run = true;
    let proceed = |_: &_| ControlFlow::Continue(());
    wait_for("the skipped group", || {
        let reports = [cluster.repair(HostId(4), &options, proceed), cluster.rebalance(&options, proceed)];
        let skips = |report: RebalanceReport| !report.complete && report.skipped.iter().any(|it| it.group == GROUP);
        reports.into_iter().all(|report| report.wait().is_ok_and(skips))
    });
    wait_for("the refusal", || matches!(decommission(&hosts[1], 4), Err(RebalanceError::OnlyCopy { .. })));
    hosts.restart(4);
    assert_eq!(hosts.read::<List>(4, GROUP), [42]);
}

#[test]
fn a_fenced_voter_that_is_also_corrupt_is_reported_and_rebuilt_in_place() {
    let mut hosts = start_adopted();
    hosts[4].refuse_new_replicas(true);
    fence(&mut hosts);
    damage_journal(&hosts.dir(3).join("journal"), GROUP.0);
    hosts.open(3);
    let found = finding(&hosts[1], FindingKind::UnderReplicated, Problem::Quarantined.description());
    assert_has(&found.cause, "host 3 has lost its data directory");
    repair(&hosts);
    await_on(&hosts, GROUP, &[1, 2, 3]);
}

#[test]
fn no_member_is_removed_in_favour_of_one_that_ignores_the_rest() {
    let (mut hosts, wrong) = (start_adopted(), temp_dir());
    [2, 3, 4].into_iter().for_each(|id| hosts.abort(id));
    for is_wrong in [true, false] {
        for id in [2, 3] {
            hosts.open_with(id, |s| _ = is_wrong.then(|| s.config.data_dir = wrong.path().join(id.to_string())));
            wait_for("the store", || hosts[1].peer_store(HostId(id)) == Some(hosts[id].info().store));
        }
        [2, 3].into_iter().filter(|_| is_wrong).for_each(|id| hosts.abort(id));
    }
    hosts.put::<List>(2, GROUP, 42);
    let refused = hosts[2].cluster().remove_replica(GROUP, ReplicaId(3), None, TIMEOUT).wait();
    assert_eq!(refused, Err(PlacementError::WouldLoseQuorum));
}

#[test]
fn a_host_whose_factory_fails_keeps_its_replicas() {
    let (mut hosts, groups) = (start(3, plain), [GROUP, OTHER]);
    for group in groups {
        hosts.create(group, "list", &[1, 2, 3]).unwrap();
        hosts.read::<List>(3, group);
    }
    hosts.close(3);
    hosts.open_with(3, broken);
    repair(&hosts);
    let is_stuck = |wait: &ControllerWait| matches!(wait, ControllerWait::Skipped { count: 2, .. });
    wait_for("the decision", || {
        sleep(POLL);
        hosts[1].cluster().controller_status(TIMEOUT).wait().is_ok_and(|status| status.waiting.iter().any(is_stuck))
    });
    // Time for a deletion to take effect.
    sleep(Duration::from_secs(1));
    assert!(groups.iter().all(|group| hosts[3].has_replica(*group)));
    hosts.abort(2);
    hosts.restart(3);
    groups.into_iter().for_each(|group| drop(hosts.read::<List>(1, group)));
}

#[test]
fn a_group_without_a_quorum_is_not_sent_to_a_repair() {
    let hosts = start(3, plain);
    hosts.create(GROUP, "list", &[1, 2]).unwrap();
    hosts[2].stop_replica(GROUP).unwrap();
    wait_for("the deletion", || hosts[2].remove_data(GROUP).is_ok_and(|removal| removal.wait().is_ok()));
    let found = finding(&hosts[1], FindingKind::NoQuorum, "host 2 does not have");
    assert!(found.remedy.contains("cluster recover") && !found.remedy.contains("repair"), "{found:?}");
    wait_for("the recovery", || hosts[1].cluster().recover(RecoverOptions::new([])).wait().is_ok());
    hosts.put::<List>(1, GROUP, 42);
}

/// Leaves a move of the voter on `from` to the host `to` unfinished, with a new member that has failed.
fn strand_move(hosts: &Hosts, from: u64, to: u64) {
    let may_fail = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&may_fail);
    hosts.probe(to).on(Call::Recover, move || {
        wait_for("the end of the request", || seen.load(Ordering::SeqCst));
        Err(MachineError::user("planned"))
    });
    wait_for("the new member", || {
        hosts[1]
            .cluster()
            .move_replica(GROUP, ReplicaId(from), HostId(to), None, Duration::from_secs(1))
            .wait()
            .unwrap_err();
        hosts[to].has_replica(GROUP)
    });
    may_fail.store(true, Ordering::SeqCst);
}

#[test]
fn a_new_member_that_fails_after_its_move_has_timed_out_is_reported_and_given_up() {
    let mut hosts = start(5, plain);
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    hosts.put::<List>(1, GROUP, 42);
    strand_move(&hosts, 2, 4);
    wait_for("a finding", || {
        sleep(POLL);
        let findings = hosts[1].cluster().health(Duration::from_secs(2)).wait().unwrap().findings;
        // The controller may have ended the move already.
        let is_about_it = |kind| matches!(kind, FindingKind::Unfinished | FindingKind::TargetFails);
        findings.iter().any(|found| is_about_it(found.kind) && found.hosts == [HostId(4)])
    });
    hosts.abort(3);
    repair(&hosts);
    await_on(&hosts, GROUP, &[1, 2, 5]);
}

#[test]
fn a_move_that_does_not_end_holds_up_no_other_hosts_repair() {
    let mut hosts = start(7, |s| {
        plain(s);
        s.config.snapshot_stall_ms = 600_000;
    });
    hosts.create(GROUP, "list", &[1, 2, 5]).unwrap();
    hosts.create(OTHER, "list", &[1, 3, 6]).unwrap();
    hosts.put::<List>(1, GROUP, 42);
    hosts.probe(7).hang(Call::Recover);
    wait_for("the new member", || {
        hosts[1]
            .cluster()
            .move_replica(GROUP, ReplicaId(3), HostId(7), None, Duration::from_secs(1))
            .wait()
            .unwrap_err();
        hosts[7].has_replica(GROUP)
    });
    hosts[7].refuse_new_replicas(true);
    [5, 6].into_iter().for_each(|id| hosts.abort(id));
    repair(&hosts);
    wait_for("the repair", || voters(&hosts, OTHER).is_some_and(|on| !on.contains(&6)));
    hosts.probe(7).release();
}

#[test]
fn a_member_that_its_host_could_never_start_is_replaced() {
    let hosts = start(4, |s| if s.id == 3 { broken(s) } else { plain(s) });
    wait_for("two members", || {
        hosts.create(GROUP, "list", &[1, 2, 3]).unwrap_err();
        hosts[1].has_replica(GROUP) && hosts[2].has_replica(GROUP)
    });
    hosts.put::<List>(1, GROUP, 42);
    assert_has(&finding(&hosts[1], FindingKind::UnderReplicated, "host 3 does not have").remedy, "factory");
    repair(&hosts);
    await_on(&hosts, GROUP, &[1, 2, 4]);
}

#[test]
fn a_creation_and_a_deletion_that_cannot_finish_are_reported_until_their_remedies_are_followed() {
    let mut hosts = start(4, |s| if s.id == 3 { broken(s) } else { plain(s) });
    hosts.create(GROUP, "list", &[3]).unwrap_err();
    assert_eq!(finding(&hosts[1], FindingKind::Unfinished, "creation").groups, [GROUP]);
    until("the creation's end", || hosts[1].cluster().delete_group(GROUP, TIMEOUT).wait().ok());
    await_finished(&hosts[1]);
    hosts.create(OTHER, "list", &[1, 4]).unwrap();
    hosts.abort(4);
    wait_for("the deletion's start", || {
        hosts[1].cluster().delete_group(OTHER, Duration::from_secs(2)).wait().unwrap_err();
        !hosts[1].has_replica(OTHER)
    });
    assert_eq!(finding(&hosts[1], FindingKind::Unfinished, "deletion").groups, [OTHER]);
    wait_for("the awaited host", || {
        let repeated = hosts[1].cluster().delete_group(OTHER, Duration::from_secs(2)).wait();
        repeated == Err(PlacementError::Incomplete(vec![HostId(4)]))
    });
    hosts.open(4);
    await_finished(&hosts[1]);
}

#[track_caller]
fn await_finished(host: &NodeHost) {
    wait_for("nothing unfinished", || {
        sleep(POLL);
        let health = host.cluster().health(Duration::from_secs(2)).wait().unwrap();
        health.healthy && health.findings.iter().all(|found| found.kind != FindingKind::Unfinished)
    });
}

#[test]
fn a_joint_configuration_is_reported_until_the_application_leaves_it() {
    let hosts = start(3, plain);
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    let change_until = |is_joint: bool, change: &dyn Fn() -> ConfigChange| {
        let replica = hosts[1].replica(GROUP).unwrap();
        wait_for("the change", || {
            drop(replica.change_membership(change(), TIMEOUT).map(|pending| pending.wait()));
            replica.membership().is_joint() == is_joint
        });
    };
    change_until(true, &|| ConfigChange::new().remove(ReplicaId(3)).explicit());
    assert_eq!(finding(&hosts[1], FindingKind::Unfinished, "joint configuration").groups, [GROUP]);
    change_until(false, &ConfigChange::leave_joint);
    await_finished(&hosts[1]);
}

#[test]
fn a_dead_host_is_not_retired_with_a_group_of_which_only_a_blank_replica_is_left() {
    for has_catalog in [true, false] {
        let mut hosts = if has_catalog { start(4, plain) } else { Hosts::start(4, plain) };
        hosts.finalized();
        hosts.create(OTHER, "list", &[1, 2, 4]).unwrap();
        hosts.create(GROUP, "list", &[3]).unwrap();
        hosts.put::<List>(3, GROUP, 42);
        hosts.probe(3).hang(Call::Save);
        wait_for("the new member", || {
            hosts[1]
                .cluster()
                .move_replica(GROUP, ReplicaId(1), HostId(4), None, Duration::from_secs(1))
                .wait()
                .unwrap_err();
            hosts[4].has_replica(GROUP)
        });
        // The snapshot must not get through before the host is down.
        hosts.close(4);
        hosts.probe(3).release();
        hosts.abort(3);
        hosts.open(4);
        wait_for("the refusal", || {
            matches!(decommission(&hosts[1], 3).unwrap_err(), RebalanceError::MayLoseGroups { .. })
        });
    }
}

#[test]
fn a_host_with_a_stopped_twin_is_not_retired_without_a_catalog() {
    let hosts = Hosts::start(4, plain);
    hosts.finalized();
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    // The second group with the same ID must not be mistaken for the group with the newest members.
    until("a change", || hosts[1].cluster().remove_replica(GROUP, ReplicaId(3), None, TIMEOUT).wait().ok());
    let machine = hosts.machine::<List>(4, GROUP);
    hosts[4].start_replica(bootstrap([4]), group_config(GROUP.0, 4), || machine).unwrap();
    hosts.put::<List>(4, GROUP, 42);
    drop(hosts[4].stop_replica(GROUP));
    finding(&hosts[1], FindingKind::Clash, "host 4");
    let refused = decommission(&hosts[1], 4);
    assert!(matches!(refused, Err(RebalanceError::OnlyCopy { group: GROUP, .. })), "{refused:?}");
}

#[test]
fn a_failed_replica_is_kept_on_a_host_that_would_refuse_its_replacement() {
    let hosts = start(3, plain);
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    hosts.put::<List>(1, GROUP, 41);
    hosts.read::<List>(3, GROUP);
    hosts[3].refuse_new_replicas(true);
    hosts.probe(3).fail(Call::Apply);
    wait_for("the failure", || {
        drop(hosts.group::<List>(1, GROUP).propose(42, Duration::from_secs(1)).map(|pending| pending.wait()));
        hosts[3].replica(GROUP).is_err()
    });
    repair(&hosts);
    wait_for("the controller's verdict", || {
        sleep(POLL);
        let status = hosts[1].cluster().controller_status(TIMEOUT).wait();
        status.is_ok_and(|status| status.waiting.iter().any(|wait| wait.to_string().contains("too few hosts")))
    });
    finding(&hosts[1], FindingKind::HostLeaving, "refuses new replicas");
    sleep(10 * POLL);
    assert!(hosts[3].has_replica(GROUP));
}

#[test]
fn a_group_that_shrinks_keeps_the_voters_that_work() {
    let hosts = start(4, |s| {
        plain(s);
        s.config.snapshot_stall_ms = if s.id == 1 { 500 } else { 600_000 };
    });
    hosts.create(GROUP, "list", &[1, 2, 3, 4]).unwrap();
    hosts.put::<List>(2, GROUP, 41);
    (1..=4).for_each(|id| drop(hosts.read::<List>(id, GROUP)));
    hosts.probe(1).hang(Call::Apply);
    hosts.put::<List>(2, GROUP, 42);
    finding(&hosts[2], FindingKind::Impaired, "host 1 reports");
    let mut options = RebalanceOptions::default();
    (options.plan.replicas, options.dry_run) = (Some(3), true);
    wait_for("a plan without the stalled voter", || {
        let report = hosts[2].cluster().rebalance(&options, |_| ControlFlow::Continue(())).wait().unwrap();
        report.steps.iter().any(|step| step.to_string() == "remove replica 1 of group 9 from host 1")
    });
    hosts.probe(1).release();
}

#[test]
fn the_remedy_for_a_group_that_has_lost_its_single_copy_works() {
    let mut hosts = Hosts::start(3, plain);
    hosts.finalized();
    create_with_witness(&hosts);
    hosts.put::<List>(2, GROUP, 1);
    hosts.close(2);
    hosts.put::<List>(1, GROUP, 42);
    hosts.abort(1);
    hosts.open(2);
    assert_has(&finding(&hosts[2], FindingKind::NoLeader, "host 1").remedy, "`longboat cluster recover --lost 1`");
    let recover = || hosts[2].cluster().recover(RecoverOptions::new([HostId(1)])).wait();
    wait_for("the recovery", || recover().is_ok() && hosts[2].cluster().locate_group(GROUP, POLL).wait().is_ok());
    assert_eq!(hosts.read::<List>(2, GROUP).first(), Some(&1));
}

#[test]
fn moves_that_wait_for_a_hung_spare_hold_up_no_other_host() {
    let (other, places) = (GroupId(100), RebalanceOptions::default().concurrent_moves_per_host as u64);
    let mut hosts = start(6, |s| {
        if [1, 2, 5, 6].contains(&s.id) {
            plain(s);
        }
        if s.id <= 4 {
            s.factory::<List>("other");
        }
        if s.id == 6 {
            s.config.snapshot_stall_ms = 500;
        }
    });
    hosts.create(other, "other", &[1, 2, 3]).unwrap();
    // Most hosts with replicas must stay up.
    hosts.create(GroupId(101), "other", &[1, 2, 4]).unwrap();
    for group in (1..=places + 1).map(GroupId) {
        hosts.create(group, "list", &[1, 2, 5]).unwrap();
        hosts.put::<List>(1, group, 42);
    }
    hosts.probe(6).hang(Call::Recover);
    hosts.abort(5);
    let begin =
        |id| hosts[1].cluster().move_replica(GroupId(id), ReplicaId(3), HostId(6), None, Duration::from_secs(2));
    wait_for("the moves", || {
        Vec::from_iter((1..=places).map(begin)).into_iter().for_each(|moved| drop(moved.wait()));
        (1..=places).any(|id| hosts[6].has_replica(GroupId(id)))
    });
    hosts.abort(3);
    repair(&hosts);
    wait_for("the other group's repair", || hosts[4].has_replica(other));
    hosts.probe(6).release();
}

#[test]
fn a_repair_does_not_return_to_the_host_on_which_the_state_machine_has_hung() {
    let hosts = start(5, |s| {
        plain(s);
        s.options.discovery.zone = Some(["a", "b", "c", "c", "a"][s.id as usize - 1].to_owned());
    });
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    hosts.probe(3).hang(Call::Apply);
    hosts.put::<List>(1, GROUP, 42);
    repair(&hosts);
    await_on(&hosts, GROUP, &[1, 2, 4]);
    hosts.probe(3).release();
    wait_for("the removal", || !hosts[3].has_replica(GROUP));
    hosts[4].refuse_new_replicas(true);
    hosts.probe(4).fail(Call::Apply);
    hosts.put::<List>(1, GROUP, 43);
    await_on(&hosts, GROUP, &[1, 2, 5]);
}

#[test]
fn a_repair_prefers_the_host_of_a_failed_replica_to_a_full_one() {
    let mut hosts = start(5, plain);
    hosts.close(5);
    hosts.open_with(5, |s| s.config.disk_reserve_bytes = 1 << 50);
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    hosts.probe(3).fail(Call::Apply);
    hosts.put::<List>(1, GROUP, 42);
    repair(&hosts);
    await_on(&hosts, GROUP, &[1, 2, 4]);
    hosts.probe(3).clear();
    wait_for("the removal", || !hosts[3].has_replica(GROUP));
    hosts.abort(4);
    await_on(&hosts, GROUP, &[1, 2, 3]);
}

#[test]
fn a_recovery_reports_a_group_whose_quorum_needs_a_member_that_does_not_start() {
    let mut hosts = start(3, plain);
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    hosts.put::<List>(3, GROUP, 42);
    hosts.close_all();
    std::fs::remove_file(hosts.dir(3).join("placement")).unwrap();
    [1, 3].into_iter().for_each(|id| hosts.open(id));
    let recover = || hosts[1].cluster().recover(RecoverOptions::new([HostId(2)])).wait().ok();
    let report = until("the recovery", recover);
    assert!(!report.is_complete());
    assert_has(report.groups[0].reason.as_ref().unwrap(), "does not run on host 3");
    hosts.close(3);
    hosts.open_with(3, |s| {
        s.factories.clear();
        adopting(s);
    });
    assert!(hosts.read::<List>(1, GROUP).contains(&42));
}

#[test]
fn a_recovery_does_not_take_a_leader_for_a_quorum() {
    let config = |group: GroupId| GroupConfig { check_quorum: false, ..group_config(group.0, 0) };
    let mut hosts = start(3, move |s| s.factory_with::<List>("list", |factory| factory.config(config)));
    let leader = hosts.create(GROUP, "list", &[1, 2, 3]).unwrap().leader.0;
    let (stopped, lost) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    hosts[stopped].stop_replica(GROUP).unwrap();
    hosts.abort(lost);
    let recover = || hosts[leader].cluster().recover(RecoverOptions::new([HostId(lost)])).wait().ok();
    assert!(!until("the recovery", recover).is_complete());
}

#[test]
fn a_recovery_does_not_count_a_fenced_replica_towards_a_quorum() {
    let mut hosts = start(3, plain);
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    hosts.put::<List>(3, GROUP, 42);
    hosts[2].stop_replica(GROUP).unwrap();
    hosts.wipe(3);
    hosts.open(3);
    hosts[3].start_replica(ReplicaStart::Join, group_config(GROUP.0, 3), List::default).unwrap();
    hosts.connected();
    assert!(!until("the recovery", || hosts[1].cluster().recover(RecoverOptions::new([])).wait().ok()).is_complete());
}
