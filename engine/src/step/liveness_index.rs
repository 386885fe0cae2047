//! Indexes a worker's delegated and quiesced replicas by peer, to wake them when that peer is suspected or disagrees.
//!
//! Invariant: after a replica's ready handling, the index and the heartbeat sums match its
//! [`LivenessEntry`]. It costs four bytes per follower, and per member of a leader.

use crate::replica::liveness::{LivenessEntry, PeerRole};
use crate::state::peers::{Peer, PeerTable, bucket_of};
use ahash::AHashMap;
use longboat_raft::{GroupId, HostId};
use longboat_transport::wire::{DIGEST_BUCKETS, Side};
use std::sync::Arc;

/// The slots of a worker's indexed replicas that involve one peer.
struct PeerSlots {
    peer: Arc<Peer>,
    led: [Vec<u32>; DIGEST_BUCKETS],
    followed: [Vec<u32>; DIGEST_BUCKETS],
    /// Leaders whose member on the peer has stopped.
    missing: [Vec<u32>; DIGEST_BUCKETS],
}

impl PeerSlots {
    fn list(&mut self, group: GroupId, role: PeerRole) -> &mut Vec<u32> {
        match role {
            PeerRole::Leads { .. } => &mut self.led[bucket_of(group)],
            PeerRole::Follows => &mut self.followed[bucket_of(group)],
            PeerRole::Misses => &mut self.missing[bucket_of(group)],
        }
    }
}

#[derive(Default)]
pub(super) struct LivenessIndex {
    by_host: AHashMap<HostId, PeerSlots>,
}

impl LivenessIndex {
    pub(super) fn insert(&mut self, table: &PeerTable, slot: u32, quiesced: &LivenessEntry) {
        for (host, role) in &quiesced.roles {
            let make = || PeerSlots {
                peer: table.peer(*host),
                led: std::array::from_fn(|_| Vec::new()),
                followed: std::array::from_fn(|_| Vec::new()),
                missing: std::array::from_fn(|_| Vec::new()),
            };
            let slots = self.by_host.entry(*host).or_insert_with(make);
            slots.list(quiesced.group, *role).push(slot);
            if let Some((side, silent)) = quiesced.told(*role) {
                slots.peer.sums(side).add(&silent);
            }
        }
    }

    pub(super) fn remove(&mut self, slot: u32, quiesced: &LivenessEntry) {
        for (host, role) in &quiesced.roles {
            let slots = self.by_host.get_mut(host).expect("the host is indexed");
            let list = slots.list(quiesced.group, *role);
            // Search from the back, where recently added slots are: a new leader is re-indexed each time that a member
            // answers.
            let at = list.iter().rposition(|s| *s == slot).expect("the slot is indexed");
            list.swap_remove(at);
            // Keeps an idle host's index proportional to its contents.
            if list.capacity() > 64 && list.len() < list.capacity() / 4 {
                list.shrink_to_fit();
            }
            if let Some((side, silent)) = quiesced.told(*role) {
                slots.peer.sums(side).remove(&silent);
            }
        }
    }

    /// The slots of one side and host, of the buckets in `mask`, in order.
    pub(super) fn slots(&self, host: HostId, side: Side, mask: u64) -> impl Iterator<Item = u32> + '_ {
        let lists = self.by_host.get(&host).map(|slots| match side {
            Side::Led => &slots.led,
            Side::Followed => &slots.followed,
        });
        let buckets = lists.into_iter().flatten().enumerate().filter(move |(at, _)| mask & (1 << at) != 0);
        buckets.flat_map(|(_, list)| list.iter().copied())
    }

    /// The slots of leaders whose member on `host` has stopped.
    pub(super) fn missing(&self, host: HostId) -> impl Iterator<Item = u32> + '_ {
        self.by_host.get(&host).into_iter().flat_map(|slots| slots.missing.iter().flatten().copied())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_raft::{GroupEpoch, ReplicaId, Term};

    fn quiesced(group: u64, roles: &[(u64, PeerRole)]) -> LivenessEntry {
        LivenessEntry {
            group: GroupId(group),
            epoch: GroupEpoch(1),
            replica: ReplicaId(1),
            term: Term(2),
            leader: ReplicaId(1),
            roles: roles.iter().map(|(h, t)| (HostId(*h), *t)).collect(),
        }
    }

    #[test]
    fn leader_and_follower_hosts_compute_equal_sums() {
        let (here, there) = (PeerTable::default(), PeerTable::default());
        let (mut led, mut followed) = (LivenessIndex::default(), LivenessIndex::default());
        for group in 1..50 {
            let role = PeerRole::Leads { member: ReplicaId(7), lagging: false };
            led.insert(&here, group as u32, &quiesced(group, &[(2, role)]));
            let follower = LivenessEntry { replica: ReplicaId(7), ..quiesced(group, &[(1, PeerRole::Follows)]) };
            followed.insert(&there, group as u32, &follower);
        }
        assert_eq!(here.peer(HostId(2)).led.total(), there.peer(HostId(1)).followed.total());
        assert_eq!(led.slots(HostId(2), Side::Led, u64::MAX).count(), 49);
        assert_eq!(led.slots(HostId(2), Side::Followed, u64::MAX).count(), 0);
        assert_eq!(
            followed.slots(HostId(1), Side::Followed, 1).count()
                + followed.slots(HostId(1), Side::Followed, !1).count(),
            49
        );
    }

    #[test]
    fn a_lagging_member_makes_a_difference_and_a_stopped_one_does_not() {
        let table = PeerTable::default();
        let mut index = LivenessIndex::default();
        let lagging =
            quiesced(1, &[(2, PeerRole::Leads { member: ReplicaId(7), lagging: true }), (3, PeerRole::Misses)]);
        index.insert(&table, 4, &lagging);
        assert_eq!(table.peer(HostId(2)).led.total().count, 1);
        assert_eq!(table.peer(HostId(3)).led.total().count, 0);
        assert_eq!(index.missing(HostId(3)).collect::<Vec<_>>(), [4]);
        index.remove(4, &lagging);
        assert_eq!((table.peer(HostId(2)).led.total().sum, index.missing(HostId(3)).count()), (0, 0));
    }
}
