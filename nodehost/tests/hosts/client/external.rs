//! Clients in a process that is not a host.

use super::machines::{ALL, Bag};
use super::{GROUP, count, failure};
use longboat::*;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use testkit::*;

const BRIEF: Duration = Duration::from_millis(500);

fn configure(setup: &mut Setup) {
    setup.endpoint();
    setup.factory::<Bag>("bag");
}

/// Three hosts with a catalog and [`GROUP`].
pub(super) fn start(change: fn(&mut Setup)) -> Hosts {
    let hosts = Hosts::start(3, move |setup| {
        configure(setup);
        change(setup);
    });
    hosts.iter().for_each(|host| host.serve_clients::<Bag>("bag").unwrap());
    hosts.connected();
    hosts[1].cluster().init(InitOptions::default().timeout(TIMEOUT)).wait().unwrap();
    hosts.create(GROUP, "bag", &[1, 2, 3]).unwrap();
    hosts
}

pub(super) fn bag(connection: &Connection) -> Client<Bag> {
    connection.client("bag").unwrap()
}

#[test]
fn commands_apply_once_although_the_leader_crashes() {
    let mut hosts = start(|_| {});
    let leader = hosts.leader(GROUP);
    let connection = hosts.external(leader);
    let client = bag(&connection);
    let propose = |values: std::ops::Range<u64>| Vec::from_iter(values.map(|v| client.propose(GROUP, &v, TIMEOUT)));
    let mut positions = Vec::from_iter(propose(1..200).into_iter().map(|pending| pending.wait().unwrap()));
    let pending = propose(200..1500);
    hosts.abort(leader);
    positions.extend(pending.into_iter().map(|pending| pending.wait().unwrap()));
    positions.sort_unstable();
    assert_eq!(positions, Vec::from_iter(1..1500));
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    assert_eq!(runtime.block_on(client.read(GROUP, &ALL, TIMEOUT)), Ok(1499));
    assert_eq!(client.bounded_read(GROUP, &7, Duration::ZERO, TIMEOUT).wait(), Ok(1));
}

#[test]
fn it_follows_a_cluster_whose_hosts_are_all_replaced() {
    let mut hosts = start(|_| {});
    let connection = hosts.external(1);
    let client = bag(&connection);
    for old in 1..=3 {
        let new = hosts.add_host();
        hosts[new].serve_clients::<Bag>("bag").unwrap();
        hosts.await_reached(&connection);
        let decommission = || {
            hosts[new]
                .cluster()
                .decommission(HostId(old), &RebalanceOptions::default(), |_| std::ops::ControlFlow::Continue(()))
                .wait()
                .ok()
        };
        until("the decommission", decommission);
        hosts.abort(old);
        assert_eq!(client.propose(GROUP, &7, TIMEOUT).wait(), Ok(old));
    }
    let listed = || Vec::from_iter(connection.hosts().iter().map(|it| it.host.0));
    wait_for("the end of the old hosts", || listed() == [4, 5, 6]);
    assert_eq!(failure(client.read(GroupId(9), &ALL, TIMEOUT)), (ClientErrorKind::UnknownGroup, false));
}

#[test]
fn a_group_is_not_unknown_while_it_may_be_on_a_host_that_the_client_has_not_reached() {
    let mut hosts = start(|_| {});
    let connection = hosts.external(1);
    let hidden = hosts.add_closed();
    hosts.open_with(hidden, |setup| setup.options.endpoint.listen_address = None);
    hosts[hidden].serve_clients::<Bag>("bag").unwrap();
    hosts.connected();
    until("the group", || hosts.create(GroupId(9), "bag", &[hidden]).ok());
    assert_eq!(failure(bag(&connection).read(GroupId(9), &ALL, BRIEF)), (ClientErrorKind::Timeout, false));
    assert!(matches!(connection.cursors(GroupId(9), BRIEF).wait(), Err(StreamError::Timeout { .. })));
    let problem = until("the listing", || connection.hosts().get(3)?.problem.clone());
    assert_has(&problem, "no endpoint of it is known");
}

