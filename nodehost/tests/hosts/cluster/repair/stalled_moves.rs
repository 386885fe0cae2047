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
    // The controller may have begun that move. This lets the decommission reach it, but either order must end alike.
    std::thread::sleep(Duration::from_secs(1));
    wait_for("the undo", || hosts[2].cluster().cancel_decommission(HostId(3)).wait().is_ok());
    disk.set_free_bytes(u64::MAX / 4);
    running.wait().unwrap_err();
    assert!(health(&hosts[1]).hosts.iter().all(|host| host.condition != view::HostCondition::Retired));
}
