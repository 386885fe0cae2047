//! Replies to a peer whose link is full, and the requests that wait for them.

use crate::single_host::SingleHost;
use bytes::Bytes;
use longboat_engine::calls::{Access, CallError, PendingCall, Request, Service};
use longboat_engine::{EngineConfig, GroupShared};
use longboat_raft::{GroupId, HostId, StoreId};
use longboat_transport::Lane;
use longboat_transport::wire::{CallId, CallKind, CallRecord};
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

const PEER: u64 = 2;
const SECOND: u64 = 1_000_000_000;
/// The statuses of a reply.
const ANSWERED: u8 = 0;
const NO_SERVICE: u8 = 1;
const BUSY: u8 = 2;
const UNANSWERED: u8 = 4;
const PROBE: CallKind = CallKind::Request { service: 8, timeout_nanos: 0 };

/// A host that passes each incoming request to the test once flow control lets the request begin.
pub(crate) struct Server {
    pub(crate) single: SingleHost,
    pub(crate) begun: Arc<Mutex<Vec<Request>>>,
}

impl Server {
    pub(crate) fn with_requests(count: u64, timeout_nanos: u64) -> Self {
        // The unsent replies that wait for the link may use up to twice this memory limit.
        let config = EngineConfig { log_memory_bytes_max: 128 << 20, ..SingleHost::engine() };
        let (mut single, begun) = (SingleHost::temporary_with(config), Arc::<Mutex<Vec<Request>>>::default());
        single.connect(PEER, StoreId(2));
        let (calls, shared) = (Arc::clone(&single.host.shared.calls), Arc::clone(&begun));
        single.host.shared.calls.serve(Service::Client, move |request| {
            let begun = Arc::clone(&shared);
            calls.spawn(async move {
                let request = request.in_turn(Access::Read).await;
                begun.lock().extend(request);
            });
        });
        let kind = CallKind::Request { service: Service::Client as u8, timeout_nanos };
        let id = |number| CallId { store: StoreId(2), incarnation: 1, number };
        let requests: Vec<_> = (1..=count).map(|n| CallRecord { id: id(n), kind, payload: Bytes::new() }).collect();
        single.arrive_on(PEER, Lane::Bulk, CallRecord::encode(&requests));
        single.poll();
        Self { single, begun }
    }

    /// Answers the requests that have begun, lets time pass, and returns the number of answered requests.
    fn answer(&mut self, reply: &Bytes, millis: u64) -> usize {
        let begun = std::mem::take(&mut *self.begun.lock());
        let count = begun.len();
        begun.into_iter().for_each(|request| request.reply(reply.clone()));
        self.pass(millis);
        count
    }

    pub(crate) fn pass(&mut self, millis: u64) {
        self.single.sleep(millis);
        (0..3).for_each(|_| self.single.poll());
    }

    /// How many of the replies sent since the last call were answered, busy and unanswered.
    fn sent(&self) -> [usize; 3] {
        let records = self.single.said_in_calls();
        [ANSWERED, BUSY, UNANSWERED]
            .map(|status| records.iter().filter(|r| r.kind == CallKind::Reply { status }).count())
    }
}

#[test]
fn a_full_link_holds_back_requests_and_loses_no_reply() {
    let (mut server, reply) = (Server::with_requests(60, 60 * SECOND), Bytes::from(vec![0; 2 << 20]));
    server.single.wire.is_full.store(true, Relaxed);
    assert_eq!((0..20).map(|_| server.answer(&reply, 1000)).sum::<usize>(), 16);
    server.single.wire.is_full.store(false, Relaxed);
    assert_eq!([(); 5].map(|()| server.answer(&reply, 10)), [0, 16, 16, 12, 0]);
    assert_eq!(server.sent(), [60, 0, 0]);
}

#[test]
fn a_request_without_a_turn_is_refused_before_its_caller_gives_up() {
    let mut server = Server::with_requests(20, SECOND);
    server.single.wire.is_full.store(true, Relaxed);
    server.answer(&Bytes::new(), 500);
    server.single.wire.is_full.store(false, Relaxed);
    assert_eq!((server.answer(&Bytes::new(), 10), server.sent()), (0, [16, 4, 0]));
}

#[test]
fn small_replies_and_requests_that_take_long_both_let_more_begin() {
    let mut server = Server::with_requests(4000, 60 * SECOND);
    assert_eq!([(); 3].map(|()| server.answer(&Bytes::new(), 1)), [16, 256, 3728]);
    let mut server = Server::with_requests(1000, 60 * SECOND);
    (0..10).for_each(|_| server.pass(50));
    assert_eq!(server.begun.lock().len(), 1000);
    // If the replies turn out to be large, the replies beyond the limit become errors.
    server.single.wire.is_full.store(true, Relaxed);
    server.answer(&Bytes::from(vec![0; 16 << 20]), 10);
    server.single.wire.is_full.store(false, Relaxed);
    server.pass(10);
    assert_eq!(server.sent(), [16, 0, 984]);
}

fn numbers(list: &[u64]) -> Bytes {
    list.iter().flat_map(|number| number.to_le_bytes()).collect()
}

