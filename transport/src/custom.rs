//! Runs a host over a transport of the application's own. See `NodeHostBuilder::transport`.
//!
//! The application moves opaque frames. Everything that safety depends on is in each frame's [`envelope`], and this
//! module checks it.
//!
//! Invariants: a process is reported to the sink before its first frame; frames from a host's earlier process are
//! dropped, because reporting its store ID would get the current process's replicas fenced; the application is never
//! called with the inbox locked.

mod envelope;
mod inbox;
#[cfg(test)]
mod tests;

#[cfg(any(test, feature = "fuzz"))]
pub use envelope::fuzz;
pub use inbox::{DeliverError, TransportInbox};

use crate::affiliation::{Admission, Foreign, Screen};
use crate::counters::bump;
use crate::tcp::upgrade::{Finalizer, Upgrade};
use crate::wire::FRAME_BYTES_LIMIT;
use crate::{FEATURE_LEVEL, FrameSink, Lane, LinkFault, Registry, Sent, Transport, TransportStats, UpgradeError};
use bytes::Bytes;
use envelope::Envelope;
use longboat_raft::{HostId, StoreId};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

/// How many of a host's former store IDs are remembered. The assumption is that a host does not lose its data directory
/// more often than this while one of its frames is still in flight.
const FORMER_STORES_MAX: usize = 8;
/// An envelope without a body on this lane asks the receiver to reply with an envelope that states its own identity.
const PROBE_LANE: Lane = Lane::Bulk;
/// How long the refusal of a frame is reported as the reason why its sender is unreachable. A running host sends a
/// frame about every second.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(5);

/// Carries frames between hosts, in place of the built-in TCP transport.
///
/// An implementation may lose frames. It must deliver the frames of one sender and [`TrafficClass`] in order and at
/// most once. It is responsible for addresses, authentication and encryption.
pub trait CustomTransport: Send + Sync + 'static {
    /// Starts passing received frames to `inbox`. Called once, while the host opens.
    ///
    /// # Errors
    /// An error fails the opening of the host.
    fn start(&self, inbox: TransportInbox) -> io::Result<()>;

    /// Queues a frame of at most [`TransportInbox::FRAME_BYTES_MAX`] bytes. Called by many threads; must not block.
    ///
    /// # Errors
    /// Returns why the frame was dropped. Raft then sends its contents again.
    fn send(&self, to: HostId, class: TrafficClass, frame: Bytes) -> Result<(), SendError>;

    /// Whether `host` is a peer, reachable or not. Other hosts cannot be added to groups, and their frames are dropped.
    /// Must not block.
    fn knows(&self, host: HostId) -> bool;

    /// Stops receiving and releases all resources. Called once if `start` succeeded. Later sends must fail.
    fn close(&self);
}

/// The kind of traffic in a frame. Give each class its own queue, so that large frames do not delay elections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum TrafficClass {
    /// Votes, acknowledgements and heartbeats.
    Control,
    /// Log entries and forwarded proposals.
    Bulk,
    /// Snapshot chunks.
    Snapshot,
}

/// The reason why a [`CustomTransport`] dropped a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// The queue for that peer and class is full.
    #[error("the send queue is full")]
    Full,
    /// There is no connection to the peer.
    #[error("the peer is unreachable")]
    Unreachable,
}

/// Identifies one run of a host's process, from its start to its exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Hosts of other deployments are refused.
    pub deployment_id: u64,
    /// The host.
    pub host: HostId,
    /// The host's store.
    pub store: StoreId,
    /// Increases with every start from that store.
    pub incarnation: u64,
}

/// Adapts a [`CustomTransport`] to the [`Transport`] trait.
pub struct Adapter {
    custom: Arc<dyn CustomTransport>,
    local: Identity,
    /// The configured peers. Their addresses are not used.
    registry: Arc<dyn Registry>,
    inbox: TransportInbox,
    upgrade: Upgrade,
    /// The known hosts that have sent a frame.
    peers: Mutex<BTreeMap<HostId, Peer>>,
    screen: Screen,
    /// The known hosts whose last frame came from another cluster.
    foreign: Mutex<BTreeMap<HostId, (Foreign, StoreId, Instant)>>,
    /// The known hosts whose last frame came from a build below the finalized level.
    outdated: Mutex<BTreeSet<HostId>>,
}

