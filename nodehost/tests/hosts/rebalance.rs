//! Rebalancing, decommissioning and repair on real hosts.

use longboat::planner::*;
use longboat::*;
use std::ops::ControlFlow;
use std::sync::mpsc;
use testkit::*;

const MACHINE: &str = "list";
/// Host 2 was decommissioned and reinstated, and host 7 is leaving.
const FIXTURE: &[u8] = include_bytes!("../../../testing/fuzz/corpus/decommissions/version-1");

/// Hosts with a factory, which fails while the host's storage has a file `broken`. `zones` is by host, from 1.
fn no_hosts(zones: &'static [&'static str]) -> Hosts {
    Hosts::start(0, |host| {
        host.options.discovery.zone = zones.get(host.id as usize - 1).map(|zone| (*zone).to_owned());
        let marker = host.storage.join("broken");
        host.factories.push(Factory::new(MACHINE, move |_, _| match marker.exists() {
            true => Err(MachineError::user("out of order")),
            false => Ok(List::default()),
        }));
    })
}

fn open(hosts: &mut Hosts, id: u64) {
    hosts.open(id);
    hosts.connected();
}

/// Opens `count` hosts with static addresses, and creates groups.
fn start(zones: &'static [&'static str], count: u64, groups: u64) -> Hosts {
    let mut hosts = no_hosts(zones);
    (1..=count).for_each(|id| open(&mut hosts, id));
    create_groups(&hosts, groups);
    hosts
}

/// Creates groups on the first three hosts. Each group stores its own group ID as a value.
fn create_groups(hosts: &Hosts, groups: u64) {
    let new = |id| NewGroup::new(GroupId(id), MACHINE, [1, 2, 3].map(HostId));
    let created: Vec<_> = (1..=groups).map(|id| hosts[1].cluster().create_group(new(id), TIMEOUT)).collect();
    created.into_iter().for_each(|pending| drop(pending.wait().unwrap()));
    (1..=groups).for_each(|id| write(&hosts[1].group::<List>(GroupId(id)).unwrap(), id));
}

/// Waits until the running hosts store these numbers of replicas, and checks that each has its group's data.
#[track_caller]
fn assert_replicas(hosts: &Hosts, mut expected: Vec<usize>) {
    expected.sort_unstable();
    wait_for(&format!("replica counts {expected:?}"), || {
        let mut counts: Vec<_> = hosts.iter().map(|host| host.replicas().len()).collect();
        counts.sort_unstable();
        counts == expected
    });
    for host in hosts.iter() {
        for group in host.replicas().iter().map(|replica| replica.group) {
            assert_eq!(read(&host.group::<List>(group).unwrap()).first(), Some(&group.0));
        }
    }
}

/// The change ID of each group, and the hosts that are leaving.
fn state(hosts: &Hosts) -> (Vec<Index>, Vec<u64>) {
    let layout = hosts[1].cluster().layout().wait().unwrap();
    let leaving = layout.hosts.iter().filter(|(_, host)| host.leaving).map(|(id, _)| id.0).collect();
    (layout.groups.values().map(|group| group.change_id).collect(), leaving)
}

