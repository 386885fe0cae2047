//! Draining, catching up and leader balancing. The tests count failures, elections and leaders, and measure no time.

use crate::cluster::{Cluster, PATIENCE, members, until};
use crate::machine::List;
use longboat::*;
use std::io::{Read, Write};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, RwLock};
use std::time::Duration;

/// A [`List`] that applies slowly while a flag is set.
struct Throttled(List, Arc<AtomicBool>);

impl StateMachine for Throttled {
    type Command = u64;
    type Output = u64;
    type Query = ();
    type Answer = Vec<u64>;

    fn apply(&mut self, index: Index, value: u64) -> Result<u64, MachineError> {
        if self.1.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(20));
        }
        self.0.apply(index, value)
    }

    fn lookup(&self, (): ()) -> Result<Vec<u64>, MachineError> {
        self.0.lookup(())
    }

    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        self.0.save(out)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        self.0.recover(input)
    }
}

/// Three hosts whose election timeout is too long for a slow machine to cause elections.
struct Hosts {
    cluster: Cluster,
    groups: u64,
    options: HostOptions,
    template: GroupConfig,
    slow: [Arc<AtomicBool>; 3],
}

impl Hosts {
    fn start(groups: u64, configure: impl FnOnce(&mut LeadershipOptions, &mut GroupConfig)) -> Self {
        let mut options = HostOptions::default();
        options.leadership.close_drain_ms = 600_000;
        options.leadership.balance_interval_ms = 300;
        let mut template = GroupConfig { election_timeout_ms: 4_000, quiesce_after_ms: 500, ..GroupConfig::default() };
        configure(&mut options.leadership, &mut template);
        let mut hosts = Self { cluster: Cluster::start(0, 0), groups, options, template, slow: Default::default() };
        for i in 0..3 {
            hosts.cluster.close(i);
            hosts.open(i);
        }
        (0..3).for_each(|i| hosts.start_replicas(i));
        (0..3).for_each(|i| hosts.host(i).wait_caught_up(PATIENCE).unwrap());
        hosts
    }

    fn open(&mut self, i: usize) {
        let builder = NodeHost::builder(self.cluster.host_config(i)).options(self.options.clone());
        self.cluster.hosts[i] = Some(builder.open().unwrap());
        self.cluster.introduce();
    }

    fn start_replicas(&self, i: usize) {
        let spec = |group| {
            let config = GroupConfig { group: GroupId(group), replica: id(i), ..self.template.clone() };
            (ReplicaStart::bootstrap(members()), config, Throttled(List::default(), Arc::clone(&self.slow[i])))
        };
        self.host(i).start_replicas((1..=self.groups).map(spec)).unwrap();
    }

    fn close(&mut self, i: usize) {
        self.cluster.hosts[i].take().unwrap().close(PATIENCE).unwrap();
    }

    fn host(&self, i: usize) -> &NodeHost {
        self.cluster.host(i)
    }

    fn group(&self, i: usize, group: u64) -> Group<Throttled> {
        self.host(i).group(GroupId(group)).unwrap()
    }

    fn leaders(&self) -> [u64; 3] {
        [0, 1, 2].map(|i| self.cluster.hosts[i].as_ref().map_or(0, |host| host.info().leaders as u64))
    }

    /// The sum of the terms on host `i`, which every election raises.
    fn terms(&self, i: usize) -> u64 {
        (1..=self.groups).map(|group| self.group(i, group).info().term.0).sum()
    }

    fn lead_all(&self, i: usize) {
        for group in 1..=self.groups {
            until("a transfer", || self.group(i, group).transfer_leader(id(i), PATIENCE).unwrap().wait().ok());
        }
    }

    fn await_quiescence(&self) {
        until("all groups to quiesce", || (0..3).all(|i| self.host(i).info().silent == self.groups).then_some(()));
    }

    fn all_groups(&self) -> Vec<GroupId> {
        (1..=self.groups).map(GroupId).collect()
    }

    /// Waits until the hosts lead within 10 % of equally many groups.
    fn await_balance(&self) {
        let is_even = |leaders: u64| (3 * leaders).abs_diff(self.groups) * 10 <= self.groups;
        until("even leaders", || self.leaders().into_iter().all(is_even).then_some(()));
    }
}

fn id(i: usize) -> ReplicaId {
    ReplicaId(i as u64 + 1)
}

