//! Draining, catching up and leader balancing. The tests count failures, elections and leaders, and measure no time.

use longboat::*;
use std::sync::RwLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use testkit::*;

const ELECTION_TIMEOUT_MS: u64 = 4_000;
const BALANCE_INTERVAL_MS: u64 = 300;

/// Three hosts whose election timeout is too long for a slow machine to cause elections.
fn start(groups: u64, balance: bool, configure: fn(&mut GroupConfig)) -> Groups {
    let mut hosts = Groups::start_with(0, move |host| {
        let leadership = &mut host.options.leadership;
        (leadership.close_drain_ms, leadership.balance_interval_ms) = (600_000, BALANCE_INTERVAL_MS);
        leadership.balance = balance;
    });
    hosts.template =
        GroupConfig { election_timeout_ms: ELECTION_TIMEOUT_MS, quiesce_after_ms: 500, ..GroupConfig::default() };
    configure(&mut hosts.template);
    let hosts = hosts.with_groups(groups);
    hosts.iter().for_each(|host| host.wait_caught_up(TIMEOUT).unwrap());
    hosts
}

/// Closes a host, with enough time to move all its leaders.
fn close(hosts: &mut Groups, id: u64) {
    hosts.take(id).close(TIMEOUT).unwrap();
}

fn leaders(hosts: &Groups) -> [u64; 3] {
    [1, 2, 3].map(|id| if hosts.ids().contains(&id) { hosts[id].info().leaders as u64 } else { 0 })
}

/// The sum of the terms on a host, which every election raises.
fn term_sum(hosts: &Groups, id: u64) -> u64 {
    (1..=hosts.count).map(|group| hosts.group(id, group).info().term.0).sum()
}

fn lead_all(hosts: &Groups, id: u64) {
    for group in 1..=hosts.count {
        until("a transfer", || hosts.group(id, group).transfer_leader(ReplicaId(id), TIMEOUT).unwrap().wait().ok());
    }
}

fn await_quiescence(hosts: &Groups) {
    wait_for("all groups to quiesce", || (1..=3).all(|id| hosts[id].info().quiesced == hosts.count));
}

fn all_groups(hosts: &Groups) -> Vec<GroupId> {
    (1..=hosts.count).map(GroupId).collect()
}

/// Sends two writes and a read to each group in turn through a serving host, without retries, until `stop`. Returns the
/// number of writes to each group, whose values count up from 0.
fn run_client(serving: &RwLock<Vec<NodeHost>>, groups: u64, stop: &AtomicBool, rounds: &AtomicU64) -> Vec<u64> {
    const GROUPS_PER_ROUND: usize = 20;
    let (mut writes, mut turns) = (vec![0; groups as usize], (1..=groups).cycle());
    while !stop.load(Ordering::Relaxed) {
        let (hosts, round) = (serving.read().unwrap(), rounds.load(Ordering::Relaxed));
        let submit = |id: u64| {
            let group = hosts[(id + round) as usize % hosts.len()].group::<List>(GroupId(id)).unwrap();
            let before = writes[id as usize - 1];
            writes[id as usize - 1] += 2;
            (before, [0, 1].map(|nth| group.propose(before + nth, TIMEOUT).unwrap()), group.read((), TIMEOUT).unwrap())
        };
        for (before, [first, second], read) in turns.by_ref().take(GROUPS_PER_ROUND).map(submit).collect::<Vec<_>>() {
            assert_eq!((first.wait(), second.wait()), (Ok(before + 1), Ok(before + 2)));
            assert!(read.wait().unwrap().len() as u64 >= before);
        }
        drop(hosts);
        rounds.fetch_add(1, Ordering::Relaxed);
    }
    writes
}

