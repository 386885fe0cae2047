//! A host that has lost its data directory is not ready until it is repaired.

use super::second_faults::finding;
use super::view::readiness;
use longboat::view::FindingKind;
use longboat::*;
use longboat_cluster::fenced::FenceReports;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use testkit::{Hosts, Sum, TIMEOUT, assert_has, group_config, until, wait_for};

#[test]
fn a_fenced_host_is_not_ready_until_it_is_repaired() {
    let mut hosts = Hosts::start(3, |s| {
        s.factory::<Sum>("sum");
        s.options.metrics.listen_address = Some(([127, 0, 0, 1], 0).into());
    });
    hosts.create(GroupId(1), "sum", &[1, 2, 3]).unwrap();
    hosts.put::<Sum>(3, GroupId(1), 1);
    hosts.wipe(3);
    hosts.open(3);
    wait_for("the host to learn of its fence", || {
        let answer = readiness(&hosts[3]);
        assert_ne!(answer, "200 ok");
        answer == "503 fenced"
    });
    hosts[1].cluster().repair(HostId(3), &RebalanceOptions::default(), |_| ControlFlow::Continue(())).wait().unwrap();
    wait_for("readiness", || readiness(&hosts[3]) == "200 ok");
}

/// Hosts with probes and one group on `members`, which no host starts again by itself.
fn with_unmanaged_group(count: u64, members: std::ops::RangeInclusive<u64>) -> Hosts {
    let hosts = Hosts::start(count, |s| s.options.metrics.listen_address = Some(([127, 0, 0, 1], 0).into()));
    for id in members.clone() {
        hosts[id].start_replica(testkit::bootstrap(members.clone()), group_config(1, id), Sum::default).unwrap();
    }
    members.for_each(|id| _ = hosts.put::<Sum>(id, GroupId(1), 1));
    hosts
}

/// Waits until a host that still awaits some peer has asked its peers again whether they have fenced it. An answer from
/// a newly added host shows that the question was repeated.
fn await_round(hosts: &mut Hosts, id: u64) {
    let new = HostId(hosts.add_host());
    let node = &Arc::clone(hosts[id].cluster().node());
    wait_for("another round", || node.hosts().contains(&new) && !FenceReports::of(node).awaited(node).contains(&new));
}

#[test]
fn a_wiped_host_is_not_ready_while_its_peers_have_not_started_their_replicas() {
    let mut hosts = with_unmanaged_group(4, 1..=3);
    hosts.wipe(3);
    [1, 2].into_iter().for_each(|id| hosts.restart(id));
    hosts.open(3);
    hosts.connected();
    let reports = || FenceReports::of(hosts[3].cluster().node());
    wait_for("the answer of the host without replicas", || {
        reports().is_settled() && reports().awaited(hosts[3].cluster().node()) == [HostId(1), HostId(2)]
    });
    hosts[3].start_replica(testkit::bootstrap([3]), group_config(2, 3), Sum::default).unwrap();
    hosts.put::<Sum>(3, GroupId(2), 1);
    assert!(readiness(&hosts[3]) != "200 ok" || !reports().is_patient());
    hosts[1].start_replica(ReplicaStart::Restart, group_config(1, 1), Sum::default).unwrap();
    wait_for("the host to learn of its fence", || readiness(&hosts[3]) == "503 fenced");

    hosts.abort(1);
    await_round(&mut hosts, 3);
    assert_eq!(readiness(&hosts[3]), "503 fenced");
}

#[test]
fn a_second_wiped_host_does_not_end_the_fence_that_a_silent_peer_has_reported() {
    let mut hosts = with_unmanaged_group(3, 1..=3);
    hosts.wipe(3);
    hosts.open(3);
    wait_for("both reports", || reporters(&hosts[3]) == [HostId(1), HostId(2)]);
    hosts.abort(1);
    hosts.wipe(2);
    hosts.open(2);
    wait_for("the answer of the second wiped host", || !reporters(&hosts[3]).contains(&HostId(2)));
    assert_eq!(readiness(&hosts[3]), "503 fenced");
}

