//! A host's side of its external clients: their admission, the thread that polls their connections, and their limits.

pub(super) mod listing;

use super::{Identity, Welcome};
use crate::{EndpointOptions, FEATURE_LEVEL, TimelineState};
use longboat_cluster::view::host_warnings::HostWarning;
use longboat_cluster::{ClusterError, Node};
use longboat_engine::calls::{Calls, ExternalCalls, PendingCall};
use longboat_raft::HostId;
use longboat_transport::Transport;
use longboat_transport::tcp::links::{Established, Links};
use longboat_transport::tcp::tls::{CertificateRole, Credentials};
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Waker};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

/// When a connection has buffered this many bytes, its further replies wait outside the buffer, and its further
/// requests wait for their turn.
const QUEUE_BYTES_MAX: usize = 256 << 10;
/// How often the memory that client connections use is checked against the limit.
const MEMORY_INTERVAL: Duration = Duration::from_millis(50);
/// The interval between reviews. A review closes silent connections, and rechecks the client certificates that are due.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// The number of reviews between two checks of a certificate. A certificate is also checked in its first review, and
/// after a change of the TLS settings.
const REVIEWS_PER_CERTIFICATE: u64 = 30;

/// How long the calls of a client may go on once its certificate is refused.
const DISMISSAL_TIMEOUT: Duration = Duration::from_secs(4);

/// The graceful close of a connection, which completes once the client has stopped sending calls and all replies have
/// been sent.
struct Dismissal {
    reason: String,
    /// The call that tells the client that its connection is closing. The client answers this call after its last
    /// request.
    notice: Option<PendingCall>,
    deadline: Instant,
}

/// Why a host refuses an external client.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("the host has {0} clients; close some, or raise endpoint.clients_max")]
    Full(usize),
    #[error("the host has {0} clients, a quarter of its limit on open files; close some, or raise that limit")]
    FewFiles(usize),
    #[error("{}", ClusterError::NotFounded)]
    NotFounded,
    #[error("the host has reached none of its seeds")]
    Alone,
    #[error("the host does not serve after a restore; see `longboat status`")]
    Restoring,
    #[error("the host is closing")]
    Closing,
}

impl Identity {
    /// Returns the IDs of a host's cluster and of its timeline (the history of its data since the last offline
    /// restore), or `None` if the host accepts no clients.
    pub fn of(node: &Node) -> Option<Self> {
        identity(node).ok()
    }
}

/// Returns the cluster and the timeline that a host serves. Refuses if the host's view of the cluster would mislead
/// clients.
fn identity(node: &Node) -> Result<Identity, Refusal> {
    let (host, timeline) = (node.host(), node.host().timeline_status());
    match timeline.id.filter(|_| timeline.state == TimelineState::Serving) {
        _ if host.lifecycle.is_closing() => Err(Refusal::Closing),
        _ if host.awaits_cluster() => Err(Refusal::NotFounded),
        _ if node.rpc().is_outside_cluster() => Err(Refusal::Alone),
        None => Err(Refusal::Restoring),
        Some(timeline) => Ok(Identity { cluster: node.catalog_record().map(|record| record.cluster), timeline }),
    }
}

/// Limits the number of clients to a quarter of the open file limit. Every client connects to every host, so without
/// this limit all hosts could run out of file descriptors at once, and all replicas would fail together.
fn clients_within_file_limit() -> usize {
    getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files / 4).ok()).unwrap_or(usize::MAX)
}

/// Serves a host's external clients. Dropping it closes their connections.
pub(crate) struct Service {
    shared: Arc<Shared>,
    calls: Arc<Calls>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    links: Arc<Links>,
    options: EndpointOptions,
    callers: Mutex<Callers>,
    is_stopped: AtomicBool,
}

#[derive(Default)]
struct Callers {
    /// The sequence number of the most recently accepted connection.
    last: u64,
    /// A description of each connection's caller, for log messages.
    names: BTreeMap<HostId, String>,
    /// The expiry times of the client certificates that are due for renewal.
    expiring: BTreeMap<HostId, SystemTime>,
}

