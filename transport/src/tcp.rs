//! The TCP transport.
//!
//! Frames flow in one direction: a host dials each peer once per lane, and uses that connection only to send frames.
//! This doubles the sockets, but simultaneous connects need no tie-break, each side of a lane has one owner, and a
//! restart or address change invalidates exactly one side's connections. A host that accepts a connection dials back at
//! once, so that its first reply is not dropped.
//!
//! A connection, which may be wrapped in [`tls`], starts with a handshake ([`hello`]), followed by frames ([`frame`]),
//! whose contents are opaque here. Invalid input closes the connection and is counted; it has no other effect.
//!
//! Sending threads write directly to sockets. One polling thread connects, accepts, reads and flushes queued writes.
//! Only [`crate::Transport::wait`] blocks. All I/O goes through [`sockets::Sockets`].
//!
//! Invariants: a lane's frames arrive in order or the connection breaks; only hosts in the registry are accepted; a
//! process is neither reported nor read until it has answered at its host's registered address; every queue, buffer
//! and connection count has a named bound.

mod faults;
mod frame;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzzing;
pub mod gossip;
mod hello;
mod inbound;
pub mod links;
mod outbound;
mod peer_stats;
mod poller;
mod readiness;
mod receive;
pub mod sockets;
mod stall;
#[allow(unsafe_code)]
mod system;
pub mod tls;
mod token;
pub(crate) mod upgrade;
mod wake;
mod warnings;

pub use faults::LinkFault;
pub use peer_stats::PeerStats;
pub use upgrade::{Finalizer, UpgradeError};

use crate::affiliation::{Admission, Screen};
use crate::counters::{Counters, bump};
use crate::registry::Registry;
use crate::wire::FRAME_BYTES_LIMIT;
use crate::{FrameSink, Lane, Sent, Transport, TransportStats};
use ahash::AHashMap;
use bytes::Bytes;
use longboat_raft::{HostId, StoreId};
use outbound::Peer;
use parking_lot::{Mutex, RwLock};
use poller::Poller;
use rustix::io::Errno;
use sockets::{EventFlags, Listener, Sockets};
use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use system::System;

/// The send queue limit of a control connection. An acknowledgement that is queued behind more bytes than this would
/// arrive too late to be useful.
pub const CONTROL_QUEUE_BYTES_MAX: usize = 4 << 20;
/// The send queue limit of a bulk connection: enough for a few rounds of appends to a peer that is briefly slow. An
/// empty queue accepts any frame.
pub const BULK_QUEUE_BYTES_MAX: usize = 32 << 20;
/// The send queue limit of a snapshot connection. It is small, so that backpressure reaches the job that reads the
/// snapshot.
pub const SNAPSHOT_QUEUE_BYTES_MAX: usize = 4 << 20;
/// The first delay after a failed attempt to connect, in milliseconds; it doubles from attempt to attempt.
pub const RECONNECT_MS_MIN: u64 = 100;
/// The longest delay between attempts to connect, in milliseconds.
const RECONNECT_MS_MAX: u64 = 3_000;
/// The timeout for connecting and completing the handshake, in milliseconds.
pub const HANDSHAKE_MS_MAX: u64 = 5_000;
/// How long `close` waits for a poll in progress. After this time, the poll closes the transport itself when it ends.
const CLOSE_WAIT: Duration = Duration::from_millis(200);

/// The configuration of a [`TcpTransport`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TcpConfig {
    /// Where to listen. Port 0 takes a free port, see [`TcpTransport::local_address`].
    pub listen_address: SocketAddr,
    /// Hosts of another deployment are refused.
    pub deployment_id: u64,
    /// This host.
    pub host_id: HostId,
    /// The ID of this host's store.
    pub store_id: StoreId,
    /// Increases with every start of this host. Peers close the connections of older incarnations.
    pub incarnation: u64,
    /// Bytes that may wait for a host on its control connection.
    pub control_queue_bytes_max: usize,
    /// Bytes that may wait for a host on its bulk connection.
    pub bulk_queue_bytes_max: usize,
    /// Bytes that may wait for a host on its snapshot connection.
    pub snapshot_queue_bytes_max: usize,
    /// The first delay after a failed attempt to connect.
    pub reconnect_ms_min: u64,
    /// The longest delay between attempts to connect.
    pub reconnect_ms_max: u64,
    /// The timeout for connecting and completing the handshake, in milliseconds.
    pub handshake_ms_max: u64,
    /// The seed for backoff jitter.
    pub seed: u64,
}