#[test]
fn an_attempt_outlasts_its_timeout_until_a_probe_finds_it_lost_or_its_limit_passes() {
    let mut server = Server::with_requests(0, 0);
    let calls = Arc::clone(&server.single.host.shared.calls);
    let call = |timeout, limit| {
        let [timeout, limit] = [timeout, limit].map(Duration::from_secs);
        Box::pin(calls.call_attempt(HostId(PEER), Service::Client, None, Bytes::new(), timeout, limit))
    };
    let [mut slow, mut lost, mut unlisted] = [call(1, 5), call(1, 5), call(2, 9)];
    let poll = |call: &mut Pin<Box<PendingCall>>| call.as_mut().poll(&mut Context::from_waker(Waker::noop()));
    let timed_out = Poll::Ready(Err(CallError::Timeout));
    let next_probe = |server: &mut Server, millis| {
        server.pass(millis);
        server.single.said_in_calls().into_iter().rfind(|record| record.kind == PROBE).unwrap()
    };
    let reply = |server: &mut Server, id, status, payload| {
        let record = CallRecord { id, kind: CallKind::Reply { status }, payload };
        server.single.arrive_on(PEER, Lane::Bulk, CallRecord::encode(&[record]));
        server.pass(0);
    };

    let probe = next_probe(&mut server, 1000);
    assert_eq!(probe.payload, numbers(&[1, 2]));
    // A slow link delays the probe's reply.
    server.pass(2000);
    assert!(poll(&mut lost).is_pending());
    reply(&mut server, probe.id, ANSWERED, numbers(&[1]));
    assert_eq!([&mut slow, &mut lost, &mut unlisted].map(poll), [Poll::Pending, timed_out.clone(), Poll::Pending]);

    let probe = next_probe(&mut server, 2000);
    assert_eq!((poll(&mut slow), probe.payload), (timed_out.clone(), numbers(&[3])));
    // A refused probe lists no calls as still running, so the probed call is treated as lost.
    reply(&mut server, probe.id, NO_SERVICE, Bytes::new());
    assert_eq!(poll(&mut unlisted), timed_out);
}

#[test]
fn a_probe_finds_the_requests_that_are_held_and_the_replies_that_wait_for_the_link() {
    let mut server = Server::with_requests(3, SECOND);
    server.begun.lock().remove(0).reply(Bytes::new());
    server.pass(2000);
    server.single.wire.is_full.store(true, Relaxed);
    server.begun.lock().remove(0).reply(Bytes::new());
    server.pass(0);
    let id = CallId { store: StoreId(2), incarnation: 1, number: u64::MAX };
    let probe = CallRecord { id, kind: PROBE, payload: numbers(&[1, 2, 3, 4]) };
    server.single.arrive_on(PEER, Lane::Bulk, CallRecord::encode(&[probe]));
    server.pass(0);
    server.single.wire.is_full.store(false, Relaxed);
    server.pass(10);
    let reply = server.single.said_in_calls().into_iter().find(|record| record.id == id).unwrap();
    assert_eq!(reply.payload, numbers(&[2, 3]));
}

/// A host with two step workers that has received a request for each of twenty groups, and one request that names no
/// group.
fn with_requests_to_groups() -> Server {
    let mut single = SingleHost::temporary_with(EngineConfig { step_workers: 2, ..SingleHost::engine() });
    single.connect(PEER, StoreId(2));
    let group_of = |payload: &[u8]| payload.first().map(|group| GroupId(u64::from(*group)));
    single.host.shared.calls.serve_by_group(Service::Client, group_of, |request| request.reply(Bytes::new()));
    let request = |number| CallRecord {
        id: CallId { store: StoreId(2), incarnation: 1, number },
        kind: CallKind::Request { service: Service::Client as u8, timeout_nanos: SECOND },
        payload: Bytes::from_iter((number <= 20).then_some(number as u8)),
    };
    single.arrive_on(PEER, Lane::Bulk, CallRecord::encode(&Vec::from_iter((1..=21).map(request))));
    single.poll();
    Server { single, begun: Arc::default() }
}

#[test]
fn a_request_waits_for_its_groups_step_worker_and_is_refused_if_that_has_ended() {
    let mut server = with_requests_to_groups();
    let calls = Arc::clone(&server.single.host.shared.calls);
    assert_eq!(server.sent(), [1, 0, 0]);
    server.single.step();
    server.single.poll();
    let first = (1..=20).filter(|group| GroupShared::worker_among(2, GroupId(*group)) == 0).count();
    assert_eq!((server.sent(), calls.have_clients_finished()), ([first, 0, 0], false));
    server.single.host.steps.pop();
    server.single.poll();
    assert_eq!((server.sent(), calls.have_clients_finished()), ([0, 20 - first, 0], true));
}

#[test]
fn a_task_that_waits_keeps_the_clients_unfinished() {
    let mut server = Server::with_requests(0, 0);
    let calls = Arc::clone(&server.single.host.shared.calls);
    let timer = calls.sleep(Duration::from_millis(5));
    calls.spawn_for(GroupId(1), async move { timer.await.unwrap() });
    server.single.step();
    assert!(!calls.have_clients_finished());
    server.pass(5);
    server.single.step();
    assert!(calls.have_clients_finished());
}

#[test]
fn costly_tasks_are_spread_over_rounds_and_keep_their_order() {
    let (mut server, done) = (Server::with_requests(0, 0), Arc::new(Mutex::new(Vec::new())));
    let calls = Arc::clone(&server.single.host.shared.calls);
    for number in 0..100 {
        let (timer, clock, done) = (calls.sleep(Duration::ZERO), Arc::clone(&server.single.clock), Arc::clone(&done));
        calls.spawn_for(GroupId(1), async move {
            timer.await.unwrap();
            clock.0.fetch_add(SECOND, Relaxed);
            done.lock().push(number);
        });
    }
    server.pass(0);
    server.single.step();
    assert!((1..20).contains(&done.lock().len()));
    (0..100).for_each(|_| _ = server.single.step());
    assert_eq!(*done.lock(), Vec::from_iter(0..100));
}
