//! Proposals with preconditions, and reads with a staleness bound.

use super::{GROUP, OUTSIDE, failure};
use longboat::*;
use std::time::Duration;
use testkit::*;

const HOUR: Duration = Duration::from_secs(3600);
/// The timeout of requests that cannot succeed.
const BRIEF: Duration = Duration::from_millis(200);

/// Starts four hosts. The first three run [`GROUP`].
fn start<M: TestMachine>() -> Hosts {
    let hosts = Hosts::in_memory(OUTSIDE, |setup| setup.factory::<M>("sum"));
    hosts.create(GROUP, "sum", &[1, 2, 3]).unwrap();
    hosts
}

fn clients<M: RemoteMachine>(hosts: &Hosts) -> impl Fn(u64) -> Client<M> + use<M> {
    let clients: Vec<_> = hosts.iter().map(|host| host.client("sum").unwrap()).collect();
    move |id| clients[id as usize - 1].clone()
}

fn leader(hosts: &Hosts) -> Leader {
    until("a leader", || hosts[hosts.leader(GROUP)].replica(GROUP).unwrap().leader())
}

fn in_term(term: Term) -> ProposeOptions {
    ProposeOptions { expected_term: Some(term), ..ProposeOptions::default() }
}

/// Proposes 0 in the current term, which an election may end at any time.
fn propose_in_term(hosts: &Hosts, client: &Client<Sum>) {
    until("a proposal", || client.propose_with(GROUP, &0, in_term(leader(hosts).term), TIMEOUT).wait().ok());
}

#[test]
fn a_command_is_appended_only_in_its_expected_term() {
    let hosts = start::<Sum>();
    let (client, first) = (clients::<Sum>(&hosts), leader(&hosts));
    let (replica, next) = (hosts[1].replica(GROUP).unwrap(), ReplicaId(nth_after(first.replica.0, 1)));
    until("a later term", || {
        drop(replica.transfer_leader(next, TIMEOUT).unwrap().wait());
        (leader(&hosts).term > first.term).then_some(())
    });
    for client in (1..=OUTSIDE).flat_map(|id| [client(id), client(id).without_sessions()]) {
        propose_in_term(&hosts, &client);
        for term in [first.term, Term(u64::MAX)] {
            let error = until("a verdict", || {
                let error = client.propose_with(GROUP, &5, in_term(term), TIMEOUT).wait().unwrap_err();
                // An attempt may time out on a slow machine.
                (!error.may_have_applied).then_some(error)
            });
            assert_eq!(error.kind, ClientErrorKind::TermChanged, "{error}");
        }
    }
    assert_eq!(hosts.read::<Sum>(1, GROUP), 0);
}

#[test]
fn a_command_that_must_not_be_forwarded_needs_the_clients_host_to_lead() {
    let hosts = Hosts::in_memory(3, |setup| setup.factory::<Sum>("sum"));
    let group = NewGroup::new(GROUP, "sum", [HostId(1)]).and_non_voting(HostId(2));
    hosts[1].cluster().create_group(group, TIMEOUT).wait().unwrap();
    let (client, here) = (clients::<Sum>(&hosts), ProposeOptions { forward: false, ..ProposeOptions::default() });
    for id in [2, 3] {
        assert_eq!(failure(client(id).propose_with(GROUP, &5, here, TIMEOUT)), (ClientErrorKind::NotLeader, false));
    }
    assert_eq!(client(1).propose_with(GROUP, &7, here, TIMEOUT).wait(), Ok(7));
}

fn a_cut_off_replica_answers_only_within_the_bound<M: TestMachine<Query = (), Answer = u64>>() {
    let hosts = start::<M>();
    let (client, group) = (clients::<M>(&hosts), hosts.group::<M>(1, GROUP));
    let read = |bound, timeout| group.bounded_read((), bound, timeout).unwrap().wait();
    let before = hosts.put::<M>(2, GROUP, 7);
    // The first read has no earlier read barrier to rely on. That read's own barrier completes before any later read
    // index.
    assert!(until("a read", || read(HOUR, TIMEOUT).ok()) >= before);
    until("a read index", || group.read_index(TIMEOUT).unwrap().wait().ok());
    let before = read(HOUR, TIMEOUT).unwrap();

    hosts.partition(&[1]);
    let after = hosts.put::<M>(2, GROUP, 1000);
    let pending: Vec<_> = (0..100).map(|_| group.bounded_read((), HOUR, TIMEOUT).unwrap()).collect();
    pending.into_iter().for_each(|answer| assert!((before..after).contains(&answer.wait().unwrap())));
    wait_for("the leader to be lost", || group.leader().is_none());
    assert!((before..after).contains(&client(1).bounded_read(GROUP, &(), HOUR, TIMEOUT).wait().unwrap()));

    // The write completed longer ago than this bound.
    let bound = Duration::from_millis(5);
    std::thread::sleep(bound);
    for bound in [bound, Duration::ZERO] {
        assert!(matches!(read(bound, BRIEF), Err(RequestError::Timeout { .. })));
        assert_eq!(failure(client(1).bounded_read(GROUP, &(), bound, BRIEF)), (ClientErrorKind::Timeout, false));
    }
    hosts.partition(&[]);
    assert!(until("a read", || read(bound, TIMEOUT).ok()) >= after);
}

for_each_kind!(Sum: a_cut_off_replica_answers_only_within_the_bound,);

#[test]
fn a_remote_replica_without_a_quorum_answers_within_the_bound() {
    let hosts = Hosts::in_memory(3, |setup| setup.factory::<Sum>("sum"));
    hosts.create(GROUP, "sum", &[1, 2]).unwrap();
    let (client, sum) = (clients::<Sum>(&hosts)(3), hosts.put::<Sum>(1, GROUP, 7));
    let group = hosts.group::<Sum>(1, GROUP);
    until("a read", || group.bounded_read((), HOUR, TIMEOUT).unwrap().wait().ok());
    until("a read index", || group.read_index(TIMEOUT).unwrap().wait().ok());
    hosts.partition(&[2]);
    assert!(client.bounded_read(GROUP, &(), Duration::MAX, TIMEOUT).wait().unwrap() >= sum);
    assert_eq!(failure(client.bounded_read(GROUP, &(), Duration::ZERO, BRIEF)), (ClientErrorKind::Timeout, false));
}

#[test]
fn a_barrier_outlasts_quiescing_but_not_a_restart() {
    let quiesces = |_| GroupConfig { quiesce_after_ms: 40, ..group_config(0, 0) };
    let mut hosts = Hosts::in_memory(2, move |setup| setup.factory_with::<Sum>("sum", |f| f.config(quiesces)));
    hosts.create(GROUP, "sum", &[1, 2]).unwrap();
    let group = hosts.group::<Sum>(1, GROUP);
    until("a read", || group.bounded_read((), HOUR, TIMEOUT).unwrap().wait().ok());
    until("a read index", || group.read_index(TIMEOUT).unwrap().wait().ok());
    wait_for("quiescing", || hosts[1].info().quiesced == 1);
    hosts.partition(&[1]);
    (0..2).for_each(|_| assert_eq!(group.bounded_read((), HOUR, TIMEOUT).unwrap().wait(), Ok(0)));
    hosts.restart(1);
    assert_eq!(group.bounded_read((), HOUR, TIMEOUT).map(drop), Err(RequestError::Stopped));
    assert!(hosts.group::<Sum>(1, GROUP).bounded_read((), HOUR, BRIEF).unwrap().wait().is_err());
}
