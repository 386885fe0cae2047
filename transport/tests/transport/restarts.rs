//! Reconnection after failures, restarts and address changes.

use crate::support::*;
use longboat_raft::{HostId, StoreId};
use longboat_transport::{Lane, Sent, StaticRegistry, TcpConfig, Transport};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

/// Host 2 at its former address, in its next incarnation.
fn restarted(two: Host, registry: &Arc<StaticRegistry>, incarnation: u64) -> Host {
    let address = two.transport.local_address();
    two.transport.close();
    drop(two);
    Host::start_with(TcpConfig { listen_address: address, incarnation, ..config(2) }, registry)
}

#[test]
fn a_host_that_restarts_is_found_again() {
    let (registry, mut one, mut two) = pair();
    deliver(&mut one, &mut two, Lane::Bulk, b"first run");
    deliver(&mut two, &mut one, Lane::Control, b"first run");
    for incarnation in 2..5 {
        two = restarted(two, &registry, incarnation);
        deliver(&mut one, &mut two, Lane::Bulk, format!("incarnation {incarnation}").as_bytes());
        deliver(&mut two, &mut one, Lane::Control, format!("incarnation {incarnation}").as_bytes());
        assert_eq!(two.seen.frames.len(), 1);
        assert!(one.seen.disconnected.contains(&HostId(2)), "the loss was not reported");
        one.seen.disconnected.clear();
    }
    assert_eq!(one.closed_bad(), 0);
}

#[test]
fn a_lost_connection_is_made_again_without_a_frame_to_send() {
    let (registry, mut one, mut two) = pair();
    deliver(&mut one, &mut two, Lane::Control, b"first run");
    let dropped = one.transport.stats().dropped_unreachable;
    let mut two = restarted(two, &registry, 2);
    // Wait for host 1's connection to the second incarnation, and for that incarnation's connection to host 1.
    until("two connections", &mut [&mut one, &mut two], |hosts| {
        hosts[0].seen.connected.iter().filter(|(_, _, incarnation)| *incarnation == 2).count() == 2
    });
    assert_eq!(one.send(2, Lane::Control, b"second run"), Sent::Queued);
    assert_eq!(one.transport.stats().dropped_unreachable, dropped);
}

#[test]
fn a_new_incarnation_replaces_the_connections_of_the_former() {
    let (registry, _one, mut two) = verified_pair();
    let address = two.transport.local_address();
    let mut former: Vec<Stranger> = (0..3).map(|_| Stranger::connect(address)).collect();
    for (lane, stranger) in former.iter_mut().enumerate() {
        stranger.say(&RawHello { lane: lane as u32, ..RawHello::good(1, 2) }.bytes());
    }
    until("three lanes", &mut [&mut two], |hosts| hosts[0].seen.connected.len() == 3);
    let mut later = Host::start_with(TcpConfig { incarnation: 2, ..config(1) }, &registry);
    until("the move", &mut [&mut two], |hosts| hosts[0].seen.disconnected.pop().is_some());
    until("all three are closed", &mut [&mut two, &mut later], |_| former.iter_mut().all(Stranger::is_closed));
    assert_eq!((two.closed_bad(), two.seen.disconnected.as_slice()), (0, &[HostId(1)][..]));
    assert!(two.seen.here.contains(&HostId(1)), "that the former ones broke was told last");
    // A connection that the previous incarnation left in the listen backlog must not displace the current incarnation.
    let mut ghost = Stranger::connect(address);
    ghost.say(&RawHello::good(1, 2).bytes());
    until("the ghost is refused", &mut [&mut two], |hosts| ghost.is_closed() && hosts[0].closed_bad() == 1);
    deliver(&mut later, &mut two, Lane::Control, b"still here");
}

