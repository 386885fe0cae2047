//! What an external client may not do, and what a misbehaving client costs its host.

use super::external::{bag, start};
use super::machines::Bag;
use super::{GROUP, count, failure};
use bytes::{BufMut, Bytes, BytesMut};
use longboat::*;
use longboat_cluster::client::message::{Action, Items, Request};
use longboat_engine::calls::Service;
use longboat_transport::tcp::links::FrameReader;
use longboat_transport::wire::CallRecord;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use testkit::*;

/// Connects to the host's endpoint as an external client, and sends the hello line.
fn greeted(host: &NodeHost) -> TcpStream {
    let mut stream = TcpStream::connect(host.endpoint_address().unwrap()).unwrap();
    stream.write_all(b"{\"longboat\":\"client\",\"level\":4}\n").unwrap();
    let mut answer = String::new();
    BufReader::new(&stream).read_line(&mut answer).unwrap();
    assert_has(&answer, "result");
    stream
}

fn frame(body: &[u8]) -> Vec<u8> {
    [&FrameReader::header(body, body.len()), body].concat()
}

fn request(action: Action, epoch: u64, items: Items) -> Request {
    Request { action, group: GROUP, epoch: GroupEpoch(epoch), session: None, condition: None, extension_ms: 0, items }
}

#[test]
fn only_the_listed_methods_and_the_applications_groups_are_reached() {
    let hosts = start(|_| {});
    let connection = hosts.external(1);
    let calls = connection.external_client().rpc().calls();
    let call = |service, payload: Bytes| {
        until("an answer", || {
            let outcome = calls.call(HostId(1), service, payload.clone(), TIMEOUT).wait();
            (outcome != Err(CallError::Unreachable)).then_some(outcome)
        })
    };
    for service in [Service::Placement, Service::Planner, Service::Split] {
        assert_eq!(call(service, Bytes::new()), Err(CallError::Denied));
    }
    let is_open =
        |id: &u8| !matches!(call(Service::Cluster, vec![*id].into()), Err(CallError::Denied | CallError::NoService));
    // Clients may ask only for these things: whether a group is deleted, the known hosts, whether a group awaits its
    // restore, a group's version, and the listing.
    assert_eq!(Vec::from_iter((0..=u8::MAX).filter(is_open)), [87, 95, 96, 165, 175]);

    let catalog = hosts[1].cluster().record().unwrap().group;
    for name in ["longboat.catalog", "bag"] {
        let other = hosts.external(1);
        let client = other.client::<Bag>(name).unwrap();
        assert_eq!(failure(client.propose(catalog, &7, TIMEOUT)), (ClientErrorKind::Failed, false));
        assert_has(&client.read(catalog, &7, TIMEOUT).wait().unwrap_err().detail, "may not make this request");
    }
    let cursor = connection.cursor(catalog, "spy").unwrap();
    assert!(cursor.create(CursorOptions::default(), Duration::from_secs(1)).wait().is_err());
    assert_eq!(hosts[1].cursors(catalog, TIMEOUT).wait(), Ok(Vec::new()));

    // A host's search with such an epoch would make the replicas refuse all clients.
    for host in (1..=3).map(HostId) {
        let search = request(Action::Locate, 99, Items::new()).encode("bag");
        until("a reply", || calls.call(host, Service::Client, search.clone(), TIMEOUT).wait().ok());
    }
    assert_eq!(count(&bag(&connection), 7), 0);
}

#[test]
fn a_raft_frame_or_an_oversized_or_corrupt_one_ends_only_its_connection() {
    let hosts = start(|_| {});
    let connection = hosts.external(1);
    let mut corrupt = frame(b"calls");
    *corrupt.last_mut().unwrap() ^= 1;
    let other_kinds =
        (1..=u8::MAX).filter(|kind| !CallRecord::is_frame(&[*kind])).take(8).map(|kind| frame(&[kind, 1]));
    for bytes in other_kinds.chain([FrameReader::header(&[], 19 << 20).to_vec(), corrupt, vec![b'x'; 64]]) {
        let mut stream = greeted(&hosts[1]);
        stream.write_all(&bytes).unwrap();
        // A keepalive may precede the end.
        let mut received = Vec::new();
        drop(stream.read_to_end(&mut received));
        assert!(received.len() <= frame(&[0]).len(), "{received:?}");
    }
    assert_eq!(hosts[1].info().bad_frames, 0);
    assert_eq!(bag(&connection).propose(GROUP, &7, TIMEOUT).wait(), Ok(1));
}

