//! Lets a replica that has lost its state machine's state lead temporarily, in order to replicate its log to the other
//! members.
//!
//! The acknowledgements of a replica without state count towards a commit quorum, so it may be the only live replica
//! with a committed entry. It then refuses its vote to every other replica, and no leader could be elected to send the
//! replica a snapshot. So the replica *helps out*, as a removed replica does. It campaigns after it has refused a vote
//! for an older log, accepts no proposals, and steps down once the other replicas have its log.
//!
//! The only replica with the state may be a non-voting member, or a removed replica whose removal is not confirmed.
//! That replica gets the log in the same way, and then helps out itself until a voter has recovered from its snapshot.
//!
//! Invariant: a replica without state hands out no entry. Before it campaigns, it scans the committed entries for
//! membership changes.

use super::progress::Progress;
use super::{Core, Guard};
use crate::ids::{Index, LogPos};
use crate::log::run::EntryKind;
use crate::membership::changer::ConfigChange;

impl Core {
    /// Whether this replica lacks only its state, and can bring a candidate whose log ends at `last` up to date.
    pub(super) fn can_supply(&self, last: LogPos) -> bool {
        let Guard::NeedsSnapshot { through } = self.guard else { return false };
        !self.is_witness && last >= self.log.start() && last.index >= through
    }

    /// Whether this replica leads without state, and no member's log has advanced for an election timeout. The lagging
    /// members then need a snapshot, which this replica cannot send.
    pub(super) fn has_supplied_all_it_can(&self) -> bool {
        let timeout = self.config.election_timeout_nanos;
        self.guard != Guard::None && self.peers.iter().all(|peer| self.now.nanos_since(peer.acked_at) >= timeout)
    }

    /// Whether a temporary leader (`helps_out`) must keep leading. A leader with state leads until a responsive voter
    /// has the state too. A leader without state leads until the other members have its log, because any of them may
    /// have the state.
    pub(super) fn has_more_to_supply(&self) -> bool {
        let awaits_snapshot = |peer: &Progress| peer.lacks_state() || peer.snapshot_wanted || peer.is_sent_snapshot;
        let mut others = self.peers.iter().filter(|peer| !peer.witness && peer.id != self.id);
        match self.guard {
            Guard::None => others.all(|peer| !peer.incoming || !peer.active || awaits_snapshot(peer)),
            _ => others.any(|peer| peer.matched < self.log.last().index && !self.is_suspected(peer.id)),
        }
    }

    /// Makes a new leader without state also send its log to the removed replica that has asked for a vote.
    pub(super) fn admit_removed_candidate(&mut self) {
        let Some(id) = self.removal.get_mut().and_then(|removal| removal.candidate.take()) else { return };
        if self.guard != Guard::None && self.membership.removed.contains(&id) {
            self.peers.push(Progress::new(id, self.log.last().index.next(), false, self.config.paced));
        }
    }

    /// Handles a snapshot request that a replica without state has sent in response to this replica's pre-vote.
    pub(super) fn on_asked_for_state(&mut self) {
        if self.membership.contains(self.id) && !self.is_voter && !self.cannot_lead() {
            self.agree_to_help();
        } else {
            self.dropped += 1;
        }
    }

    /// The log index through which all membership changes are in effect.
    pub(super) fn configured(&self) -> Index {
        self.apply.handed.max(self.apply.scanned)
    }

    /// Whether committed entries wait to be scanned for membership changes. A corrupt entry ends the scan.
    pub(super) fn must_scan(&self) -> bool {
        self.asked_to_help
            && self.guard == (Guard::NeedsSnapshot { through: Index::ZERO })
            && self.apply.cold.ticket.is_none()
            && self.log.may_have_config(self.configured().next(), self.commit.min(self.durability.durable()))
    }

    /// Puts the committed membership changes into effect, as far as their entries are in memory.
    pub(super) fn scan(&mut self) {
        while self.must_scan() {
            let (lo, hi) = (self.configured().next(), self.commit.min(self.durability.durable()));
            for run in self.next_committed(lo, hi, usize::MAX).into_iter().flatten() {
                for entry in run.entries().filter(|entry| entry.kind == EntryKind::Config) {
                    let change = ConfigChange::decode(entry.payload).expect("it was decoded when it came into the log");
                    self.put_into_effect(&change, entry.index);
                }
                self.apply.scanned = run.last();
            }
        }
    }
}
