//! Moves whose new member gets no state, because of its own host or of the leader.

use super::*;

const GROUP: GroupId = GROUPS[0];

/// Four hosts with a catalog, and one group on the first three. A blocked snapshot call soon counts as stalled.
fn start_impatient() -> Hosts {
    let hosts = Hosts::start(4, |s| {
        s.factory::<Viewed<List>>("list");
        s.config.snapshot_stall_ms = 1000;
    });
    hosts.finalized();
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    hosts.put::<Viewed<List>>(1, GROUP, 1);
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    hosts
}

fn lead_on(hosts: &Hosts, id: u64) {
    wait_for("the transfer", || {
        let replica = hosts[hosts.leader(GROUP)].replica(GROUP).unwrap();
        drop(replica.transfer_leader(ReplicaId(id), Duration::from_secs(2)).map(|pending| pending.wait()));
        hosts.leader(GROUP) == id
    });
}

fn grow_to_four(hosts: &Hosts) {
    hosts[1].cluster().set_policy(PolicyChange::default().replicas(Some(4)), TIMEOUT).wait().unwrap();
}

#[test]
fn the_controller_moves_a_leader_whose_save_hangs() {
    let hosts = start_impatient();
    lead_on(&hosts, 3);
    hosts.probe(3).hold(Call::Save);
    grow_to_four(&hosts);
    await_on(&hosts, &[GROUP], &[1, 2, 3, 4]);
    hosts.probe(3).release();
}

#[test]
fn a_rebalance_moves_a_leader_whose_save_fails() {
    let (hosts, mut options) = (Hosts::start(4, plain), RebalanceOptions::default());
    hosts.finalized();
    hosts.create(GROUP, "list", &[1, 2, 3]).unwrap();
    hosts.put::<List>(1, GROUP, 1);
    lead_on(&hosts, 2);
    hosts.probe(2).fail(Call::Save);
    (options.plan.replicas, options.stall_timeout) = (Some(4), TIMEOUT);
    hosts[1].cluster().rebalance(&options, |_| ControlFlow::Continue(())).wait().unwrap();
    await_on(&hosts, &[GROUP], &[1, 2, 3, 4]);
}

#[test]
fn a_stalled_new_voter_does_not_block_the_refill_of_a_wiped_host() {
    let mut hosts = start_impatient();
    hosts.probe(4).hold(Call::Recover);
    grow_to_four(&hosts);
    hosts.probe(4).wait_until_held();
    hosts.wipe(3);
    hosts.open(3);
    repair_after(&hosts, Some(1));
    wait_for("the refill", || hosts[3].has_replica(GROUP));
    hosts.probe(4).release();
}

#[test]
fn the_targets_of_moves_do_not_hide_an_outage() {
    let mut hosts = start(5, plain);
    await_on(&hosts, &[catalog(&hosts)], &[1, 2, 3, 4, 5]);
    (4..=5).for_each(|id| hosts.probe(id).hold(Call::Recover));
    repair_after(&hosts, Some(1));
    hosts.abort(3);
    (4..=5).for_each(|id| hosts.probe(id).wait_until_held());
    hosts.abort(2);
    waits(&hosts, "half of the hosts or more are down (2, 3)");
    (4..=5).for_each(|id| hosts.probe(id).release());
    hosts.open(2);
    wait_for("the moves", || GROUPS.iter().all(|group| voters(&hosts, *group).is_some_and(|on| !on.contains(&3))));
}

#[test]
fn a_non_voting_member_without_any_state_is_a_finding() {
    let hosts = start_with_small_spare();
    wait_for("the new member", || {
        let timeout = Duration::from_secs(1);
        hosts[1].cluster().add_replica(GROUP, HostId(4), ReplicaKind::NonVoting, None, timeout).wait().unwrap_err();
        hosts[4].has_replica(GROUP)
    });
    let is_it = |found: &Finding| found.kind.name() == "unfinished" && found.groups == [GROUP];
    let found = until("the finding", || health(&hosts[1]).findings.into_iter().find(is_it));
    assert_eq!(found.hosts, [HostId(4)]);
}

#[test]
fn a_decommission_that_is_undone_while_the_catalog_moves_retires_no_host() {
    let (disk, mut options) = (SlowDisk::default(), RebalanceOptions::default());
    let mut hosts = Hosts::start(3, on_disk(4, &disk));
    hosts.finalized();
    hosts.create(GROUP, "list", &[1, 2]).unwrap();
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    disk.set_free_bytes(hosts.config(1).disk_reserve_bytes);
    hosts.open(4);
    hosts.connected();
    hosts.finalized();
    (options.plan.balance, options.stall_timeout) = (false, TIMEOUT);
    let running = hosts[1].cluster().decommission(HostId(3), &options, |_| ControlFlow::Continue(()));
    wait_for("the catalog's move", || hosts[4].has_replica(catalog(&hosts)));
    // The controller may have begun that move. The sleep lets the decommission reach the move, but both orders must
    // give the same result.
    std::thread::sleep(Duration::from_secs(1));
    wait_for("the undo", || hosts[2].cluster().cancel_decommission(HostId(3)).wait().is_ok());
    disk.set_free_bytes(u64::MAX / 4);
    running.wait().unwrap_err();
    assert!(health(&hosts[1]).hosts.iter().all(|host| host.condition != view::HostCondition::Retired));
}