#[test]
fn a_client_too_many_is_refused_until_another_leaves() {
    let hosts = Hosts::start(1, |setup| {
        setup.endpoint();
        setup.options.endpoint.clients_max = 2;
    });
    let mut connections = vec![hosts.external(1), hosts.external(1)];
    let error = Connection::open(hosts.connect_options(1)).unwrap_err();
    assert!(matches!(&error, ConnectError::Refused(reason) if reason.contains("endpoint.clients_max")), "{error}");
    connections.pop();
    wait_for("the end of the connection", || hosts[1].external_clients() == 1);
    hosts.external(1);
}

#[test]
fn clients_that_hold_too_much_memory_are_closed_and_others_are_served() {
    let hosts = start(|setup| setup.options.endpoint.memory_bytes_max = 64 << 20);
    let connection = hosts.external(1);
    // Each connection sends most of a frame. Two such frames fit in half of the memory.
    let partial = [&FrameReader::header(&[], 16 << 20)[..], &vec![0; 15 << 20]].concat();
    let streams = Vec::from_iter((0..4).map(|_| greeted(&hosts[1])));
    streams.iter().for_each(|mut stream| drop(stream.write_all(&partial)));
    wait_for("the limit", || hosts[1].external_clients() <= 3);
    assert_eq!(bag(&connection).propose(GROUP, &7, TIMEOUT).wait(), Ok(1));
}

/// The number of `Large` answers in memory now, and the peak of that number.
static ANSWERS: AtomicUsize = AtomicUsize::new(0);
static ANSWERS_MAX: AtomicUsize = AtomicUsize::new(0);

/// An answer that encodes to 1 MiB, and takes longer to encode than to look up.
struct Large;

impl Codec for Large {
    fn encode(&self, out: &mut BytesMut) {
        std::thread::sleep(Duration::from_millis(10));
        out.put_bytes(0, 1 << 20);
        ANSWERS.fetch_sub(1, Relaxed);
    }

    fn decode(_: Payload<'_>) -> Result<Self, CodecError> {
        Ok(Self)
    }
}

struct LargeAnswers;

impl StateMachine for LargeAnswers {
    type Command = ();
    type Output = ();
    type Query = ();
    type Answer = Large;

    fn apply(&mut self, _: Index, (): ()) -> Result<(), MachineError> {
        Ok(())
    }

    fn lookup(&self, (): ()) -> Result<Large, MachineError> {
        // Sleep so that each lookup uses up a whole time slice of its worker.
        std::thread::sleep(Duration::from_millis(3));
        ANSWERS_MAX.fetch_max(ANSWERS.fetch_add(1, Relaxed) + 1, Relaxed);
        Ok(Large)
    }

    fn save(&self, _: &mut dyn Write) -> Result<(), MachineError> {
        Ok(())
    }

    fn recover(&mut self, _: &mut dyn Read) -> Result<(), MachineError> {
        Ok(())
    }
}

#[test]
fn large_answers_wait_in_no_queue_and_all_reach_their_clients() {
    let hosts = Hosts::with_default_timing(1, |setup| {
        setup.endpoint();
        setup.options.endpoint.memory_bytes_max = 64 << 20;
        setup.config.threads = Threads::Separate;
        setup.factories.push(Factory::new("large", |_, _| Ok(LargeAnswers)));
    });
    hosts[1].serve_clients::<LargeAnswers>("large").unwrap();
    hosts[1].cluster().init(InitOptions::default().timeout(TIMEOUT)).wait().unwrap();
    hosts.create(GROUP, "large", &[1]).unwrap();
    let connections = Vec::from_iter((0..4).map(|_| hosts.external(1)));
    let clients = Vec::from_iter(connections.iter().map(|it| it.client::<LargeAnswers>("large").unwrap()));
    let reads = Vec::from_iter(clients.iter().cycle().take(128).map(|client| client.read(GROUP, &(), TIMEOUT)));
    assert_eq!(reads.into_iter().filter_map(|read| read.wait().ok()).count(), 128);
    assert!(ANSWERS_MAX.load(Relaxed) <= 8, "{ANSWERS_MAX:?}");
}
