//! Hosts that run, but ignore or cannot reach each other: the health check reports them, and no operation treats them
//! as lost.

use longboat::planner::PlanOptions;
use longboat::view::{Finding, FindingKind, Health};
use longboat::*;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::sleep;
use std::time::{Duration, Instant};
use testkit::*;

const GROUP: GroupId = GroupId(9);
/// The pause before each poll, so that polling does not keep the cluster busy.
const POLL: Duration = Duration::from_millis(50);
/// The delay of a frame on a slow network.
const LATENCY: Duration = Duration::from_millis(20);

/// The group is started by hand on the first three hosts, so its membership records no store IDs.
fn start(count: u64) -> Hosts {
    let hosts = Hosts::start(count, |s| s.factory_with::<List>("list", |factory| factory.adopts(|id| id == GROUP)));
    hosts.finalized();
    for id in 1..=3 {
        hosts[id].start_replica(bootstrap(1..=3), group_config(GROUP.0, id), List::default).unwrap();
    }
    hosts.put::<List>(1, GROUP, 1);
    (1..=3).for_each(|id| drop(hosts.read::<List>(id, GROUP)));
    hosts
}

fn health(hosts: &Hosts, id: u64) -> Health {
    sleep(POLL);
    hosts[id].cluster().health(Duration::from_secs(5)).wait().unwrap()
}

/// Waits for a finding of this kind whose cause or remedy has `part`.
#[track_caller]
fn finding(hosts: &Hosts, id: u64, kind: FindingKind, part: &str) -> Finding {
    let is_it = |found: &Finding| found.kind == kind && (found.cause.contains(part) || found.remedy.contains(part));
    until(&format!("{kind:?} with {part:?}"), || health(hosts, id).findings.into_iter().find(is_it))
}

fn preview(hosts: &Hosts, id: u64, lost: &[u64]) -> Result<RecoveryReport, ClusterError> {
    sleep(POLL);
    hosts[id].cluster().recover(RecoverOptions::new(lost.iter().copied().map(HostId)).dry_run(true)).wait()
}

#[test]
fn a_majority_that_returns_from_wrong_directories_is_kept_and_the_other_replica_is_rebuilt() {
    let (mut hosts, wrong) = (start(3), temp_dir());
    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    for id in [2, 3] {
        hosts.open_with(id, |s| s.config.data_dir = wrong.path().join(id.to_string()));
    }
    let found = finding(&hosts, 1, FindingKind::NoQuorum, "check `data_dir` on host 2 and host 3");
    assert!(!found.remedy.contains("--lost"), "{found:?}");

    [2, 3].into_iter().for_each(|id| hosts.abort(id));
    [2, 3].into_iter().for_each(|id| hosts.open(id));
    hosts.put::<List>(2, GROUP, 2);
    for id in [1, 2] {
        let found = finding(&hosts, id, FindingKind::UnderReplicated, "`longboat repair 1 --accept-data-loss`");
        assert!(found.cause.contains("host 1 ignores") && !found.remedy.contains("recover"), "{found:?}");
    }
    wait_for("a recovery without work", || preview(&hosts, 1, &[]).is_ok_and(|report| report.groups.is_empty()));
    // Only an operator knows that the majority has not bootstrapped the group again with an empty state.
    let plan = hosts[2].cluster().layout().wait().unwrap().plan(&PlanOptions::default()).unwrap();
    assert_eq!(plan.steps, []);

    let mut options = RebalanceOptions::default();
    options.accept_data_loss = true;
    wait_for("the repair", || {
        drop(hosts[2].cluster().repair(HostId(1), &options, |_| ControlFlow::Continue(())).wait());
        health(&hosts, 1).healthy
    });
    hosts.abort(3);
    let values = hosts.read::<List>(1, GROUP);
    assert!(values.contains(&1) && values.contains(&2), "{values:?}");
}

