//! Commands without a session, while the replica that receives them is moved to another host.

use super::GROUP;
use super::machines::{Bag, Texts};
use longboat::*;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use testkit::*;

const WRITERS: usize = 32;
const MOVES: usize = 4;

/// Moves a replica away while writers run on its host. `choose` picks either the leader's host or a follower's host.
fn no_outcome_is_unknown(choose: fn([u64; 2]) -> u64) {
    let hosts = Hosts::start(4, |setup| {
        let steady = |group: GroupId| GroupConfig { election_timeout_ms: 3000, ..group_config(group.0, 0) };
        setup.factories.push(Factory::new("texts", |_, _| Ok(Texts::default())).config(steady));
    });
    let clients = Vec::from_iter(hosts.iter().map(|host| host.client::<Texts>("texts").unwrap()));
    hosts.create(GROUP, "texts", &[1, 2, 3]).unwrap();
    for _ in 0..MOVES {
        let (leader, holders) = (hosts.leader(GROUP), hosts.holders(GROUP));
        let from = choose([leader, *holders.iter().find(|id| **id != leader).unwrap()]);
        let to = (1..=4).find(|id| !holders.contains(id)).unwrap();
        let old = hosts[from].replica(GROUP).unwrap().info().replica;
        let (client, is_moved) = (&clients[from as usize - 1], AtomicBool::new(false));
        std::thread::scope(|scope| {
            let write = || {
                while !is_moved.load(Ordering::SeqCst) {
                    client.propose(GROUP, &"text".to_owned(), TIMEOUT).wait()?;
                }
                Ok::<(), ClientError>(())
            };
            let writers = Vec::from_iter((0..WRITERS).map(|_| scope.spawn(write)));
            let moved = hosts[to].cluster().move_replica(GROUP, old, HostId(to), None, TIMEOUT).wait();
            is_moved.store(true, Ordering::SeqCst);
            writers.into_iter().for_each(|writer| writer.join().unwrap().unwrap());
            moved.unwrap();
        });
    }
}

#[test]
fn moving_the_leader_fails_no_command() {
    no_outcome_is_unknown(|[leader, _]| leader);
}

#[test]
fn moving_a_follower_fails_no_command() {
    no_outcome_is_unknown(|[_, follower]| follower);
}

/// The follower's state machine is blocked, so only a command that goes to another replica can complete.
#[test]
fn a_client_passes_over_its_own_follower_while_that_is_being_replaced() {
    let hosts = Hosts::start(4, |setup| setup.factory::<Bag>("bag"));
    let clients = Vec::from_iter(hosts.iter().map(|host| host.client::<Bag>("bag").unwrap()));
    hosts.create(GROUP, "bag", &[1, 2, 3]).unwrap();
    let follower = nth_after(hosts.leader(GROUP), 1);
    let old = hosts[follower].replica(GROUP).unwrap();
    hosts.probe(4).hold(Call::Recover);
    let moving = hosts[4].cluster().move_replica(GROUP, old.info().replica, HostId(4), None, TIMEOUT);
    wait_for("the replacement", || !old.membership().promotions.is_empty());
    hosts.probe(follower).hold(Call::Apply);
    let outcomes = clients[follower as usize - 1].propose_batch(GROUP, &[7, 8], TIMEOUT).wait();
    [follower, 4].into_iter().for_each(|id| hosts.probe(id).release());
    assert_eq!(outcomes, [Ok(1), Ok(2)]);
    moving.wait().unwrap();
}

#[test]
fn a_removed_replica_waits_for_its_slow_state_machine() {
    let hosts = Hosts::start(3, |setup| {
        let steady = |group: GroupId| GroupConfig { election_timeout_ms: 3000, ..group_config(group.0, 0) };
        setup.factory_with::<Bag>("bag", |factory| factory.config(steady));
    });
    hosts.create(GROUP, "bag", &[1, 2, 3]).unwrap();
    let leader = hosts.leader(GROUP);
    let (follower, other) = (nth_after(leader, 1), nth_after(leader, 2));
    hosts.probe(follower).hold(Call::Apply);
    let output = hosts.group::<Bag>(follower, GROUP).propose(7, TIMEOUT).unwrap();
    wait_for("the commit", || hosts.group::<Bag>(other, GROUP).stale_read(7).is_ok_and(|count| count == 1));
    let removal = hosts[leader].cluster().remove_replica(GROUP, ReplicaId(follower), None, TIMEOUT);
    wait_for("the removal", || !hosts[other].replica(GROUP).unwrap().membership().contains(ReplicaId(follower)));
    // Sleep longer than a removed replica waits for its leader, and longer than its host waits for the removal notice.
    std::thread::sleep(Duration::from_secs(2));
    hosts.probe(follower).release();
    assert_eq!(output.wait(), Ok(1));
    removal.wait().unwrap();
}