struct Peer {
    current: Identity,
    is_connected: bool,
    /// The feature level of the peer's build.
    level: u32,
    /// The last incarnation of each replaced store.
    former: Vec<Identity>,
}

/// How a frame's sender relates to the processes seen before.
enum Sender {
    Connected,
    New,
    Superseded,
}

impl Adapter {
    /// Starts `custom`. Up to `queue_bytes_max` bytes of received frames per traffic class may wait to be polled.
    ///
    /// # Errors
    /// Returns the error of [`CustomTransport::start`].
    pub fn start(
        custom: Arc<dyn CustomTransport>,
        local: Identity,
        registry: Arc<dyn Registry>,
        queue_bytes_max: usize,
    ) -> io::Result<Self> {
        let inbox = TransportInbox::new(local, queue_bytes_max);
        custom.start(inbox.clone())?;
        let (upgrade, peers, screen, foreign, outdated) = Default::default();
        Ok(Self { custom, local, registry, inbox, upgrade, peers, screen, foreign, outdated })
    }

    /// See [`crate::TcpTransport::attach_store`].
    pub fn attach_store(&self, level: u32, persist: impl Fn(u32) -> io::Result<()> + Send + 'static) {
        self.upgrade.attach(level, Box::new(persist));
    }

    /// The hosts that have sent a frame, and whether each has done so since its last disconnect.
    pub fn senders(&self) -> BTreeMap<HostId, bool> {
        self.peers.lock().iter().map(|(host, peer)| (*host, peer.is_connected)).collect()
    }

    fn classify(&self, from: Identity, level: u32) -> Sender {
        let mut peers = self.peers.lock();
        let peer =
            peers.entry(from.host).or_insert(Peer { current: from, is_connected: false, level, former: Vec::new() });
        if from == peer.current {
            return if std::mem::replace(&mut peer.is_connected, true) { Sender::Connected } else { Sender::New };
        }
        let supersedes = |seen: &Identity| seen.store == from.store && seen.incarnation >= from.incarnation;
        if peer.former.iter().chain([&peer.current]).any(supersedes) {
            return Sender::Superseded;
        }
        if from.store != peer.current.store {
            peer.former.insert(0, peer.current);
            peer.former.truncate(FORMER_STORES_MAX);
        }
        (peer.current, peer.is_connected, peer.level) = (from, true, level);
        Sender::New
    }

    /// Passes a frame to the sink. Returns whether it was accepted and had a body.
    fn receive(&self, envelope: Envelope, body: Bytes, sink: &mut dyn FrameSink) -> bool {
        let Envelope { from, lane, finalized, level, cluster, .. } = envelope;
        if !self.custom.knows(from.host) {
            bump(&self.inbox.counters().closed_bad);
            return false;
        }
        if let Err(why) = self.upgrade.check_build(from.host, level) {
            bump(&self.inbox.counters().closed_bad);
            if self.outdated.lock().insert(from.host) {
                tracing::warn!(host = from.host.0, %why, "dropping the frames of a peer");
            }
            return false;
        }
        if let Err(why) = self.screen.check_cluster(self.local.host, from.host, cluster) {
            bump(&self.inbox.counters().closed_bad);
            if self.foreign.lock().insert(from.host, (why, from.store, Instant::now())).is_none() {
                tracing::warn!(host = from.host.0, %why, "dropping the frames of a peer");
            }
            return false;
        }
        if let Err(error) = self.upgrade.finalize(finalized, Finalizer::Poller) {
            tracing::warn!(host = from.host.0, %error, "dropped a finalized peer's frame: cannot write the store version");
            return false;
        }
        match self.classify(from, level) {
            Sender::Connected if lane == PROBE_LANE && body.is_empty() => self.connect(from.host),
            Sender::Connected => {}
            Sender::Superseded => return false,
            Sender::New => {
                self.foreign.lock().remove(&from.host);
                self.outdated.lock().remove(&from.host);
                bump(&self.inbox.counters().connected);
                sink.connected(from.host, from.store, from.incarnation);
                // Send this host's identity to the peer. The peer must learn this host's store ID even if no replica
                // here replies to it.
                self.connect(from.host);
            }
        }
        let has_body = !body.is_empty();
        if has_body {
            self.inbox.counters().received(body.len());
            sink.frame(from.host, lane, body);
        }
        has_body
    }
}

