//! Calls that directly follow a replica's stop, removal or failure.

use crate::placement::{change, sole_member};
use crossbeam_channel::unbounded;
use longboat::*;
use std::sync::Arc;
use std::time::Duration;
use testkit::*;

struct OnEvent<F>(F);

impl<F: Fn(&HostEvent) + Send + Sync + 'static> SystemEventListener for OnEvent<F> {
    fn event(&self, event: &HostEvent) {
        self.0(event);
    }
}

/// Reopens the first host with a listener that calls `act` on the first replica event that `wanted` accepts.
fn on_event(cluster: &mut Groups, wanted: fn(&ReplicaEvent) -> bool, act: impl Fn(NodeHost) + Send + Sync + 'static) {
    let (give, take) = unbounded();
    let listener = OnEvent(move |event: &HostEvent| {
        if matches!(event, HostEvent::Replica { what, .. } if wanted(what)) {
            take.try_iter().for_each(&act);
        }
    });
    cluster.close(1);
    let listeners = Listeners { system: Some(Arc::new(listener)), raft: None };
    cluster.open_with(1, |host| host.listeners = listeners);
    give.send(cluster.host(1).clone()).unwrap();
}

#[test]
fn close_after_a_request_waits_for_no_timer() {
    const HOUR: Duration = Duration::from_secs(3600);
    let cluster = Groups::start(0, 0);
    let host = cluster.host(1).clone();
    for g in 1..=4 {
        let config = GroupConfig { quiesce_after_ms: HOUR.as_millis() as u64, ..cluster.config(1, g) };
        let group = host.start_replica(bootstrap([1]), config, List::default).unwrap();
        group.propose(1, HOUR).unwrap().wait().unwrap();
        if g % 2 == 0 {
            group.read((), HOUR).unwrap().wait().unwrap();
        }
    }
    let closing = std::thread::spawn(move || host.close(HOUR));
    wait_for("the close to end", || closing.is_finished());
    closing.join().unwrap().unwrap();
}

#[test]
fn replica_starts_right_after_its_stop() {
    let cluster = Groups::start(0, 0);
    let (host, config) = (cluster.host(1), cluster.config(1, 1));
    sole_member(&cluster);
    for round in 0..12 {
        assert_eq!(cluster.put(1, 1, 5), round + 1);
        host.stop_replica(GroupId(1)).unwrap();
        match round % 3 {
            0 => drop(cluster.start_replica(1, 1).unwrap()),
            1 => drop(host.start_replicas([(bootstrap([1]), config.clone(), List::default())]).unwrap()),
            _ => assert_eq!(host.resume_all(&config, |_, _| List::default()).groups.len(), 1),
        }
    }
    assert!(matches!(cluster.start_replica(1, 1), Err(StartError::AlreadyStarted(_))));
}

fn fail(cluster: &Groups, group: u64) {
    let machine = || List::failing_at(13);
    let group = cluster.host(1).start_replica(bootstrap([1]), cluster.config(1, group), machine).unwrap();
    group.propose(13, TIMEOUT).unwrap().wait().unwrap_err();
}

#[test]
fn listener_restarts_a_failed_replica() {
    let mut cluster = Groups::start(0, 0);
    let (config, (tell, told)) = (cluster.config(1, 1), unbounded());
    let restart =
        move |host: NodeHost| tell.send(host.start_replica(bootstrap([1]), config.clone(), List::default)).unwrap();
    on_event(&mut cluster, |event| matches!(event, ReplicaEvent::MachineFailed { .. }), restart);
    fail(&cluster, 1);
    told.recv_timeout(TIMEOUT).unwrap().unwrap();
    assert_eq!(cluster.read(1, 1), [13]);
}

#[test]
fn state_machine_does_not_wait_for_a_stop_that_needs_its_thread() {
    let mut cluster = Groups::start_with(0, |Setup { config, .. }| {
        (config.threads, config.apply_stall_ms) = (Threads::Compact, 20_000)
    });
    sole_member(&cluster);
    let (host, config) = (cluster.host(1).clone(), cluster.config(1, 1));
    let probe = Probe::default();
    probe.on(Call::Apply, move || {
        assert_eq!(host.remove_data(GroupId(1)).map(drop), Err(RequestError::StillRunning(GroupId(1))));
        host.stop_replica(GroupId(1)).unwrap();
        // A call that waited would succeed, after the watchdog had moved the step worker to another thread.
        let started = host.start_replica(bootstrap([1]), config.clone(), List::default);
        assert!(matches!(started, Err(StartError::AlreadyStarted(_))), "{started:?}");
        Ok(())
    });
    let caller = start_alone(&cluster[1], 2, Sum::probed(&probe));
    caller.propose(1, TIMEOUT).unwrap().wait().unwrap();
    cluster.start_replica(1, 1).unwrap();
    cluster.close(1);
}

#[test]
fn data_is_removed_right_after_the_replica() {
    let cluster = Groups::start(4, 0);
    for g in 1..=4 {
        let leader = cluster.leader(g);
        let (gone, asker) = (nth_after(leader, g % 2), if g == 1 { leader } else { nth_after(leader, 2) });
        until("the replica to know its leader", || cluster.group(gone, g).leader());
        let remove_data = || cluster.host(gone).remove_data(GroupId(g)).and_then(Pending::wait);
        assert_eq!(remove_data(), Err(RequestError::StillRunning(GroupId(g))));
        change(&cluster.group(asker, g), ConfigChange::new().remove(ReplicaId(gone))).unwrap();
        assert_eq!(remove_data(), Ok(()));
        assert_eq!(cluster.put(asker, g, 5), 1);
    }
}

#[test]
fn failed_replica_is_not_ready_until_it_is_restarted_or_deleted() {
    let cluster = Groups::start(0, 0);
    let host = cluster.host(1);
    fail(&cluster, 1);
    assert_eq!(host.wait_ready(TIMEOUT), Err(vec![GroupId(1)]));
    until("the replica to unload", || host.replica(GroupId(1)).err());
    assert_eq!(host.wait_ready(TIMEOUT), Err(vec![GroupId(1)]));
    cluster.start_replica(1, 1).unwrap();
    fail(&cluster, 2);
    host.remove_data(GroupId(2)).unwrap().wait().unwrap();
    assert_eq!(host.wait_ready(TIMEOUT), Ok(()));
    host.stop_replica(GroupId(1)).unwrap();
    assert_eq!(host.wait_ready(TIMEOUT), Ok(()), "a requested stop is not a failure");
}

/// If each call waited five seconds for a leader, this would hang for hours.
#[test]
fn removing_the_data_of_a_joining_replica_is_refused_without_waiting() {
    let cluster = Groups::start(0, 0);
    cluster.join(2, 1, 2).unwrap();
    for _ in 0..10_000 {
        assert_eq!(cluster.host(2).remove_data(GroupId(1)).err(), Some(RequestError::StillRunning(GroupId(1))));
    }
}
