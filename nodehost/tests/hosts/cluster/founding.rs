//! The two cases in which a host founds a cluster without a request, and the cases in which it must not.

use super::by_hand::{replace_third_member, start};
use longboat::*;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use testkit::*;

const GROUP: GroupId = GroupId(1);
const BRIEF: Duration = Duration::from_millis(300);

fn throwaway(setup: &mut Setup) {
    setup.production();
    setup.options.cluster.strict = false;
    setup.factory::<Sum>("sum");
}

fn open_alone(dir: &Path) -> NodeHost {
    NodeHost::open(NodeHostConfig { data_dir: dir.to_owned(), host_id: HostId(1), ..Default::default() }).unwrap()
}

/// The files below the snapshot directory of a data directory.
pub(super) fn snapshot_files(data_dir: &Path) -> usize {
    fn count(path: &Path) -> usize {
        let Ok(entries) = std::fs::read_dir(path) else { return usize::from(path.is_file()) };
        entries.map(|entry| count(&entry.unwrap().path())).sum()
    }
    count(&data_dir.join("snapshots"))
}

/// Exports a machine that has applied 5.
fn exported<M: TestMachine>(dir: &Path) -> std::path::PathBuf {
    let source = Hosts::start(1, |_| {});
    let group = start_alone(&source[1], 9, source.machine::<M>(1, GroupId(9)));
    put(&group, 5);
    export(&group, dir)
}

#[test]
fn a_lone_host_on_loopback_founds_for_a_group_of_one_member() {
    let dir = temp_dir();
    let host = open_alone(dir.path());
    let refused = host.start_replica(bootstrap(1..=3), group_config(1, 1), Sum::default);
    assert!(matches!(refused, Err(StartError::NotFounded)) && host.cluster().record().is_none());
    assert_eq!(put(&start_alone(&host, 1, Sum::default()), 40), 40);
    let record = host.cluster().record().unwrap();
    assert!(host.cluster().group_record(GROUP, TIMEOUT).wait().unwrap().is_some());
    host.close(TIMEOUT).unwrap();

    let host = open_alone(dir.path());
    assert_eq!(put(&start_alone(&host, 1, Sum::default()), 2), 42);
    assert_eq!((put(&start_alone(&host, 2, Sum::default()), 1), host.cluster().record()), (1, Some(record)));
}

#[test]
fn a_lone_host_founds_for_an_export_a_managed_group_and_shards() {
    let lone = || {
        Hosts::start(1, |setup| {
            setup.production();
            setup.factory::<Sum>("sum");
        })
    };
    let (hosts, dir) = (lone(), temp_dir());
    let start = ReplicaStart::from_snapshot(exported::<Sum>(dir.path()), voters([1]));
    assert_eq!(put(&hosts[1].start_replica(start, group_config(1, 1), Sum::default).unwrap(), 1), 6);

    let hosts = lone();
    let create = |group| hosts[1].cluster().create_group(NewGroup::new(GroupId(group), "sum", [HostId(1)]), TIMEOUT);
    for creation in Vec::from_iter((1..=8).map(create)) {
        creation.wait().unwrap();
    }
    assert_eq!(hosts[1].cluster().record().unwrap().generation, 1);

    let hosts = lone();
    assert_eq!(hosts[1].cluster().create_shards("sum", [GROUP], 1, TIMEOUT).wait().unwrap().created, [GROUP].into());
}

#[test]
fn a_lone_host_that_has_founded_is_told_how_to_restore_a_backup() {
    let mut hosts = Hosts::start(1, Setup::production);
    put(&start(&hosts, 1, [1]).unwrap(), 5);
    let backup = complete_backup(&hosts[1]);
    let restore = |hosts: &Hosts| hosts[1].cluster().init_from_backup(&backup, TIMEOUT, |_| {}).wait();
    hosts.wipe(1);
    hosts.open(1);
    assert_eq!(read(&start(&hosts, 1, [1]).unwrap()), 0);
    let refusal = restore(&hosts).unwrap_err().to_string();
    assert_has(&refusal, "move its data directory aside, start it without beginning a group, and repeat");

    hosts.wipe(1);
    hosts.open(1);
    assert!(restore(&hosts).unwrap().restore.is_complete());
    hosts.restart(1);
    assert_eq!(read(&start(&hosts, 1, [1]).unwrap()), 5);
}

