//! The client for any group from any host.

mod conditions;
mod external;
mod external_limits;
mod machines;
mod messages;
mod moves;
mod splits;

use longboat::*;
use machines::{ALL, Bag, FAILS, PANICS, Texts};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use testkit::*;

const GROUP: GroupId = GroupId(1);
/// The host without replicas.
const OUTSIDE: u64 = 4;

/// Starts four hosts. The first three run [`GROUP`].
fn unserved<S: Machine>(machine: fn() -> S, change: fn(GroupConfig) -> GroupConfig) -> Groups {
    let mut cluster = Groups::start(0, 0);
    cluster.add_host();
    for i in 1..=3 {
        let config = change(cluster.config(i, 1));
        cluster.host(i).start_replica(bootstrap(1..=3), config, machine).unwrap();
    }
    cluster
}

fn clients<S: RemoteMachine>(cluster: &Groups) -> Vec<Client<S>> {
    cluster.iter().map(|host| host.client("bag").unwrap()).collect()
}

fn start() -> (Groups, Vec<Client<Bag>>) {
    let cluster = unserved(Bag::default, |config| config);
    let clients = clients(&cluster);
    (cluster, clients)
}

fn count<S: RemoteMachine<Query = u64, Answer = u64>>(client: &Client<S>, value: u64) -> u64 {
    client.read(GROUP, &value, TIMEOUT).wait().unwrap()
}

fn failure<T: Codec + std::fmt::Debug>(pending: PendingRequest<T>) -> (ClientErrorKind, bool) {
    let error = pending.wait().unwrap_err();
    (error.kind, error.may_have_applied)
}

#[test]
fn every_host_writes_and_reads_blocking_or_async() {
    let (_cluster, clients) = start();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    for (round, client) in (0..).zip(&clients) {
        assert_eq!(client.propose(GROUP, &7, TIMEOUT).wait(), Ok(2 * round + 1));
        let spawned = runtime.spawn(client.clone().propose(GROUP, &7, TIMEOUT));
        assert_eq!(runtime.block_on(spawned).unwrap(), Ok(2 * round + 2));
        clients.iter().for_each(|reader| assert_eq!(count(reader, 7), 2 * round + 2));
    }
}

#[test]
fn concurrent_commands_are_applied_once_although_the_leader_crashes() {
    let (mut cluster, clients) = start();
    let client = &clients[3];
    let propose = |values: std::ops::Range<u64>| values.map(|v| client.propose(GROUP, &v, TIMEOUT)).collect::<Vec<_>>();
    let mut positions: Vec<_> = propose(1..200).into_iter().map(|pending| pending.wait().unwrap()).collect();
    let leader = cluster.leader(1);
    // Send more proposals than the client's pool of sessions can have in flight at once.
    let pending = propose(200..1500);
    cluster.abort(leader);
    positions.extend(pending.into_iter().map(|pending| pending.wait().unwrap()));
    positions.sort_unstable();
    assert_eq!(positions, (1..1500).collect::<Vec<_>>());
    assert_eq!(count(client, ALL), 1499);
}

#[test]
fn a_client_follows_its_group_to_other_hosts() {
    let (mut cluster, clients) = start();
    let client = &clients[3];
    assert_eq!(client.propose(GROUP, &1, TIMEOUT).wait(), Ok(1));
    for old in 1..=3 {
        let new = cluster.add_host();
        let config = cluster.config(new, 1);
        cluster.host(new).serve_clients::<Bag>("bag").unwrap();
        let joined = cluster.host(new).start_replica(ReplicaStart::Join, config, Bag::default).unwrap();
        let stays = cluster.host(if old < 3 { 3 } else { new - 1 }).replica(GROUP).unwrap();
        let replace = || stays.replace_replica(ReplicaId(old), ReplicaId(new), HostId(new), TIMEOUT);
        until("the replacement", || replace().unwrap().wait().inspect_err(|error| println!("{error}")).ok());
        wait_for("the promotion", || joined.membership().voters.contains(&ReplicaId(new)));
        assert_eq!(client.propose(GROUP, &1, TIMEOUT).wait(), Ok(old + 1));
    }
    (1..=3).for_each(|old| cluster.close(old));
    assert_eq!(count(client, 1), 4);
}