fn options(change: impl FnOnce(&mut RebalanceOptions)) -> RebalanceOptions {
    let mut options = RebalanceOptions::default();
    options.stall_timeout = TIMEOUT;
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
    let mut hosts = no_hosts(&[]);
    for id in 1..=5 {
        let seeds = hosts.iter().map(|host| host.local_address().into()).collect();
        hosts.open_with(id, |host| {
            let discovery = &mut host.options.discovery;
            (discovery.gossip, discovery.insecure, discovery.gossip_interval_ms) = (true, true, 50);
            (discovery.seeds, host.is_introduced) = (seeds, false);
        });
    }
    hosts.connected();
    create_groups(&hosts, 64);
    let before = state(&hosts);
    let planned = hosts[4].cluster().rebalance(&options(|o| o.dry_run = true), go_on).wait().unwrap();
    assert_eq!((planned.steps.len(), planned.dry_run), (76, true));
    assert_eq!(state(&hosts), before);

    let start = std::time::Instant::now();
    let (sender, running) = mpsc::channel();
    let record = move |progress: &RebalanceProgress| cancel_if(sender.send(progress.running).is_err());
    let report = hosts[4].cluster().rebalance(&defaults(), record).wait().unwrap();
    let most_running = running.try_iter().max().unwrap();
    println!("{} moves in {:?}, at most {most_running} at once", report.steps.len(), start.elapsed());
    assert!(report.complete && (2..=32).contains(&most_running), "{most_running} at once: {report:?}");
    assert_replicas(&hosts, vec![38, 38, 38, 39, 39]);

    let balanced = state(&hosts);
    assert_eq!(hosts[1].cluster().rebalance(&defaults(), go_on).wait().unwrap().steps, []);
    assert_eq!(state(&hosts), balanced);

    let start = std::time::Instant::now();
    let report = hosts[1].cluster().decommission(HostId(2), &defaults(), go_on).wait().unwrap();
    println!("{} moves in {:?}", report.steps.len(), start.elapsed());
    assert_eq!((after(&report), report.retired), (vec![48, 0, 48, 48, 48], true));
    assert_replicas(&hosts, vec![48, 0, 48, 48, 48]);
    assert!(hosts[5].hosts().iter().any(|known| known.host == HostId(2) && known.retired));
    assert_eq!(hosts[3].cluster().decommission(HostId(2), &defaults(), go_on).wait().unwrap().steps, []);
    assert_eq!(hosts[3].cluster().cancel_decommission(HostId(2)).wait(), Err(RebalanceError::Retired(HostId(2))));
}

#[test]
fn a_host_that_is_down_is_decommissioned_once_all_others_answer() {
    let mut hosts = start(&[], 5, 4);
    hosts.abort(3);
    hosts.abort(5);
    let error = hosts[1].cluster().decommission(HostId(3), &defaults(), go_on).wait().unwrap_err();
    assert!(matches!(&error, RebalanceError::HostsDown { down, .. } if *down == [HostId(5)]), "{error}");
    assert_replicas(&hosts, vec![4, 4, 4]);
    assert!(hosts[2].hosts().iter().any(|known| known.host == HostId(3)));

    // Host 5 has missed the decommission.
    open(&mut hosts, 5);
    assert!(hosts[1].cluster().decommission(HostId(3), &defaults(), go_on).wait().unwrap().retired);
    assert_replicas(&hosts, vec![3, 3, 3, 3]);
    assert!(hosts.iter().all(|host| host.hosts().iter().all(|known| known.host != HostId(3))));
    assert!(hosts.dir(5).join("decommissions").exists());
}

#[test]
fn groups_without_a_quorum_are_named_although_they_need_no_step() {
    let mut hosts = start(&[], 4, 2);
    hosts.abort(2);
    hosts.abort(3);
    let dry_run = options(|o| o.dry_run = true);
    for report in [
        hosts[1].cluster().rebalance(&dry_run, go_on).wait(),
        hosts[1].cluster().rebalance(&defaults(), go_on).wait(),
        hosts[1].cluster().repair(HostId(1), &defaults(), go_on).wait(),
        hosts[1].cluster().decommission(HostId(4), &dry_run, go_on).wait(),
    ] {
        let report = report.unwrap();
        let skipped: Vec<_> = report.skipped.iter().map(|skipped| (skipped.group.0, skipped.reason)).collect();
        assert_eq!((report.complete, skipped), (false, vec![(1, SkipReason::NoQuorum), (2, SkipReason::NoQuorum)]));
    }
    let error = hosts[1].cluster().decommission(HostId(3), &dry_run, go_on).wait().unwrap_err().to_string();
    assert!(error.contains("group 1, 2: no quorum"), "{error}");
}

