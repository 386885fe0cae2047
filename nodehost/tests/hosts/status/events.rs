//! The events about connections, snapshots, compaction and shutdown.

use super::*;

impl Node {
    /// Waits for an event, and returns its position.
    fn await_event(&self, what: &str, is: impl Fn(&HostEvent) -> bool) -> usize {
        until(what, || self.events.all().iter().position(&is))
    }

    fn await_replica_event(&self, what: &str, is: impl Fn(&ReplicaEvent) -> bool) -> usize {
        self.await_event(what, |event| match event {
            HostEvent::Replica { group, replica, what } => (*group, *replica) == (GROUP, self.replica()) && is(what),
            _ => false,
        })
    }
}

#[test]
fn connections_are_reported_when_their_state_changes() {
    let [a, b] = [(); 2].map(|()| Node::new());
    let is_refusal = |event: &HostEvent| matches!(event, HostEvent::ConnectionFailed { host, reason, .. } if *host == b.id && reason.contains("handshake failed"));
    // The peer does not know this host yet, and refuses every attempt.
    a.host.set_peer_address(b.id, b.host.local_address());
    wait_for("several attempts", || a.host.info().transport.closed_bad >= 5);
    connect(&[&a, &b]);
    let made =
        a.await_event("a connection", |e| matches!(e, HostEvent::ConnectionEstablished { host, .. } if *host == b.id));
    b.await_event("a connection", |e| matches!(e, HostEvent::ConnectionEstablished { host, .. } if *host == a.id));
    let before = a.events.all()[..made].to_vec();
    assert!(before.iter().any(is_refusal) && before.windows(2).all(|pair| pair[0] != pair[1]), "{before:?}");

    b.close();
    let is_failure = |e: &HostEvent| matches!(e, HostEvent::ConnectionFailed { host, .. } if *host == b.id);
    wait_for("a failure after the close", || a.events.all()[made..].iter().any(is_failure));
}

#[test]
fn snapshots_and_compactions_are_reported_on_both_hosts() {
    use ReplicaEvent::*;
    let [a, b] = [(); 2].map(|()| Node::new());
    connect(&[&a, &b]);
    let group = a.start(bootstrap(&[&a]));
    write(&group, 1);
    let first = snapshot(&group);
    a.await_replica_event("the compaction", |e| matches!(e, LogCompacted { through, .. } if *through == first));
    group.add_non_voting(b.replica(), b.id, TIMEOUT).unwrap().wait().unwrap();
    write(&group, 2);
    let second = snapshot(&group);
    a.await_replica_event("the deletion", |e| matches!(e, SnapshotCompacted { index, .. } if *index == first));

    b.start(ReplicaStart::Join);
    let is_recovery = |e: &ReplicaEvent| matches!(e, SnapshotRecovered { index, .. } if *index == second);
    let (sender, receiver) = ((a.replica(), second), (b.replica(), second));
    let sent = [
        a.await_replica_event(
            "the start",
            |e| matches!(e, SnapshotSendStarted { to, index, .. } if (*to, *index) == receiver),
        ),
        a.await_replica_event("the end", |e| *e == SnapshotSent { to: b.replica(), ok: true }),
    ];
    let received = [
        b.await_replica_event(
            "the arrival",
            |e| matches!(e, SnapshotReceived { from, index, .. } if (*from, *index) == sender),
        ),
        b.await_replica_event("the install", |e| *e == SnapshotInstalled { index: second }),
        b.await_replica_event("the recovery", is_recovery),
    ];
    assert!(sent.is_sorted() && received[0] < received[1].min(received[2]), "{sent:?} {received:?}");

    a.close();
    let a = Node::open(a.id, a.dir, |_| {});
    a.start(ReplicaStart::Restart);
    a.await_replica_event("the recovery at the start", is_recovery);
}

#[test]
fn shutdown_is_reported_once_and_before_replicas_stop() {
    let node = Node::new();
    write(&node.start(bootstrap(&[&node])), 1);
    node.close();
    node.close();
    let at = node.await_event("the shutdown", |event| *event == HostEvent::ShuttingDown);
    let events = node.events.all();
    let is_stop = |event: &HostEvent| matches!(event, HostEvent::Replica { what: ReplicaEvent::Stopped, .. });
    assert!(!events[..at].iter().any(is_stop) && !events[at + 1..].contains(&HostEvent::ShuttingDown), "{events:?}");
}