#[test]
fn a_leader_without_an_endpoint_is_reached_through_a_follower() {
    let hosts = start(|setup| {
        setup.options.endpoint.listen_address.take_if(|_| setup.id == 1);
    });
    wait_for("the transfer", || {
        let leader = hosts[hosts.leader(GROUP)].replica(GROUP).unwrap();
        drop(leader.transfer_leader(ReplicaId(1), TIMEOUT).map(|transfer| transfer.wait()));
        hosts.leader(GROUP) == 1
    });
    let connection = hosts.external(2);
    assert_eq!(bag(&connection).propose(GROUP, &7, TIMEOUT).wait(), Ok(1));
    assert_eq!(count(&bag(&connection), 7), 1);
}

#[test]
fn it_reads_a_change_stream() {
    let hosts = start(|_| {});
    let connection = hosts.external(1);
    let cursor = connection.cursor(GROUP, "audit").unwrap();
    cursor.create(CursorOptions::default(), TIMEOUT).wait().unwrap();
    bag(&connection).propose(GROUP, &7, TIMEOUT).wait().unwrap();
    let mut changes = cursor.changes::<u64>(TIMEOUT);
    assert_eq!(changes.next().unwrap().unwrap().kind, ChangeKind::Command(7));
    changes.ack().wait().unwrap();
    assert_eq!(connection.cursors(GROUP, TIMEOUT).wait().unwrap()[0].lag_changes, 0);
}

#[test]
fn closing_waits_for_requests_and_ends_the_sessions_and_the_connections() {
    let hosts = Hosts::start(1, |setup| {
        setup.endpoint();
        let config = |group: GroupId| GroupConfig { sessions_max: 8, ..group_config(group.0, 0) };
        setup.factory_with::<Bag>("bag", |factory| factory.config(config));
    });
    hosts[1].serve_clients::<Bag>("bag").unwrap();
    hosts.create(GROUP, "bag", &[1]).unwrap();
    let group = hosts.group::<Bag>(1, GROUP);
    let oldest = until("a session", || group.register_session(TIMEOUT).ok()?.wait().ok());
    for _ in 0..16 {
        let connection = hosts.external(1);
        let client = bag(&connection);
        // The client has yet to find the group, and to register a session.
        let submitted = client.propose(GROUP, &7, TIMEOUT);
        connection.close(TIMEOUT);
        submitted.wait().unwrap();
        assert_eq!(failure(client.propose(GROUP, &7, TIMEOUT)).0, ClientErrorKind::Closed);
    }
    assert_eq!(group.close_session(oldest.id(), TIMEOUT).unwrap().wait(), Ok(true), "no session was evicted");
    wait_for("the end of the connections", || hosts[1].metrics().contains("\nlongboat_external_clients 0\n"));
}

#[test]
fn it_never_uses_another_cluster_at_the_same_address() {
    let found = |hosts: &Hosts| {
        hosts[1].serve_clients::<Bag>("bag").unwrap();
        hosts[1].cluster().init(InitOptions::default().timeout(TIMEOUT)).wait().unwrap();
        hosts.create(GROUP, "bag", &[1]).unwrap();
    };
    let (own, other) = (Hosts::start(1, configure), Hosts::start(1, configure));
    [&own, &other].into_iter().for_each(found);
    let cluster = own[1].cluster().record().unwrap().cluster;
    let error = Connection::open(other.connect_options(1).cluster(cluster)).unwrap_err();
    assert!(matches!(&error, ConnectError::Refused(reason) if reason.contains("a host of cluster")), "{error}");

    let endpoints = [&own, &other].map(|hosts| hosts[1].endpoint_address().unwrap());
    let connection = Connection::open(ConnectOptions::new(endpoints).cluster(cluster).timeout(TIMEOUT)).unwrap();
    let client = bag(&connection);
    assert_eq!(client.propose(GROUP, &7, TIMEOUT).wait(), Ok(1));
    drop(own);
    wait_for("the reason", || {
        client.propose(GROUP, &7, BRIEF).wait().unwrap_err().detail.contains("a host of cluster")
    });
    assert_eq!(count(&other[1].client::<Bag>("bag").unwrap(), ALL), 0);
}

