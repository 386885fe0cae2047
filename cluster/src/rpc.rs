//! The hosts that this host knows, and typed calls to them.
//!
//! Five services have encodings of their own. Every other request is a [`Method`].

mod requester;

pub use requester::{Losses, Requester, Roster};

use crate::ClusterError;
use crate::timing::Timing;
use bytes::Bytes;
use longboat_engine::HostShared;
use longboat_engine::calls::{CallError, PendingCall, Service};
use longboat_raft::{HostId, Time};
use longboat_transport::tcp::gossip::AwaitedSeeds;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

/// A request, and how it and its reply are encoded.
pub trait Call {
    /// The service that answers the request.
    const SERVICE: Service;
    /// The type of the reply.
    type Reply;

    /// Encodes the request.
    fn encode(&self) -> Bytes;

    /// Decodes a reply, unless it is malformed.
    fn decode_reply(bytes: Bytes) -> Option<Self::Reply>;
}

/// A request that is sent as its ID and then postcard. [`Node::serve`](crate::Node::serve) sets its handler.
pub trait Method: Serialize + DeserializeOwned + Send + 'static {
    /// The method's number on the wire. A changed request or reply needs a new number. Never reuse a number: earlier
    /// releases had 40, 64, 80, 81, 103, 120 and 143.
    const ID: u8;
    /// Whether external clients may send the request. If so, the handler must not rely on [`Context::from`].
    const IS_FOR_CLIENTS: bool = false;
    /// The type of the reply.
    type Reply: Serialize + DeserializeOwned + Send + 'static;
}

impl<M: Method> Call for M {
    const SERVICE: Service = Service::Cluster;
    type Reply = M::Reply;

    fn encode(&self) -> Bytes {
        encode(vec![M::ID], self)
    }

    fn decode_reply(bytes: Bytes) -> Option<M::Reply> {
        postcard::from_bytes(&bytes).ok()
    }
}

/// Appends `value` to `prefix`, as postcard.
pub(crate) fn encode(prefix: Vec<u8>, value: &impl Serialize) -> Bytes {
    postcard::to_extend(value, prefix).expect("messages have only sized collections").into()
}

/// What a handler knows about its call.
#[derive(Clone, Copy, Debug)]
pub struct Context {
    /// The calling host.
    pub from: HostId,
    /// The caller's deadline, on this host's clock.
    pub deadline: Time,
}

/// A host that discovery knows.
#[derive(Clone, Debug)]
pub struct HostEntry {
    /// The host's ID.
    pub host: HostId,
    /// The host's zone, if gossip has reported one.
    pub zone: Option<String>,
    /// Whether the host has left the cluster for good.
    pub retired: bool,
    /// The address of another machine that claims the same host ID.
    pub claimed_at: Option<String>,
    /// Set for the local host, while none of its seeds has answered. Any number of hosts may then be unknown.
    pub awaited_seeds: Option<AwaitedSeeds>,
    /// Set for the local host, if a peer refuses it as retired. That peer may be of another cluster.
    pub is_refused: bool,
}

impl From<HostId> for HostEntry {
    fn from(host: HostId) -> Self {
        Self { host, zone: None, retired: false, claimed_at: None, awaited_seeds: None, is_refused: false }
    }
}

/// The handle with which a host calls other hosts. The handle is cheap to clone, and also has the methods of a
/// [`Requester`].
#[derive(Clone)]
pub struct Rpc {
    host: Arc<HostShared>,
    directory: Directory,
    requester: Requester,
    timing: Arc<Timing>,
}

type Directory = Arc<dyn Fn() -> Vec<HostEntry> + Send + Sync>;

impl Rpc {
    pub(crate) fn new(
        host: Arc<HostShared>,
        timing: Timing,
        directory: impl Fn() -> Vec<HostEntry> + Send + Sync + 'static,
    ) -> Self {
        let directory: Directory = Arc::new(directory);
        let requester = Requester::of_host(Arc::clone(&host), Arc::clone(&directory));
        Self { host, directory, requester, timing: Arc::new(timing) }
    }

    pub(crate) fn timing(&self) -> &Timing {
        &self.timing
    }

    /// The local host.
    pub fn host(&self) -> &Arc<HostShared> {
        &self.host
    }

    /// The local host's ID.
    pub fn id(&self) -> HostId {
        self.host.config.host
    }

    /// The hosts that discovery knows, including this host and retired hosts.
    pub fn directory(&self) -> Vec<HostEntry> {
        (self.directory)()
    }

    /// The result of a call to `host` whose reply can be an error. [`ClusterError::Closed`] always means the local
    /// host, so a peer that replies with that error is unreachable.
    pub(crate) fn outcome<T>(
        &self,
        host: HostId,
        answer: Result<Result<T, ClusterError>, CallError>,
    ) -> Result<T, ClusterError> {
        match answer.map_err(|error| ClusterError::of_call(host, error))? {
            Err(ClusterError::Closed) if host != self.id() => Err(ClusterError::Unreachable(host)),
            reply => reply,
        }
    }
}

impl std::ops::Deref for Rpc {
    type Target = Requester;

    fn deref(&self) -> &Requester {
        &self.requester
    }
}

impl std::fmt::Debug for Rpc {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Rpc").field("host", &self.id()).finish_non_exhaustive()
    }
}

/// [`Requester::call`], for callers that have only a replica's host.
pub(crate) fn call<C: Call>(
    host: &HostShared,
    to: HostId,
    request: &C,
    timeout: Duration,
) -> impl Future<Output = Result<C::Reply, CallError>> + Send + use<C> {
    reply::<C>(host.calls.call(to, C::SERVICE, request.encode(), timeout))
}

/// [`Requester::ask`], for callers that have only a replica's host.
pub(crate) fn ask<C: Call>(
    host: &HostShared,
    to: HostId,
    request: &C,
    timeout: Duration,
) -> impl Future<Output = Result<C::Reply, CallError>> + Send + use<C> {
    reply::<C>(host.calls.call_watched(to, C::SERVICE, request.encode(), timeout))
}

async fn reply<C: Call>(pending: PendingCall) -> Result<C::Reply, CallError> {
    C::decode_reply(pending.await?).ok_or(CallError::Unanswered)
}

/// Concurrent requests to several hosts.
#[must_use = "the requests may fail"]
pub struct FanOut<F>(Vec<(HostId, Pin<Box<F>>)>);

impl<F: Future> FanOut<F> {
    /// Starts `ask` for each of `hosts`.
    pub fn new(hosts: impl IntoIterator<Item = HostId>, mut ask: impl FnMut(HostId) -> F) -> Self {
        Self(hosts.into_iter().map(|host| (host, Box::pin(ask(host)))).collect())
    }

    /// The next result to arrive, or `None` after the last.
    pub async fn next(&mut self) -> Option<(HostId, F::Output)> {
        std::future::poll_fn(|cx| {
            for at in 0..self.0.len() {
                if let Poll::Ready(output) = self.0[at].1.as_mut().poll(cx) {
                    return Poll::Ready(Some((self.0.remove(at).0, output)));
                }
            }
            if self.0.is_empty() { Poll::Ready(None) } else { Poll::Pending }
        })
        .await
    }

    /// Waits for all results.
    pub async fn all(mut self) -> BTreeMap<HostId, F::Output> {
        let mut results = BTreeMap::new();
        while let Some((host, output)) = self.next().await {
            results.insert(host, output);
        }
        results
    }
}