/// Sets its flag when dropped, so that a failed assertion also ends the clients.
struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Sends two writes and a read to each group in turn through a serving host, without retries, until `stop`. Returns the
/// number of writes to each group, whose values count up from 0.
fn run_client(serving: &RwLock<Vec<NodeHost>>, groups: u64, stop: &AtomicBool, rounds: &AtomicU64) -> Vec<u64> {
    const GROUPS_PER_ROUND: usize = 20;
    let (mut writes, mut turns) = (vec![0; groups as usize], (1..=groups).cycle());
    while !stop.load(Ordering::Relaxed) {
        let (hosts, round) = (serving.read().unwrap(), rounds.load(Ordering::Relaxed));
        let submit = |id: u64| {
            let group = hosts[(id + round) as usize % hosts.len()].group::<Throttled>(GroupId(id)).unwrap();
            let before = writes[id as usize - 1];
            writes[id as usize - 1] += 2;
            (
                before,
                [0, 1].map(|nth| group.propose(before + nth, PATIENCE).unwrap()),
                group.read((), PATIENCE).unwrap(),
            )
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
    let mut hosts = Hosts::start(groups, |leadership, _| leadership.balance = true);
    let serving = RwLock::new((0..3).map(|i| hosts.host(i).clone()).collect::<Vec<_>>());
    let (stop, rounds) = (AtomicBool::new(false), AtomicU64::new(0));
    let writes = std::thread::scope(|scope| {
        let client = scope.spawn(|| run_client(&serving, groups, &stop, &rounds));
        let stopping = SetOnDrop(&stop);
        for i in 0..3 {
            let report = hosts.host(i).drain(PATIENCE).unwrap();
            assert!(report.is_safe(), "{report:?}");
            serving.write().unwrap().remove(0);
            hosts.close(i);
            let before = rounds.load(Ordering::Relaxed);
            until("writes", || (rounds.load(Ordering::Relaxed) > before + 2 || client.is_finished()).then_some(()));
            hosts.open(i);
            hosts.start_replicas(i);
            hosts.host(i).wait_caught_up(PATIENCE).unwrap();
            serving.write().unwrap().push(hosts.host(i).clone());
        }
        hosts.await_balance();
        drop(stopping);
        client.join().unwrap()
    });
    let reads: Vec<_> = (1..=groups).map(|group| hosts.group(2, group).read((), PATIENCE).unwrap()).collect();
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
    let hosts = Hosts::start(1, |_, _| {});
    let (group, stop, mut sent) = (hosts.group(0, 1), AtomicBool::new(false), 0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let _stopping = SetOnDrop(&stop);
            for to in [1, 2, 1, 0, 2].repeat(6) {
                hosts.group(to, 1).transfer_leader(id(to), PATIENCE).unwrap().wait().unwrap();
            }
        });
        let mut pending = Vec::new();
        while !stop.load(Ordering::Relaxed) {
            pending.push((group.propose(sent, PATIENCE).unwrap(), group.read_index(PATIENCE).unwrap()));
            sent += 1;
            std::thread::sleep(Duration::from_millis(1));
        }
        for (length, (write, read)) in (1..).zip(pending) {
            assert_eq!(write.wait(), Ok(length));
            read.wait().unwrap();
        }
    });
    assert_eq!(group.read((), PATIENCE).unwrap().wait().unwrap(), Vec::from_iter(0..sent));
}

#[test]
fn a_drain_moves_quiesced_leaders_with_one_election_each_and_refuses_new_ones() {
    let hosts = Hosts::start(12, |_, _| {});
    hosts.lead_all(0);
    hosts.await_quiescence();
    let terms = hosts.terms(0);
    let report = hosts.host(0).drain(PATIENCE).unwrap();
    assert!(report.is_safe() && hosts.host(0).is_draining(), "{report:?}");
    assert_eq!((report.moved, hosts.terms(0) - terms), (12, 12));
    until("the new leaders", || (hosts.leaders() == [0, 6, 6]).then_some(()));
    for at in 0..3 {
        let refused = hosts.group(at, 1).transfer_leader(id(0), PATIENCE).unwrap().wait();
        assert_eq!(refused, Err(RequestError::TransferFailed(TransferError::Draining(id(0)))));
    }
    assert_eq!(hosts.group(0, 1).propose(7, PATIENCE).unwrap().wait(), Ok(1), "it still serves");
    hosts.host(0).undrain();
    assert!(!hosts.host(0).is_draining());
    hosts.lead_all(0);
}