#[test]
fn opening_says_why_it_fails() {
    for (endpoints, text) in [(vec![], "number of endpoints"), (vec!["localhost"], "must end with a port")] {
        assert_has(&Connection::open(ConnectOptions::new(endpoints)).unwrap_err().to_string(), text);
    }
    let hosts = Hosts::start(1, |setup| {
        setup.endpoint();
        setup.options.cluster.strict = true;
    });
    wait_for("the reason", || match Connection::open(hosts.connect_options(1).timeout(BRIEF)).unwrap_err() {
        ConnectError::Timeout(reason) => reason.contains("cluster init --new"),
        error => panic!("{error}"),
    });
}

#[test]
fn the_catalog_leaves_hosts_without_a_factory_once_three_others_have_one() {
    let mut hosts = Hosts::start(4, |setup| {
        if setup.id > 2 {
            setup.factory::<Bag>("bag");
        }
    });
    hosts.connected();
    let cluster = hosts[3].cluster();
    cluster.init(InitOptions::default().timeout(TIMEOUT)).wait().unwrap();
    let voters = || {
        let members = cluster.locate_group(cluster.record()?.group, TIMEOUT).wait().ok()?.membership;
        Some(std::collections::BTreeSet::from_iter(members.hosts.values().map(|member| member.host.0)))
    };
    assert_eq!(until("the catalog", voters).len(), 3);
    hosts.add_host();
    wait_for("the voters", || voters() == Some([3, 4, 5].into()));
    wait_for("health", || cluster.health(TIMEOUT).wait().is_ok_and(|health| health.findings.is_empty()));
}

#[test]
fn a_host_that_advertises_the_endpoint_of_another_is_named() {
    let mut hosts = Hosts::start(1, configure);
    let (copied, second) = (hosts[1].endpoint_address().map(Address::from), hosts.add_closed());
    let wildcard =
        hosts.try_open_with(second, |setup| setup.options.endpoint.advertised_address = "0.0.0.0:1".parse().ok());
    assert_has(&wildcard.unwrap_err().to_string(), "endpoint.advertised_address");
    hosts.open_with(second, |setup| setup.options.endpoint.advertised_address = copied);
    let connection = Connection::open(hosts.connect_options(1)).unwrap();
    let problem = || connection.hosts().get(1)?.problem.clone();
    wait_for("the reason", || problem().is_some_and(|it| it.contains("endpoint.advertised_address on host 2")));
}

#[test]
fn it_keeps_trying_the_endpoints_that_no_connected_host_lists() {
    let mut hosts = Hosts::start(2, configure);
    hosts.connected();
    // No other test uses this loopback address, so the port stays free while the host is closed.
    let listen_on = |address| move |setup: &mut Setup| setup.options.endpoint.listen_address = Some(address);
    hosts.close(2);
    hosts.open_with(2, listen_on(([127, 0, 7, 9], 0).into()));
    let (address, connection) = (hosts[2].endpoint_address().unwrap(), hosts.external(1));
    hosts.close(2);
    hosts[1].remove_peer(HostId(2));
    wait_for("a listing without host 2", || connection.hosts().len() == 1);
    hosts.open_with(2, |setup| {
        listen_on(address)(setup);
        // Do not introduce the host to its peers, or host 1 would include it in its list of hosts again.
        setup.is_introduced = false;
    });
    wait_for("the connection", || hosts[2].external_clients() == 1);
}

