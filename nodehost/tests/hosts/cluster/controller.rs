//! The controller on real hosts.

use longboat::*;
use std::ops::ControlFlow;
use std::time::Duration;
use testkit::*;

const GROUPS: [GroupId; 4] = [GroupId(1), GroupId(2), GroupId(3), GroupId(4)];

/// Each group starts on the first three hosts, and stores its own group ID as a value.
fn start(count: u64) -> Hosts {
    start_in(count, &[])
}

/// Like `start`, but assigns `zones` to the first hosts, in order.
fn start_in(count: u64, zones: &'static [&str]) -> Hosts {
    let hosts = Hosts::start(count, |s: &mut Setup| {
        s.factory::<List>("list");
        s.options.discovery.zone = zones.get(s.id as usize - 1).map(ToString::to_string);
    });
    hosts.finalized();
    for group in GROUPS {
        hosts.create(group, "list", &[1, 2, 3]).unwrap();
        hosts.put::<List>(1, group, group.0);
    }
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    hosts
}

fn set(hosts: &Hosts, change: PolicyChange) {
    hosts[1].cluster().set_policy(change, TIMEOUT).wait().unwrap();
}

fn repair_after(seconds: u64) -> PolicyChange {
    PolicyChange::default().repair_after(Some(Duration::from_secs(seconds)))
}

fn status(hosts: &Hosts) -> ControllerStatus {
    hosts[1].cluster().controller_status(TIMEOUT).wait().unwrap()
}

fn waits(hosts: &Hosts, text: &str) {
    wait_for(text, || status(hosts).waiting.iter().any(|wait| wait.to_string().contains(text)));
}

/// The hosts of a group's voters, if it has no other members.
fn voters(hosts: &Hosts, group: GroupId) -> Option<Vec<u64>> {
    let location =
        hosts[1].cluster().locate_group(group, TIMEOUT).wait().ok().filter(|location| location.fenced.is_empty())?;
    let mut voters: Vec<_> = location.membership.hosts.values().map(|member| member.host.0).collect();
    voters.sort_unstable();
    (voters.len() == location.membership.voters.len()).then_some(voters)
}

fn await_groups_on(hosts: &Hosts, expected: &[u64]) {
    for group in GROUPS {
        wait_for("the voters are in place", || voters(hosts, group).is_some_and(|voters| voters == expected));
        expected.iter().for_each(|id| assert!(hosts.read::<List>(*id, group).contains(&group.0)));
    }
}

fn await_catalog(hosts: &Hosts, is_right: impl Fn(&[u64]) -> bool) {
    let catalog = hosts[1].cluster().record().unwrap().group;
    wait_for("the catalog's voters are in place", || voters(hosts, catalog).is_some_and(|voters| is_right(&voters)));
}

#[test]
fn a_dead_host_is_replaced_after_the_delay_and_cleaned_when_it_returns() {
    let mut hosts = start(4);
    hosts.abort(3);
    waits(&hosts, "host 3 is down; its replicas are rebuilt in");
    set(&hosts, PolicyChange::default().repair_after(None));
    waits(&hosts, "repair is off");
    assert_eq!(voters(&hosts, GROUPS[0]), Some(vec![1, 2, 3]));

    set(&hosts, repair_after(1));
    await_groups_on(&hosts, &[1, 2, 4]);
    await_catalog(&hosts, |voters| voters == [1, 2, 4]);
    wait_for("the controller is idle", || status(&hosts).is_idle());
    assert!(hosts[1].hosts().iter().any(|known| known.host == HostId(3) && !known.retired));

    hosts.open(3);
    wait_for("host 3 has deleted its replicas", || hosts[3].replicas().is_empty());
}

#[test]
fn a_repair_without_a_spare_host_waits_for_one() {
    let mut hosts = start(3);
    set(&hosts, repair_after(1));
    hosts.abort(3);
    waits(&hosts, "cannot repair group 1, 2, 3, 4: too few hosts");
    hosts.open(4);
    await_groups_on(&hosts, &[1, 2, 4]);
}

#[test]
fn a_wiped_host_is_refilled_without_a_delay() {
    let mut hosts = start(3);
    hosts.wipe(3);
    hosts.open(3);
    wait_for("host 3 has replicas", || hosts[3].replicas().len() == GROUPS.len());
    await_groups_on(&hosts, &[1, 2, 3]);
    await_catalog(&hosts, |voters| voters == [1, 2, 3]);
}

#[test]
fn new_hosts_join_the_catalog_and_are_filled_only_with_balancing() {
    let mut hosts = start(3);
    hosts.open(4);
    hosts.open(5);
    await_catalog(&hosts, |voters| voters.len() == 5);
    wait_for("the controller is idle", || status(&hosts).is_idle());
    assert_eq!(hosts[4].replicas().len() + hosts[5].replicas().len(), 0);

    set(&hosts, PolicyChange::default().balance(true));
    wait_for("the hosts are even", || (1..=5).all(|id| (2..=3).contains(&hosts[id].replicas().len())));
}

#[test]
fn groups_get_as_many_of_the_policys_replicas_as_there_are_hosts() {
    let hosts = start(4);
    set(&hosts, PolicyChange::default().replicas(Some(5)));
    await_groups_on(&hosts, &[1, 2, 3, 4]);
    waits(&hosts, "too few hosts");
    set(&hosts, PolicyChange::default().replicas(Some(3)));
    wait_for("three voters", || GROUPS.iter().all(|group| voters(&hosts, *group).is_some_and(|on| on.len() == 3)));
}

