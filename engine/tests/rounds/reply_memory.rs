//! The memory that the replies to all external clients share.

use crate::replies::Server;
use bytes::Bytes;
use longboat_engine::calls::ExternalCalls;
use longboat_engine::calls::{Request, Service};
use longboat_raft::{HostId, StoreId};
use longboat_transport::tcp::links::{Established, FrameReader, Links};
use longboat_transport::wire::{CallId, CallKind, CallRecord};
use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

const MIB: usize = 1 << 20;
const BYTES_MAX: usize = 32 * MIB;

/// An endpoint whose clients read nothing.
struct Endpoint {
    server: Server,
    calls: ExternalCalls,
    links: Arc<Links>,
    clients: Vec<TcpStream>,
}

impl Endpoint {
    fn new() -> Self {
        let (server, links) = (Server::with_requests(0, 0), Arc::new(Links::new(256 << 10).unwrap()));
        let calls = ExternalCalls::of_endpoint(&server.single.host.shared.calls, Arc::clone(&links), BYTES_MAX);
        Self { server, calls, links, clients: Vec::new() }
    }

    /// Connects a client that sends `reads` read requests, and waits until the host has received them.
    fn connect(&mut self, reads: u64) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let kind = CallKind::Request { service: Service::Client as u8, timeout_nanos: u64::MAX / 2 };
        let id = |number| CallId { store: StoreId(0), incarnation: 0, number };
        let records = Vec::from_iter((1..=reads).map(|n| CallRecord { id: id(n), kind, payload: Bytes::new() }));
        let frame = CallRecord::encode(&records);
        client.write_all(&[&FrameReader::header(&frame, frame.len()), &frame[..]].concat()).unwrap();
        self.clients.push(client);
        let peer = HostId(self.clients.len() as u64);
        self.links.add(peer, Established { stream: listener.accept().unwrap().0, tls: None, level: 4 }).unwrap();
        while !self.calls.calls().owes_replies(peer) {
            self.calls.run(Duration::from_millis(1));
        }
    }

    /// Lets time pass, and returns the requests that have begun.
    fn pass(&mut self, millis: u64) -> Vec<Request> {
        self.server.pass(millis);
        self.calls.run(Duration::ZERO);
        self.server.pass(0);
        std::mem::take(&mut *self.server.begun.lock())
    }
}

fn answer(requests: Vec<Request>, bytes: usize) {
    let reply = Bytes::from(vec![0; bytes]);
    requests.into_iter().for_each(|request| request.reply(reply.clone()));
}

#[test]
fn replies_that_are_larger_than_expected_stay_within_the_limit_and_delay_no_small_read() {
    let mut endpoint = Endpoint::new();
    (0..16).for_each(|_| endpoint.connect(256));
    // As during an election, nothing is answered until all requests have begun.
    let begun = Vec::from_iter((0..20).flat_map(|_| endpoint.pass(50)));
    assert_eq!(begun.len(), 16 * 256);
    answer(begun, MIB);
    let held: usize = endpoint.calls.buffered_bytes().values().sum();
    assert!((BYTES_MAX / 2..=BYTES_MAX).contains(&held), "{held}");

    endpoint.connect(4000);
    let rounds = [(); 3].map(|()| {
        let begun = endpoint.pass(1);
        let count = begun.len();
        answer(begun, 0);
        count
    });
    assert_eq!(rounds, [16, 256, 3728]);
}

#[test]
fn the_clients_share_the_room_for_large_replies_and_unanswered_reads_give_theirs_up() {
    let mut endpoint = Endpoint::new();
    (0..16).for_each(|_| endpoint.connect(256));
    // The replies to the first reads are beyond the limit. They are discarded, but they teach the host what size of
    // reply to expect.
    answer(endpoint.pass(0), 16 * MIB);
    let mut served = std::collections::BTreeSet::new();
    for _ in 0..16 {
        let begun = endpoint.pass(1);
        assert!(begun.len() <= 3, "{}", begun.len());
        served.extend(begun.iter().map(Request::from));
        answer(begun, 16 * MIB);
    }
    assert!(served.len() >= 14, "{served:?}");

    let unanswered = endpoint.pass(1);
    assert!(!unanswered.is_empty() && endpoint.pass(100).is_empty());
    assert!(!Vec::from_iter((0..3).flat_map(|_| endpoint.pass(100))).is_empty());
}