impl TcpConfig {
    /// The default configuration for a host that listens on `listen_address`.
    pub fn new(host_id: HostId, listen_address: SocketAddr) -> Self {
        Self {
            listen_address,
            deployment_id: 0,
            host_id,
            store_id: StoreId::ZERO,
            incarnation: 0,
            control_queue_bytes_max: CONTROL_QUEUE_BYTES_MAX,
            bulk_queue_bytes_max: BULK_QUEUE_BYTES_MAX,
            snapshot_queue_bytes_max: SNAPSHOT_QUEUE_BYTES_MAX,
            reconnect_ms_min: RECONNECT_MS_MIN,
            reconnect_ms_max: RECONNECT_MS_MAX,
            handshake_ms_max: HANDSHAKE_MS_MAX,
            seed: 0,
        }
    }

    fn validate(&self) -> Result<(), BindError> {
        let at_least_one = [
            ("host_id", self.host_id.0),
            ("reconnect_ms_min", self.reconnect_ms_min),
            ("handshake_ms_max", self.handshake_ms_max),
        ];
        for (field, value) in at_least_one {
            if value == 0 {
                return Err(BindError::Config { field, value, limit: "at least 1" });
            }
        }
        if self.reconnect_ms_max < self.reconnect_ms_min {
            let (field, value) = ("reconnect_ms_max", self.reconnect_ms_max);
            return Err(BindError::Config { field, value, limit: "at least reconnect_ms_min" });
        }
        Ok(())
    }
}

