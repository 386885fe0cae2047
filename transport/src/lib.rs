//! Host-to-host transport of frames, over TCP or within one process. See `docs/internals/wire-format.md`.
//!
//! A frame holds Raft messages for many groups, a host message or a snapshot chunk. This crate encodes ([`wire`]) and
//! delivers frames without interpreting them. Frames may be lost and are never retried. Within a lane and connection
//! they arrive in order.
//!
//! This crate knows nothing of disks, workers or replicas.

#![deny(unsafe_code)]

use bytes::Bytes;
use longboat_raft::{HostId, StoreId};
use std::time::Duration;

mod affiliation;
mod counters;
pub mod custom;
pub mod discovery;
pub mod in_process;
mod plants;
pub mod registry;
mod sync;
pub mod tcp;
pub mod wire;

pub use affiliation::{Admission, Affiliation};
pub use in_process::{InProcessHub, InProcessTransport};
pub use plants::PLANTS;
pub use registry::{Registry, StaticRegistry};
pub use tcp::{BindError, Finalizer, LinkFault, TcpConfig, TcpTransport, UpgradeError};
pub use wire::{FEATURE_LEVEL, FEATURE_LEVEL_MIN};

/// The size limit of a [notice](FrameSink::notice_for) in a handshake.
pub const NOTICE_BYTES_MAX: usize = 448;

/// A traffic class. Each has its own connection, so bulk data never delays control messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Lane {
    /// Acknowledgements, votes, heartbeats.
    Control,
    /// Appends, forwarded proposals and calls.
    Bulk,
    /// Snapshot chunks.
    Snapshot,
}

impl Lane {
    /// All lanes, highest priority first.
    pub const ALL: [Self; 3] = [Self::Control, Self::Bulk, Self::Snapshot];
}

/// The outcome of [`Transport::send`]. No part of a dropped frame reaches the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sent {
    /// Written to the socket or queued for it.
    Queued,
    /// Dropped and counted: the lane's queue is full.
    Full,
    /// Dropped and counted: there is no connection. A connection is being made, with backoff.
    Unreachable,
}

/// Moves frames between hosts.
///
/// `send` may be called by any thread and never blocks. It writes to the socket itself, and leaves only the unwritten
/// bytes to the polling thread. `poll` and `wait` are for one polling thread.
pub trait Transport: Send + Sync + 'static {
    /// Sends one frame: the concatenation of `parts`. The frame's checksum covers the first part; the other parts must
    /// carry checksums of their own, as runs and chunk data do, so that no payload byte is checksummed twice.
    fn send(&self, to: HostId, lane: Lane, parts: &[Bytes]) -> Sent;

    /// Sends the small frames `before` and then `parts`, with one system call if it can. Returns the outcome for
    /// `parts`.
    fn send_after(&self, to: HostId, lane: Lane, before: &[Bytes], parts: &[Bytes]) -> Sent {
        for frame in before {
            self.send(to, lane, std::slice::from_ref(frame));
        }
        self.send(to, lane, parts)
    }

    /// Whether a small frame would arrive as quickly on the bulk lane as on the control lane, if the transport can
    /// tell.
    fn is_bulk_clear(&self, _to: HostId) -> bool {
        false
    }

    /// Whether the host has an address, reachable or not. A transport without addresses knows every host.
    fn knows(&self, _host: HostId) -> bool {
        true
    }

    /// The feature level of the host's build, or `None` if it is not connected. The default is for a transport that
    /// cannot reach another build.
    fn peer_level(&self, _host: HostId) -> Option<u32> {
        Some(FEATURE_LEVEL)
    }

    /// Why there is no working connection to a host that responds, if the transport can tell.
    fn link_fault(&self, _host: HostId) -> Option<LinkFault> {
        None
    }

    /// Makes the transport refuse the hosts of other clusters. Call this once, before the first poll. The default is
    /// for a transport that cannot reach another cluster.
    fn set_admission(&self, _admission: Box<dyn Admission>) {}

    /// Connects to a host in advance, so that the first frame is not dropped. Optional.
    fn connect(&self, host: HostId) {
        let _ = host;
    }

    /// Delivers received frames to `sink` and flushes queued writes, without blocking. Returns the frame count.
    fn poll(&self, sink: &mut dyn FrameSink) -> usize;

    /// Blocks until [`Transport::poll`] has something to do, [`Transport::wake`] was called, or `timeout` has passed.
    fn wait(&self, timeout: Duration);

    /// Ends a `wait` that is under way, or the next one.
    fn wake(&self);

    /// Replaces connections that have hung. The polling thread calls this four times per election timeout. Optional.
    fn check_connections(&self) {}

    /// The total bytes buffered by all connections, for a transport whose buffers count against the same memory limit
    /// as the replies to calls. Otherwise zero.
    fn buffered_bytes_in_all(&self) -> usize {
        0
    }

    /// Frees empty buffers. The polling thread calls this after a long idle period. Optional.
    fn shrink(&self) {}

    /// Finalizes `level` if `members` and all hosts in the registry are connected at that level or above. The hosts in
    /// `lost` are exempt from this check. Blocks until the level is durable. A transport that cannot reach another
    /// build has nothing to do.
    ///
    /// # Errors
    /// Names the first host that prevents finalization, or the failed write.
    fn finalize_level(
        &self,
        _level: u32,
        _by: Finalizer,
        _members: &[HostId],
        _lost: &std::collections::BTreeSet<HostId>,
    ) -> Result<(), UpgradeError> {
        Ok(())
    }

    /// The finalized feature level, whose formats may be stored and sent. The default is for a transport that cannot
    /// reach another build and has no store version to raise.
    fn finalized_level(&self) -> u32 {
        FEATURE_LEVEL
    }

    /// The current counters.
    fn stats(&self) -> TransportStats;

    /// Closes every connection and listener. Later sends are `Unreachable`.
    fn close(&self);
}