#[test]
fn wiped_hosts_that_serve_each_other_stay_fenced_when_the_reporter_goes_down() {
    let mut hosts = with_unmanaged_group(3, 1..=3);
    [2, 3].into_iter().for_each(|id| hosts.wipe(id));
    for id in [2, 3] {
        hosts.open(id);
        testkit::add_absent_peer(&hosts[id], 9);
        hosts[id].start_replica(testkit::bootstrap(1..=3), group_config(1, id), Sum::default).unwrap();
    }
    wait_for("the report", || hosts[3].cluster().fenced().is_some_and(|it| it.reported_by.contains(&HostId(1))));
    hosts.abort(1);
    hosts.put::<Sum>(3, GroupId(1), 1);
    hosts[3].wait_caught_up(TIMEOUT).unwrap();
    await_round(&mut hosts, 3);
    assert_eq!(readiness(&hosts[3]), "503 fenced");
}

#[test]
fn a_static_peer_at_a_new_address_is_not_ready() {
    let mut hosts = with_unmanaged_group(2, 1..=2);
    let (peer, old) = (hosts[1].local_address(), hosts[2].local_address());
    hosts.wipe(2);
    let _occupied = std::net::TcpListener::bind(old);
    hosts.open_with(2, |s| {
        s.is_introduced = false;
        s.config.peers.insert(HostId(1), peer);
    });
    wait_for("the diagnosis", || readiness(&hosts[2]) == "503 disconnected");
}

#[test]
fn a_host_without_replicas_is_ready_although_its_peer_has_stopped_its_own() {
    let mut hosts = with_unmanaged_group(2, 1..=1);
    hosts[1].stop_replica(GroupId(1)).unwrap();
    hosts.restart(2);
    hosts.connected();
    wait_for("readiness", || readiness(&hosts[2]) == "200 ok");
}

fn reporters(host: &NodeHost) -> Vec<HostId> {
    host.cluster().fenced().map(|fenced| fenced.reported_by).unwrap_or_default()
}

/// Wipes the last host, whose member is only in the leader's snapshot, and waits until all others report its fence.
fn with_fenced_late_member(last: u64) -> Hosts {
    let mut hosts = Hosts::start(last, |s| {
        s.factory::<Sum>("sum");
        s.options.metrics.listen_address = Some(([127, 0, 0, 1], 0).into());
    });
    hosts.create(GroupId(1), "sum", &Vec::from_iter(1..last)).unwrap();
    hosts[1].cluster().add_replica(GroupId(1), HostId(last), ReplicaKind::Voter, None, TIMEOUT).wait().unwrap();
    hosts.wipe(last);
    hosts.open(last);
    wait_for("all reports", || reporters(&hosts[last]) == Vec::from_iter((1..last).map(HostId)));
    hosts
}

#[test]
fn a_fence_stays_when_its_reporters_stop_their_replicas() {
    let mut hosts = with_fenced_late_member(4);
    [1, 2].into_iter().for_each(|id| hosts[id].stop_replica(GroupId(1)).unwrap());
    // The withdrawal of this report shows that the others have been asked again.
    hosts.wipe(3);
    hosts.open(3);
    wait_for("another round", || !reporters(&hosts[4]).contains(&HostId(3)));
    assert_eq!(reporters(&hosts[4]), [HostId(1), HostId(2)]);
    assert_eq!(readiness(&hosts[4]), "503 fenced");
}

#[test]
fn a_fence_ends_with_its_member_although_a_reporter_is_down_or_has_stopped_its_replica() {
    for is_down in [true, false] {
        let mut hosts = with_fenced_late_member(5);
        match is_down {
            true => hosts.abort(4),
            false => hosts[4].stop_replica(GroupId(1)).unwrap(),
        }
        repair(&hosts, 5);
        wait_for("readiness", || readiness(&hosts[5]) == "200 ok");
        assert!(!FenceReports::of(hosts[5].cluster().node()).is_patient());
    }
}