#[test]
fn a_local_replica_is_used_without_calling_other_hosts() {
    let cluster = unserved(Bag::default, |config| config);
    // No other host serves the type, so only the local path can succeed.
    let client = cluster.host(cluster.leader(1)).client::<Bag>("bag").unwrap();
    assert_eq!(client.propose(GROUP, &1, TIMEOUT).wait(), Ok(1));
    assert_eq!(count(&client, 1), 1);
}

#[test]
fn an_evicted_session_is_replaced() {
    let cluster = unserved(Bag::default, |config| GroupConfig { sessions_max: 1, ..config });
    let clients = clients::<Bag>(&cluster);
    for (value, client) in (1..=8).zip(clients.iter().cycle()) {
        // On a slow machine an attempt may time out, and a late registration evict its session.
        match client.propose(GROUP, &value, TIMEOUT).wait() {
            Ok(_) => assert_eq!(count(client, value), 1),
            Err(error) => assert_eq!((error.kind, error.may_have_applied), (ClientErrorKind::SessionExpired, true)),
        }
    }
}

#[test]
fn batches_keep_their_order_in_a_compressed_on_disk_group() {
    let compressed = |config| GroupConfig { entry_compression: Compression::Lz4, ..config };
    let cluster = unserved(|| Filed::<Bag>::probed(&Probe::default()), compressed);
    for (value, client) in (1..).zip(clients::<Filed<Bag>>(&cluster)) {
        // An election can leave the outcome of a command unknown, if the command has no session.
        let propose =
            || client.propose_batch(GROUP, &[value; 100], TIMEOUT).wait().into_iter().collect::<Result<Vec<_>, _>>();
        let positions = until("a whole batch", || propose().ok());
        assert!(positions.len() == 100 && positions.is_sorted_by(|a, b| a < b), "{positions:?}");
        assert!(until("a command", || client.propose(GROUP, &value, TIMEOUT).wait().ok()) > positions[99]);
        let answers = client.read_batch(GROUP, &[value, 99], TIMEOUT).wait();
        assert!(matches!(answers[..], [Ok(101..), Ok(0)]), "{answers:?}");
        assert_eq!(client.propose_batch(GROUP, [], TIMEOUT).wait(), []);
    }
}

#[test]
fn a_group_is_unknown_only_if_every_host_says_so() {
    let (mut cluster, clients) = start();
    let (client, other) = (&clients[3], GroupId(2));
    assert_eq!(failure(client.propose(other, &1, TIMEOUT)), (ClientErrorKind::UnknownGroup, false));
    assert_eq!(failure(client.read(other, &1, TIMEOUT)), (ClientErrorKind::UnknownGroup, false));
    let alone = bootstrap([1]);
    cluster.host(1).start_replica(alone, cluster.config(1, 2), Bag::default).unwrap();
    assert_eq!(client.propose(other, &1, TIMEOUT).wait(), Ok(1), "the absence is not cached");
    cluster.host(1).stop_replica(other).unwrap();
    wait_for("the replica to stop", || cluster.host(1).stopped_groups().contains(&other));
    let brief = Duration::from_millis(300);
    assert_eq!(failure(client.read(other, &1, brief)), (ClientErrorKind::Timeout, false));
    cluster.close(1);
    assert_eq!(failure(client.propose(GroupId(3), &1, brief)), (ClientErrorKind::Timeout, false));
}

#[test]
fn a_wrong_or_unserved_type_is_reported_and_nothing_is_applied() {
    let cluster = unserved(Bag::default, |config| config);
    let client = cluster.host(OUTSIDE).client::<Bag>("bag").unwrap();
    let unserved = || failure(client.propose(GROUP, &1, Duration::from_millis(200)));
    wait_for("a typed error", || unserved() == (ClientErrorKind::NotServed, false));
    clients::<Bag>(&cluster);
    for i in [1, OUTSIDE] {
        let wrong = cluster.host(i).client::<Texts>("texts").unwrap();
        assert_eq!(failure(wrong.propose(GROUP, &"eight by".into(), TIMEOUT)), (ClientErrorKind::WrongMachine, false));
        assert_eq!(failure(wrong.read(GROUP, &(), TIMEOUT)), (ClientErrorKind::WrongMachine, false));
    }
    assert_eq!(count(&client, ALL), 0);
    let host = cluster.host(2);
    for name in ["", &"x".repeat(65), "bag"] {
        assert!(host.serve_clients::<Texts>(name).is_err(), "{name}");
    }
    assert!(host.serve_clients::<Bag>("sack").is_err());
}