#[test]
fn hosts_that_connect_only_one_way_cannot_be_declared_lost() {
    let mut hosts = start(3);
    let misaddress = |hosts: &mut Hosts| {
        [1, 2].into_iter().for_each(|id| add_absent_peer(&hosts[id], 3));
        hosts.open_with(3, |s| s.is_introduced = false);
        [1, 2].into_iter().for_each(|id| hosts[3].set_peer_address(HostId(id), hosts[id].local_address()));
        finding(hosts, 1, FindingKind::HostDown, "runs, but cannot be reached");
    };
    hosts.abort(3);
    misaddress(&mut hosts);
    for (id, lost) in [(3, &[1, 2][..]), (1, &[3])] {
        wait_for("the refusal", || matches!(preview(&hosts, id, lost), Err(ClusterError::LostHostAnswers(_))));
    }
    // A new machine says nothing about the old one.
    hosts.wipe(3);
    misaddress(&mut hosts);
    wait_for("the preview", || preview(&hosts, 1, &[3]).is_ok());
}

#[test]
fn a_broken_link_is_reported_everywhere_and_makes_a_drain_unsafe() {
    let hosts = start(3);
    hosts[3].remove_peer(HostId(1));
    for id in 1..=3 {
        wait_for("the broken link alone", || {
            let Health { healthy, findings, .. } = health(&hosts, id);
            // Host 1 cannot ask host 3 why.
            let cause = if id == 1 { "host 1 is not in the registry" } else { "host 3 has no address for host 1" };
            let is_named = |found: &Finding| found.cause.contains(cause);
            let misleads = |found: &Finding| found.kind < FindingKind::UnderReplicated || found.remedy.contains("lost");
            !healthy
                && findings.iter().any(|found| found.kind == FindingKind::LinkBroken && is_named(found))
                && !findings.iter().any(misleads)
        });
    }
    assert_eq!(hosts[2].drain(Duration::ZERO).unwrap().quorum_at_risk, [GROUP]);

    connect([&hosts[1], &hosts[3]]);
    wait_for("a safe drain", || hosts[2].drain(TIMEOUT).unwrap().is_safe());
    wait_for("clean health", || health(&hosts, 2).healthy);
}

#[test]
fn no_replica_moves_to_a_host_that_a_member_cannot_reach() {
    let hosts = start(5);
    let target = || {
        let layout = hosts[2].cluster().layout().wait().ok()?;
        layout.plan_decommission(HostId(3), &PlanOptions::default()).ok()?.steps.first()?.action.target()
    };
    wait_for("the first spare", || target() == Some(HostId(4)));
    hosts[1].remove_peer(HostId(4));
    wait_for("the other spare", || target() == Some(HostId(5)));
}

#[test]
fn a_removed_replica_is_to_be_kept_while_its_group_has_no_leader() {
    let mut hosts = start(3);
    hosts.abort(3);
    let group = hosts.group::<List>(1, GROUP);
    wait_for("the removal", || {
        drop(group.remove(ReplicaId(3), TIMEOUT).map(|removal| removal.wait()));
        group.membership().removed.contains(&ReplicaId(3))
    });
    // Without its factory, the replica does not start and hear of its removal.
    hosts.open_with(3, |s| s.factories.clear());
    finding(&hosts, 1, FindingKind::StaleReplica, "remove-data");
    hosts.abort(2);
    let found = finding(&hosts, 1, FindingKind::StaleReplica, "keep the data on host 3");
    assert!(!found.remedy.contains("longboat"), "{found:?}");
}

/// Five hosts with a catalog, and the group on all of them.
fn start_in_memory() -> Hosts {
    let hosts = Hosts::in_memory(5, |s| s.factory::<List>("list"));
    hosts.finalized();
    hosts.create(GROUP, "list", &[1, 2, 3, 4, 5]).unwrap();
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    hosts
}

fn cut(hosts: &Hosts, links: Vec<[u64; 2]>) {
    hosts.network().intercept(move |from, to, _| links.contains(&[from, to]) || links.contains(&[to, from]));
}

fn controller(hosts: &Hosts, id: u64) -> Option<ControllerStatus> {
    sleep(POLL);
    hosts[id].cluster().controller_status(Duration::from_secs(2)).wait().ok().filter(|status| status.surveyed)
}