#[test]
fn a_host_with_replicas_learns_of_a_fence_when_a_peer_starts_its_stopped_replica() {
    let mut hosts = with_fenced_late_member(4);
    (1..=3).for_each(|id| hosts[id].stop_replica(GroupId(1)).unwrap());
    hosts.create(GroupId(2), "sum", &[4]).unwrap();
    hosts.restart(4);
    hosts.connected();
    let node = &Arc::clone(hosts[4].cluster().node());
    let has_answered = |id: &u64| !FenceReports::of(node).awaited(node).contains(&HostId(*id));
    let peer = until("an answer without a fence", || (1..=3).find(has_answered));
    assert_eq!(reporters(&hosts[4]), []);
    hosts[peer].start_replica(ReplicaStart::Restart, group_config(1, peer), Sum::default).unwrap();
    wait_for("the report", || reporters(&hosts[4]) == [HostId(peer)]);
}

#[test]
fn a_fence_ends_with_its_group_although_a_reporter_is_down() {
    let mut hosts = with_fenced_late_member(5);
    hosts.abort(4);
    let deletion = hosts[1].cluster().delete_group(GroupId(1), TIMEOUT);
    wait_for("readiness", || readiness(&hosts[5]) == "200 ok");
    drop(deletion);
}

fn repair(hosts: &Hosts, id: u64) {
    let members = hosts[1].cluster().locate_group(GroupId(1), TIMEOUT).wait().unwrap().membership.hosts;
    let (fenced, _) = members.into_iter().find(|(_, member)| member.host == HostId(id)).unwrap();
    hosts[1].cluster().remove_replica(GroupId(1), fenced, None, TIMEOUT).wait().unwrap();
    hosts[1].cluster().add_replica(GroupId(1), HostId(id), ReplicaKind::Voter, None, TIMEOUT).wait().unwrap();
}

/// Hosts that all run one group. The group's membership records no store IDs.
pub(super) fn with_adopted_group(count: u64) -> Hosts {
    let hosts = Hosts::start(count, |s| s.factory_with::<Sum>("sum", |factory| factory.adopts(|_| true)));
    for id in 1..=count {
        hosts[id].start_replica(testkit::bootstrap(1..=count), group_config(1, id), Sum::default).unwrap();
    }
    hosts.connected();
    (1..=count).for_each(|id| _ = hosts.put::<Sum>(id, GroupId(1), 1));
    hosts
}

/// Wipes all hosts but the first, and bootstraps the group again on a majority that consists of wiped hosts.
fn with_group_begun_anew(count: u64) -> Hosts {
    let (mut hosts, majority) = (with_adopted_group(count), 2..=count / 2 + 2);
    (2..=count).for_each(|id| hosts.wipe(id));
    (2..=count).for_each(|id| hosts.open(id));
    for id in majority {
        hosts[id].start_replica(testkit::bootstrap(1..=count), group_config(1, id), Sum::default).unwrap();
    }
    hosts.put::<Sum>(3, GroupId(1), 1);
    wait_for("the fences", || (2..=count).all(|id| reporters(&hosts[id]) == [HostId(1)]));
    hosts
}

#[track_caller]
fn assert_disputed(host: &NodeHost, repaired: u64) {
    let report = host
        .cluster()
        .repair(HostId(repaired), &RebalanceOptions::default(), |_| ControlFlow::Continue(()))
        .wait()
        .unwrap();
    assert!(!report.complete, "{report:?}");
    assert_has(&report.obstacle.unwrap(), "host 1 ignores members that serve group 1");
}

#[test]
fn the_repair_of_a_host_that_has_begun_its_group_anew_is_incomplete() {
    let mut hosts = with_group_begun_anew(3);
    assert_disputed(&hosts[2], 3);
    hosts.abort(1);
    assert_disputed(&hosts[2], 3);
    hosts[2].cluster().remove_replica(GroupId(1), ReplicaId(1), None, TIMEOUT).wait().unwrap();
    hosts.open(1);
    assert_disputed(&hosts[3], 3);
}