#[test]
fn a_host_that_may_have_peers_does_not_found_alone() {
    let with_peer = Hosts::start(1, Setup::production);
    add_absent_peer(&with_peer[1], 2);
    let with_seed = Hosts::start(1, |setup| {
        setup.production();
        setup.options.discovery.gossip = true;
        setup.options.discovery.insecure = true;
        setup.options.discovery.seeds.push(process::free_addresses(1).unwrap()[0].into());
    });
    let with_gossip = Hosts::start(1, |setup| {
        setup.production();
        setup.options.discovery.gossip = true;
        setup.options.discovery.insecure = true;
    });
    for hosts in [with_peer, with_seed, with_gossip, Hosts::in_memory(1, Setup::production)] {
        assert!(matches!(start(&hosts, 1, [1]), Err(StartError::NotFounded)));
        assert!(hosts[1].cluster().record().is_none());
    }
}

#[test]
fn a_founding_waits_for_a_peer_that_is_closing() {
    let mut hosts = Hosts::start(2, Setup::production);
    hosts.connected();
    hosts[2].cluster().node().host().lifecycle.begin_closing();
    let options = InitOptions::default().new_cluster();
    let error = hosts[1].cluster().init(options.clone().timeout(Duration::from_secs(2))).wait().unwrap_err();
    assert_ne!(error, ClusterError::Closed);

    hosts.restart(2);
    hosts.connected();
    assert_eq!(hosts[1].cluster().init(options).wait().unwrap().hosts, [HostId(1), HostId(2)]);
}

#[test]
fn hosts_that_are_not_strict_found_once_all_members_and_peers_are_up() {
    let mut hosts = Hosts::start(1, throwaway);
    add_absent_peer(&hosts[1], 4);
    let first = start(&hosts, 1, 1..=3).unwrap();
    let waiting = first.propose(5, TIMEOUT).unwrap();
    for id in 2..=3 {
        hosts.open(id);
        start(&hosts, id, 1..=3).unwrap();
    }
    assert!(!first.propose(1, BRIEF).unwrap().wait().unwrap_err().may_have_applied());
    assert!(hosts.iter().all(|host| host.cluster().record().is_none() && !host.is_caught_up()));

    hosts.open(4);
    assert_eq!(waiting.wait(), Ok(5));
    assert!(hosts[4].cluster().group_record(GROUP, TIMEOUT).wait().unwrap().is_some());
    assert_eq!(hosts.read::<Sum>(3, GROUP), 5);
    hosts.close_all();
    (1..=3).for_each(|id| hosts.open(id));
    (1..=3).for_each(|id| {
        drop(hosts[id].start_replica(ReplicaStart::Restart, group_config(1, id), Sum::default).unwrap())
    });
    assert_eq!(hosts.read::<Sum>(2, GROUP), 5);
}

#[test]
fn a_replica_stores_nothing_until_it_has_its_seat() {
    let (mut hosts, dir) = (Hosts::start(1, throwaway), temp_dir());
    add_absent_peer(&hosts[1], 2);
    let copy = ReplicaStart::from_snapshot(exported::<Sum>(dir.path()), voters([1]));
    let groups =
        [start(&hosts, 1, [1]).unwrap(), hosts[1].start_replica(copy, group_config(2, 1), Sum::default).unwrap()];
    assert!(matches!(start(&hosts, 1, [1]), Err(StartError::AlreadyStarted(GROUP))));
    for group in &groups {
        assert!(!group.propose(1, 4 * BRIEF).unwrap().wait().unwrap_err().may_have_applied());
        group.request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap().wait().unwrap_err();
    }
    hosts[1].close_replica(GROUP).unwrap().wait().unwrap();
    wait_for("the stop", || !hosts[1].has_replica(GROUP));
    start(&hosts, 1, [1]).unwrap();
    hosts.close(1);
    assert_eq!(snapshot_files(hosts.dir(1)), 0);
    hosts.open(1);
    assert!(hosts[1].replicas().is_empty());
}