fn restart_in_turn(groups: u64) {
    let mut hosts = start(groups, true, |_| {});
    let serving = RwLock::new((1..=3).map(|i| hosts.host(i).clone()).collect::<Vec<_>>());
    let (stop, rounds) = (AtomicBool::new(false), AtomicU64::new(0));
    let writes = std::thread::scope(|scope| {
        let client = scope.spawn(|| run_client(&serving, groups, &stop, &rounds));
        let stopping = SetOnDrop(&stop);
        for i in 1..=3 {
            let report = hosts.host(i).drain(TIMEOUT).unwrap();
            assert!(report.is_safe(), "{report:?}");
            serving.write().unwrap().remove(0);
            close(&mut hosts, i);
            let before = rounds.load(Ordering::Relaxed);
            wait_for("writes", || rounds.load(Ordering::Relaxed) > before + 2 || client.is_finished());
            hosts.open(i);
            hosts.host(i).wait_caught_up(TIMEOUT).unwrap();
            serving.write().unwrap().push(hosts.host(i).clone());
        }
        // Each host leads an equal share of the groups, within 10 %.
        wait_for("even leaders", || leaders(&hosts).iter().all(|led| (3 * led).abs_diff(groups) * 10 <= groups));
        drop(stopping);
        client.join().unwrap()
    });
    let reads: Vec<_> = (1..=groups).map(|group| hosts.group(3, group).read((), TIMEOUT).unwrap()).collect();
    for (read, writes) in reads.into_iter().zip(writes) {
        assert_eq!(read.wait().unwrap(), Vec::from_iter(0..writes));
    }
}

#[test]
fn a_rolling_restart_fails_no_request_and_ends_with_even_leaders() {
    restart_in_turn(60);
}

#[test]
fn a_thousand_groups_restart_without_a_failed_request() {
    restart_in_turn(1000);
}

#[test]
fn forwarded_requests_survive_leader_transfers_in_order() {
    let hosts = start(1, false, |_| {});
    let (group, stop, mut sent) = (hosts.group(1, 1), AtomicBool::new(false), 0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let _stopping = SetOnDrop(&stop);
            for to in [2, 3, 2, 1, 3].repeat(6) {
                hosts.group(to, 1).transfer_leader(ReplicaId(to), TIMEOUT).unwrap().wait().unwrap();
            }
        });
        let mut pending = Vec::new();
        while !stop.load(Ordering::Relaxed) {
            pending.push((group.propose(sent, TIMEOUT).unwrap(), group.read_index(TIMEOUT).unwrap()));
            sent += 1;
            std::thread::sleep(Duration::from_millis(1));
        }
        for (length, (write, read)) in (1..).zip(pending) {
            assert_eq!(write.wait(), Ok(length));
            read.wait().unwrap();
        }
    });
    assert_eq!(group.read((), TIMEOUT).unwrap().wait().unwrap(), Vec::from_iter(0..sent));
}

#[test]
fn a_drain_moves_quiesced_leaders_with_one_election_each_and_refuses_new_ones() {
    let hosts = start(12, false, |_| {});
    lead_all(&hosts, 1);
    await_quiescence(&hosts);
    let terms = term_sum(&hosts, 1);
    let report = hosts.host(1).drain(TIMEOUT).unwrap();
    assert!(report.is_safe() && hosts.host(1).is_draining(), "{report:?}");
    assert_eq!((report.moved, term_sum(&hosts, 1) - terms), (12, 12));
    wait_for("the new leaders", || leaders(&hosts) == [0, 6, 6]);
    for at in 1..=3 {
        let refused = hosts.group(at, 1).transfer_leader(ReplicaId(1), TIMEOUT).unwrap().wait();
        assert_eq!(refused, Err(RequestError::TransferFailed(TransferError::Draining(ReplicaId(1)))));
    }
    assert_eq!(hosts.group(1, 1).propose(7, TIMEOUT).unwrap().wait(), Ok(1), "it still serves");
    hosts.host(1).undrain();
    assert!(!hosts.host(1).is_draining());
    lead_all(&hosts, 1);
}

#[test]
fn a_drain_overrides_the_preferred_leader_until_it_ends() {
    let hosts = start(3, false, |group| group.preferred_leader = ReplicaId(1));
    wait_for("the preferred leaders", || leaders(&hosts) == [3, 0, 0]);
    assert!(hosts.host(1).drain(TIMEOUT).unwrap().is_safe());
    let terms = term_sum(&hosts, 1);
    // Time for the new leaders to try to hand the leadership back.
    std::thread::sleep(Duration::from_millis(ELECTION_TIMEOUT_MS * 3 / 2));
    assert_eq!((leaders(&hosts)[0], term_sum(&hosts, 1)), (0, terms));
    hosts.host(1).undrain();
    wait_for("the preferred leaders", || leaders(&hosts) == [3, 0, 0]);
}