#[test]
fn a_stalled_growth_of_the_catalog_does_not_block_its_repair() {
    let disk = SlowDisk::default();
    let mut hosts = start(4, on_disk(5, &disk));
    disk.set_free_bytes(hosts.config(1).disk_reserve_bytes);
    hosts.open(5);
    wait_for("the new member", || hosts[5].has_replica(catalog(&hosts)));
    repair_after(&hosts, Some(1));
    hosts.abort(3);
    await_on(&hosts, &[catalog(&hosts)], &[1, 2, 4]);
}

#[test]
fn a_stalled_move_of_a_non_voting_member_goes_to_another_spare() {
    let mut hosts = start_with_small_spare();
    hosts[1].cluster().add_replica(GROUPS[0], HostId(5), ReplicaKind::NonVoting, None, TIMEOUT).wait().unwrap();
    repair_after(&hosts, Some(1));
    hosts.abort(5);
    wait_for("the new member", || hosts[4].has_replica(GROUPS[0]));
    hosts.open(6);
    wait_for("its replacement", || hosts.holders(GROUPS[0]) == [1, 2, 3, 6]);
}

#[test]
fn a_failed_replica_is_rebuilt_in_place_if_the_only_spare_makes_no_progress() {
    let disk = SlowDisk::default();
    let hosts = start(4, on_disk(4, &disk));
    disk.set_free_bytes(hosts.config(4).disk_reserve_bytes);
    fail_replica(&hosts, 3);
    hosts.probe(3).clear();
    repair_after(&hosts, Some(1));
    wait_for("the move", || hosts[4].has_replica(GROUPS[0]));
    await_no(&hosts[1], "under_replicated");
    await_on(&hosts, &GROUPS, &[1, 2, 3]);
}

#[test]
fn full_spares_in_the_lost_zone_do_not_keep_a_repair_from_another_zone() {
    let disk = SlowDisk::default();
    let (full, zones) = (Arc::new(disk.clone()), in_zones("abccca"));
    let mut hosts = start(3, move |s| {
        zones(s);
        let full = Arc::clone(&full);
        if [4, 5].contains(&s.id) {
            s.builder(|builder| builder.file_system(full));
        }
    });
    disk.set_free_bytes(hosts.config(1).disk_reserve_bytes);
    [4, 5].into_iter().for_each(|id| hosts.open(id));
    repair_after(&hosts, Some(1));
    hosts.abort(3);
    wait_for("the move", || [4, 5].iter().any(|id| hosts[*id].has_replica(GROUP)));
    hosts.open(6);
    await_on(&hosts, &[GROUP], &[1, 2, 6]);
}

#[test]
fn a_slow_repair_goes_on_if_the_failed_replica_cannot_be_rebuilt_in_place() {
    let mut hosts = start_impatient();
    hosts.probe(4).hold(Call::Recover);
    hosts.abort(3);
    hosts.open_with(3, |s| {
        s.factories.clear();
        broken_on(3, &Arc::default())(s);
    });
    repair_after(&hosts, Some(1));
    hosts.probe(4).wait_until_held();
    std::thread::sleep(Duration::from_secs(6));
    hosts.probe(4).release();
    await_on(&hosts, &[GROUP], &[1, 2, 4]);
    assert_eq!(hosts[1].cluster().locate_group(GROUP, TIMEOUT).wait().unwrap().membership.removed.len(), 1);
}

#[test]
fn a_stalled_growth_is_aborted_when_the_policy_is_set_back() {
    let hosts = start_impatient();
    hosts.probe(4).hold(Call::Recover);
    grow_to_four(&hosts);
    hosts.probe(4).wait_until_held();
    repair_after(&hosts, Some(1));
    hosts[1].cluster().set_policy(PolicyChange::default().replicas(Some(3)), TIMEOUT).wait().unwrap();
    await_on(&hosts, &[GROUP], &[1, 2, 3]);
    hosts.probe(4).release();
}

#[test]
fn the_repair_of_a_non_voting_member_leaves_nothing_for_the_next_controller_to_know() {
    let mut hosts = start(5, plain);
    hosts[1].cluster().add_replica(GROUP, HostId(4), ReplicaKind::NonVoting, None, TIMEOUT).wait().unwrap();
    hosts.probe(5).hold(Call::Recover);
    repair_after(&hosts, Some(1));
    hosts.abort(4);
    hosts.probe(5).wait_until_held();
    let members = hosts[1].cluster().locate_group(GROUP, TIMEOUT).wait().unwrap().membership;
    hosts.probe(5).release();
    assert_eq!(Vec::from_iter(members.hosts.values().map(|member| member.host.0)), [1, 2, 3, 5]);
}

