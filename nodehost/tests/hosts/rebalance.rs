//! Rebalancing, decommissioning and repair on real hosts.

use crate::cluster::{PATIENCE, config, until};
use crate::machine::List;
use longboat::planner::*;
use longboat::*;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tempfile::TempDir;

const MACHINE: &str = "list";
/// Host 2 was decommissioned and reinstated, and host 7 is leaving.
const FIXTURE: &[u8] = include_bytes!("../../../fuzz/corpus/decommissions/version-1");

/// Hosts with a factory, which know each other by gossip or by static addresses.
#[derive(Default)]
struct Hosts {
    running: BTreeMap<u64, NodeHost>,
    dirs: BTreeMap<u64, TempDir>,
    gossip: bool,
    /// By host, from 1.
    zones: Vec<&'static str>,
    /// The host whose factory fails, or 0.
    broken: Arc<AtomicU64>,
    groups: u64,
}

impl Hosts {
    /// Opens `hosts` hosts, and creates `groups` groups on the first three. Each group holds its own ID.
    fn start(mut self, hosts: u64, groups: u64) -> Self {
        (1..=hosts).for_each(|id| self.open(id));
        let new = |id| NewGroup::new(GroupId(id), MACHINE, [1, 2, 3].map(HostId));
        let created: Vec<_> = (1..=groups).map(|id| self[1].create_group(new(id), PATIENCE)).collect();
        created.into_iter().for_each(|pending| drop(pending.wait().unwrap()));
        self.groups = groups;
        (1..=groups).for_each(|id| self.write(id));
        self
    }

    fn write(&self, id: u64) {
        let group = self[1].group::<List>(GroupId(id)).unwrap();
        until("a write", || group.propose(id, PATIENCE).unwrap().wait().ok());
    }

    fn open(&mut self, id: u64) {
        let mut options = HostOptions::default();
        (options.discovery.gossip, options.discovery.insecure) = (self.gossip, self.gossip);
        options.discovery.gossip_interval_ms = 50;
        options.discovery.zone = self.zones.get(id as usize - 1).map(|zone| (*zone).to_owned());
        if self.gossip {
            options.discovery.seeds = self.running.values().map(|host| host.local_address().into()).collect();
        }
        let broken = Arc::clone(&self.broken);
        let factory = Factory::new(MACHINE, move |_, _| match broken.load(Ordering::SeqCst) == id {
            true => Err(MachineError::user("out of order")),
            false => Ok(List::default()),
        });
        let dir = self.dirs.entry(id).or_insert_with(|| TempDir::new().unwrap());
        let host = NodeHost::builder(config(dir, id)).options(options).factory(factory).open().unwrap();
        for (other_id, other) in self.running.iter().filter(|_| !self.gossip) {
            other.set_peer_address(HostId(id), host.local_address());
            host.set_peer_address(HostId(*other_id), other.local_address());
        }
        self.running.insert(id, host);
        let knows = |host: &NodeHost, id: u64| host.hosts().iter().any(|k| k.host == HostId(id) && k.connected);
        let is_meshed = || self.running.values().all(|host| self.running.keys().all(|id| knows(host, *id)));
        until("connections", || is_meshed().then_some(()));
    }

    fn crash(&mut self, id: u64) {
        self.running.remove(&id).unwrap().abort().unwrap();
    }

    fn wipe(&mut self, id: u64) {
        self.crash(id);
        self.dirs.remove(&id);
        self.open(id);
    }

    /// Waits until the running hosts store these numbers of replicas, and checks that each has its group's data.
    #[track_caller]
    fn assert_replicas(&self, mut expected: Vec<usize>) {
        expected.sort_unstable();
        until(&format!("replica counts {expected:?}"), || {
            let mut counts: Vec<_> = self.running.values().map(|host| host.replicas().len()).collect();
            counts.sort_unstable();
            (counts == expected).then_some(())
        });
        for host in self.running.values() {
            for replica in host.replicas().iter().filter(|replica| replica.group.0 <= self.groups) {
                let group = host.group::<List>(replica.group).unwrap();
                let values = until("a read", || group.read((), PATIENCE).unwrap().wait().ok());
                assert_eq!(values.first(), Some(&replica.group.0));
            }
        }
    }

