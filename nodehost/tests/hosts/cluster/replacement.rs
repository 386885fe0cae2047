//! Hosts that return with the wrong data directory, or as a new machine. None of this needs a catalog.

use longboat::*;
use std::ops::ControlFlow;
use testkit::*;

const GROUP: GroupId = GroupId(1);

fn start(gossip: bool) -> Hosts {
    let hosts = Hosts::start(3, move |s: &mut Setup| {
        s.factory_with::<List>("list", |factory| factory.adopts(|_| true));
        (s.options.discovery.gossip, s.options.discovery.insecure) = (gossip, gossip);
        s.options.discovery.gossip_interval_ms = 50;
    });
    hosts.ids().into_iter().for_each(|id| bootstrap_on(&hosts, id));
    hosts.put::<List>(1, GROUP, 7);
    wait_for("all hosts have the value", || (1..=3).all(|id| hosts.read::<List>(id, GROUP).contains(&7)));
    hosts
}

fn bootstrap_on(hosts: &Hosts, id: u64) {
    hosts[id].start_replica(bootstrap(1..=3), group_config(GROUP.0, id), List::default).unwrap();
}

/// Waits until host 3 reports its fence, repairs it, and checks that it has the data under a new replica ID.
fn assert_fenced_until_repaired(hosts: &Hosts) {
    let fenced = until("host 3 knows that it is fenced", || hosts[3].cluster().fenced());
    assert_eq!((fenced.count, fenced.groups.as_slice()), (1, [GROUP].as_slice()));
    assert_has(&fenced.to_string(), "longboat repair 3");
    assert_eq!(hosts[1].cluster().fenced(), None);

    let report = hosts[1]
        .cluster()
        .repair(HostId(3), &RebalanceOptions::default(), |_| ControlFlow::Continue(()))
        .wait()
        .unwrap();
    assert!(report.complete, "{report:?}");
    let membership = hosts[1].cluster().locate_group(GROUP, TIMEOUT).wait().unwrap().membership;
    assert_eq!((membership.voters.len(), membership.contains(ReplicaId(3))), (3, false));
    assert!(hosts.read::<List>(3, GROUP).contains(&7));
    wait_for("the fence has ended", || hosts[3].cluster().fenced().is_none());
}

#[test]
fn a_wiped_host_that_bootstraps_again_is_repaired() {
    let mut hosts = start(false);
    hosts.wipe(3);
    hosts.open(3);
    bootstrap_on(&hosts, 3);
    assert_fenced_until_repaired(&hosts);
}

#[test]
fn a_host_that_was_started_on_a_wrong_path_says_so_and_is_repaired() {
    let (mut hosts, wrong) = (start(false), temp_dir());
    hosts.close(3);
    hosts.open_with(3, |s| s.config.data_dir = wrong.path().to_owned());
    until("host 3 knows that it is fenced", || hosts[3].cluster().fenced());
    let store = Some(hosts[3].info().store);
    wait_for("both peers have met the wrong store", || {
        [1, 2].iter().all(|id| hosts[*id].peer_store(HostId(3)) == store)
    });
    hosts.close(3);
    hosts.open(3);
    assert_fenced_until_repaired(&hosts);
}

#[test]
fn a_replacement_is_refused_for_a_host_that_is_connected_unknown_or_local() {
    let hosts = start(false);
    let before = hosts[1].hosts();
    for (id, problem) in [(3, "still connected"), (9, "unknown"), (1, "this host")] {
        let address = Some(hosts[2].local_address().into());
        let error = hosts[1].cluster().replace_host(HostId(id), address, TIMEOUT).wait().unwrap_err();
        assert!(matches!(&error, ClusterError::Invalid(text) if text.contains(problem)), "{error}");
    }
    assert_eq!(hosts[1].hosts(), before);
}

#[test]
fn a_new_machine_at_a_new_address_takes_over_a_host_id() {
    for gossip in [false, true] {
        let (dirs, mut hosts) = ([(); 4].map(|()| temp_dir()), Vec::<NodeHost>::new());
        let open = |at: usize, id: u64, hosts: &[NodeHost]| {
            let (mut config, mut options) = (host_config(dirs[at].path(), id), HostOptions::default());
            (options.discovery.gossip, options.discovery.insecure) = (gossip, gossip);
            match gossip {
                true => options.discovery.seeds.extend(hosts.first().map(|seed| seed.local_address().into())),
                false => config.peers.extend(hosts.iter().map(|host| (host.info().host, host.local_address()))),
            }
            let factory = Factory::new("list", |_, _| Ok(List::default()));
            NodeHost::builder(config).options(options).factory(factory).waive_catalog().open().unwrap()
        };
        for id in 1..=3 {
            let host = open(id as usize - 1, id, &hosts);
            hosts
                .iter()
                .filter(|_| !gossip)
                .for_each(|other| other.set_peer_address(host.info().host, host.local_address()));
            hosts.push(host);
        }
        wait_for("the hosts know each other", || hosts.iter().all(|host| host.hosts().len() == 3));
        hosts[0].cluster().create_group(NewGroup::new(GROUP, "list", [1, 2, 3].map(HostId)), TIMEOUT).wait().unwrap();
        put(&hosts[0].group::<List>(GROUP).unwrap(), 7);

        hosts.pop().unwrap().abort().unwrap();
        let is_connected =
            |host: &NodeHost| host.hosts().iter().any(|known| known.host == HostId(3) && known.connected);
        wait_for("the old machine is disconnected", || !hosts.iter().any(is_connected));
        let new = open(3, 3, &hosts);
        // With gossip, only host 1 has been contacted by the new machine.
        let address = (!gossip).then(|| new.local_address().into());
        hosts[1].cluster().replace_host(HostId(3), address, TIMEOUT).wait().unwrap();
        let report = hosts[1]
            .cluster()
            .repair(HostId(3), &RebalanceOptions::default(), |_| ControlFlow::Continue(()))
            .wait()
            .unwrap();
        assert!(report.complete, "{report:?}");
        assert!(read(&new.group::<List>(GROUP).unwrap()).contains(&7));
    }
}

#[test]
fn reported_sizes_decide_which_replicas_move() {
    let hosts = Hosts::start(2, |s: &mut Setup| s.factory::<List>("list"));
    (1..=5).for_each(|id| drop(hosts.create(GroupId(id), "list", &[1]).unwrap()));
    (1..=5).for_each(|id| hosts[1].cluster().report_size(GroupId(id), if id == 1 { u64::MAX } else { u64::MAX / 4 }));
    hosts[2].cluster().report_size(GroupId(2), u64::MAX);
    let mut layout = hosts[2].cluster().layout().wait().unwrap();
    assert_eq!(layout.groups[&GroupId(2)].size, Some(u64::MAX / 4), "a host without the group reports nothing");

    let plan = layout.plan(&planner::PlanOptions::default()).unwrap();
    plan.steps.iter().for_each(|step| layout.apply(step));
    let beside_the_largest = layout.groups[&GroupId(1)].members[0].host;
    assert_eq!(layout.replica_counts()[&beside_the_largest], 1, "{plan:?}");
    assert_eq!(layout.plan(&planner::PlanOptions::default()).unwrap().steps, []);
}