/// The reason why a host could not start listening for peers.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BindError {
    /// A configuration value is out of range.
    #[error("invalid transport configuration: {field} is {value} but must be {limit}")]
    Config {
        /// The field.
        field: &'static str,
        /// The field's value.
        value: u64,
        /// A description of the valid range.
        limit: &'static str,
    },
    /// The listen address is in use, does not belong to this machine, or is not permitted.
    #[error("cannot listen on {address}; check listen_address")]
    Address {
        /// The address.
        address: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
    /// Setting up socket polling failed, usually because the process has run out of file descriptors.
    #[error("cannot set up socket polling; check the open file limit")]
    Polling(#[source] io::Error),
}

/// State shared by the sending threads and the polling thread.
struct Shared {
    config: TcpConfig,
    registry: Arc<dyn Registry>,
    sockets: Arc<dyn Sockets>,
    counters: Counters,
    upgrade: upgrade::Upgrade,
    screen: Screen,
    tls: tls::Tls,
    gossip: OnceLock<gossip::Gossip>,
    /// The name of a thread from [`TcpTransport::spawn_vital`] that has panicked.
    panicked: OnceLock<String>,
    peers: RwLock<Peers>,
    /// Hosts whose address has changed, for the polling thread.
    moved: Mutex<Vec<HostId>>,
    /// The attempts to connect that failed in this poll, with the reasons.
    failed_attempts: Mutex<Vec<(HostId, String)>>,
    /// The notices that peers sent when they refused this host's handshakes, each with the refusing peer's host ID and
    /// store.
    notices: Mutex<Vec<(HostId, StoreId, hello::Notice)>>,
    /// Set when a sending thread or the registry needs the polling thread to open, close or redial connections.
    attention: AtomicBool,
    closed: AtomicBool,
    warnings: warnings::Warnings,
}

#[derive(Default)]
struct Peers {
    by_host: AHashMap<HostId, Arc<Peer>>,
    /// All peers. The list is append-only, because event tokens contain indexes into it.
    all: Vec<Arc<Peer>>,
}

impl Shared {
    fn attention(&self) -> bool {
        self.attention.load(SeqCst)
    }

    fn take_attention(&self) -> bool {
        // Load first, because the swap alone would write to a shared cache line on every poll.
        self.attention.load(SeqCst) && self.attention.swap(false, SeqCst)
    }

    fn call_poller(&self) {
        self.attention.store(true, SeqCst);
        self.sockets.wake();
    }

    /// Refuses the sender of a handshake if it is of another cluster, or is an unknown host on another timeline.
    fn check_affiliation(&self, hello: &hello::Hello) -> Result<(), hello::HelloError> {
        let host = hello.host();
        Ok(self.screen.check(self.config.host_id, host, hello.affiliation(), self.registry.knows(host))?)
    }

    fn peer(&self, host: HostId) -> Option<Arc<Peer>> {
        self.peers.read().by_host.get(&host).cloned()
    }

    fn peers(&self) -> Vec<Arc<Peer>> {
        self.peers.read().all.clone()
    }

    /// Returns the peer and the link number that belong to an event's slot.
    fn peer_of_slot(&self, slot: usize) -> Option<(Arc<Peer>, usize)> {
        let peer = self.peers.read().all.get(slot / Peer::LINKS).cloned()?;
        Some((peer, slot % Peer::LINKS))
    }

    /// Requests connections to a host on these lanes.
    fn want(&self, host: HostId, lanes: &[Lane]) {
        if let Some(peer) = self.peer(host).or_else(|| self.make_peer(host)) {
            let now = self.sockets.now();
            lanes.iter().for_each(|&lane| peer.links[lane as usize].lock().want(now));
            self.call_poller();
        }
    }

    /// Creates the peer for a host that the registry knows. The registry's size bounds the number of peers.
    fn make_peer(&self, host: HostId) -> Option<Arc<Peer>> {
        if host == self.config.host_id || !self.registry.knows(host) {
            return None;
        }
        let mut peers = self.peers.write();
        if let Some(peer) = peers.by_host.get(&host) {
            return Some(Arc::clone(peer));
        }
        let peer = Arc::new(Peer::new(self, host, peers.all.len()));
        peers.by_host.insert(host, Arc::clone(&peer));
        peers.all.push(Arc::clone(&peer));
        Some(peer)
    }
}

/// Moves frames between hosts over TCP.
pub struct TcpTransport {
    shared: Arc<Shared>,
    poller: Mutex<Poller>,
    local_address: SocketAddr,
}

impl TcpTransport {
    /// Listens, and is ready to send. Nothing is accepted or connected before the first poll.
    ///
    /// # Errors
    /// When the configuration is out of bounds or the address can't be listened on.
    pub fn bind(config: TcpConfig, registry: Arc<dyn Registry>) -> Result<Arc<Self>, BindError> {
        config.validate()?;
        let address = config.listen_address;
        let system = System::new().map_err(BindError::Polling)?;
        let (listener, local) = system.listen(address).map_err(|source| BindError::Address { address, source })?;
        Self::over(config, registry, Arc::new(system), listener, local)
    }

    /// Like [`TcpTransport::bind`], but over the given sockets and a listener bound to `local_address`.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or the listener cannot be registered.
    pub fn over(
        config: TcpConfig,
        registry: Arc<dyn Registry>,
        sockets: Arc<dyn Sockets>,
        listener: Box<dyn Listener>,
        local_address: SocketAddr,
    ) -> Result<Arc<Self>, BindError> {
        config.validate()?;
        let polling = |errno: Errno| BindError::Polling(errno.into());
        listener.watch(token::LISTENER, EventFlags::IN).map_err(polling)?;
        let shared = Arc::new(Shared {
            config,
            registry,
            sockets,
            counters: Counters::default(),
            upgrade: upgrade::Upgrade::default(),
            screen: Screen::default(),
            tls: tls::Tls::default(),
            gossip: OnceLock::new(),
            panicked: OnceLock::new(),
            peers: RwLock::default(),
            moved: Mutex::default(),
            failed_attempts: Mutex::default(),
            notices: Mutex::default(),
            attention: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            warnings: warnings::Warnings::default(),
        });
        let watching = Arc::downgrade(&shared);
        shared.registry.watch(Box::new(move |host| {
            let Some(shared) = watching.upgrade() else { return false };
            shared.moved.lock().push(host);
            shared.call_poller();
            true
        }));
        Ok(Arc::new(Self { shared, poller: Mutex::new(Poller::new(listener)), local_address }))
    }

    /// The next timer deadline, for callers that use [`Transport::poll`] without `wait`.
    pub fn due(&self) -> Option<Instant> {
        if self.shared.attention() { Some(self.shared.sockets.now()) } else { self.poller.lock().due() }
    }

    /// Where this host listens.
    pub fn local_address(&self) -> SocketAddr {
        self.local_address
    }
}

impl TcpTransport {
    /// Starts a thread that the transport depends on. If it panics, so does every later poll, which fails the host.
    ///
    /// # Errors
    /// If the operating system cannot start a thread.
    pub fn spawn_vital(self: &Arc<Self>, name: String, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let (transport, thread) = (Arc::downgrade(self), std::thread::Builder::new().name(name.clone()));
        let run = move || {
            if std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)).is_err()
                && let Some(transport) = transport.upgrade()
            {
                transport.shared.panicked.get_or_init(|| name);
                transport.wake();
            }
        };
        thread.spawn(run).map(drop)
    }
}

