//! The state of the whole group, expressed as IDs of interned replicas and packets.

use super::hash::Hash128;
use super::node::Mark;
use longboat_raft::{Body, Message, ReplicaId, Term};
use smallvec::SmallVec;
use std::hash::{Hash, Hasher};

/// The maximum number of terms in a model.
pub(crate) const TERMS_MAX: usize = 10;
/// The maximum number of reads in a model.
pub(crate) const READS_MAX: usize = 4;

/// The kinds of actions that are limited to keep the model finite: requests, faults and timer events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Budget {
    /// Commands proposed.
    Proposals,
    /// Membership changes proposed.
    Changes,
    /// Reads requested.
    Reads,
    /// Leader transfers.
    Transfers,
    /// Snapshots taken.
    Compactions,
    /// Election timeouts fired.
    Timeouts,
    /// Heartbeat timers fired.
    Heartbeats,
    /// Long periods without messages in which no timer fired.
    Lapses,
    /// Changes of host suspicion, and wake-ups of a quiesced replica.
    Suspicions,
    /// Crashes.
    Crashes,
    /// Packets lost.
    Losses,
    /// Packets delivered twice.
    Copies,
    /// Packets overtaken by later ones.
    Delays,
    /// Disk stalls.
    Stalls,
    /// Requests to close forwarded proposals.
    Closings,
    /// Lease durations that pass.
    Elapses,
}

/// The number of budget kinds.
pub(crate) const BUDGETS: usize = 16;

/// A message in the model's network.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Packet {
    /// A Raft message.
    Raft(Message),
    /// A snapshot, with the log that it covers.
    Snapshot(Message, Vec<Mark>),
    /// A leader's host asks a member's host to confirm reads.
    ReadCheck { from: ReplicaId, to: ReplicaId, number: u64 },
    /// The reply, with the term in which the member is delegated to that leader.
    ReadReply { from: ReplicaId, to: ReplicaId, number: u64, follows: Option<Term> },
    /// The outcome of a snapshot transfer, reported to its sender.
    Report {
        /// The snapshot's sender, which gets the report.
        to: ReplicaId,
        /// The snapshot's receiver.
        of: ReplicaId,
        /// Whether the snapshot arrived.
        ok: bool,
    },
}

impl Packet {
    /// The packet's link: its sender, receiver and lane. Each link delivers in order.
    pub(crate) fn link(&self, lanes: bool) -> u32 {
        let (from, to, lane) = match self {
            Self::Raft(m) => (m.from, m.to, lanes && matches!(m.body, Body::Append { .. })),
            Self::Snapshot(m, _) => (m.from, m.to, true),
            Self::Report { to, of, .. } => (*of, *to, true),
            Self::ReadCheck { from, to, .. } | Self::ReadReply { from, to, .. } => (*from, *to, false),
        };
        (from.0 as u32) << 16 | (to.0 as u32) << 8 | u32::from(lane)
    }

    pub(crate) fn to(&self) -> ReplicaId {
        match self {
            Self::Raft(m) | Self::Snapshot(m, _) => m.to,
            Self::Report { to, .. } | Self::ReadCheck { to, .. } | Self::ReadReply { to, .. } => *to,
        }
    }
}

/// A packet with its link and destination.
#[derive(Debug)]
pub(crate) struct Sent {
    pub(crate) packet: Packet,
    pub(crate) link: u32,
    /// The receiver's position, or `None` if the model has no such replica.
    pub(crate) to: Option<u8>,
}

/// A requested read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Read {
    /// The commit index at the time of the request.
    pub(crate) floor: u8,
    pub(crate) open: bool,
}

/// One state of the model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct State {
    /// The interned state of each replica.
    pub(crate) nodes: SmallVec<u32, 5>,
    /// The packets in flight, sorted by link and in send order within each link.
    pub(crate) net: SmallVec<u32, 12>,
    /// The packets that may arrive at any time, sorted by ID.
    pub(crate) late: SmallVec<u32, 4>,
    /// The amount spent of each budget.
    pub(crate) spent: [u8; BUDGETS],
    /// The interned committed log.
    pub(crate) committed: u32,
    /// The ID of each term's leader, from term 1 on. Zero if the term had none.
    pub(crate) leaders: [u8; TERMS_MAX],
    pub(crate) reads: [Read; READS_MAX],
}

