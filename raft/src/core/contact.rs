//! What a replica has heard from the other members, for status reports. Nothing here affects the protocol.

use super::{Core, Role};
use crate::ids::{ReplicaId, Time};
use std::hash::{Hash, Hasher};

/// The number of low bits dropped from a time in nanoseconds, which leaves units of about a millisecond.
const UNIT_BITS: u32 = 20;

/// When the leader last heard from a member, if ever. Five bytes cover 36 years, and fit in the padding of a
/// `Progress`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LastContact([u8; 5]);

impl LastContact {
    /// Marks a member that this leader added, and has never heard from. The default value means that the leader has
    /// never heard from a member that joined before the election.
    const ADDED: Self = Self([1, 0, 0, 0, 0]);

    pub(super) fn never(is_added: bool) -> Self {
        if is_added { Self::ADDED } else { Self::default() }
    }

    fn at(now: Time) -> Self {
        let [a, b, c, d, e, ..] = (now.0 >> UNIT_BITS).clamp(2, (1 << 40) - 1).to_le_bytes();
        Self([a, b, c, d, e])
    }

    fn time(self) -> Option<Time> {
        let [a, b, c, d, e] = self.0;
        Some(Time(u64::from_le_bytes([a, b, c, d, e, 0, 0, 0]) << UNIT_BITS)).filter(|time| time.0 >> UNIT_BITS >= 2)
    }
}

impl Hash for LastContact {
    /// Hashes nothing, so that the model checker ignores the contact time when it compares states.
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl Core {
    /// When this leader last received a message from the member. A delegated member sends no messages while it is up to
    /// date.
    pub fn last_contact(&self, replica: ReplicaId) -> Option<Time> {
        self.progress(replica)?.last_contact.time()
    }

    /// Whether the member was added under this leader, which has not heard from the member since.
    pub fn awaits_added(&self, replica: ReplicaId) -> bool {
        self.progress(replica).is_some_and(|peer| peer.last_contact == LastContact::ADDED)
    }

    /// Whether the member has ignored this leader for an election timeout, or has not answered the current campaign.
    pub fn awaits_answer_of(&self, replica: ReplicaId) -> bool {
        match self.role {
            Role::Leader => self.progress(replica).is_some_and(|peer| self.is_unresponsive(peer)),
            Role::PreCandidate | Role::Candidate => self.membership.is_voter(replica) && !self.votes.has(replica),
            Role::Follower => false,
        }
    }

    pub(super) fn note_contact(&mut self, from: ReplicaId) {
        if let Some(peer) = self.peers.iter_mut().find(|peer| peer.id == from) {
            peer.last_contact = LastContact::at(self.now);
        }
    }
}
