//! `Connection`: the handle of an external client, and its two threads.

use super::roster::{Roster, Upkeep};
use super::{ConnectError, ConnectOptions};
use crate::{
    Address, Client, ClusterId, ConfigError, Cursor, CursorCall, CursorInfo, RemoteMachine, StreamError, after,
    wait_until,
};
use longboat_cluster::external::ExternalClient;
use longboat_cluster::rpc::{Requester, Roster as _};
use longboat_engine::calls::ExternalCalls;
use longboat_io::MonotonicClock;
use longboat_raft::{GroupId, HostId};
use longboat_transport::Transport;
use longboat_transport::tcp::links::Links;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle, ThreadId};
use std::time::{Duration, Instant};

/// When a connection has queued this many bytes, further requests to its host back off until the queue shrinks.
const QUEUE_BYTES_MAX: usize = 32 << 20;
/// How often the client looks for lost or unresponsive connections.
const UPKEEP_INTERVAL: Duration = Duration::from_millis(200);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long opening waits for the other hosts, once one has answered.
const OTHERS_WAIT: Duration = Duration::from_millis(500);
/// How long dropping the connection waits for requests to finish and for sessions to close.
const DROP_TIMEOUT: Duration = Duration::from_secs(1);

/// The connection of an *external client*: a process that uses a cluster but is not one of its hosts, such as a
/// stateless front end.
///
/// An external client has no host ID, data directory or listener, and the cluster keeps no record of it. The connection
/// provides the same handles as a [`NodeHost`](crate::NodeHost), with the same guarantees, and calls each group's
/// leader directly. The client stays connected to the [endpoint](crate::EndpointOptions) of every host, while hosts
/// restart, join and leave.
///
/// A connection uses only the first cluster that it reaches. A cluster that was founded from a backup needs a new
/// connection.
///
/// A `Connection` is cheap to clone, and a process needs only one. The connection runs two threads, and needs no async
/// runtime. Dropping the last clone closes the connection, so keep a clone for as long as you use its clients.
///
/// # Examples
/// ```no_run
/// # use longboat::*;
/// # fn f<Counter>() -> Result<(), Box<dyn std::error::Error>>
/// # where Counter: Machine<Command = u64, Output = u64, Query = (), Answer = u64> {
/// let tls = TlsOptions::new("ca.pem", "client-web.pem", "client-web.key");
/// let connection = Connection::open(ConnectOptions::new(["db-1:7100", "db-2:7100"]).tls(tls))?;
/// let client = connection.client::<Counter>("counter")?;
/// client.propose(GroupId(7), &5, std::time::Duration::from_secs(5)).wait()?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Connection(Arc<Inner>);

struct Inner {
    client: Arc<ExternalClient>,
    roster: Arc<Roster>,
    links: Arc<Links>,
    is_stopped: Arc<AtomicBool>,
    poller: Mutex<Option<JoinHandle<()>>>,
    poller_id: ThreadId,
}

/// A host, as a [`Connection`] sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HostConnection {
    /// The host's ID.
    pub host: HostId,
    /// The host's endpoint, if known.
    pub endpoint: Option<Address>,
    /// Why the host is unreachable, or `None` if the host is connected and answers. The groups that an unreachable host
    /// leads are reached through their other replicas.
    pub problem: Option<String>,
}

impl Connection {
    /// Connects to a cluster. Blocks until a host has answered, so in async code call it at start-up or on a blocking
    /// thread.
    ///
    /// # Errors
    /// Fails at once if the settings are invalid or every endpoint refuses the client. Otherwise it fails after the
    /// [timeout](ConnectOptions::timeout), for example if the hosts are down or their cluster is not founded.
    pub fn open(options: ConnectOptions) -> Result<Self, ConnectError> {
        let (deadline, links) = (after(options.timeout), Arc::new(Links::new(QUEUE_BYTES_MAX)?));
        let calls = ExternalCalls::of_client(Arc::new(MonotonicClock::new()), Arc::clone(&links));
        let roster = Arc::new(Roster::new(Arc::clone(&links), Arc::clone(calls.calls()), options)?);
        let rpc = Requester::external(Arc::clone(calls.calls()), Arc::clone(&roster) as _);
        let is_stopped = Arc::<AtomicBool>::default();
        let (polled, stop) = (Arc::clone(&links), Arc::clone(&is_stopped));
        let poller = thread::Builder::new().name("lb-client".to_owned()).spawn(move || poll(calls, &polled, &stop))?;
        let poller_id = poller.thread().id();
        let (client, poller) = (Arc::new(ExternalClient::new(rpc.clone())), Mutex::new(Some(poller)));
        let inner = Inner { client, roster: Arc::clone(&roster), links, is_stopped, poller, poller_id };

        let mut upkeep = Upkeep::default();
        await_hosts(&roster, &rpc, &mut upkeep, deadline)?;
        thread::Builder::new().name("lb-upkeep".to_owned()).spawn(move || {
            while !roster.is_closing() {
                roster.maintain(&rpc, &mut upkeep);
                thread::park_timeout(UPKEEP_INTERVAL);
            }
        })?;
        Ok(Self(Arc::new(inner)))
    }