#[test]
fn commands_that_are_resumed_after_an_outage_apply_once() {
    let hosts = start(|_| {});
    let connection = hosts.external(1);
    let client = bag(&connection);
    client.propose(GROUP, &1, TIMEOUT).wait().unwrap();
    (1..=3).for_each(|id| hosts.probe(id).hold(Call::Apply));
    let pending = Vec::from_iter((2..34).map(|value| (value, client.propose(GROUP, &value, BRIEF))));
    let errors = Vec::from_iter(pending.into_iter().map(|(value, pending)| (value, pending.wait().unwrap_err())));
    (1..=3).for_each(|id| hosts.probe(id).release());
    // In a shared session, these later proposals would let the group forget the earlier outputs.
    (0..100).for_each(|_| _ = client.propose(GROUP, &1, TIMEOUT).wait().unwrap());
    for (value, error) in errors {
        assert_eq!(client.resume(&error, TIMEOUT).is_some(), error.may_have_applied);
        let again = client.resume(&error, TIMEOUT).unwrap_or_else(|| client.propose(GROUP, &value, TIMEOUT));
        again.wait().unwrap();
        assert_eq!(count(&client, value), 1);
    }
}

#[test]
fn it_is_not_ready_without_most_endpoints_and_its_timeouts_name_them() {
    let mut hosts = start(|_| {});
    let connection = hosts.external(1);
    hosts.abort(3);
    wait_for("the loss of host 3", || connection.hosts()[2].problem.is_some());
    assert!(connection.is_ready());
    let endpoint = hosts[2].endpoint_address().unwrap();
    hosts.abort(2);
    wait_for("the loss of host 2", || !connection.is_ready());
    assert_has(&bag(&connection).read(GROUP, &ALL, BRIEF).wait().unwrap_err().detail, &format!("host 2 at {endpoint}"));
}

#[test]
fn it_dials_a_balancer_again_that_has_led_to_a_host_that_is_cut_off() {
    let hosts = Hosts::in_memory(3, configure);
    hosts.iter().for_each(|host| host.serve_clients::<Bag>("bag").unwrap());
    hosts.connected();
    hosts.found();
    hosts.create(GROUP, "bag", &[1, 2, 3]).unwrap();
    // No client has asked for a listing yet, so host 1 knows no endpoint but its own.
    hosts.partition(&[1]);
    let (endpoints, dials) = ([1, 2, 3].map(|id| hosts[id].endpoint_address().unwrap()), Arc::new(AtomicUsize::new(0)));
    let balancer = tunnel(endpoints[0], move |mut near, _| {
        let mut far = TcpStream::connect(endpoints[dials.fetch_add(1, Ordering::SeqCst) % 3])?;
        let (mut from, mut to) = (far.try_clone()?, near.try_clone()?);
        std::thread::spawn(move || io::copy(&mut from, &mut to));
        io::copy(&mut near, &mut far).map(drop)
    });
    let connection = Connection::open(ConnectOptions::new([balancer]).timeout(TIMEOUT)).unwrap();
    assert_eq!(bag(&connection).propose(GROUP, &7, TIMEOUT).wait(), Ok(1));
    wait_for("all hosts", || connection.hosts().iter().all(|host| host.problem.is_none() && host.endpoint.is_some()));
}

#[test]
fn it_is_not_ready_while_its_host_is_paused_or_after_it_is_closed() {
    let hosts = Hosts::start(1, configure);
    let is_paused = Arc::new(AtomicBool::new(false));
    let gate = Arc::clone(&is_paused);
    let address = relay(hosts[1].endpoint_address().unwrap(), move |mut from, mut to| {
        let mut buffer = [0; 4096];
        while let Ok(bytes @ 1..) = from.read(&mut buffer) {
            wait_for("the end of the pause", || !gate.load(Ordering::SeqCst));
            let Ok(()) = to.write_all(&buffer[..bytes]) else { return };
        }
    });
    let connection = Connection::open(ConnectOptions::new([address]).timeout(TIMEOUT)).unwrap();
    let problem = || connection.hosts()[0].problem.clone();
    is_paused.store(true, Ordering::SeqCst);
    assert_eq!(until("the silence", problem), "it has stopped answering");
    assert!(!connection.is_ready());
    is_paused.store(false, Ordering::SeqCst);
    wait_for("the answer", || connection.is_ready());
    connection.close(TIMEOUT);
    assert_eq!((connection.is_ready(), problem().as_deref()), (false, Some("the connection is closed")));
}
