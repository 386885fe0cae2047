//! Identifies a group's history by its epoch and by a fingerprint of how that epoch began. Raft compares log positions,
//! which mean nothing between replicas that began from different members or different states.
//!
//! Invariant: fingerprints are stored and compared across builds, so their computation never changes.

use crate::{GroupEpoch, Membership, ReplicaKind, Rng};

const EPOCH_BITS: u32 = 16;

/// A 48-bit hash of a group's origin: its initial members, and the export that the group began from, if any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fingerprint(u64);

impl Fingerprint {
    /// The fingerprint of a replica that is still joining, or was created by a build without fingerprints.
    pub const UNKNOWN: Self = Self(0);

    /// The fingerprint of a group that begins with `members`, and with the export that has this digest.
    pub fn of(members: &Membership, export: Option<u64>) -> Self {
        let words = members.hosts.iter().flat_map(|(replica, member)| {
            let kind = match members.kind(*replica) {
                Some(ReplicaKind::Voter) => 1,
                Some(ReplicaKind::Witness) => 2,
                Some(ReplicaKind::NonVoting) | None => 3,
            };
            [replica.0, member.host.0, kind]
        });
        Self((stable_hash(words.chain(export)) >> EPOCH_BITS).max(1))
    }

    /// Creates a fingerprint from the low 48 bits of `bits`.
    pub fn from_bits(bits: u64) -> Self {
        Self(bits & (u64::MAX >> EPOCH_BITS))
    }

    /// The value, in the low 48 bits.
    pub fn bits(self) -> u64 {
        self.0
    }
}

/// An epoch (low 16 bits) and a fingerprint (high 48 bits). Every message carries this value for its sender's group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct History(pub u64);

impl History {
    /// Panics if the epoch exceeds 16 bits, which cannot happen, because imports enforce that limit.
    pub fn new(epoch: GroupEpoch, fingerprint: Fingerprint) -> Self {
        assert!(epoch.0 >> EPOCH_BITS == 0, "epoch {epoch} is out of range");
        Self(fingerprint.0 << EPOCH_BITS | epoch.0)
    }

    /// The epoch.
    pub fn epoch(self) -> GroupEpoch {
        GroupEpoch(self.0 & ((1 << EPOCH_BITS) - 1))
    }

    /// The fingerprint.
    pub fn fingerprint(self) -> Fingerprint {
        Fingerprint(self.0 >> EPOCH_BITS)
    }

    /// Whether the fingerprint is known.
    pub fn has_fingerprint(self) -> bool {
        self.fingerprint() != Fingerprint::UNKNOWN
    }

    /// Whether the two histories have the same epoch and are known to have different origins.
    pub fn conflicts_with(self, other: Self) -> bool {
        self != other && self.epoch() == other.epoch() && self.has_fingerprint() && other.has_fingerprint()
    }
}

impl From<GroupEpoch> for History {
    fn from(epoch: GroupEpoch) -> Self {
        Self::new(epoch, Fingerprint::UNKNOWN)
    }
}

/// A hash that is the same in every build: each word is folded in with SplitMix64.
pub fn stable_hash(words: impl IntoIterator<Item = u64>) -> u64 {
    words.into_iter().fold(0, |hash, word| Rng::new(hash ^ word).next())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{HostId, Member, ReplicaId, StoreId};

    fn voters(members: &[(u64, u64)], store: u128) -> Membership {
        let member = |&(replica, host)| (ReplicaId(replica), Member { host: HostId(host), store: StoreId(store) });
        Membership::from_voters(members.iter().map(member))
    }

    #[test]
    fn the_fingerprint_is_stable_and_covers_ids_hosts_roles_and_the_export() {
        let two = voters(&[(1, 1), (2, 2)], 0);
        let fingerprint = Fingerprint::of(&two, None);
        assert_eq!(fingerprint.bits(), 0xe2ad_3e8c_260e);
        assert_eq!(Fingerprint::of(&voters(&[(2, 2), (1, 1)], 7), None), fingerprint);
        assert_ne!(Fingerprint::of(&two, Some(0)), fingerprint);
        let witness = Membership { witnesses: [ReplicaId(2)].into(), ..two };
        for other in [voters(&[(1, 1)], 0), voters(&[(1, 2), (2, 1)], 0), voters(&[(1, 1), (3, 2)], 0), witness] {
            assert_ne!(Fingerprint::of(&other, None), fingerprint, "{other:?}");
        }
    }
}