impl Transport for TcpTransport {
    fn send(&self, to: HostId, lane: Lane, parts: &[Bytes]) -> Sent {
        self.send_after(to, lane, &[], parts)
    }

    fn send_after(&self, to: HostId, lane: Lane, before: &[Bytes], parts: &[Bytes]) -> Sent {
        let shared = &*self.shared;
        let len = parts.iter().map(Bytes::len).sum();
        if len == 0 {
            return Sent::Queued;
        }
        if len > FRAME_BYTES_LIMIT {
            tracing::error!(host = to.0, ?lane, len, "dropped a frame larger than {FRAME_BYTES_LIMIT} bytes");
            bump(&shared.counters.dropped_full);
            return Sent::Full;
        }
        let peers = shared.peers.read();
        if let Some(peer) = peers.by_host.get(&to) {
            let mut outbound = peer.links[lane as usize].lock();
            // Check the closed flag under the lane's lock. `close` sets the flag and then takes that lock, so nothing
            // is sent after the lane is closed.
            if !shared.closed.load(SeqCst) {
                return outbound.send_after(shared, before, parts, len);
            }
        } else {
            drop(peers);
            if let Some(peer) = shared.make_peer(to) {
                return peer.links[lane as usize].lock().send_after(shared, before, parts, len);
            }
        }
        bump(&shared.counters.dropped_unreachable);
        Sent::Unreachable
    }

    fn is_bulk_clear(&self, to: HostId) -> bool {
        self.shared.peers.read().by_host.get(&to).is_some_and(|peer| peer.is_bulk_clear())
    }

    fn knows(&self, host: HostId) -> bool {
        self.shared.registry.knows(host)
    }

    fn peer_level(&self, host: HostId) -> Option<u32> {
        self.shared.peer(host)?.level()
    }

    fn link_fault(&self, host: HostId) -> Option<LinkFault> {
        self.fault_of(host)
    }

    fn set_admission(&self, admission: Box<dyn Admission>) {
        self.shared.screen.set(admission);
    }

    fn connect(&self, host: HostId) {
        if !self.shared.closed.load(SeqCst) {
            self.shared.want(host, &[Lane::Control, Lane::Bulk]);
        }
    }

    fn poll(&self, sink: &mut dyn FrameSink) -> usize {
        if let Some(name) = self.shared.panicked.get() {
            panic!("thread {name} has panicked");
        }
        let mut poller = self.poller.lock();
        let frames = if self.shared.closed.load(SeqCst) { 0 } else { poller.poll(&self.shared, sink) };
        if self.shared.closed.load(SeqCst) {
            poller.close_all(&self.shared);
        }
        frames
    }

    fn wait(&self, timeout: Duration) {
        let mut poller = self.poller.lock();
        poller.wait(&self.shared, timeout);
        if self.shared.closed.load(SeqCst) {
            poller.close_all(&self.shared);
        }
    }

    fn check_connections(&self) {
        if let Some(mut poller) = self.poller.try_lock() {
            poller.check_connections(&self.shared);
        }
    }

    fn shrink(&self) {
        self.poller.lock().shrink();
    }

    fn wake(&self) {
        self.shared.sockets.wake();
    }

    fn finalize_level(
        &self,
        level: u32,
        by: Finalizer,
        members: &[HostId],
        lost: &BTreeSet<HostId>,
    ) -> Result<(), UpgradeError> {
        self.finalize_with(level, by, members, lost)
    }

    fn finalized_level(&self) -> u32 {
        self.shared.upgrade.level()
    }

    fn stats(&self) -> TransportStats {
        self.shared.counters.stats()
    }

    fn close(&self) {
        self.shared.closed.store(true, SeqCst);
        self.shared.sockets.wake();
        // Wait for the poller's lock only briefly, because a sink may call `close` during a poll, which holds that
        // lock. That poll then closes the transport itself.
        if let Some(mut poller) = self.poller.try_lock_for(CLOSE_WAIT) {
            poller.close_all(&self.shared);
        }
        if let Some(gossip) = self.shared.gossip.get() {
            gossip.close();
        }
    }
}

impl fmt::Debug for TcpTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TcpTransport")
            .field("host", &self.shared.config.host_id)
            .field("address", &self.local_address)
            .finish_non_exhaustive()
    }
}
