//! Calls that directly follow a replica's stop, removal or failure.

use crate::cluster::{Cluster, PATIENCE, until};
use crate::machine::List;
use crate::placement::{change, sole_member};
use crossbeam_channel::unbounded;
use longboat::*;
use std::sync::Arc;
use std::time::Duration;

pub(crate) fn sole() -> ReplicaStart {
    ReplicaStart::bootstrap([(ReplicaId(1), HostId(1))])
}

struct OnEvent<F>(F);

impl<F: Fn(&HostEvent) + Send + Sync + 'static> SystemEventListener for OnEvent<F> {
    fn event(&self, event: &HostEvent) {
        self.0(event);
    }
}

/// Reopens the first host with a listener that calls `act` on the first replica event that `wanted` accepts.
fn on_event(cluster: &mut Cluster, wanted: fn(&ReplicaEvent) -> bool, act: impl Fn(NodeHost) + Send + Sync + 'static) {
    let (give, take) = unbounded();
    let listener = OnEvent(move |event: &HostEvent| {
        if matches!(event, HostEvent::Replica { what, .. } if wanted(what)) {
            take.try_iter().for_each(&act);
        }
    });
    cluster.close(0);
    let listeners = Listeners { system: Some(Arc::new(listener)), raft: None };
    cluster.hosts[0] = Some(NodeHost::open_with(cluster.host_config(0), listeners).unwrap());
    give.send(cluster.host(0).clone()).unwrap();
}

#[test]
fn close_after_a_request_waits_for_no_timer() {
    const HOUR: Duration = Duration::from_secs(3600);
    let cluster = Cluster::start(0, 0);
    let host = cluster.host(0).clone();
    for g in 1..=4 {
        let config = GroupConfig { quiesce_after_ms: HOUR.as_millis() as u64, ..cluster.config(0, g) };
        let group = host.start_replica(sole(), config, List::default).unwrap();
        group.propose(1, HOUR).unwrap().wait().unwrap();
        if g % 2 == 0 {
            group.read((), HOUR).unwrap().wait().unwrap();
        }
    }
    let closing = std::thread::spawn(move || host.close(HOUR));
    until("the close to end", || closing.is_finished().then_some(()));
    closing.join().unwrap().unwrap();
}

#[test]
fn replica_starts_right_after_its_stop() {
    let cluster = Cluster::start(0, 0);
    let (host, config) = (cluster.host(0), cluster.config(0, 1));
    sole_member(&cluster);
    for round in 0..12 {
        assert_eq!(cluster.put(0, 1, 5), round + 1);
        host.stop_replica(GroupId(1)).unwrap();
        match round % 3 {
            0 => drop(cluster.start_replica(0, 1).unwrap()),
            1 => drop(host.start_replicas([(sole(), config.clone(), List::default())]).unwrap()),
            _ => assert_eq!(host.resume_all(&config, |_, _| List::default()).groups.len(), 1),
        }
    }
    assert!(matches!(cluster.start_replica(0, 1), Err(StartError::AlreadyStarted(_))));
}

fn fail(cluster: &Cluster, group: u64) {
    let machine = || List { poison: Some(13), ..List::default() };
    let group = cluster.host(0).start_replica(sole(), cluster.config(0, group), machine).unwrap();
    group.propose(13, PATIENCE).unwrap().wait().unwrap_err();
}

#[test]
fn listener_restarts_a_failed_replica() {
    let mut cluster = Cluster::start(0, 0);
    let (config, (tell, told)) = (cluster.config(0, 1), unbounded());
    let restart = move |host: NodeHost| tell.send(host.start_replica(sole(), config.clone(), List::default)).unwrap();
    on_event(&mut cluster, |event| matches!(event, ReplicaEvent::MachineFailed { .. }), restart);
    fail(&cluster, 1);
    told.recv_timeout(PATIENCE).unwrap().unwrap();
    assert_eq!(cluster.read(0, 1), [13]);
}