#[test]
fn a_drain_overrides_the_preferred_leader_until_it_ends() {
    let hosts = Hosts::start(3, |_, group| group.preferred_leader = id(0));
    until("the preferred leaders", || (hosts.leaders() == [3, 0, 0]).then_some(()));
    assert!(hosts.host(0).drain(PATIENCE).unwrap().is_safe());
    let terms = hosts.terms(0);
    // Time for the new leaders to try to hand back.
    std::thread::sleep(Duration::from_millis(hosts.template.election_timeout_ms * 3 / 2));
    assert_eq!((hosts.leaders()[0], hosts.terms(0)), (0, terms));
    hosts.host(0).undrain();
    until("the preferred leaders", || (hosts.leaders() == [3, 0, 0]).then_some(()));
}

#[test]
fn a_drain_reports_the_groups_that_need_the_host_for_their_quorum() {
    let mut hosts = Hosts::start(3, |_, _| {});
    hosts.lead_all(1);
    let at_risk = |hosts: &Hosts| hosts.host(0).drain(PATIENCE).unwrap().quorum_at_risk;
    assert_eq!(at_risk(&hosts), []);
    hosts.host(2).stop_replica(GroupId(2)).unwrap();
    until("the stopped replica to count", || (at_risk(&hosts) == [GroupId(2)]).then_some(()));
    hosts.cluster.abort(2);
    until("the lost host to count", || (at_risk(&hosts) == hosts.all_groups()).then_some(()));
    assert_eq!(hosts.group(1, 1).propose(7, PATIENCE).unwrap().wait(), Ok(1), "a drained host still votes");
}

#[test]
fn when_all_hosts_drain_the_groups_keep_their_leaders_and_quiesce() {
    let hosts = Hosts::start(9, |leadership, _| leadership.balance = true);
    std::thread::scope(|scope| {
        for host in hosts.cluster.hosts.iter().flatten() {
            scope.spawn(move || host.drain(PATIENCE).unwrap());
        }
    });
    hosts.await_quiescence();
    let (terms, leaders) = (hosts.terms(0), hosts.leaders());
    assert_eq!(leaders.iter().sum::<u64>(), 9);
    for (i, leaders) in leaders.into_iter().enumerate() {
        let report = hosts.host(i).drain(PATIENCE).unwrap();
        assert_eq!((report.moved, report.remaining.len() as u64), (0, leaders));
        assert_eq!(report.quorum_at_risk, hosts.all_groups());
    }
    (1..=9).for_each(|group| assert_eq!(hosts.group(0, group).propose(7, PATIENCE).unwrap().wait(), Ok(1)));
    assert_eq!(hosts.terms(0), terms);
    hosts.host(2).undrain();
    until("the only willing host to lead", || (hosts.leaders() == [0, 0, 9]).then_some(()));
}

#[test]
fn drained_hosts_elect_a_leader_when_no_other_host_is_left() {
    let mut hosts = Hosts::start(1, |_, group| group.election_timeout_ms = 1_000);
    hosts.lead_all(2);
    (0..2).for_each(|i| drop(hosts.host(i).drain(PATIENCE).unwrap()));
    hosts.cluster.abort(2);
    until("a leader", || (hosts.leaders().iter().sum::<u64>() == 1).then_some(()));
    assert_eq!(hosts.group(0, 1).propose(7, PATIENCE).unwrap().wait(), Ok(1));
}

#[test]
fn close_moves_leaders_and_abort_does_not() {
    let mut hosts = Hosts::start(6, |_, _| {});
    hosts.lead_all(0);
    hosts.await_quiescence();
    let terms = hosts.terms(1);
    let handles: Vec<_> = (1..=6).map(|group| hosts.group(0, group)).collect();
    let closed_terms = || handles.iter().map(|group| group.info().term.0).sum::<u64>();
    hosts.close(0);
    assert_eq!(closed_terms() - terms, 6, "the host saw every successor's term before it stopped");
    assert_eq!(hosts.leaders(), [0, 3, 3]);

    hosts.open(0);
    hosts.start_replicas(0);
    hosts.lead_all(0);
    let (terms, host) = (hosts.terms(0), hosts.host(0).clone());
    let handles: Vec<_> = (1..=6).map(|group| hosts.group(0, group)).collect();
    hosts.cluster.abort(0);
    assert_eq!(handles.iter().map(|group| group.info().term.0).sum::<u64>(), terms);
    assert_eq!((host.drain(PATIENCE), host.is_caught_up()), (Err(RequestError::Stopped), false));
    hosts.open(0);
}

#[test]
fn close_does_not_wait_for_a_successor_that_is_down_or_behind() {
    let mut hosts = Hosts::start(1, |_, _| {});
    restart_slowly(&mut hosts, 1);
    hosts.cluster.abort(2);
    let host = hosts.host(0).clone();
    let closing = std::thread::spawn(move || host.close(Duration::MAX));
    until("the close to end", || closing.is_finished().then_some(()));
    closing.join().unwrap().unwrap();
    assert!(!hosts.host(1).is_caught_up());
    hosts.slow[1].store(false, Ordering::Relaxed);
}