impl Service {
    /// `credentials` returns the host's current TLS settings.
    pub(crate) fn start(
        node: &Node,
        options: EndpointOptions,
        credentials: impl Fn() -> Option<Arc<Credentials>> + Send + 'static,
    ) -> io::Result<Self> {
        let (host, links) = (Arc::clone(node.host()), Arc::new(Links::new(QUEUE_BYTES_MAX)?));
        let (callers, is_stopped) = Default::default();
        let shared = Arc::new(Shared { links: Arc::clone(&links), options, callers, is_stopped });
        let polled = ExternalCalls::of_endpoint(&host.calls, links, shared.half_of_memory());
        let (calls, running) = (Arc::clone(polled.calls()), Arc::clone(&shared));
        let thread = thread::Builder::new().name(format!("lb{}-clients", host.config.host));
        let thread = thread.spawn(move || _ = host.fail_on_panic(|| running.run(polled, credentials)))?;
        Ok(Self { shared, calls, thread: Some(thread) })
    }

    /// Admits or refuses a client. `answer` sends the decision to the client, and returns the client's connection.
    pub(crate) fn admit(
        &self,
        node: &Node,
        caller: String,
        answer: impl FnOnce(Result<Welcome, Refusal>) -> io::Result<Established>,
    ) -> io::Result<()> {
        let Shared { links, options, callers, .. } = &*self.shared;
        let mut callers = callers.lock();
        let welcome = match identity(node) {
            Ok(_) if self.clients() >= options.clients_max => Err(Refusal::Full(options.clients_max)),
            Ok(_) if self.clients() >= clients_within_file_limit() => Err(Refusal::FewFiles(self.clients())),
            identity => identity.map(|identity| Welcome { host: node.rpc().id(), level: FEATURE_LEVEL, identity }),
        };
        let connection = answer(welcome)?;
        callers.last += 1;
        let peer = HostId(callers.last);
        tracing::debug!(%peer, %caller, "an external client has connected");
        links.add(peer, connection).map(|()| drop(callers.names.insert(peer, caller)))
    }

    /// The number of connected clients.
    pub(crate) fn clients(&self) -> usize {
        self.shared.links.peer_count()
    }

    /// Returns a warning about the connected client whose certificate expires first, if any certificate is due for
    /// renewal.
    pub(crate) fn first_to_expire(&self) -> Option<HostWarning> {
        let callers = self.shared.callers.lock();
        let connected = callers.expiring.iter().filter(|(peer, _)| self.shared.links.peer_level(**peer).is_some());
        let (at, name) = connected.filter_map(|(peer, at)| Some((at, callers.names.get(peer)?))).min()?;
        Some(HostWarning::ClientExpiring(humantime::format_rfc3339_seconds(*at).to_string(), name.clone()))
    }

    /// See [`Calls::announce_closing`].
    pub(crate) fn announce_closing(&self, timeout: Duration) -> Vec<PendingCall> {
        self.calls.announce_closing([], timeout)
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::SeqCst);
        self.shared.links.close();
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the thread of the external clients panicked");
        }
    }
}

impl Shared {
    fn half_of_memory(&self) -> usize {
        usize::try_from(self.options.memory_bytes_max / 2).unwrap_or(usize::MAX)
    }