/// Runs a closure on every command.
struct Calls(Box<dyn Fn() + Send + Sync>);

impl StateMachine for Calls {
    type Command = u64;
    type Output = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _: Index, _: u64) -> Result<(), MachineError> {
        self.0();
        Ok(())
    }

    fn lookup(&self, (): ()) -> Result<(), MachineError> {
        Ok(())
    }

    fn save(&self, _: &mut dyn std::io::Write) -> Result<(), MachineError> {
        Ok(())
    }

    fn recover(&mut self, _: &mut dyn std::io::Read) -> Result<(), MachineError> {
        Ok(())
    }
}

#[test]
fn state_machine_does_not_wait_for_a_stop_that_needs_its_thread() {
    let compact = |config| NodeHostConfig { threads: Threads::Compact, apply_stall_ms: 20_000, ..config };
    let mut cluster = Cluster::start_with(0, compact);
    sole_member(&cluster);
    let (host, config) = (cluster.host(0).clone(), cluster.config(0, 1));
    let machine = Calls(Box::new(move || {
        assert_eq!(host.remove_data(GroupId(1)).map(drop), Err(RequestError::StillRunning(GroupId(1))));
        host.stop_replica(GroupId(1)).unwrap();
        // A call that waited would succeed, after the watchdog had moved the step worker to another thread.
        let started = host.start_replica(sole(), config.clone(), List::default);
        assert!(matches!(started, Err(StartError::AlreadyStarted(_))), "{started:?}");
    }));
    let caller = cluster.host(0).start_replica(sole(), cluster.config(0, 2), || machine).unwrap();
    caller.propose(1, PATIENCE).unwrap().wait().unwrap();
    cluster.start_replica(0, 1).unwrap();
    cluster.close(0);
}

#[test]
fn data_is_removed_right_after_the_replica() {
    let cluster = Cluster::start(4, 0);
    for g in 1..=4 {
        let leader = cluster.leader(g);
        let (gone, asker) = ((leader + g as usize % 2) % 3, if g == 1 { leader } else { (leader + 2) % 3 });
        until("the replica to know its leader", || cluster.group(gone, g).leader());
        let remove_data = || cluster.host(gone).remove_data(GroupId(g)).and_then(Pending::wait);
        assert_eq!(remove_data(), Err(RequestError::StillRunning(GroupId(g))));
        change(&cluster.group(asker, g), ConfigChange::new().remove(ReplicaId(gone as u64 + 1))).unwrap();
        assert_eq!(remove_data(), Ok(()));
        assert_eq!(cluster.put(asker, g, 5), 1);
    }
}

#[test]
fn failed_replica_is_not_ready_until_it_is_restarted_or_deleted() {
    let cluster = Cluster::start(0, 0);
    let host = cluster.host(0);
    fail(&cluster, 1);
    assert_eq!(host.wait_ready(PATIENCE), Err(vec![GroupId(1)]));
    until("the replica to unload", || host.replica(GroupId(1)).err());
    assert_eq!(host.wait_ready(PATIENCE), Err(vec![GroupId(1)]));
    cluster.start_replica(0, 1).unwrap();
    fail(&cluster, 2);
    host.remove_data(GroupId(2)).unwrap().wait().unwrap();
    assert_eq!(host.wait_ready(PATIENCE), Ok(()));
    host.stop_replica(GroupId(1)).unwrap();
    assert_eq!(host.wait_ready(PATIENCE), Ok(()), "a requested stop is not a failure");
}

/// If each call waited five seconds for a leader, this would hang for hours.
#[test]
fn removing_the_data_of_a_joining_replica_is_refused_without_waiting() {
    let cluster = Cluster::start(0, 0);
    cluster.join(1, 1, 2).unwrap();
    for _ in 0..10_000 {
        assert_eq!(cluster.host(1).remove_data(GroupId(1)).err(), Some(RequestError::StillRunning(GroupId(1))));
    }
}