#[test]
fn nothing_is_repaired_while_half_of_the_hosts_with_replicas_are_down() {
    let mut hosts = start(3);
    (4..=7).for_each(|id| hosts.open(id));
    await_catalog(&hosts, |voters| voters.len() == 5);
    hosts.create(GroupId(9), "list", &[1, 2, 6]).unwrap();
    hosts.abort(6);
    waits(&hosts, "host 6 is down");
    hosts.abort(3);
    waits(&hosts, "half of the hosts or more are down (3, 6)");
    set(&hosts, repair_after(1));
    std::thread::sleep(Duration::from_secs(3));
    assert_eq!(voters(&hosts, GROUPS[0]), Some(vec![1, 2, 3]));

    hosts.open(6);
    wait_for("host 3 is replaced", || voters(&hosts, GROUPS[0]).is_some_and(|voters| !voters.contains(&3)));
}

#[test]
fn a_dead_host_is_replaced_in_the_zone_that_its_groups_lack() {
    let mut hosts = start_in(5, &["a", "b", "c", "a", "c"]);
    set(&hosts, repair_after(1));
    hosts.abort(3);
    await_groups_on(&hosts, &[1, 2, 5]);
}

#[test]
fn a_dead_host_with_the_only_replica_of_a_group_is_reported() {
    let mut hosts = start(4);
    hosts.create(GroupId(9), "list", &[4]).unwrap();
    hosts.abort(4);
    waits(&hosts, "cannot repair group 9");
}

#[test]
fn a_rebalance_that_the_controller_would_undo_is_refused() {
    let (hosts, mut options) = (start(3), RebalanceOptions::default());
    set(&hosts, PolicyChange::default().replicas(Some(3)));
    options.plan.replicas = Some(1);
    let refused = hosts[2].cluster().rebalance(&options, |_| ControlFlow::Continue(())).wait();
    assert!(matches!(refused, Err(RebalanceError::AgainstPolicy { asked: 1, policy: 3, .. })), "{refused:?}");
    assert_eq!(voters(&hosts, GROUPS[0]), Some(vec![1, 2, 3]));
}

/// Begins the decommission of a host, and cancels the call before any move.
fn interrupt_decommission(hosts: &Hosts, id: u64) {
    let outcome =
        hosts[1].cluster().decommission(HostId(id), &RebalanceOptions::default(), |_| ControlFlow::Break(())).wait();
    assert_eq!(outcome, Err(RebalanceError::Cancelled));
}

fn standing(hosts: &Hosts, id: u64) -> HostStanding {
    hosts[1].cluster().catalog(TIMEOUT).wait().unwrap().summary.hosts[&HostId(id)].state
}

fn await_kept(hosts: &Hosts, id: u64) {
    let is_leaving = || hosts[1].cluster().layout().wait().unwrap().hosts[&HostId(id)].leaving;
    wait_for("the host stays", || standing(hosts, id) == HostStanding::Active && !is_leaving());
    await_catalog(hosts, |voters| voters.len() == 3);
}

#[test]
fn an_interrupted_decommission_keeps_its_spare_host_and_is_finished_after_the_delay() {
    let hosts = start(4);
    interrupt_decommission(&hosts, 3);
    waits(&hosts, "the decommission of host 3 was interrupted, and is taken over in");
    let refused =
        hosts[1].cluster().decommission(HostId(4), &RebalanceOptions::default(), |_| ControlFlow::Continue(())).wait();
    assert!(matches!(refused, Err(RebalanceError::Plan(_))), "{refused:?}");
    assert_eq!([3, 4].map(|id| standing(&hosts, id)), [HostStanding::Leaving, HostStanding::Active]);
    assert_eq!(voters(&hosts, GROUPS[0]), Some(vec![1, 2, 3]));

    set(&hosts, repair_after(1));
    wait_for("the retirement", || standing(&hosts, 3) == HostStanding::Retired);
    await_groups_on(&hosts, &[1, 2, 4]);
    await_catalog(&hosts, |voters| voters == [1, 2, 4]);
    wait_for("the controller is idle", || status(&hosts).is_idle());
}

#[test]
fn an_interrupted_decommission_that_cannot_finish_is_undone() {
    let hosts = start(4);
    let mut options = RebalanceOptions::default();
    hosts.create(GroupId(9), "list", &[1, 2, 3, 4]).unwrap();
    // Only this call may shrink group 9.
    options.plan.replicas = Some(3);
    assert_eq!(
        hosts[1].cluster().decommission(HostId(3), &options, |_| ControlFlow::Break(())).wait(),
        Err(RebalanceError::Cancelled)
    );
    set(&hosts, repair_after(1));
    await_kept(&hosts, 3);
    await_groups_on(&hosts, &[1, 2, 3]);
}

#[test]
fn an_undo_that_reached_only_the_catalog_is_finished() {
    let hosts = start(4);
    interrupt_decommission(&hosts, 3);
    let node = std::sync::Arc::clone(hosts[1].cluster().node());
    let catalog = node.catalog().unwrap();
    node.run(async move { catalog.set_host_state(HostId(3), HostStanding::Active, TIMEOUT).await }).wait().unwrap();
    set(&hosts, repair_after(1));
    await_kept(&hosts, 3);
    await_groups_on(&hosts, &[1, 2, 3]);
}

#[test]
fn a_restored_catalog_replaces_its_member_on_a_dead_host() {
    let mut hosts = start(3);
    set(&hosts, repair_after(1));
    let dir = complete_backup(&hosts[1]);
    hosts.found_from(&[1, 2, 3], &dir);
    await_catalog(&hosts, |voters| voters == [1, 2, 3]);
    hosts.abort(3);
    hosts.open(4);
    await_catalog(&hosts, |voters| voters == [1, 2, 4]);
}