    fn run(&self, mut calls: ExternalCalls, credentials: impl Fn() -> Option<Arc<Credentials>>) {
        let (mut counted_at, mut reviewed_at, mut reviews) = (Instant::now(), Instant::now(), 0);
        let (mut reviewed_with, mut last_reviewed) = (credentials(), 0);
        let mut dismissals = BTreeMap::new();
        while !self.is_stopped.load(Ordering::SeqCst) {
            calls.run(if self.links.peer_count() > 0 { REVIEW_INTERVAL } else { Duration::MAX });
            let now = Instant::now();
            if now >= counted_at + MEMORY_INTERVAL {
                counted_at = now;
                self.limit_memory(calls.buffered_bytes());
            }
            if now >= reviewed_at + REVIEW_INTERVAL {
                (reviewed_at, reviews) = (now, reviews + 1);
                self.links.check_connections();
                let mut callers = self.callers.lock();
                callers.names.retain(|peer, _| self.links.peer_level(*peer).is_some());
                callers.expiring.retain(|peer, _| self.links.peer_level(*peer).is_some());
                let first_new = std::mem::replace(&mut last_reviewed, callers.last) + 1;
                drop(callers);
                let earlier = std::mem::replace(&mut reviewed_with, credentials());
                let has_changed = earlier.as_ref().map(Arc::as_ptr) != reviewed_with.as_ref().map(Arc::as_ptr);
                let is_due = |peer: &HostId| {
                    has_changed || peer.0 >= first_new || (peer.0 + reviews).is_multiple_of(REVIEWS_PER_CERTIFICATE)
                };
                dismissals.retain(|peer, dismissal| !self.end_dismissal(calls.calls(), *peer, dismissal));
                for (peer, reason) in self.review_certificates(is_due, reviewed_with.as_deref()) {
                    dismissals.entry(peer).or_insert_with(|| Dismissal {
                        reason,
                        notice: Some(calls.calls().announce_closing_to(peer, DISMISSAL_TIMEOUT)),
                        deadline: now + DISMISSAL_TIMEOUT,
                    });
                }
            }
        }
    }

    /// Closes the connections that hold the most memory, until the others are within the limit.
    fn limit_memory(&self, buffered: BTreeMap<HostId, usize>) {
        let (mut total, mut buffered) = (buffered.values().sum::<usize>(), Vec::from_iter(buffered));
        buffered.sort_by_key(|(_, bytes)| *bytes);
        while let Some((peer, bytes)) = buffered.pop_if(|_| total > self.half_of_memory()) {
            total -= bytes;
            self.close(peer, &format!("it holds {bytes} bytes, and all clients exceed endpoint.memory_bytes_max"));
        }
    }

    /// Closes the connection if its calls have finished or timed out. Returns whether the connection was closed.
    fn end_dismissal(&self, calls: &Calls, peer: HostId, dismissal: &mut Dismissal) -> bool {
        dismissal.notice.take_if(|notice| Pin::new(notice).poll(&mut Context::from_waker(Waker::noop())).is_ready());
        let is_sending = self.links.has_unsent(peer) || calls.owes_replies(peer);
        let is_over = (dismissal.notice.is_none() && !is_sending) || Instant::now() >= dismissal.deadline;
        if is_over {
            self.close(peer, &dismissal.reason);
        }
        is_over
    }

    /// Checks the certificates that are due for review. Returns each connection whose certificate has expired or is no
    /// longer trusted, with the reason.
    fn review_certificates(
        &self,
        is_due: impl Fn(&HostId) -> bool,
        tls: Option<&Credentials>,
    ) -> Vec<(HostId, String)> {
        let mut refused = Vec::new();
        for peer in self.links.peers().into_iter().filter(is_due).filter(|_| !self.options.insecure) {
            let checked = self.links.with_session(peer, |session| match session.zip(tls) {
                Some((session, tls)) => tls.authorize(session, CertificateRole::Client).map(|_| tls.expiring(session)),
                None => Err(io::Error::other("the host has no TLS settings")),
            });
            match checked {
                Some(Err(error)) => refused.push((peer, error.to_string())),
                Some(Ok(Some(at))) => drop(self.callers.lock().expiring.insert(peer, at)),
                Some(Ok(None)) | None => drop(self.callers.lock().expiring.remove(&peer)),
            }
        }
        refused
    }

    fn close(&self, peer: HostId, reason: &str) {
        let caller = self.callers.lock().names.remove(&peer).unwrap_or_default();
        tracing::warn!(%caller, %reason, "closed the connection of an external client");
        self.links.remove(peer);
    }
}