#[test]
fn a_repair_from_a_group_that_others_have_begun_anew_is_incomplete() {
    let mut hosts = with_group_begun_anew(5);
    assert_disputed(&hosts[2], 5);
    hosts.abort(1);
    assert_disputed(&hosts[2], 5);
}

#[test]
fn a_replica_that_has_missed_the_repair_does_not_fence_the_host_again() {
    let mut hosts = with_fenced_late_member(5);
    hosts.close(4);
    repair(&hosts, 5);
    hosts.put::<Sum>(5, GroupId(1), 1);
    // With hosts 1 to 3 down, host 5 can learn of the repair only from its own replica.
    (1..=3).for_each(|id| hosts.abort(id));
    hosts.restart(5);
    wait_for("its replay", || !own_replica(&hosts[5]).membership.removed.is_empty());
    hosts.open(4);
    wait_for("the outdated fence", || !own_replica(&hosts[4]).fenced.is_empty());
    let node = &Arc::clone(hosts[5].cluster().node());
    wait_for("the answer", || {
        node.hosts().contains(&HostId(4)) && !FenceReports::of(node).awaited(node).contains(&HostId(4))
    });
    assert_eq!(hosts[5].cluster().fenced(), None);
}

pub(super) fn own_replica(host: &NodeHost) -> HostedReplica {
    host.cluster().node().host().hosted_replica(GroupId(1)).unwrap()
}

/// Wipes hosts 2 and 3 while host 1 is down, and bootstraps the group again on them.
pub(super) fn begin_anew_unseen(hosts: &mut Hosts) {
    hosts.close(1);
    [2, 3].into_iter().for_each(|id| hosts.wipe(id));
    for id in [2, 3] {
        hosts.open_without_seats(id, |hosts| {
            hosts[id].start_replica(testkit::bootstrap(1..=3), group_config(1, id), Sum::default).unwrap();
        });
    }
    (0..50).for_each(|_| _ = hosts.put::<Sum>(2, GroupId(1), 1));
}

/// Moves the leader between hosts 2 and 3 until its term is above any that host 1 has seen.
fn raise_term(hosts: &Hosts) {
    for host in [2, 3].into_iter().cycle().take(20).map(|id| &hosts[id]) {
        let (group, to) = (host.group::<Sum>(GroupId(1)).unwrap(), own_replica(host).replica);
        wait_for("the transfer", || group.transfer_leader(to, TIMEOUT).and_then(Pending::wait).is_ok());
    }
}

/// Starts host 1, and checks that it drops the leader's messages.
fn assert_follows_nobody(hosts: &mut Hosts) {
    hosts.open(1);
    wait_for("dropped messages", || {
        let own = own_replica(&hosts[1]);
        assert_eq!((own.state, own.leader), (HostedState::Running, None));
        hosts[1].cluster().node().host().counters.dropped_fenced.load(Ordering::Relaxed) >= 20
    });
}

pub(super) fn move_replica(hosts: &Hosts, from: u64, to: u64) {
    hosts[to].cluster().move_replica(GroupId(1), ReplicaId(from), HostId(to), None, TIMEOUT).wait().unwrap();
}

/// Adds two hosts to three, and a catalog on all five that repairs nothing.
pub(super) fn add_catalog(mut hosts: Hosts) -> Hosts {
    (0..2).for_each(|_| _ = hosts.add_host());
    hosts.connected();
    hosts.finalized();
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    let policy = PolicyChange::default().repair_after(None);
    wait_for("the policy", || hosts[1].cluster().set_policy(policy, TIMEOUT).wait().is_ok());
    let catalog = hosts[1].cluster().record().unwrap().group;
    wait_for("five voters of the catalog", || {
        let mut members = hosts.iter().map(|host| host.replica(catalog).map(|own| own.membership()));
        members.all(|members| members.is_ok_and(|it| it.voters.len() == 5 && !it.is_joint()))
    });
    hosts
}