#[test]
fn a_drain_reports_the_groups_that_need_the_host_for_their_quorum() {
    let mut hosts = start(3, false, |_| {});
    lead_all(&hosts, 2);
    let at_risk = |hosts: &Groups| hosts.host(1).drain(TIMEOUT).unwrap().quorum_at_risk;
    assert_eq!(at_risk(&hosts), []);
    hosts.host(3).stop_replica(GroupId(2)).unwrap();
    wait_for("the stopped replica to count", || at_risk(&hosts) == [GroupId(2)]);
    hosts.abort(3);
    wait_for("the lost host to count", || at_risk(&hosts) == all_groups(&hosts));
    assert_eq!(hosts.group(2, 1).propose(7, TIMEOUT).unwrap().wait(), Ok(1), "a drained host still votes");
}

#[test]
fn when_all_hosts_drain_the_groups_keep_their_leaders_and_quiesce() {
    let hosts = start(9, true, |_| {});
    std::thread::scope(|scope| {
        for host in hosts.iter() {
            scope.spawn(move || host.drain(TIMEOUT).unwrap());
        }
    });
    await_quiescence(&hosts);
    let (terms, led) = (term_sum(&hosts, 1), leaders(&hosts));
    assert_eq!(led.iter().sum::<u64>(), 9);
    for (i, led) in (1..).zip(led) {
        let report = hosts.host(i).drain(TIMEOUT).unwrap();
        assert_eq!((report.moved, report.remaining.len() as u64), (0, led));
        assert_eq!(report.quorum_at_risk, all_groups(&hosts));
    }
    (1..=9).for_each(|group| assert_eq!(hosts.group(1, group).propose(7, TIMEOUT).unwrap().wait(), Ok(1)));
    assert_eq!(term_sum(&hosts, 1), terms);
    hosts.host(3).undrain();
    wait_for("the only willing host to lead", || leaders(&hosts) == [0, 0, 9]);
}

#[test]
fn drained_hosts_elect_a_leader_when_no_other_host_is_left() {
    let mut hosts = start(1, false, |group| group.election_timeout_ms = 1_000);
    lead_all(&hosts, 3);
    (1..=2).for_each(|i| drop(hosts.host(i).drain(TIMEOUT).unwrap()));
    hosts.abort(3);
    wait_for("a leader", || leaders(&hosts).iter().sum::<u64>() == 1);
    assert_eq!(hosts.group(1, 1).propose(7, TIMEOUT).unwrap().wait(), Ok(1));
}

#[test]
fn close_moves_leaders_and_abort_does_not() {
    let mut hosts = start(6, false, |_| {});
    lead_all(&hosts, 1);
    await_quiescence(&hosts);
    let terms = term_sum(&hosts, 2);
    let handles: Vec<_> = (1..=6).map(|group| hosts.group(1, group)).collect();
    let closed_terms = || handles.iter().map(|group| group.info().term.0).sum::<u64>();
    close(&mut hosts, 1);
    assert_eq!(closed_terms() - terms, 6, "the host saw every successor's term before it stopped");
    assert_eq!(leaders(&hosts), [0, 3, 3]);

    hosts.open(1);
    lead_all(&hosts, 1);
    let (terms, host) = (term_sum(&hosts, 1), hosts.host(1).clone());
    let handles: Vec<_> = (1..=6).map(|group| hosts.group(1, group)).collect();
    hosts.abort(1);
    assert_eq!(handles.iter().map(|group| group.info().term.0).sum::<u64>(), terms);
    assert_eq!((host.drain(TIMEOUT), host.is_caught_up()), (Err(RequestError::Stopped), false));
    hosts.hosts.open(1);
}

#[test]
fn close_does_not_wait_for_a_successor_that_is_down_or_behind() {
    let mut hosts = start(1, false, |_| {});
    restart_slowly(&mut hosts, 2);
    hosts.abort(3);
    let host = hosts.host(1).clone();
    let closing = std::thread::spawn(move || host.close(Duration::MAX));
    wait_for("the close to end", || closing.is_finished());
    closing.join().unwrap().unwrap();
    assert!(!hosts.host(2).is_caught_up());
    hosts.probe(2).clear();
}

/// Makes host 1 lead, and restarts host `i` with a complete log that takes minutes to apply.
fn restart_slowly(hosts: &mut Groups, i: u64) {
    lead_all(hosts, 1);
    put_batch(&hosts.group(1, 1), vec![7; 20_000]);
    hosts.group(i, 1).read_index(TIMEOUT).unwrap().wait().unwrap();
    close(hosts, i);
    hosts.probe(i).delay(Call::Apply, Duration::from_millis(20));
    hosts.hosts.open(i);
    assert!(!hosts.host(i).is_caught_up(), "its replicas have not been started");
    hosts.start_replicas(i);
    wait_for("the log to be known as committed", || hosts.group(i, 1).info().commit.0 > 20_000);
}