#[test]
fn bad_requests_fail_alone_and_the_group_continues() {
    let cluster = unserved(Bag::default, |config| config);
    let client = cluster.host(1).client::<Bag>("bag").unwrap();
    // This client uses the same name for a type with other commands.
    let skewed = cluster.host(OUTSIDE).client::<Texts>("bag").unwrap();
    assert_eq!(failure(skewed.propose(GROUP, &"short".into(), TIMEOUT)), (ClientErrorKind::Codec, false));
    assert_eq!(failure(skewed.read(GROUP, &(), TIMEOUT)), (ClientErrorKind::Codec, false));
    assert_eq!(failure(skewed.propose(GROUP, &"x".repeat(17 << 20), TIMEOUT)), (ClientErrorKind::TooLarge, false));
    let too_many = client.read_batch(GROUP, std::iter::repeat_n(&1, 65_537), TIMEOUT).wait();
    assert!(too_many.iter().all(|answer| answer.as_ref().is_err_and(|e| e.kind == ClientErrorKind::TooLarge)));
    for query in [FAILS, PANICS] {
        assert_eq!(failure(client.read(GROUP, &query, TIMEOUT)), (ClientErrorKind::Failed, false));
    }
    assert_eq!(failure(client.propose(GROUP, &1, Duration::ZERO)), (ClientErrorKind::Timeout, false));
    assert_eq!(client.propose(GROUP, &1, Duration::MAX).wait(), Ok(1));
}

#[test]
fn large_commands_travel_up_to_the_payload_limit() {
    let cluster = unserved(Texts::default, |config| GroupConfig { entry_compression: Compression::Zstd, ..config });
    let client = clients::<Texts>(&cluster).remove(3);
    let (largest, oversized) = ("x".repeat(1 << 20), "x".repeat((1 << 20) + 1));
    until("a large command", || client.propose(GROUP, &largest, TIMEOUT).wait().ok());
    assert_eq!(failure(client.propose(GROUP, &oversized, TIMEOUT)), (ClientErrorKind::TooLarge, false));
    assert!(client.read(GROUP, &(), TIMEOUT).wait() == Ok(largest));
}

#[test]
fn closing_the_host_resolves_its_requests() {
    let (mut cluster, clients) = start();
    let client = &clients[3];
    assert_eq!(client.propose(GROUP, &1, TIMEOUT).wait(), Ok(1));
    (1..=3).for_each(|i| cluster.abort(i));
    let pending = client.propose(GROUP, &2, Duration::MAX);
    cluster.close(OUTSIDE);
    assert_eq!(failure(pending).0, ClientErrorKind::Closed);
    assert_eq!(failure(client.propose(GROUP, &3, TIMEOUT)), (ClientErrorKind::Closed, false));
    // The host can reopen, because the old client keeps neither the directory locked nor the port bound.
    cluster.hosts.open(OUTSIDE);
}

#[test]
fn closing_the_host_resolves_a_request_at_its_own_replica() {
    let (mut cluster, clients) = start();
    let leader = cluster.leader(1);
    let client = &clients[leader as usize - 1];
    assert_eq!(client.propose(GROUP, &1, TIMEOUT).wait(), Ok(1));
    (1..=3).filter(|i| *i != leader).for_each(|i| cluster.abort(i));
    let pending = client.propose(GROUP, &2, Duration::MAX);
    cluster.close(leader);
    assert_eq!(failure(pending).0, ClientErrorKind::Closed);
}

#[test]
fn a_closing_host_waits_for_its_requests_to_other_hosts() {
    let (mut cluster, clients) = start();
    let client = clients[3].without_sessions();
    count(&client, ALL);
    let pending = [(); 64].map(|()| client.propose(GROUP, &1, TIMEOUT));
    cluster.close(OUTSIDE);
    let outcomes = pending.map(PendingRequest::wait);
    assert_eq!(outcomes.iter().find(|outcome| outcome.as_ref().is_err_and(|error| error.may_have_applied)), None);
    assert_eq!(count(&clients[0], ALL), outcomes.iter().flatten().count() as u64);
}