/// Receives frames, on the polling thread.
pub trait FrameSink {
    /// A frame arrived from the host named in the handshake. The checksum of its first part has been verified.
    fn frame(&mut self, from: HostId, lane: Lane, frame: Bytes);

    /// A connection to this host broke, or the host restarted. Recent frames may be lost. May be called repeatedly.
    fn disconnected(&mut self, host: HostId);

    /// A connection to or from this host was established. Called once per connection, and only for a process that
    /// has answered at the host's registered address.
    fn connected(&mut self, host: HostId, store: StoreId, incarnation: u64) {
        let _ = (host, store, incarnation);
    }

    /// Whether the peer is known to be on the same timeline of the same cluster as the local host. If not, a serving
    /// host ignores the peer's gossip.
    fn shares_history(&self, _host: HostId) -> bool {
        true
    }

    /// Returns a *notice*: bytes to include in the refusal of a handshake, when the peer is refused because of its host
    /// ID or store. Such a host gets no frames. The notice has at most [`NOTICE_BYTES_MAX`] bytes, and may be empty.
    fn notice_for(&mut self, _host: HostId, _store: StoreId) -> Vec<u8> {
        Vec::new()
    }

    /// The process at this host's address has refused a handshake with a [notice](Self::notice_for).
    fn refused(&mut self, _host: HostId, _store: StoreId, _notice: &[u8]) {}

    /// An attempt to connect to this host failed. Called for each attempt.
    fn connect_failed(&mut self, host: HostId, reason: &str) {
        let _ = (host, reason);
    }
}

/// Cumulative network counters of a host, summed over all peers. One frame can carry messages of many groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct TransportStats {
    /// Frames written to a socket or queued for one.
    pub frames_sent: u64,
    /// Bytes sent, excluding frame headers.
    pub bytes_sent: u64,
    /// Frames received.
    pub frames_received: u64,
    /// Bytes received, excluding frame headers.
    pub bytes_received: u64,
    /// Frames dropped because the peer's send queue was full or the frame exceeded the size limit.
    pub dropped_full: u64,
    /// Frames dropped because the peer was not connected.
    pub dropped_unreachable: u64,
    /// Connections closed after a failed handshake or a corrupt, oversized, truncated or wrong-version frame.
    pub closed_bad: u64,
    /// Connections established, inbound and outbound, including those since closed.
    pub connected: u64,
}