#[test]
fn a_host_that_may_have_the_only_replica_of_a_group_is_retired_only_on_request() {
    let mut hosts = start(&[], 3, 0);
    for id in [1, 3] {
        hosts[1].cluster().create_group(NewGroup::new(GroupId(id), MACHINE, [HostId(id)]), TIMEOUT).wait().unwrap();
    }
    hosts.abort(3);
    let dry_run = options(|o| o.dry_run = true);
    for report in [
        hosts[1].cluster().rebalance(&dry_run, go_on).wait(),
        hosts[1].cluster().repair(HostId(2), &dry_run, go_on).wait(),
        hosts[1].cluster().decommission(HostId(3), &dry_run, go_on).wait(),
    ] {
        let report = report.unwrap();
        assert!(!report.complete, "{report:?}");
        assert_eq!(report.unsurveyed, [HostId(3)]);
    }
    let error = hosts[1].cluster().decommission(HostId(3), &defaults(), go_on).wait().unwrap_err();
    assert!(matches!(&error, RebalanceError::MayLoseGroups { down, .. } if *down == [HostId(3)]), "{error}");
    assert!(hosts[2].hosts().iter().any(|known| known.host == HostId(3)));
    assert!(
        hosts[1]
            .cluster()
            .decommission(HostId(3), &options(|o| o.accept_data_loss = true), go_on)
            .wait()
            .unwrap()
            .retired
    );
    assert!(hosts[1].cluster().rebalance(&dry_run, go_on).wait().unwrap().complete);
}

#[test]
fn refused_requests_change_nothing() {
    let mut hosts = start(&["a", "b", "c", "a"], 3, 2);
    let before = state(&hosts);
    let decommission = |hosts: &Hosts, id| hosts[1].cluster().decommission(HostId(id), &defaults(), go_on).wait();
    assert_eq!(obstacle(decommission(&hosts, 3)), SkipReason::TooFewHosts);
    assert_eq!(decommission(&hosts, 1), Err(RebalanceError::LocalHost(HostId(1))));
    assert_eq!(decommission(&hosts, 9), Err(PlanError::UnknownHost(HostId(9)).into()));
    assert_eq!(hosts[1].cluster().cancel_decommission(HostId(9)).wait(), Err(PlanError::UnknownHost(HostId(9)).into()));
    let refusal = |change: fn(&mut RebalanceOptions)| match hosts[1].cluster().rebalance(&options(change), go_on).wait()
    {
        Err(RebalanceError::Plan(error)) => error,
        other => panic!("{other:?}"),
    };
    assert!(matches!(refusal(|o| o.plan.replicas = Some(4)), PlanError::TooFewHosts { .. }));
    assert!(matches!(refusal(|o| o.plan.min_zones = Some(4)), PlanError::TooFewZones { .. }));
    assert!(matches!(refusal(|o| o.moves_per_second = 0), PlanError::InvalidOption { .. }));

    open(&mut hosts, 4);
    assert_eq!(obstacle(decommission(&hosts, 3)), SkipReason::TooFewZones);
    let by_hand = GroupConfig { group: GroupId(9), replica: ReplicaId(1), ..GroupConfig::default() };
    hosts[4].start_replica(ReplicaStart::bootstrap([(ReplicaId(1), HostId(4))]), by_hand, List::default).unwrap();
    assert_eq!(obstacle(decommission(&hosts, 4)), SkipReason::Unmanaged);
    hosts.abort(2);
    hosts.abort(3);
    assert_eq!(obstacle(decommission(&hosts, 3)), SkipReason::NoQuorum);
    assert_eq!(
        hosts[1].cluster().repair(HostId(3), &defaults(), go_on).wait(),
        Err(PlanError::HostDown(HostId(3)).into())
    );
    let (change_ids, leaving) = state(&hosts);
    assert_eq!((change_ids[..2].to_vec(), leaving), before);
}