#[test]
fn a_second_process_with_a_hosts_id_is_refused_while_that_one_is_there() {
    let (registry, mut one, mut two) = verified_pair();
    let mut second =
        Stranger::saying(&two, &RawHello { store_id_low: 7, incarnation: 2, ..RawHello::good(1, 2) }.bytes());
    until("the second is refused", &mut [&mut two], |hosts| second.is_closed() && hosts[0].closed_bad() == 1);
    deliver(&mut one, &mut two, Lane::Control, b"still here");
    assert_eq!((one.closed_bad(), two.seen.connected.len(), two.seen.disconnected.len()), (0, 0, 0));
    // The host may come back at its address with another store.
    let listen_address = one.transport.local_address();
    one.transport.close();
    let mut wiped = Host::start_with(TcpConfig { listen_address, store_id: StoreId(7), ..config(1) }, &registry);
    deliver(&mut wiped, &mut two, Lane::Control, b"wiped");
    assert_eq!(two.seen.connected[0], (HostId(1), StoreId(7), 1));
}

#[test]
fn a_process_that_does_not_answer_at_the_registered_address_is_neither_reported_nor_read() {
    for (store_id_low, incarnation) in [(7, 1), (1001, 2)] {
        let (_registry, mut one, mut two) = pair();
        let mut impostor = Stranger::connect(two.transport.local_address());
        let hello = RawHello { store_id_low, incarnation, ..RawHello::good(1, 2) };
        impostor.say(&[hello.bytes(), raw_frame(b"false")].concat());
        until("an answer", &mut [&mut two], |_| impostor.answer().is_some());
        impostor.say(&raw_frame(b"false"));
        deliver(&mut one, &mut two, Lane::Control, b"true");
        assert_eq!(two.seen.frames.len(), 1);
        assert_eq!(two.seen.connected, [(HostId(1), StoreId(1001), 1); 2]);
    }
}

#[test]
fn a_hung_lane_is_redialled() {
    for lane in Lane::ALL {
        let (registry, mut one, mut two) = pair();
        let mut relay = Relay::new(two.transport.local_address());
        registry.set_peer_address(HostId(2), relay.listener.local_addr().unwrap());
        for frame in [&b"before"[..], b"after"] {
            until("a frame on every lane", &mut [&mut one, &mut two], |hosts| {
                relay.forward();
                hosts[0].transport.check_connections();
                let _ = Lane::ALL.map(|lane| hosts[0].send(2, lane, frame));
                // Bounds the rate of attempts, since the other lanes keep the hosts busy.
                std::thread::sleep(Duration::from_millis(2));
                Lane::ALL.iter().all(|lane| hosts[1].seen.frames.iter().any(|seen| seen.1 == *lane && seen.2 == frame))
            });
            // Lanes are dialled in order.
            relay.hung = Some(lane as usize);
        }
        assert!(one.seen.disconnected.contains(&HostId(2)), "the loss was not reported");
    }
}

/// Forwards every connection but the `hung` one, and closes none.
struct Relay {
    listener: TcpListener,
    target: SocketAddr,
    connections: Vec<[TcpStream; 2]>,
    hung: Option<usize>,
}

impl Relay {
    fn new(target: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        Self { listener, target, connections: Vec::new(), hung: None }
    }

    fn forward(&mut self) {
        while let Ok((near, _)) = self.listener.accept() {
            let ends = [near, TcpStream::connect(self.target).unwrap()];
            ends.iter().for_each(|end| end.set_nonblocking(true).unwrap());
            self.connections.push(ends);
        }
        for (_, [near, far]) in self.connections.iter().enumerate().filter(|(at, _)| Some(*at) != self.hung) {
            for (mut from, mut to) in [(near, far), (far, near)] {
                let mut bytes = [0; 4096];
                let _ = from.read(&mut bytes).and_then(|read| to.write_all(&bytes[..read]));
            }
        }
    }
}