impl State {
    pub(crate) fn hash(&self) -> [u64; 2] {
        let Self { nodes, net, late, spent, committed, leaders, reads } = self;
        let mut hash = Hash128::new();
        let word = |a: u32, b: u32| u64::from(a) << 32 | u64::from(b);
        hash.write_u64(word(nodes.len() as u32, *committed));
        hash.write_u64(word(net.len() as u32, late.len() as u32));
        for pair in nodes.chunks(2).chain(net.chunks(2)).chain(late.chunks(2)) {
            hash.write_u64(word(pair[0], pair.get(1).copied().unwrap_or(u32::MAX)));
        }
        hash.write(spent);
        hash.write(leaders);
        for read in reads {
            hash.write_u64(u64::from(read.floor) << 1 | u64::from(read.open));
        }
        hash.value()
    }

    pub(crate) fn spent(&self, budget: Budget) -> u8 {
        self.spent[budget as usize]
    }

    pub(crate) fn spend(&mut self, budget: Budget) {
        self.spent[budget as usize] += 1;
    }

    /// Queues a packet at the end of its link. `link_of` maps a packet to its link.
    pub(crate) fn send(&mut self, packet: u32, link_of: impl Fn(u32) -> u32) {
        let link = link_of(packet);
        let at = self.net.iter().position(|p| link_of(*p) > link).unwrap_or(self.net.len());
        self.net.insert(at, packet);
    }

    /// Adds a packet that may arrive at any time.
    pub(crate) fn set_late(&mut self, packet: u32) {
        let at = self.late.partition_point(|p| *p < packet);
        self.late.insert(at, packet);
    }

    /// Removes a packet from the network. Returns false if it cannot arrive next.
    pub(crate) fn take(&mut self, packet: u32, link_of: impl Fn(u32) -> u32) -> bool {
        if let Some(at) = self.late.iter().position(|p| *p == packet) {
            self.late.remove(at);
            return true;
        }
        let head = self.heads(&link_of).find(|at| self.net[*at] == packet);
        match head {
            Some(at) => {
                self.net.remove(at);
                true
            }
            None => false,
        }
    }

    /// The position in `net` of each link's first packet.
    pub(crate) fn heads<'a>(&'a self, link_of: impl Fn(u32) -> u32 + 'a) -> impl Iterator<Item = usize> + 'a {
        (0..self.net.len()).filter(move |&at| at == 0 || link_of(self.net[at - 1]) != link_of(self.net[at]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state() -> State {
        State {
            nodes: SmallVec::new(),
            net: SmallVec::new(),
            late: SmallVec::new(),
            spent: [0; BUDGETS],
            committed: 0,
            leaders: [0; TERMS_MAX],
            reads: [Read::default(); READS_MAX],
        }
    }

    #[test]
    fn packets_of_a_link_arrive_in_order_and_late_ones_at_any_time() {
        let link_of = |packet: u32| packet / 10;
        let mut s = state();
        [25, 11, 21, 13].iter().for_each(|p| s.send(*p, link_of));
        assert_eq!(s.net[..], [11, 13, 25, 21]);
        let heads: Vec<u32> = s.heads(link_of).map(|at| s.net[at]).collect();
        assert_eq!(heads, [11, 25]);
        assert!(!s.take(13, link_of) && s.take(11, link_of) && s.take(13, link_of));
        s.set_late(21);
        assert!(s.take(21, link_of) && !s.take(21, link_of));
        assert_eq!((&s.net[..], s.late.len()), (&[25, 21][..], 0));
    }

    #[test]
    fn every_field_affects_the_state_hash() {
        let mut variants = vec![state(); 8];
        variants[1].net.push(1);
        variants[2].late.push(1);
        variants[3].spend(Budget::Stalls);
        variants[4].committed = 1;
        variants[5].leaders[9] = 1;
        variants[6].reads[3].open = true;
        variants[7].nodes.push(1);
        let mut hashes: Vec<[u64; 2]> = variants.iter().map(State::hash).collect();
        hashes.sort_unstable();
        hashes.dedup();
        assert_eq!(hashes.len(), 8);
    }
}