#[test]
fn a_host_that_lost_its_disk_or_one_replica_is_repaired() {
    let mut hosts = start(&[], 3, 6);
    hosts.wipe(3);
    open(&mut hosts, 3);
    let report = hosts[3].cluster().repair(HostId(3), &defaults(), go_on).wait().unwrap();
    assert!(report.complete && report.steps.iter().all(|step| step.reason == Reason::Repair), "{report:?}");
    assert_eq!(report.steps.len(), 6);
    assert_replicas(&hosts, vec![6, 6, 6]);
    assert_eq!(hosts[1].cluster().repair(HostId(3), &defaults(), go_on).wait().unwrap().steps, []);

    hosts[2].stop_replica(GroupId(1)).unwrap();
    hosts[2].remove_data(GroupId(1)).unwrap().wait().unwrap();
    assert_eq!(hosts[1].cluster().repair(HostId(2), &defaults(), go_on).wait().unwrap().steps.len(), 1);
    // Every quorum now needs the new replicas.
    hosts.abort(1);
    assert_replicas(&hosts, vec![6, 6]);
}

#[test]
fn two_executors_at_once_end_even() {
    let hosts = start(&[], 5, 15);
    std::thread::scope(|scope| {
        for host in [&hosts[1], &hosts[5]] {
            scope.spawn(move || assert!(host.cluster().rebalance(&defaults(), go_on).wait().unwrap().complete));
        }
    });
    assert_replicas(&hosts, vec![9; 5]);
    assert!(hosts[2].cluster().layout().wait().unwrap().groups.values().all(|group| group.members.len() == 3));
}

#[test]
fn another_host_resumes_after_the_executor_crashes_and_a_target_is_wiped() {
    let mut hosts = start(&[], 5, 10);
    let (sender, has_progressed) = mpsc::channel();
    let (crashed, await_crash) = mpsc::channel::<()>();
    let result = hosts[1].cluster().rebalance(&options(|o| o.concurrent_moves_per_host = 2), move |progress| {
        if progress.done > 0 && sender.send(()).is_ok() {
            let _ = await_crash.recv();
        }
        ControlFlow::Continue(())
    });
    has_progressed.recv().unwrap();
    hosts.abort(1);
    drop(crashed);
    assert_eq!(result.wait(), Err(RebalanceError::Closed));
    open(&mut hosts, 1);
    hosts.wipe(4);
    open(&mut hosts, 4);
    wait_for("a complete rebalance", || hosts[2].cluster().rebalance(&defaults(), go_on).wait().unwrap().complete);
    assert_replicas(&hosts, vec![6; 5]);
}

#[test]
fn the_limits_bound_the_moves() {
    let hosts = start(&[], 4, 4);
    let (start, limited) = (std::time::Instant::now(), options(|o| (o.concurrent_moves, o.moves_per_second) = (1, 2)));
    let report = hosts[1].cluster().rebalance(&limited, |progress| cancel_if(progress.running > 1)).wait().unwrap();
    assert_eq!((report.steps.len(), after(&report)), (3, vec![3; 4]));
    // A lower bound, which a slow machine cannot break.
    assert!(start.elapsed().as_millis() >= 900);
}

#[test]
fn a_leaving_host_refuses_replicas_across_a_restart_until_that_is_undone() {
    let mut hosts = start(&[], 4, 2);
    let result = hosts[1].cluster().decommission(HostId(4), &defaults(), |_| ControlFlow::Break(())).wait();
    assert_eq!(result, Err(RebalanceError::Cancelled));
    hosts.abort(4);
    open(&mut hosts, 4);
    let moved = hosts[1].cluster().move_replica(GroupId(1), ReplicaId(3), HostId(4), None, TIMEOUT).wait();
    assert_eq!(moved, Err(PlacementError::Decommissioning(HostId(4))));
    let report = hosts[2].cluster().rebalance(&defaults(), go_on).wait().unwrap();
    assert_eq!((after(&report), report.hosts[3].state), (vec![2, 2, 2, 0], HostState::Leaving));

    let other = hosts[2].clone();
    let result = hosts[1]
        .cluster()
        .decommission(HostId(4), &defaults(), move |_| {
            other.cluster().cancel_decommission(HostId(4)).wait().unwrap();
            ControlFlow::Continue(())
        })
        .wait();
    assert_eq!(result, Err(RebalanceError::Undone(HostId(4))));
    hosts[2].cluster().rebalance(&defaults(), go_on).wait().unwrap();
    assert_replicas(&hosts, vec![2, 2, 1, 1]);
}