fn with_repaired_members(on: &[u64]) -> Hosts {
    let mut hosts = with_adopted_group(3);
    for &id in on {
        hosts.wipe(id);
        hosts.open(id);
        hosts.connected();
        wait_for("the fence", || !reporters(&hosts[id]).is_empty());
        repair(&hosts, id);
    }
    (0..2).for_each(|_| _ = hosts.put::<Sum>(1, GroupId(1), 1));
    hosts
}

#[test]
fn repaired_members_that_are_bootstrapped_again_are_ignored() {
    let mut hosts = with_repaired_members(&[2, 3]);
    begin_anew_unseen(&mut hosts);
    raise_term(&hosts);
    assert_follows_nobody(&mut hosts);
    wait_for("the fence", || reporters(&hosts[3]) == [HostId(1)]);
    hosts.abort(1);
    assert_disputed(&hosts[2], 3);
}

/// Moves the replicas of hosts 2 and 3 to hosts 4 and 5, and closes hosts 4 and 5. The replicas' snapshots include the
/// membership changes.
fn with_moved_members(mut hosts: Hosts) -> Hosts {
    for from in [2, 3] {
        let to = hosts.add_host();
        hosts.connected();
        move_replica(&hosts, from, to);
    }
    for id in [4, 5, 1] {
        (0..2).for_each(|_| _ = hosts.put::<Sum>(id, GroupId(1), 1));
        let group = hosts.group::<Sum>(id, GroupId(1));
        until("the snapshot", || group.request_snapshot(SnapshotOptions::default(), TIMEOUT).ok()?.wait().ok());
    }
    [4, 5].into_iter().for_each(|id| hosts.close(id));
    hosts
}

#[test]
fn moved_members_that_are_bootstrapped_again_are_ignored() {
    let mut hosts = with_moved_members(with_adopted_group(3));
    begin_anew_unseen(&mut hosts);
    raise_term(&hosts);
    assert_follows_nobody(&mut hosts);
    finding(&hosts[1], FindingKind::Clash, "has a different group with the same ID");
}

#[test]
fn a_recovery_does_not_continue_the_group_of_former_members() {
    let mut hosts = with_moved_members(with_adopted_group(3));
    begin_anew_unseen(&mut hosts);
    hosts.open(1);
    let recover = |host: &NodeHost, lost: &[u64]| {
        let options = RecoverOptions::new(lost.iter().copied().map(HostId)).timeout(TIMEOUT);
        until("the recovery", || host.cluster().recover(options.clone()).wait().ok())
    };
    hosts.connected();
    let report = recover(&hosts[1], &[4, 5]);
    assert_eq!(report.groups[0].outcome, RecoveryOutcome::NotRecovered);
    assert_has(report.groups[0].reason.as_ref().unwrap(), "different histories");

    [2, 3].into_iter().for_each(|id| hosts.close(id));
    assert!(recover(&hosts[1], &[2, 3, 4, 5]).is_complete());
    assert_eq!(hosts.read::<Sum>(1, GroupId(1)), 9);
}

#[test]
fn a_cluster_backup_does_not_fall_back_on_replicas_that_have_begun_anew() {
    let mut hosts = add_catalog(with_repaired_members(&[3]));
    begin_anew_unseen(&mut hosts);
    hosts.open(1);
    hosts.connected();
    wait_for("its replay", || own_replica(&hosts[1]).fenced == [2, 4].map(ReplicaId));
    let (dir, mut options) = (testkit::temp_dir(), BackupOptions::default());
    options.barrier_timeout = Duration::from_secs(4);
    options.allow_inconsistent = true;
    let backup = || hosts[1].cluster().backup(dir.path(), options.clone(), |_| ControlFlow::Continue(())).wait();
    let manifest = until("the backup", || backup().ok()).manifest;
    assert_eq!((manifest.groups.len(), manifest.skipped.len()), (0, 1));
}