    /// The change ID of each group, and the hosts that are leaving.
    fn state(&self) -> (Vec<Index>, Vec<u64>) {
        let layout = self[1].cluster_layout().unwrap();
        let leaving = layout.hosts.iter().filter(|(_, host)| host.leaving).map(|(id, _)| id.0).collect();
        (layout.groups.values().map(|group| group.change_id).collect(), leaving)
    }
}

impl std::ops::Index<u64> for Hosts {
    type Output = NodeHost;

    fn index(&self, id: u64) -> &NodeHost {
        &self.running[&id]
    }
}

fn options(change: impl FnOnce(&mut RebalanceOptions)) -> RebalanceOptions {
    let mut options = RebalanceOptions::default();
    options.stall_timeout = PATIENCE;
    change(&mut options);
    options
}

fn defaults() -> RebalanceOptions {
    options(|_| {})
}

fn go_on(_: &RebalanceProgress) -> ControlFlow<()> {
    ControlFlow::Continue(())
}

fn cancel_if(is_so: bool) -> ControlFlow<()> {
    if is_so { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
}

fn after(report: &RebalanceReport) -> Vec<usize> {
    report.hosts.iter().map(|host| host.after).collect()
}

#[track_caller]
fn obstacle(result: Result<RebalanceReport, RebalanceError>) -> SkipReason {
    match result {
        Err(RebalanceError::Plan(PlanError::Group { reason, .. })) => reason,
        other => panic!("{other:?}"),
    }
}

#[test]
fn three_hosts_grow_to_five_and_one_is_decommissioned() {
    let hosts = Hosts { gossip: true, ..Hosts::default() }.start(5, 64);
    let before = hosts.state();
    let planned = hosts[4].rebalance(&options(|o| o.dry_run = true), go_on).unwrap();
    assert_eq!((planned.steps.len(), planned.dry_run), (76, true));
    assert_eq!(hosts.state(), before);

    let (start, mut most_running) = (std::time::Instant::now(), 0);
    let report = hosts[4].rebalance(&defaults(), |progress| {
        most_running = most_running.max(progress.running);
        ControlFlow::Continue(())
    });
    let report = report.unwrap();
    println!("{} moves in {:?}, at most {most_running} at once", report.steps.len(), start.elapsed());
    assert!(report.complete && (2..=32).contains(&most_running), "{most_running} at once: {report:?}");
    hosts.assert_replicas(vec![38, 38, 38, 39, 39]);

    let balanced = hosts.state();
    assert_eq!(hosts[1].rebalance(&defaults(), go_on).unwrap().steps, []);
    assert_eq!(hosts.state(), balanced);

    let start = std::time::Instant::now();
    let report = hosts[1].decommission(HostId(2), &defaults(), go_on).unwrap();
    println!("{} moves in {:?}", report.steps.len(), start.elapsed());
    assert_eq!((after(&report), report.retired), (vec![48, 0, 48, 48, 48], true));
    hosts.assert_replicas(vec![48, 0, 48, 48, 48]);
    assert!(hosts[5].hosts().iter().any(|known| known.host == HostId(2) && known.retired));
    assert_eq!(hosts[3].decommission(HostId(2), &defaults(), go_on).unwrap().steps, []);
    assert_eq!(hosts[3].cancel_decommission(HostId(2)), Err(RebalanceError::Retired(HostId(2))));
}

#[test]
fn a_host_that_is_down_is_decommissioned_once_all_others_answer() {
    let mut hosts = Hosts::default().start(5, 4);
    hosts.crash(3);
    hosts.crash(5);
    let error = hosts[1].decommission(HostId(3), &defaults(), go_on).unwrap_err();
    assert!(matches!(&error, RebalanceError::HostsDown { down, .. } if *down == [HostId(5)]), "{error}");
    hosts.assert_replicas(vec![4, 4, 4]);
    assert!(hosts[2].hosts().iter().any(|known| known.host == HostId(3)));

    // Host 5 has missed the decommission.
    hosts.open(5);
    assert!(hosts[1].decommission(HostId(3), &defaults(), go_on).unwrap().retired);
    hosts.assert_replicas(vec![3, 3, 3, 3]);
    assert!(hosts.running.values().all(|host| host.hosts().iter().all(|known| known.host != HostId(3))));
    assert!(hosts.dirs[&5].path().join("decommissions").exists());
}

#[test]
fn groups_without_a_quorum_are_named_although_they_need_no_step() {
    let mut hosts = Hosts::default().start(4, 2);
    hosts.crash(2);
    hosts.crash(3);
    let dry_run = options(|o| o.dry_run = true);
    for report in [
        hosts[1].rebalance(&dry_run, go_on),
        hosts[1].rebalance(&defaults(), go_on),
        hosts[1].repair(HostId(1), &defaults(), go_on),
        hosts[1].decommission(HostId(4), &dry_run, go_on),
    ] {
        let report = report.unwrap();
        let skipped: Vec<_> = report.skipped.iter().map(|skipped| (skipped.group.0, skipped.reason)).collect();
        assert_eq!((report.complete, skipped), (false, vec![(1, SkipReason::NoQuorum), (2, SkipReason::NoQuorum)]));
    }
    let error = hosts[1].decommission(HostId(3), &dry_run, go_on).unwrap_err().to_string();
    assert!(error.contains("group 1, 2: no quorum"), "{error}");
}

#[test]
fn a_host_that_may_have_the_only_replica_of_a_group_is_retired_only_on_request() {
    let mut hosts = Hosts::default().start(3, 0);
    for id in [1, 3] {
        hosts[1].create_group(NewGroup::new(GroupId(id), MACHINE, [HostId(id)]), PATIENCE).wait().unwrap();
    }
    hosts.crash(3);
    let dry_run = options(|o| o.dry_run = true);
    for report in [
        hosts[1].rebalance(&dry_run, go_on),
        hosts[1].repair(HostId(2), &dry_run, go_on),
        hosts[1].decommission(HostId(3), &dry_run, go_on),
    ] {
        let report = report.unwrap();
        assert!(!report.complete, "{report:?}");
        assert_eq!(report.unsurveyed, [HostId(3)]);
    }
    let error = hosts[1].decommission(HostId(3), &defaults(), go_on).unwrap_err();
    assert!(matches!(&error, RebalanceError::MayLoseGroups { down, .. } if *down == [HostId(3)]), "{error}");
    assert!(hosts[2].hosts().iter().any(|known| known.host == HostId(3)));
    assert!(hosts[1].decommission(HostId(3), &options(|o| o.accept_data_loss = true), go_on).unwrap().retired);
    assert!(hosts[1].rebalance(&dry_run, go_on).unwrap().complete);
}

#[test]
fn refused_requests_change_nothing() {
    let mut hosts = Hosts { zones: vec!["a", "b", "c", "a"], ..Hosts::default() }.start(3, 2);
    let before = hosts.state();
    let decommission = |hosts: &Hosts, id| hosts[1].decommission(HostId(id), &defaults(), go_on);
    assert_eq!(obstacle(decommission(&hosts, 3)), SkipReason::TooFewHosts);
    assert_eq!(decommission(&hosts, 1), Err(RebalanceError::LocalHost(HostId(1))));
    assert_eq!(decommission(&hosts, 9), Err(PlanError::UnknownHost(HostId(9)).into()));
    assert_eq!(hosts[1].cancel_decommission(HostId(9)), Err(PlanError::UnknownHost(HostId(9)).into()));
    let refusal = |change: fn(&mut RebalanceOptions)| match hosts[1].rebalance(&options(change), go_on) {
        Err(RebalanceError::Plan(error)) => error,
        other => panic!("{other:?}"),
    };
    assert!(matches!(refusal(|o| o.plan.replicas = Some(4)), PlanError::TooFewHosts { .. }));
    assert!(matches!(refusal(|o| o.plan.min_zones = Some(4)), PlanError::TooFewZones { .. }));
    assert!(matches!(refusal(|o| o.moves_per_second = 0), PlanError::InvalidOption { .. }));

    hosts.open(4);
    assert_eq!(obstacle(decommission(&hosts, 3)), SkipReason::TooFewZones);
    let by_hand = GroupConfig { group: GroupId(9), replica: ReplicaId(1), ..GroupConfig::default() };
    hosts[4].start_replica(ReplicaStart::bootstrap([(ReplicaId(1), HostId(4))]), by_hand, List::default).unwrap();
    assert_eq!(obstacle(decommission(&hosts, 4)), SkipReason::Unmanaged);
    hosts.crash(2);
    hosts.crash(3);
    assert_eq!(obstacle(decommission(&hosts, 3)), SkipReason::NoQuorum);
    assert_eq!(hosts[1].repair(HostId(3), &defaults(), go_on), Err(PlanError::HostDown(HostId(3)).into()));
    let (change_ids, leaving) = hosts.state();
    assert_eq!((change_ids[..2].to_vec(), leaving), before);
}

#[test]
fn a_host_that_lost_its_disk_or_one_replica_is_repaired() {
    let mut hosts = Hosts::default().start(3, 6);
    hosts.wipe(3);
    let report = hosts[3].repair(HostId(3), &defaults(), go_on).unwrap();
    assert!(report.complete && report.steps.iter().all(|step| step.reason == Reason::Repair), "{report:?}");
    assert_eq!(report.steps.len(), 6);
    hosts.assert_replicas(vec![6, 6, 6]);
    assert_eq!(hosts[1].repair(HostId(3), &defaults(), go_on).unwrap().steps, []);

    hosts[2].stop_replica(GroupId(1)).unwrap();
    hosts[2].remove_data(GroupId(1)).unwrap().wait().unwrap();
    assert_eq!(hosts[1].repair(HostId(2), &defaults(), go_on).unwrap().steps.len(), 1);
    // Every quorum now needs the new replicas.
    hosts.crash(1);
    hosts.assert_replicas(vec![6, 6]);
}

#[test]
fn two_executors_at_once_end_even() {
    let hosts = Hosts::default().start(5, 15);
    std::thread::scope(|scope| {
        for host in [&hosts[1], &hosts[5]] {
            scope.spawn(move || assert!(host.rebalance(&defaults(), go_on).unwrap().complete));
        }
    });
    hosts.assert_replicas(vec![9; 5]);
    assert!(hosts[2].cluster_layout().unwrap().groups.values().all(|group| group.members.len() == 3));
}

#[test]
fn another_host_resumes_after_the_executor_crashes_and_a_target_is_wiped() {
    let mut hosts = Hosts::default().start(5, 10);
    let crashing = hosts[1].clone();
    let result = crashing.rebalance(&options(|o| o.concurrent_moves_per_host = 2), |progress| {
        if progress.done > 0 && hosts.running.contains_key(&1) {
            hosts.crash(1);
        }
        ControlFlow::Continue(())
    });
    assert_eq!(result, Err(RebalanceError::Closed));
    hosts.open(1);
    hosts.wipe(4);
    until("a complete rebalance", || hosts[2].rebalance(&defaults(), go_on).unwrap().complete.then_some(()));
    hosts.assert_replicas(vec![6; 5]);
}

#[test]
fn the_limits_bound_the_moves() {
    let hosts = Hosts::default().start(4, 4);
    let (start, limited) = (std::time::Instant::now(), options(|o| (o.concurrent_moves, o.moves_per_second) = (1, 2)));
    let report = hosts[1].rebalance(&limited, |progress| cancel_if(progress.running > 1)).unwrap();
    assert_eq!((report.steps.len(), after(&report)), (3, vec![3; 4]));
    // A lower bound, which a slow machine cannot break.
    assert!(start.elapsed().as_millis() >= 900);
}

#[test]
fn a_leaving_host_refuses_replicas_across_a_restart_until_that_is_undone() {
    let mut hosts = Hosts::default().start(4, 2);
    let result = hosts[1].decommission(HostId(4), &defaults(), |_| ControlFlow::Break(()));
    assert_eq!(result, Err(RebalanceError::Cancelled));
    hosts.crash(4);
    hosts.open(4);
    let moved = hosts[1].move_replica(GroupId(1), ReplicaId(3), HostId(4), None, PATIENCE).wait();
    assert_eq!(moved, Err(PlacementError::Decommissioning(HostId(4))));
    let report = hosts[2].rebalance(&defaults(), go_on).unwrap();
    assert_eq!((after(&report), report.hosts[3].state), (vec![2, 2, 2, 0], HostState::Leaving));

    let result = hosts[1].decommission(HostId(4), &defaults(), |_| {
        hosts[2].cancel_decommission(HostId(4)).unwrap();
        ControlFlow::Continue(())
    });
    assert_eq!(result, Err(RebalanceError::Undone(HostId(4))));
    hosts[2].rebalance(&defaults(), go_on).unwrap();
    hosts.assert_replicas(vec![2, 2, 1, 1]);
}

#[test]
fn a_failing_step_is_reported_and_retried() {
    let hosts = Hosts::default().start(4, 2);
    hosts.broken.store(4, Ordering::SeqCst);
    let result = hosts[1].rebalance(&options(|o| o.stall_timeout = std::time::Duration::from_millis(300)), go_on);
    assert!(matches!(result, Err(RebalanceError::Stalled { .. })), "{result:?}");
    let result = hosts[1].rebalance(&defaults(), |progress| {
        if progress.problem.as_ref().is_some_and(|problem| problem.contains("out of order")) {
            hosts.broken.store(0, Ordering::SeqCst);
        }
        ControlFlow::Continue(())
    });
    assert_eq!(result.unwrap().hosts[3].after, 1);
    hosts.assert_replicas(vec![2, 2, 1, 1]);
}

#[test]
fn groups_are_spread_over_zones_resized_and_placed() {
    let hosts = Hosts { zones: vec!["a", "a", "b", "c", "c"], ..Hosts::default() }.start(5, 4);
    assert_eq!(after(&hosts[1].rebalance(&defaults(), go_on).unwrap()), [2, 2, 4, 2, 2]);
    let chosen = hosts[1].cluster_layout().unwrap().place_group(GroupId(9), MACHINE, 3, &PlanOptions::default());
    assert_eq!(chosen.unwrap(), [1, 4, 3].map(HostId));
    hosts[1].rebalance(&options(|o| o.plan.replicas = Some(5)), go_on).unwrap();
    hosts.assert_replicas(vec![4; 5]);
    hosts[1].rebalance(&options(|o| o.plan.replicas = Some(3)), go_on).unwrap();
    hosts.assert_replicas(vec![2, 2, 4, 2, 2]);
}

#[test]
fn witnesses_and_non_voting_members_leave_in_their_roles() {
    let hosts = Hosts::default().start(4, 0);
    let new = |id| NewGroup::new(GroupId(id), MACHINE, [1, 2].map(HostId));
    hosts[1].create_group(new(1).and_witness(HostId(3)), PATIENCE).wait().unwrap();
    hosts[1].create_group(new(2).and_non_voting(HostId(3)), PATIENCE).wait().unwrap();
    hosts[1].decommission(HostId(3), &defaults(), go_on).unwrap();
    let layout = hosts[1].cluster_layout().unwrap();
    let others = layout.groups.values().flat_map(|group| &group.members[2..]).map(|member| (member.host, member.kind));
    assert_eq!(others.collect::<Vec<_>>(), [(HostId(4), ReplicaKind::Witness), (HostId(4), ReplicaKind::NonVoting)]);
}

#[test]
fn the_stored_decommissions_are_read_and_a_corrupt_file_is_refused() {
    let mut hosts = Hosts::default().start(1, 0);
    hosts.crash(1);
    let path = hosts.dirs[&1].path().join("decommissions");
    std::fs::write(&path, &FIXTURE[..FIXTURE.len() - 16]).unwrap();
    let error = NodeHost::open(config(&hosts.dirs[&1], 1)).map(drop).unwrap_err();
    assert!(error.to_string().contains("decommissions is corrupt"), "{error}");
    std::fs::write(&path, FIXTURE).unwrap();
    hosts.open(1);
    assert_eq!(hosts.state().1, [7]);
}