/// Makes host 0 lead, and restarts host `i` with a complete log that takes minutes to apply.
fn restart_slowly(hosts: &mut Hosts, i: usize) {
    hosts.lead_all(0);
    let writes = hosts.group(0, 1).propose_batch(vec![7; 20_000], PATIENCE).unwrap().wait();
    assert!(writes.iter().all(Result::is_ok));
    hosts.group(i, 1).read_index(PATIENCE).unwrap().wait().unwrap();
    hosts.close(i);
    hosts.slow[i].store(true, Ordering::Relaxed);
    hosts.open(i);
    assert!(!hosts.host(i).is_caught_up(), "its replicas have not been started");
    hosts.start_replicas(i);
    until("the log to be known as committed", || (hosts.group(i, 1).info().commit.0 > 20_000).then_some(()));
}

#[test]
fn a_replica_that_is_still_applying_its_log_is_not_caught_up_and_gets_no_leader() {
    let mut hosts = Hosts::start(1, |_, _| {});
    restart_slowly(&mut hosts, 1);
    assert_eq!(hosts.host(1).wait_caught_up(Duration::from_millis(200)), Err(vec![GroupId(1)]));
    let refused = hosts.group(0, 1).transfer_leader(id(1), PATIENCE).unwrap().wait();
    assert!(matches!(refused, Err(RequestError::TransferFailed(TransferError::TooFarBehind { .. }))), "{refused:?}");
    assert!(hosts.host(0).drain(PATIENCE).unwrap().remaining.is_empty());
    until("the other replica to lead", || (hosts.leaders() == [0, 0, 1]).then_some(()));
    assert_eq!(hosts.host(2).drain(Duration::from_millis(500)).unwrap().remaining, [GroupId(1)]);

    hosts.slow[1].store(false, Ordering::Relaxed);
    hosts.host(1).wait_caught_up(PATIENCE).unwrap();
    assert_eq!(hosts.group(1, 1).stale_read(()).unwrap().len(), 20_000);
    until("the drain to go on", || (hosts.leaders() == [0, 1, 0]).then_some(()));
}

#[test]
fn a_restarted_host_is_caught_up_only_with_the_writes_that_it_missed() {
    let mut hosts = Hosts::start(2, |_, group| group.quiesce_after_ms = 0);
    hosts.close(2);
    // Group 2 stays idle, so its leader sends nothing but heartbeats.
    hosts.group(0, 1).propose_batch(vec![7; 5_000], PATIENCE).unwrap().wait();
    hosts.open(2);
    hosts.start_replicas(2);
    hosts.host(2).wait_caught_up(PATIENCE).unwrap();
    assert_eq!(hosts.group(2, 1).stale_read(()).unwrap().len(), 5_000);

    (0..3).for_each(|i| hosts.cluster.abort(i));
    hosts.open(2);
    hosts.start_replicas(2);
    assert_eq!(hosts.host(2).wait_caught_up(Duration::from_millis(200)), Err(hosts.all_groups()), "it has no leader");
}

#[test]
fn a_host_with_a_failed_state_machine_is_not_caught_up() {
    let mut cluster = Cluster::start(1, 0);
    cluster.poison = Some((2, 13));
    cluster.close(2);
    cluster.open(2);
    cluster.host(2).wait_caught_up(PATIENCE).unwrap();
    cluster.put(0, 1, 13);
    until("the failure", || (!cluster.host(2).is_caught_up()).then_some(()));
    assert_eq!(cluster.host(2).wait_caught_up(Duration::ZERO), Err(vec![GroupId(1)]));
}

#[test]
fn a_balanced_cluster_quiesces() {
    let hosts = Hosts::start(31, |leadership, _| leadership.balance = true);
    assert!(hosts.host(0).drain(PATIENCE).unwrap().is_safe());
    hosts.host(0).undrain();
    until("even leaders", || hosts.leaders().iter().all(|leaders| (10..=11).contains(leaders)).then_some(()));
    hosts.await_quiescence();
    let terms = hosts.terms(0);
    // Time for several plans on each host.
    std::thread::sleep(Duration::from_millis(8 * hosts.options.leadership.balance_interval_ms));
    assert_eq!(hosts.terms(0), terms);
    assert!((0..3).all(|i| hosts.host(i).info().silent == 31));
}

#[test]
fn leadership_options_are_read_from_a_file_and_checked() {
    let dir = tempfile::tempdir().unwrap();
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
