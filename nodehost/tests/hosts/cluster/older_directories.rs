//! A cluster of an older release that has replicas, but no catalog.

use super::by_hand::start;
use crate::recoveries::run_recovery;
use longboat::*;
use testkit::*;

const GROUP: GroupId = GroupId(1);

fn defaults(setup: &mut Setup) {
    setup.production();
    setup.factory::<Counters>("counters");
}

/// Three hosts with default settings, whose group has the sum 5. They bootstrapped the group as release 0.1.4 does.
fn upgraded() -> Hosts {
    let mut hosts = Hosts::start(0, defaults);
    for _ in 1..=3 {
        let id = hosts.add_closed();
        older_store(&hosts.config(id));
        hosts.open_with(id, Setup::older_release);
        start(&hosts, id, 1..=3).unwrap();
    }
    hosts.put::<Sum>(1, GROUP, 5);
    (1..=3).for_each(|id| assert_eq!(hosts.read::<Sum>(id, GROUP), 5));
    hosts.close_all();
    for id in 1..=3 {
        hosts.open(id);
        start(&hosts, id, 1..=3).unwrap();
    }
    hosts.connected();
    hosts
}

fn start_other(host: &NodeHost) -> Result<Group<Sum>, StartError> {
    let id = host.info().host.0;
    host.start_replica(bootstrap([id]), group_config(2, id), Sum::default)
}

#[test]
fn it_serves_and_takes_a_new_member_but_begins_no_group_until_it_is_finalized() {
    let mut hosts = upgraded();
    assert_eq!(hosts.put::<Sum>(2, GROUP, 1), 6);
    hosts.iter().for_each(|host| host.wait_caught_up(TIMEOUT).unwrap());
    let new = hosts.add_host();
    hosts.connected();
    for id in [1, new] {
        assert!(matches!(start_other(&hosts[id]), Err(StartError::NotFinalized)));
    }
    let member = hosts[1].replica(GROUP).unwrap();
    let split = member.split(GroupId(3), "counters", &[50], TIMEOUT).unwrap().wait();
    assert_eq!(split.err(), Some(RequestError::NotFinalized { waiting_for: None }));
    assert_has(&hosts.create(GroupId(3), "counters", &[1]).unwrap_err().to_string(), "no catalog");

    let joined = hosts[new].start_replica(ReplicaStart::Join, group_config(GROUP.0, new), Sum::default).unwrap();
    until("the new member", || member.add_voter(ReplicaId(new), HostId(new), TIMEOUT).ok()?.wait().ok());
    assert_eq!(read(&joined), 6);
    assert!(hosts.iter().all(|host| host.cluster().record().is_none()));

    hosts[1].finalize_upgrade().unwrap();
    assert_eq!(hosts[2].cluster().group_record(GROUP, TIMEOUT).wait().unwrap().unwrap().state, GroupState::Live);
    assert_eq!(put(&start_other(&hosts[new]).unwrap(), 1), 1);
    hosts.wipe(3);
    hosts.open(3);
    assert!(matches!(start(&hosts, 3, 1..=3), Err(StartError::SeatTaken(GROUP))));
}

#[test]
fn init_gives_it_a_catalog_from_any_host() {
    let mut hosts = upgraded();
    let new = hosts.add_host();
    let founding = hosts[new].cluster().init(InitOptions::default().new_cluster()).wait();
    assert_eq!(founding, Err(ClusterError::NotEmpty(HostId(1))));
    let report = hosts[new].cluster().init(InitOptions::default()).wait().unwrap();
    assert_eq!((report.created, report.groups, hosts[1].finalized_level()), (true, 1, 4));
    hosts.create(GroupId(3), "counters", &[1, 2, 3]).unwrap();
    assert!(matches!(start_other(&hosts[1]), Err(StartError::NotFinalized)));
}

#[test]
fn finalization_at_an_empty_host_gives_it_a_catalog() {
    let mut hosts = upgraded();
    let empty = hosts.add_host();
    hosts.connected();
    wait_for("the finalization", || hosts[empty].finalize_upgrade().is_ok());
    assert!(hosts[empty].cluster().record().is_some());
}

#[test]
fn empty_hosts_get_no_catalog_from_init_or_finalization() {
    let hosts = Hosts::start(3, defaults);
    hosts[1].start_replica(ReplicaStart::Join, group_config(GROUP.0, 4), Sum::default).unwrap();
    hosts.connected();
    hosts.finalized();
    assert_eq!(hosts[1].cluster().init(InitOptions::default()).wait(), Err(ClusterError::NotFounded));
    assert!(hosts.iter().all(|host| host.cluster().record().is_none()));
}

#[test]
fn finalization_skips_the_hosts_that_a_recovery_has_declared_lost() {
    for new in [[4, 5], [2, 3]] {
        let mut hosts = upgraded();
        let lost = [2, 3].map(HostId);
        lost.into_iter().for_each(|host| hosts.wipe(host.0));
        until("the refusal", || hosts[1].finalize_upgrade().err());
        drop(run_recovery(&hosts[1], RecoverOptions::new(lost).timeout(TIMEOUT)).unwrap());
        new.into_iter().for_each(|id| hosts.open(id));
        hosts.connected();
        hosts[1].finalize_upgrade().unwrap();
        let catalog = hosts[new[0]].cluster().catalog(TIMEOUT).wait().unwrap();
        assert!(catalog.groups.contains_key(&GROUP));
        assert_eq!(put(&start_other(&hosts[new[1]]).unwrap(), 1), 1);
    }
}

/// What a host of release 0.1.4 sends before it starts a group by hand, if the catalog does not answer.
#[derive(serde::Serialize, serde::Deserialize)]
struct Withdraw;

impl longboat_cluster::rpc::Method for Withdraw {
    const ID: u8 = 4;
    type Reply = ();
}

#[test]
fn a_withdrawal_that_an_older_host_leaves_with_a_peer_reaches_the_catalog() {
    let mut hosts = Hosts::start(3, defaults);
    hosts.found();
    let older = hosts.add_host();
    hosts.connected();
    let await_store = |hosts: &Hosts, store| {
        let recorded =
            || Some(hosts[1].cluster().catalog(TIMEOUT).wait().ok()?.summary.hosts.get(&HostId(older))?.store);
        wait_for("the recorded store", || recorded() == Some(store));
    };
    let store = hosts[older].info().store;
    await_store(&hosts, store);

    (2..=3).for_each(|id| hosts.close(id));
    let node = hosts[older].cluster().node().clone();
    longboat_cluster::blocking::block_on(node.rpc().call(HostId(1), &Withdraw, TIMEOUT)).unwrap();
    drop(node);
    hosts.close(older);
    (2..=3).for_each(|id| hosts.open(id));
    await_store(&hosts, longboat_engine::STORE_NOT_KNOWN);
    hosts.open(older);
    await_store(&hosts, store);
}