#[test]
fn a_failing_step_is_reported_and_retried() {
    let hosts = start(&[], 4, 2);
    let broken = hosts.storage(4).join("broken");
    std::fs::write(&broken, "").unwrap();
    let result = hosts[1]
        .cluster()
        .rebalance(&options(|o| o.stall_timeout = std::time::Duration::from_millis(300)), go_on)
        .wait();
    assert!(matches!(result, Err(RebalanceError::Stalled { .. })), "{result:?}");
    let result = hosts[1]
        .cluster()
        .rebalance(&defaults(), move |progress| {
            if progress.problem.as_ref().is_some_and(|problem| problem.contains("out of order")) {
                let _ = std::fs::remove_file(&broken);
            }
            ControlFlow::Continue(())
        })
        .wait();
    assert_eq!(result.unwrap().hosts[3].after, 1);
    assert_replicas(&hosts, vec![2, 2, 1, 1]);
}

#[test]
fn groups_are_spread_over_zones_resized_and_placed() {
    let hosts = start(&["a", "a", "b", "c", "c"], 5, 4);
    assert_eq!(after(&hosts[1].cluster().rebalance(&defaults(), go_on).wait().unwrap()), [2, 2, 4, 2, 2]);
    let chosen =
        hosts[1].cluster().layout().wait().unwrap().place_group(GroupId(9), MACHINE, 3, &PlanOptions::default());
    assert_eq!(chosen.unwrap(), [1, 4, 3].map(HostId));
    hosts[1].cluster().rebalance(&options(|o| o.plan.replicas = Some(5)), go_on).wait().unwrap();
    assert_replicas(&hosts, vec![4; 5]);
    hosts[1].cluster().rebalance(&options(|o| o.plan.replicas = Some(3)), go_on).wait().unwrap();
    assert_replicas(&hosts, vec![2, 2, 4, 2, 2]);
}

#[test]
fn witnesses_and_non_voting_members_leave_in_their_roles() {
    let hosts = start(&[], 4, 0);
    let new = |id| NewGroup::new(GroupId(id), MACHINE, [1, 2].map(HostId));
    hosts[1].cluster().create_group(new(1).and_witness(HostId(3)), TIMEOUT).wait().unwrap();
    hosts[1].cluster().create_group(new(2).and_non_voting(HostId(3)), TIMEOUT).wait().unwrap();
    hosts[1].cluster().decommission(HostId(3), &defaults(), go_on).wait().unwrap();
    let layout = hosts[1].cluster().layout().wait().unwrap();
    let others = layout.groups.values().flat_map(|group| &group.members[2..]).map(|member| (member.host, member.kind));
    assert_eq!(others.collect::<Vec<_>>(), [(HostId(4), ReplicaKind::Witness), (HostId(4), ReplicaKind::NonVoting)]);
}

#[test]
fn the_stored_decommissions_are_read_and_a_corrupt_file_is_refused() {
    let mut hosts = start(&[], 1, 0);
    hosts.abort(1);
    let path = hosts.dir(1).join("decommissions");
    std::fs::write(&path, &FIXTURE[..FIXTURE.len() - 16]).unwrap();
    let error = NodeHost::open(hosts.config(1)).map(drop).unwrap_err();
    assert!(error.to_string().contains("decommissions is corrupt"), "{error}");
    std::fs::write(&path, FIXTURE).unwrap();
    open(&mut hosts, 1);
    assert_eq!(state(&hosts).1, [7]);
}
