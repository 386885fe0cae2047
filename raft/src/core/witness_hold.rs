//! Keeps a leader's witnesses from getting ahead of its other voters. Used only if `CoreConfig::paced` is set.
//!
//! A witness gets no payloads, so under load it would outrun the voters and commit entries that only the leader stores.
//! If the leader then failed, no voter could be elected. So witnesses are *held*: they are sent entries only as far as
//! the most advanced other voter has stored the log. Witnesses are *released* when no such voter is present, or the
//! hold has not advanced for an election timeout. The hold resumes once a voter lags by less than half an election
//! timeout.
//!
//! Invariant: holding witnesses back only delays appends. It changes no quorum, so safety does not depend on the hold.

use super::Core;
use super::progress::Progress;
use crate::ids::{Index, ReplicaId};
use crate::lazy_box::Emptied;

/// The state with which a leader holds back its witnesses. Empty in a group without witnesses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct WitnessHold {
    /// The witnesses are not held back until another voter has this index. The index is raised every half election
    /// timeout.
    resumes_at: Index,
    /// The last index that could be sent to witnesses, as of the previous heartbeat.
    reached: Index,
    /// The number of heartbeats since `reached` last advanced while entries waited, or since `resumes_at` was set.
    heartbeats: u64,
}

impl Emptied for WitnessHold {
    const EMPTY: &'static Self = &Self { resumes_at: Index::ZERO, reached: Index::ZERO, heartbeats: 0 };

    fn is_emptied(&self) -> bool {
        self == Self::EMPTY
    }
}

/// The caller's interface.
impl Core {
    /// Reports that the member's host has acknowledged appends of any group. A voter that only waits for its turn on a
    /// busy link is not stalled, however long that takes.
    pub fn link_advanced(&mut self, to: ReplicaId) {
        if self.witness_hold.heartbeats > 0
            && self.witness_hold.resumes_at.is_zero()
            && self.replicating(to).is_some_and(|p| self.is_other_full_voter(p) && p.matched >= self.commit)
        {
            self.witness_hold.heartbeats = 0;
        }
    }

    /// If this leader has committed entries that no other full voter stores, returns the last index that another full
    /// voter does store. The index is zero if no such voter has acknowledged anything in this term.
    pub fn single_copy_after(&self) -> Option<Index> {
        let stored = self.peers.iter().filter(|p| self.is_other_full_voter(p)).map(|p| p.matched).max()?;
        (self.has_witness_peer() && stored < self.group_commit()?).then_some(stored)
    }
}

impl Core {
    pub(super) fn has_witness_peer(&self) -> bool {
        self.peers.iter().any(|p| p.witness)
    }

    fn is_other_full_voter(&self, peer: &Progress) -> bool {
        peer.id != self.id && !peer.witness && (peer.incoming || peer.outgoing)
    }

    /// The last index that another full voter stores, if such a voter is present.
    fn stored_by_present_voter(&self) -> Option<Index> {
        let holds = |p: &&Progress| self.is_other_full_voter(p) && !self.is_absent(p.id) && !self.is_unresponsive(p);
        self.peers.iter().filter(holds).map(|p| p.matched).max()
    }

    /// The last index that witnesses may be sent, unless they are released.
    pub(super) fn witnesses_held_at(&self) -> Option<Index> {
        let stored = self.stored_by_present_voter()?;
        (self.config.paced && stored >= self.witness_hold.resumes_at).then_some(stored.max(self.commit))
    }

    /// Called after a witness's acknowledgement. A voter that was absent must catch up before the leader again holds
    /// entries back from witnesses for that voter's sake, even if the leader has stopped its heartbeats meanwhile.
    pub(super) fn witness_acknowledged(&mut self) {
        if self.config.paced && self.stored_by_present_voter().is_none() {
            self.release_witnesses(self.commit);
        }
    }

    fn release_witnesses(&mut self, resumes_at: Index) {
        *self.witness_hold = WitnessHold { resumes_at, ..WitnessHold::default() };
        self.dirty = true;
    }

    /// Counts a heartbeat interval, and stops holding entries back from the witnesses if the voters that they wait for
    /// have not advanced for an election timeout.
    pub(super) fn review_witness_hold(&mut self) {
        if !self.config.paced || !self.has_witness_peer() {
            return;
        }
        let (last, timeout, held_at) = (self.log.last().index, self.heartbeats_per_timeout(), self.witnesses_held_at());
        let hold = &mut *self.witness_hold;
        hold.heartbeats += 1;
        let is_over = match held_at {
            Some(reached) => {
                if reached > hold.reached || reached == last {
                    *hold = WitnessHold { reached, ..WitnessHold::default() };
                }
                hold.heartbeats >= timeout
            }
            None => hold.resumes_at.is_zero() || hold.heartbeats >= timeout / 2,
        };
        if is_over {
            self.release_witnesses(last);
        }
    }
}