#[test]
fn a_replica_that_is_still_applying_its_log_is_not_caught_up_and_gets_no_leader() {
    let mut hosts = start(1, false, |_| {});
    restart_slowly(&mut hosts, 2);
    assert_eq!(hosts.host(2).wait_caught_up(Duration::from_millis(200)), Err(vec![GroupId(1)]));
    let refused = hosts.group(1, 1).transfer_leader(ReplicaId(2), TIMEOUT).unwrap().wait();
    assert!(matches!(refused, Err(RequestError::TransferFailed(TransferError::TooFarBehind { .. }))), "{refused:?}");
    assert!(hosts.host(1).drain(TIMEOUT).unwrap().remaining.is_empty());
    wait_for("the other replica to lead", || leaders(&hosts) == [0, 0, 1]);
    assert_eq!(hosts.host(3).drain(Duration::from_millis(500)).unwrap().remaining, [GroupId(1)]);

    hosts.probe(2).clear();
    hosts.host(2).wait_caught_up(TIMEOUT).unwrap();
    assert_eq!(hosts.group(2, 1).stale_read(()).unwrap().len(), 20_000);
    wait_for("the drain to go on", || leaders(&hosts) == [0, 1, 0]);
}

#[test]
fn a_restarted_host_is_caught_up_only_with_the_writes_that_it_missed() {
    let mut hosts = start(2, false, |group| group.quiesce_after_ms = 0);
    close(&mut hosts, 3);
    // Group 2 stays idle, so its leader sends nothing but heartbeats.
    hosts.group(1, 1).propose_batch(vec![7; 5_000], TIMEOUT).unwrap().wait();
    hosts.open(3);
    hosts.host(3).wait_caught_up(TIMEOUT).unwrap();
    assert_eq!(hosts.group(3, 1).stale_read(()).unwrap().len(), 5_000);

    (1..=3).for_each(|i| hosts.abort(i));
    hosts.open(3);
    assert_eq!(hosts.host(3).wait_caught_up(Duration::from_millis(200)), Err(all_groups(&hosts)), "it has no leader");
}

#[test]
fn a_host_with_a_failed_state_machine_is_not_caught_up() {
    let mut cluster = Groups::start(1, 0);
    cluster.machine = |_, _, _| List::failing_at(13);
    cluster.close(3);
    cluster.open(3);
    cluster.host(3).wait_caught_up(TIMEOUT).unwrap();
    cluster.put(1, 1, 13);
    wait_for("the failure", || !cluster.host(3).is_caught_up());
    assert_eq!(cluster.host(3).wait_caught_up(Duration::ZERO), Err(vec![GroupId(1)]));
}

#[test]
fn a_balanced_cluster_quiesces() {
    let hosts = start(31, true, |_| {});
    assert!(hosts.host(1).drain(TIMEOUT).unwrap().is_safe());
    hosts.host(1).undrain();
    wait_for("even leaders", || leaders(&hosts).iter().all(|leaders| (10..=11).contains(leaders)));
    await_quiescence(&hosts);
    let terms = term_sum(&hosts, 1);
    // Wait for several rounds of leader balancing on each host.
    std::thread::sleep(Duration::from_millis(8 * BALANCE_INTERVAL_MS));
    assert_eq!(term_sum(&hosts, 1), terms);
    assert!((1..=3).all(|i| hosts.host(i).info().quiesced == 31));
}

#[test]
fn leadership_options_are_read_from_a_file_and_checked() {
    let dir = temp_dir();
    let load = |table: &str| {
        let path = dir.path().join("host.toml");
        std::fs::write(&path, format!("[host]\nhost_id = 1\ndata_dir = \"data\"\n[leadership]\n{table}")).unwrap();
        ConfigFile::load(path).map(|file| file.options.leadership)
    };
    let options = load("balance = true\nclose_drain_ms = \"3s\"").unwrap();
    assert_eq!((options.balance, options.close_drain_ms), (true, 3_000));
    let error = load("balance_interval_ms = 0").unwrap_err().to_string();
    assert!(error.contains(":5: leadership.balance_interval_ms"), "{error}");
}