#[test]
fn the_controller_does_not_count_the_far_end_of_a_broken_link_as_down() {
    let (hosts, marker) = (start_in_memory(), GroupId(1));
    hosts.create(marker, "list", &[2]).unwrap();
    // Every host has a broken link, so no other host could do better.
    cut(&hosts, vec![[1, 2], [3, 4], [4, 5]]);
    // Stop a replica as a marker: only a survey that runs after the links were cut can report it.
    hosts[2].stop_replica(marker).unwrap();
    wait_for("a wait for the stopped group alone", || {
        let waiting = [1, 3].into_iter().find_map(|id| controller(&hosts, id)).unwrap_or_default().waiting;
        matches!(&waiting[..], [ControllerWait::Skipped { groups, .. }] if *groups == [marker])
    });
}

#[test]
fn the_controller_moves_to_a_host_that_reaches_all_others() {
    let hosts = start_in_memory();
    let first = until("the controller", || controller(&hosts, 1)).host.0;
    let [far, third] = [1, 2].map(|n| (first - 1 + n) % 5 + 1);
    cut(&hosts, vec![[first, far]]);
    wait_for("the move", || {
        controller(&hosts, third).is_some_and(|status| ![first, far].contains(&status.host.0) && status.is_idle())
    });
}

#[test]
fn two_drains_at_once_are_not_both_safe() {
    let hosts = Hosts::in_memory(3, |s| s.factory::<List>("list"));
    hosts.finalized();
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    (1..=3).for_each(|id| drop(hosts.read::<List>(id, GROUP)));
    let leader = hosts.leader(GROUP);
    let [one, other] = [1, 2].map(|n| &hosts[nth_after(leader, n)]);
    let ((frames, delayed), network) = (mpsc::channel(), hosts.network());
    network.intercept(move |from, to, frame| frames.send((Instant::now() + LATENCY, from, to, frame.clone())).is_ok());
    let safe = std::thread::scope(|scope| {
        scope.spawn(move || {
            for (due, from, to, frame) in delayed {
                sleep(due.saturating_duration_since(Instant::now()));
                network.deliver(from, to, frame);
            }
        });
        let drains = [one, other].map(|host| scope.spawn(move || host.drain(Duration::from_secs(1))));
        let safe = drains.map(|drain| drain.join().unwrap().is_ok_and(|report| report.is_safe()));
        network.intercept(|_, _, _| false);
        safe
    });
    assert_ne!(safe, [true; 2]);
}

#[test]
fn a_drain_counts_a_member_that_is_about_to_be_the_only_voter() {
    let hosts = Hosts::start(2, |s| s.factory::<List>("list"));
    hosts.finalized();
    hosts.create(GROUP, "list", &[1]).unwrap();
    hosts.put::<List>(1, GROUP, 42);
    hosts.probe(2).hang(Call::Recover);
    drop(hosts[1].cluster().move_replica(GROUP, ReplicaId(1), HostId(2), None, TIMEOUT));
    hosts.probe(2).wait_until_held();
    let report = hosts[2].drain(Duration::ZERO);
    hosts.probe(2).release();
    assert_eq!(report.unwrap().quorum_at_risk, [GROUP]);
}

#[test]
fn a_voter_that_answers_but_gets_no_entries_is_an_error() {
    let hosts = Hosts::in_memory(3, |s| s.factory::<List>("list"));
    hosts.finalized();
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    hosts.put::<List>(1, GROUP, 1);
    let leader = hosts.leader(GROUP);
    let (stuck, is_lossy) = (leader % 3 + 1, Arc::new(AtomicBool::new(true)));
    // The value is distinctive, so only the frames that carry its entry contain these bytes.
    let (value, loses) = (0x1234_5678_9abc_def0_u64, Arc::clone(&is_lossy));
    hosts.network().intercept(move |_, to, frame| {
        let has_entry = frame.windows(8).any(|bytes| bytes == value.to_le_bytes() || bytes == value.to_be_bytes());
        to == stuck && has_entry && loses.load(Ordering::Relaxed)
    });
    hosts.put::<List>(leader, GROUP, value);
    let found = finding(&hosts, leader, FindingKind::UnderReplicated, "has taken no entry");
    assert_eq!(found.groups, [GROUP]);
    is_lossy.store(false, Ordering::Relaxed);
    wait_for("clean health", || health(&hosts, leader).healthy);
    assert_eq!(hosts.read::<List>(stuck, GROUP), [1, value]);
}