#[test]
fn a_second_connection_of_a_lane_replaces_the_first() {
    let (_registry, _one, mut two) = verified_pair();
    let connect = || Stranger::connect(two.transport.local_address());
    let (mut first, mut other_lane, mut second) = (connect(), connect(), connect());
    first.say(&RawHello::good(1, 2).bytes());
    other_lane.say(&RawHello { lane: 1, ..RawHello::good(1, 2) }.bytes());
    until("two lanes", &mut [&mut two], |hosts| hosts[0].seen.connected.len() == 2);
    second.say(&RawHello::good(1, 2).bytes());
    until("the first is closed", &mut [&mut two], |_| first.is_closed());
    other_lane.say(&raw_frame(b"bulk"));
    second.say(&raw_frame(b"control"));
    until("two frames", &mut [&mut two], |hosts| hosts[0].seen.frames.len() == 2);
    assert_eq!(two.closed_bad(), 0);
}

#[test]
fn connections_move_when_an_address_changes() {
    let (registry, mut one, mut two) = pair();
    deliver(&mut one, &mut two, Lane::Bulk, b"at the old place");
    // Host 2 starts at another address, while its old address still listens.
    let mut moved = Host::start_with(TcpConfig { incarnation: 2, ..config(2) }, &registry);
    until("the loss is reported", &mut [&mut one, &mut two, &mut moved], |hosts| {
        hosts[0].seen.disconnected == [HostId(2)]
    });
    two.seen.frames.clear();
    deliver(&mut one, &mut moved, Lane::Bulk, b"at the new place");
    two.poll();
    assert_eq!(two.seen.frames, []);
}

#[test]
fn a_host_that_is_removed_from_the_registry_is_cut_off() {
    let (registry, mut one, mut two) = pair();
    deliver(&mut one, &mut two, Lane::Control, b"one to two");
    deliver(&mut two, &mut one, Lane::Control, b"two to one");
    registry.remove_peer(HostId(2));
    until("the loss is reported", &mut [&mut one, &mut two], |hosts| hosts[0].seen.disconnected == [HostId(2)]);
    assert_eq!(one.send(2, Lane::Control, b"gone"), Sent::Unreachable);
    let (lost, received) = (two.seen.disconnected.len(), one.seen.frames.len());
    until("the other side loses it", &mut [&mut one, &mut two], |hosts| {
        hosts[1].seen.disconnected.len() > lost || hosts[1].send(1, Lane::Control, b"?") == Sent::Unreachable
    });
    assert_eq!(one.seen.frames.len(), received);
}

#[test]
fn a_closed_transport_sends_nothing_and_frees_its_port() {
    let (registry, mut one, mut two) = pair();
    deliver(&mut one, &mut two, Lane::Control, b"open");
    one.transport.close();
    assert_eq!(one.send(2, Lane::Control, b"closed"), Sent::Unreachable);
    assert_eq!(one.send(3, Lane::Control, b"closed"), Sent::Unreachable);
    assert_eq!(one.poll(), 0);
    one.transport.connect(HostId(2));
    let again = TcpConfig { listen_address: one.transport.local_address(), incarnation: 2, ..config(1) };
    let mut again = Host::start_with(again, &registry);
    deliver(&mut two, &mut again, Lane::Control, b"open again");
}

#[test]
fn a_transport_may_be_closed_by_the_sink() {
    use bytes::Bytes;
    use longboat_transport::{FrameSink, TcpTransport};
    struct Closing(Arc<TcpTransport>, usize);
    impl FrameSink for Closing {
        fn frame(&mut self, _: HostId, _: Lane, _: Bytes) {
            self.1 += 1;
            self.0.close();
        }
        fn disconnected(&mut self, _: HostId) {}
    }
    let (_registry, mut one, mut two) = pair();
    deliver(&mut one, &mut two, Lane::Control, b"open");
    assert_eq!(one.send(2, Lane::Control, b"close"), Sent::Queued);
    let mut sink = Closing(Arc::clone(&two.transport), 0);
    for _ in 0..1_000 {
        if sink.1 > 0 {
            break;
        }
        two.transport.wait(Duration::from_millis(10));
        two.transport.poll(&mut sink);
    }
    assert_eq!(sink.1, 1);
    assert_eq!(two.send(1, Lane::Control, b"closed"), Sent::Unreachable);
    until("the other side loses it", &mut [&mut one], |hosts| hosts[0].seen.disconnected == [HostId(2)]);
}