    /// Returns a client for all groups whose state machine is `S`, which their hosts
    /// [serve](crate::NodeHost::serve_clients) under `name`.
    ///
    /// # Errors
    /// Fails if `name` is empty or longer than 64 bytes. Also fails if this connection already uses `name` for another
    /// type, or `S` under another name.
    pub fn client<S: RemoteMachine>(&self, name: &str) -> Result<Client<S>, ConfigError> {
        let invalid = |limit| ConfigError { field: "state machine type name", value: format!("{name:?}"), limit };
        self.0.client.clients().client::<S, S>(name).map_err(invalid)
    }

    /// Like [`NodeHost::cursor`](crate::NodeHost::cursor), for a group whose hosts have called `serve_clients` for its
    /// state machine type.
    ///
    /// # Errors
    /// [`StreamError::InvalidName`] unless the name has 1 to 64 ASCII letters, digits, dots, hyphens and underscores.
    pub fn cursor(&self, group: GroupId, name: &str) -> Result<Cursor, StreamError> {
        Cursor::at(self.0.client.rpc(), group, name)
    }

    /// Like [`NodeHost::cursors`](crate::NodeHost::cursors).
    pub fn cursors(&self, group: GroupId, timeout: Duration) -> CursorCall<Vec<CursorInfo>> {
        longboat_cluster::stream::cursors(self.0.client.rpc(), group, timeout)
    }

    /// Returns the cluster's hosts, ordered by ID. The list may be some seconds old. Does not block.
    pub fn hosts(&self) -> Vec<HostConnection> {
        self.0.roster.connections()
    }

    /// Returns whether the connection reaches enough hosts to serve requests: more than half of the hosts, or one host
    /// in a cluster of two. The call does not block, so it suits a readiness probe.
    ///
    /// A host that is paused or cut off from the client stops counting within a few seconds, even without requests.
    pub fn is_ready(&self) -> bool {
        self.0.roster.is_ready()
    }

    /// Returns the cluster's ID, or `None` if it has no catalog.
    pub fn cluster_id(&self) -> Option<ClusterId> {
        self.0.roster.cluster()
    }

    /// Waits until no request is in flight, then closes the sessions and refuses further requests. Stop sending
    /// requests before you call this. The call does not wait for the next change of a stream or a watch.
    ///
    /// The call blocks for at most `timeout`, and then fails the remaining requests. A second call waits for the first
    /// call, up to its own `timeout`.
    pub fn close(&self, timeout: Duration) {
        self.0.close(timeout);
    }

    /// Returns the underlying client, for use by extensions.
    #[doc(hidden)]
    pub fn external_client(&self) -> &Arc<ExternalClient> {
        &self.0.client
    }
}

fn poll(mut calls: ExternalCalls, links: &Links, is_stopped: &AtomicBool) {
    let mut checked_at = Instant::now();
    while !is_stopped.load(Ordering::SeqCst) {
        calls.run(CHECK_INTERVAL);
        if checked_at.elapsed() >= CHECK_INTERVAL {
            checked_at = Instant::now();
            links.check_connections();
        }
    }
}

/// Waits for the first list of hosts, and then waits briefly for connections to those hosts.
fn await_hosts(
    roster: &Arc<Roster>,
    rpc: &Requester,
    upkeep: &mut Upkeep,
    deadline: Instant,
) -> Result<(), ConnectError> {
    let mut others_until = None;
    loop {
        roster.maintain(rpc, upkeep);
        if roster.has_listing() {
            let until = *others_until.get_or_insert_with(|| after(OTHERS_WAIT));
            if !roster.has_first_dials() || Instant::now() >= until {
                return Ok(());
            }
        } else if roster.is_refused() {
            return Err(ConnectError::Refused(roster.problems()));
        } else if Instant::now() >= deadline {
            return Err(ConnectError::Timeout(roster.problems()));
        }
        thread::park_timeout(UPKEEP_INTERVAL / 4);
    }
}

impl Inner {
    fn close(&self, timeout: Duration) {
        // A closure of the application may drop the last handle on the poller thread, which must not wait for itself.
        let (may_wait, deadline) = (self.poller_id != thread::current().id(), after(timeout));
        let Some(poller) = self.poller.lock().take() else {
            wait_until(deadline, || !may_wait || self.is_stopped.load(Ordering::SeqCst));
            return;
        };
        wait_until(deadline, || !may_wait || self.client.rpc().calls().have_tasks_finished());
        self.roster.begin_closing();
        if may_wait {
            let left = deadline.saturating_duration_since(Instant::now());
            // Ignore failures: the group eventually evicts a session that was not closed.
            self.client.clients().close_sessions(left).into_iter().for_each(|call| drop(call.wait()));
        }
        self.is_stopped.store(true, Ordering::SeqCst);
        self.links.close();
        if may_wait && poller.join().is_err() {
            tracing::error!("the thread of a connection panicked");
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.close(DROP_TIMEOUT);
    }
}

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").field("cluster", &self.cluster_id()).finish_non_exhaustive()
    }
}
