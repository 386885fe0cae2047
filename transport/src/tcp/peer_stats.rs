//! Reports the outbound connections to each peer.

use super::TcpTransport;
use longboat_raft::HostId;

/// The outbound connections to one peer, summed over its lanes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerStats {
    /// The peer.
    pub host: HostId,
    /// Whether any lane is connected.
    pub connected: bool,
    /// The bytes sent so far, excluding frame headers.
    pub bytes_sent: u64,
    /// The bytes in the send queues.
    pub queued_bytes: u64,
}

impl TcpTransport {
    /// Returns the peers that were dialled and are still in the registry.
    pub fn peer_stats(&self) -> Vec<PeerStats> {
        let peers = self.shared.peers().into_iter().filter(|peer| self.shared.registry.knows(peer.host));
        let stats = peers.map(|peer| {
            let lanes = peer.lanes().iter().map(|lane| lane.lock().sent_and_queued_bytes());
            let (bytes_sent, queued_bytes) = lanes.fold((0, 0), |sum, lane| (sum.0 + lane.0, sum.1 + lane.1 as u64));
            PeerStats { host: peer.host, connected: peer.connected_to().is_some(), bytes_sent, queued_bytes }
        });
        stats.collect()
    }
}
