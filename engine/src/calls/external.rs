//! Calls between external clients and a host, over [`Links`]. The client and the host each have a separate instance of
//! [`Calls`] for these calls, with its own polling thread.
//!
//! Invariants: a client can call only the services that [`Endpoint::offers`]. A host frees all state of a connection
//! when that connection closes.

use super::reply_memory::ReplyMemory;
use super::stripe::Stripe;
use super::{Calls, Service};
use bytes::Bytes;
use longboat_io::Clock;
use longboat_raft::{HostId, StoreId, Time};
use longboat_transport::tcp::links::Links;
use longboat_transport::{FrameSink, Lane, Transport};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The bytes that each request is charged in addition to its payload.
const REQUEST_OVERHEAD_BYTES: usize = 1 << 10;
/// The most bytes of unsent replies per client.
const REPLY_BYTES_MAX: usize = 64 << 20;
/// How many times a client's executor runs per round. One reply causes a chain of wake-ups: the reply wakes a request's
/// task, which wakes its caller's task, which may make the next request.
const WORKER_PASSES: usize = 4;

/// The state with which a host serves external clients: the host's own `Calls`, and the memory limit for requests.
pub(super) struct Endpoint {
    host: Arc<Calls>,
    /// The total size of the external clients' requests that have not been answered yet.
    request_bytes: AtomicUsize,
    request_bytes_max: usize,
}

impl Endpoint {
    pub(super) fn offers(service: u8) -> bool {
        [Service::Client, Service::ChangeStream, Service::Cluster].into_iter().any(|offered| offered as u8 == service)
    }

    pub(super) fn host(&self) -> &Arc<Calls> {
        &self.host
    }

    /// Adds a request's size to the total, until [`Endpoint::release`] subtracts it. Returns whether the total was
    /// below the limit before this request.
    pub(super) fn admit(&self, bytes: usize) -> bool {
        self.request_bytes.fetch_add(bytes + REQUEST_OVERHEAD_BYTES, Ordering::Relaxed) < self.request_bytes_max
    }

    pub(super) fn release(&self, bytes: usize) {
        self.request_bytes.fetch_sub(bytes + REQUEST_OVERHEAD_BYTES, Ordering::Relaxed);
    }
}

/// The connections of a client or an endpoint: [`Links`], or those of the simulator.
pub trait LinkSet: Transport {
    /// Closes the connection to `peer`, if there is one.
    fn remove(&self, peer: HostId);
}

impl LinkSet for Links {
    fn remove(&self, peer: HostId) {
        Self::remove(self, peer);
    }
}

/// The polling thread's side of the calls over some links. Dropping this value closes the links, and fails their calls.
#[derive(Debug)]
pub struct ExternalCalls<L: LinkSet = Links> {
    calls: Arc<Calls>,
    links: Arc<L>,
    due: Time,
}

impl<L: LinkSet> ExternalCalls<L> {
    /// The calls of a client, whose links lead to hosts.
    pub fn of_client(clock: Arc<dyn Clock>, links: Arc<L>) -> Self {
        let calls = Arc::new_cyclic(|calls| Calls::for_one_thread(calls, clock, weak(&links)));
        Self { calls, links, due: Time::ZERO }
    }

    /// Creates the calls of a host's endpoint, whose links lead to external clients. The handlers and step workers of
    /// `host` serve these calls. A link's ID must never be reused. Requests in progress may use `bytes_max` bytes of
    /// memory. Replies and the links' buffers together may use another `bytes_max` bytes.
    pub fn of_endpoint(host: &Arc<Calls>, links: Arc<L>, bytes_max: usize) -> Self {
        let calls = Arc::new_cyclic(|calls| Calls {
            reply_bytes_max: REPLY_BYTES_MAX,
            stripes: Box::new([Stripe::new(StoreId(0), 0, ReplyMemory::limited(bytes_max))]),
            workers: host.workers.clone(),
            endpoint: Some(Endpoint {
                host: Arc::clone(host),
                request_bytes: AtomicUsize::new(0),
                request_bytes_max: bytes_max,
            }),
            ..Calls::for_one_thread(calls, Arc::clone(&host.clock), weak(&links))
        });
        Self { calls, links, due: Time::ZERO }
    }

    /// The handle through which other threads make calls.
    pub fn calls(&self) -> &Arc<Calls> {
        &self.calls
    }

    /// Waits for work for at most `wait_max`, and does it.
    pub fn run(&mut self, wait_max: Duration) {
        let Self { calls, links, due } = self;
        let worker = calls.workers.first().filter(|_| calls.endpoint.is_none());
        let is_idle = !calls.has_work() && worker.is_none_or(|worker| worker.is_idle());
        let until_due = Duration::from_nanos(due.nanos_since(calls.clock.now()));
        links.wait(if is_idle { until_due.min(wait_max) } else { Duration::ZERO });
        // This thread runs a round after the poll, so work that the received frames queue need not wake it.
        calls.signalled.store(true, Ordering::SeqCst);
        links.poll(&mut Sink { calls, links: &**links, now: calls.clock.now() });
        (0..WORKER_PASSES).for_each(|_| worker.iter().for_each(|worker| worker.run(|| true)));
        *due = calls.round(calls.clock.now(), &**links, Vec::new);
    }
}

impl ExternalCalls {
    /// The memory of each peer's partly received frames and unsent replies.
    pub fn buffered_bytes(&self) -> BTreeMap<HostId, usize> {
        let mut all = BTreeMap::from_iter(self.links.buffered_bytes());
        for (peer, bytes) in self.calls.stripes.iter().flat_map(|stripe| stripe.reply_bytes()) {
            *all.entry(peer).or_default() += bytes;
        }
        all
    }
}

impl<L: LinkSet> Drop for ExternalCalls<L> {
    fn drop(&mut self) {
        self.links.close();
        self.calls.close();
    }
}

fn weak(links: &Arc<impl LinkSet>) -> Weak<dyn Transport> {
    Arc::downgrade(links) as _
}

struct Sink<'a> {
    calls: &'a Arc<Calls>,
    links: &'a dyn LinkSet,
    now: Time,
}

impl FrameSink for Sink<'_> {
    fn frame(&mut self, from: HostId, _: Lane, frame: Bytes) {
        self.calls.stripe(from).with_known(from, |peer| peer.heard());
        if !frame.is_empty()
            && let Err(error) = self.calls.receive(self.now, from, &frame)
        {
            tracing::warn!(peer = %from, %error, "closed an endpoint connection");
            self.links.remove(from);
        }
    }

    fn disconnected(&mut self, peer: HostId) {
        match self.calls.endpoint {
            Some(_) => self.calls.stripe(peer).forget(peer),
            None => self.calls.disconnected(peer),
        }
    }

    fn connected(&mut self, peer: HostId, _: StoreId, _: u64) {
        self.calls.connected(peer);
    }
}