/// Without sessions, a request that its host does not answer has an unknown outcome.
#[test]
fn closing_the_leaders_host_leaves_no_outcome_unknown() {
    [Threads::Compact, Threads::Separate].into_iter().for_each(close_leader_under_load);
}

fn close_leader_under_load(threads: Threads) {
    let mut cluster = Groups::start_with(0, move |host| (host.config.threads, host.config.step_workers) = (threads, 3));
    cluster.add_host();
    for id in 1..=3 {
        cluster.host(id).start_replica(bootstrap(1..=3), cluster.config(id, 1), Bag::default).unwrap();
    }
    let clients = clients::<Bag>(&cluster);
    let (client, stop) = (clients[3].without_sessions(), AtomicBool::new(false));
    let write = || {
        let outcomes = (0..).map_while(|_| {
            (!stop.load(Ordering::Relaxed)).then(|| client.propose(GROUP, &1, TIMEOUT).wait().map(drop))
        });
        outcomes.collect::<Vec<_>>()
    };
    count(&client, ALL);
    let leader = cluster.leader(1);
    let outcomes = std::thread::scope(|scope| {
        let writers = [(); 4].map(|()| scope.spawn(write));
        wait_for("some writes", || count(&client, ALL) > 100);
        cluster.close(leader);
        let before = count(&client, ALL);
        wait_for("more writes", || count(&client, ALL) > before);
        stop.store(true, Ordering::Relaxed);
        writers.map(|writer| writer.join().unwrap()).concat()
    });
    assert_eq!(outcomes.iter().find(|outcome| outcome.is_err()), None);
    assert_eq!(count(&client, ALL), outcomes.len() as u64);
}

#[test]
fn a_cut_off_host_reaches_the_group_after_the_partition_heals() {
    let cluster = testing::Cluster::start(3, |_| Bag::default()).unwrap();
    let client = |host| cluster.host(host).unwrap().client::<Bag>("bag").unwrap();
    let clients: Vec<_> = cluster.host_ids().into_iter().map(client).collect();
    assert_eq!(clients[0].propose(GROUP, &1, TIMEOUT).wait(), Ok(1));
    cluster.partition([HostId(1)]).unwrap();
    let pending = clients[0].propose(GROUP, &2, TIMEOUT);
    assert_eq!(clients[1].propose(GROUP, &3, TIMEOUT).wait(), Ok(2));
    let stale = clients[0].read(GROUP, &3, Duration::from_millis(200));
    assert_eq!(failure(stale), (ClientErrorKind::Timeout, false));
    cluster.heal();
    assert_eq!((pending.wait(), count(&clients[0], ALL)), (Ok(3), 3));
}

#[test]
fn clients_follow_a_group_that_is_rolled_back_on_another_host() {
    let (mut cluster, clients) = start();
    assert_eq!(clients[0].propose(GROUP, &7, TIMEOUT).wait(), Ok(1));
    let target = temp_dir();
    let replica = cluster[1].replica(GROUP).unwrap();
    // The client may have used another host.
    until("a read barrier", || replica.read_index(TIMEOUT).ok()?.wait().ok());
    let dir = export(&replica, &target);

    // The new epoch shares no host with the old one.
    let new = cluster.add_host();
    cluster.roll_back(GROUP, dir, &[new]);
    let imported = cluster.host(new).client::<Bag>("bag").unwrap();
    cluster.host(new).start_replica(ReplicaStart::Restart, cluster.config(new, 1), Bag::default).unwrap();
    assert_eq!(imported.propose(GROUP, &9, TIMEOUT).wait(), Ok(2));
    for (position, client) in (3..).zip(&clients) {
        wait_for("the new epoch", || count(client, 9) == 1);
        assert_eq!(client.propose(GROUP, &8, TIMEOUT).wait(), Ok(position));
    }
    assert_eq!(count(&imported, 8), clients.len() as u64);
}