#[test]
fn moved_members_that_are_created_again_are_ignored() {
    let wrong = testkit::temp_dir();
    let hosts = Hosts::in_memory(3, |s| s.factory::<Sum>("sum"));
    hosts.create(GroupId(1), "sum", &[1, 2, 3]).unwrap();
    let mut hosts = with_moved_members(hosts);
    hosts.close_all();
    (1..=3).for_each(|id| hosts.open_with(id, |s| s.config.data_dir = wrong.path().join(id.to_string())));
    hosts.connected();
    until("the group", || hosts.create(GroupId(1), "sum", &[1, 2, 3]).ok());
    hosts.put::<Sum>(2, GroupId(1), 1);
    hosts.close(1);
    raise_term(&hosts);
    assert_follows_nobody(&mut hosts);
}

/// Begins the group anew, removes its member on host 1, and checks that the real replica there stays.
fn assert_outlasts_a_removal(mut hosts: Hosts) {
    let real = own_replica(&hosts[1]).replica;
    begin_anew_unseen(&mut hosts);
    hosts[2].cluster().remove_replica(GroupId(1), ReplicaId(1), None, TIMEOUT).wait().unwrap();
    hosts.open(1);
    finding(&hosts[2], FindingKind::Clash, "host 1 keeps a former member");
    hosts[2].cluster().remove_replica(GroupId(1), ReplicaId(1), None, TIMEOUT).wait().unwrap();
    assert_eq!(own_replica(&hosts[1]).replica, real);
}

#[test]
fn a_repaired_group_outlasts_a_removal_in_one_that_has_begun_anew() {
    assert_outlasts_a_removal(with_repaired_members(&[2]));
}

#[test]
fn a_repaired_member_outlasts_a_removal_in_a_group_that_has_begun_anew() {
    assert_outlasts_a_removal(with_repaired_members(&[2, 1]));
}

#[test]
fn a_grown_group_outlasts_a_removal_in_one_that_has_begun_anew() {
    let mut hosts = with_adopted_group(3);
    let new = hosts.add_host();
    hosts.connected();
    hosts[1].cluster().add_replica(GroupId(1), HostId(new), ReplicaKind::Voter, None, TIMEOUT).wait().unwrap();
    (0..2).for_each(|_| _ = hosts.put::<Sum>(1, GroupId(1), 1));
    hosts.wipe(new);
    hosts.open(new);
    assert_outlasts_a_removal(hosts);
}

#[test]
fn an_empty_host_that_knows_no_other_is_told_to_check_its_directory() {
    let hosts = Hosts::start(1, |_| {});
    assert_has(&finding(&hosts[1], FindingKind::NoCatalog, "knows no other host").remedy, "check its `data_dir`");
}

#[test]
fn a_member_that_has_missed_the_replacement_of_a_wiped_majority_completes_a_quorum() {
    let mut hosts = with_adopted_group(3);
    let moves = [2, 3].map(|from| (from, hosts.add_host()));
    hosts.connected();
    hosts.close(1);
    for (from, to) in moves {
        move_replica(&hosts, from, to);
        hosts.wipe(from);
        hosts.open(from);
    }
    let sum = hosts.put::<Sum>(4, GroupId(1), 1);
    [4, 5].into_iter().for_each(|id| hosts.close(id));
    hosts.open(1);
    wait_for("both fences", || own_replica(&hosts[1]).fenced.len() == 2);
    hosts.open(4);
    assert_eq!(hosts.read::<Sum>(1, GroupId(1)), sum);
}

#[test]
fn the_repair_of_one_intact_host_does_not_overlook_another_that_is_down() {
    let mut hosts = with_adopted_group(5);
    (3..=5).for_each(|id| hosts.wipe(id));
    for id in 3..=5 {
        hosts.open(id);
        hosts[id].start_replica(testkit::bootstrap(1..=5), group_config(1, id), Sum::default).unwrap();
    }
    hosts.put::<Sum>(3, GroupId(1), 1);
    wait_for("the fences", || (3..=5).all(|id| reporters(&hosts[id]) == [1, 2].map(HostId)));
    hosts.abort(1);
    let mut options = RebalanceOptions::default();
    options.accept_data_loss = true;
    let report = hosts[3].cluster().repair(HostId(2), &options, |_| ControlFlow::Continue(())).wait().unwrap();
    assert_has(&report.obstacle.unwrap(), "host 1 ignores members that serve group 1");
}