fn begin_from_an_export<M: TestMachine<Query = ()>>(expected: M::Answer)
where
    M::Answer: PartialEq + std::fmt::Debug,
{
    let (mut hosts, dir) = (Hosts::start(0, throwaway), temp_dir());
    let start = ReplicaStart::from_snapshot(exported::<M>(dir.path()), voters(1..=3));
    for _ in 0..2 {
        for id in 1..=3 {
            hosts.open(id);
            hosts[id].start_replica(start.clone(), group_config(1, id), || hosts.machine::<M>(id, GROUP)).unwrap();
        }
        (1..=3).for_each(|id| assert_eq!(hosts.read::<M>(id, GROUP), expected));
        hosts.close_all();
    }
}

#[test]
fn hosts_that_are_not_strict_found_for_an_export() {
    begin_from_an_export::<Sum>(5);
    begin_from_an_export::<Filed<List>>(vec![5]);
}

#[test]
fn hosts_that_are_not_strict_found_for_a_managed_group() {
    let mut hosts = Hosts::start(1, throwaway);
    let creation = hosts[1].cluster().create_group(NewGroup::new(GROUP, "sum", [1, 2, 3].map(HostId)), TIMEOUT);
    (2..=3).for_each(|id| hosts.open(id));
    creation.wait().unwrap();
    assert_eq!(hosts[3].cluster().group_record(GROUP, TIMEOUT).wait().unwrap().unwrap().state, GroupState::Live);
}

#[test]
fn a_later_refusal_fails_the_requests_and_leaves_the_host_up_for_the_repair() {
    let mut hosts = Hosts::start(3, throwaway);
    (1..=3).for_each(|id| drop(start(&hosts, id, 1..=3).unwrap()));
    hosts.put::<Sum>(3, GROUP, 5);
    hosts.wipe(3);
    hosts.open_with(3, |setup| setup.is_introduced = false);
    let refused = start(&hosts, 3, 1..=3).unwrap();
    let waiting = refused.read((), TIMEOUT).unwrap();
    connect(hosts.iter());
    let error = RequestError::NotBegun(StartError::SeatTaken(GROUP).to_string());
    assert_eq!(waiting.wait(), Err(error.clone()));
    wait_for("the stop", || !hosts[3].has_replica(GROUP));
    assert_eq!((refused.propose(1, TIMEOUT).err(), hosts[3].replica(GROUP).err()), (Some(error.clone()), Some(error)));
    assert_eq!(hosts[3].wait_ready(BRIEF), Err(vec![GROUP]));
    assert_eq!(read(&replace_third_member(&hosts)), 5);
}

#[test]
fn one_strict_host_makes_the_others_wait_for_the_operator() {
    let mut hosts = Hosts::start(2, throwaway);
    hosts.open_with(3, Setup::production);
    hosts.connected();
    let groups = [1, 2].map(|id| start(&hosts, id, 1..=2).unwrap());
    let refusal = hosts[1].cluster().create_group(NewGroup::new(GroupId(2), "sum", [HostId(1)]), 4 * BRIEF).wait();
    assert!(refusal.is_err() && hosts.iter().all(|host| host.cluster().record().is_none()));
    hosts.found();
    assert_eq!(put(&groups[1], 5), 5);
}

#[test]
fn a_state_machine_begins_a_group() {
    let (hosts, outcome) = (Hosts::start(1, Setup::production), Arc::new(OnceLock::new()));
    let parent = start_alone(&hosts[1], 2, hosts.machine::<Sum>(1, GroupId(2)));
    let (host, started) = (hosts[1].clone(), Arc::clone(&outcome));
    hosts.probe(1).on(Call::Apply, move || {
        started.get_or_init(|| host.start_replica(bootstrap([1]), group_config(GROUP.0, 1), Sum::default));
        Ok(())
    });
    put(&parent, 1);
    hosts.probe(1).clear();
    assert_eq!(put(outcome.get().unwrap().as_ref().unwrap(), 5), 5);
    assert!(hosts[1].cluster().group_record(GROUP, TIMEOUT).wait().unwrap().is_some());
}