impl Transport for Adapter {
    fn send(&self, to: HostId, lane: Lane, parts: &[Bytes]) -> Sent {
        let (len, counters) = (parts.iter().map(Bytes::len).sum(), self.inbox.counters());
        let class = match lane {
            Lane::Control => TrafficClass::Control,
            Lane::Bulk => TrafficClass::Bulk,
            Lane::Snapshot => TrafficClass::Snapshot,
        };
        let finalized = self.upgrade.level();
        let cluster = self.screen.own().map(|own| own.cluster);
        let envelope = Envelope { from: self.local, to, lane, finalized, level: FEATURE_LEVEL, cluster };
        let sent = match len {
            _ if to == self.local.host || self.inbox.is_closed() => Err(SendError::Unreachable),
            ..=FRAME_BYTES_LIMIT => self.custom.send(to, class, envelope.seal(parts)),
            _ => Err(SendError::Full),
        };
        match sent {
            Ok(()) => {
                counters.sent(len);
                Sent::Queued
            }
            Err(SendError::Full) => {
                bump(&counters.dropped_full);
                Sent::Full
            }
            Err(SendError::Unreachable) => {
                bump(&counters.dropped_unreachable);
                Sent::Unreachable
            }
        }
    }

    fn knows(&self, host: HostId) -> bool {
        self.custom.knows(host)
    }

    fn peer_level(&self, host: HostId) -> Option<u32> {
        self.peers.lock().get(&host).filter(|peer| peer.is_connected).map(|peer| peer.level)
    }

    fn link_fault(&self, host: HostId) -> Option<LinkFault> {
        let (why, store, at) = *self.foreign.lock().get(&host)?;
        (at.elapsed() < REFUSAL_LIFETIME).then(|| LinkFault::Refused(why.to_string(), store))
    }

    fn set_admission(&self, admission: Box<dyn Admission>) {
        self.screen.set(admission);
    }

    /// Sends an envelope without a body, which only tells the peer this host's identity.
    fn connect(&self, host: HostId) {
        self.send(host, Lane::Control, &[]);
    }

    fn poll(&self, sink: &mut dyn FrameSink) -> usize {
        let (frames, lost) = self.inbox.take();
        let delivered =
            frames.into_iter().map(|(envelope, body)| usize::from(self.receive(envelope, body, sink))).sum();
        for host in lost {
            self.peers.lock().entry(host).and_modify(|peer| peer.is_connected = false);
            sink.disconnected(host);
        }
        delivered
    }

    fn wait(&self, timeout: Duration) {
        self.inbox.wait(timeout);
    }

    fn wake(&self) {
        self.inbox.wake();
    }

    /// Sends a probe to each host that is not connected. The replies reveal those hosts' feature levels, so that a
    /// later call can succeed.
    fn finalize_level(
        &self,
        level: u32,
        by: Finalizer,
        members: &[HostId],
        lost: &BTreeSet<HostId>,
    ) -> Result<(), UpgradeError> {
        let listed = self.registry.hosts().into_iter().chain(self.senders().into_keys());
        let mut hosts: BTreeSet<_> = listed.filter(|host| self.knows(*host)).chain(members.iter().copied()).collect();
        hosts.retain(|host| *host != self.local.host && !lost.contains(host));
        for &host in hosts.iter().filter(|host| self.peer_level(**host).is_none()) {
            self.send(host, PROBE_LANE, &[]);
        }
        self.upgrade.finalize_with(level, by, &hosts, |host| self.peer_level(host))?;
        hosts.into_iter().for_each(|host| self.connect(host));
        Ok(())
    }

    fn finalized_level(&self) -> u32 {
        self.upgrade.level()
    }

    fn stats(&self) -> TransportStats {
        self.inbox.counters().stats()
    }

    fn close(&self) {
        if self.inbox.close() {
            self.custom.close();
        }
    }
}

impl Drop for Adapter {
    fn drop(&mut self) {
        self.close();
    }
}

impl fmt::Debug for Adapter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Adapter").field("local", &self.local).finish_non_exhaustive()
    }
}