#[test]
fn a_rebuild_in_place_may_take_longer_than_a_survey() {
    let hosts = start(3, plain);
    fail_replica(&hosts, 3);
    hosts.probe(3).clear();
    hosts.probe(3).hold(Call::Recover);
    repair_after(&hosts, Some(1));
    hosts.probe(3).wait_until_held();
    std::thread::sleep(Duration::from_secs(4));
    hosts.probe(3).release();
    await_clean(&hosts);
    assert_eq!(hosts[1].cluster().locate_group(GROUP, TIMEOUT).wait().unwrap().membership.removed.len(), 1);
}

#[test]
fn a_dead_non_voting_member_does_not_block_the_rebuild_of_a_voter() {
    let mut hosts = start(4, plain);
    hosts[1].cluster().add_replica(GROUP, HostId(4), ReplicaKind::NonVoting, None, TIMEOUT).wait().unwrap();
    hosts.abort(4);
    fail_replica(&hosts, 3);
    hosts.probe(3).clear();
    repair_after(&hosts, Some(1));
    wait_for("the rebuild", || hosts[3].group::<List>(GROUP).is_ok());
    assert!(hosts.read::<List>(3, GROUP).contains(&1));
}

/// On `hosts`, the state machines of the `faulty` groups report to `probe`.
fn with_faulty(
    faulty: &'static [GroupId],
    hosts: &'static [u64],
    probe: &Probe,
) -> impl Fn(&mut Setup) + Send + Sync + use<> {
    let probe = probe.clone();
    move |s| {
        let (own, other, id) = (probe.clone(), s.probe.clone(), s.id);
        let build = move |group, _| {
            Ok(List::new(if faulty.contains(&group) && hosts.contains(&id) { &own } else { &other }, None))
        };
        s.factories.push(Factory::new("list", build).config(|group| group_config(group.0, 0)));
    }
}

#[test]
fn groups_that_cannot_save_leave_their_places_to_others() {
    let (probe, mut options) = (Probe::default(), RebalanceOptions::default());
    let hosts = start(4, with_faulty(&[GROUP, GROUPS[3]], &[1, 2, 3], &probe));
    probe.fail(Call::Save);
    (options.plan.replicas, options.concurrent_moves_per_host) = (Some(4), 1);
    let _running = hosts[1].cluster().rebalance(&options, |_| ControlFlow::Continue(()));
    await_on(&hosts, &GROUPS[1..3], &[1, 2, 3, 4]);
}

#[test]
fn a_rebuild_that_keeps_failing_holds_up_no_other() {
    rebuilds_beside_one_that(Probe::fail);
}

#[test]
fn a_rebuild_that_hangs_holds_up_no_other() {
    rebuilds_beside_one_that(Probe::hold);
}

fn rebuilds_beside_one_that(fault: fn(&Probe, Call)) {
    let probe = Probe::default();
    let factory = with_faulty(&[GROUP], &[3], &probe);
    let hosts = start(3, move |s| {
        factory(s);
        s.config.snapshot_stall_ms = 1000;
    });
    probe.fail(Call::Apply);
    fault(&probe, Call::Recover);
    drop(hosts.group::<List>(1, GROUP).propose(7, TIMEOUT).map(Pending::wait));
    repair_after(&hosts, Some(1));
    probe.wait_for(Call::Recover, 1);
    fail(&hosts, GROUPS[1], &[3]);
    wait_for("the rebuild", || hosts[3].replica(GROUPS[1]).is_ok());
    assert!(hosts.read::<List>(3, GROUPS[1]).contains(&7));
    probe.release();
}

#[test]
fn a_group_that_has_grown_into_one_zone_is_spread_again() {
    let mut hosts = start(5, in_zones("abcaab"));
    for id in [4, 5] {
        hosts[1].cluster().add_replica(GROUP, HostId(id), ReplicaKind::Voter, None, TIMEOUT).wait().unwrap();
    }
    hosts.open(6);
    wait_for("the error", || finding(&hosts[1], "spread_lost").groups.contains(&GROUP));
    repair_after(&hosts, Some(1));
    wait_for("the spread", || voters(&hosts, GROUP).is_some_and(|on| on.len() == 5 && on.contains(&6)));
}

#[test]
fn the_host_of_a_non_voting_member_does_not_make_a_failed_zone_an_outage() {
    let mut hosts = start(6, in_zones("abccab"));
    hosts[1].cluster().add_replica(GROUP, HostId(4), ReplicaKind::NonVoting, None, TIMEOUT).wait().unwrap();
    repair_after(&hosts, Some(1));
    [3, 4].into_iter().for_each(|id| hosts.abort(id));
    wait_for("a repair", || voters(&hosts, GROUPS[1]).is_some_and(|on| !on.contains(&3)));
}
