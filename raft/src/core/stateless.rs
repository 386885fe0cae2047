//! Lets a replica that has lost its state supply its log.
//!
//! Its acknowledgements count, so it may be the only live replica with a committed entry. It then refuses its vote to
//! every other, and no leader could be elected to send it a snapshot. So it *helps out*, as a removed replica does: it
//! campaigns after it has refused a vote for an older log, takes no proposals, and steps down once the others have its log.
//!
//! Invariant: it hands out no entry. Before it campaigns, it scans the committed ones for membership changes.

use super::progress::Progress;
use super::{Core, Guard, Role};
use crate::ids::{Index, LogPos, ReplicaId};
use crate::log::run::EntryKind;
use crate::membership::changer::{self, ChangeError, ConfigChange};

impl Core {
    /// Whether this replica lacks only its state, and can bring a candidate whose log ends at `last` up to date.
    pub(super) fn can_supply(&self, candidate: ReplicaId, last: LogPos) -> bool {
        let Guard::NeedsSnapshot { through } = self.guard else { return false };
        // The candidate may have been added by an entry that is not scanned yet.
        let is_member = !self.membership.removed.contains(&candidate);
        is_member && !self.is_witness && last >= self.log.start() && last.index >= through
    }

    /// Whether it leads without state, and no member's log has advanced for an election timeout. Those that lag then
    /// need a snapshot, which it cannot send.
    pub(super) fn has_supplied_all_it_can(&self) -> bool {
        let timeout = self.config.election_timeout_nanos;
        self.guard != Guard::None && self.peers.iter().all(|peer| self.now.nanos_since(peer.acked_at) >= timeout)
    }

    /// Whether this leader has the state, and every voter that responds is a witness or waits for its snapshot.
    pub(super) fn has_only_state(&self) -> bool {
        let can_lead = |peer: &Progress| peer.incoming && peer.active && !peer.witness && !peer.lacks_state();
        self.guard == Guard::None && !self.peers.iter().any(can_lead)
    }

    /// Refuses a change after which every voter that could lead would be waiting for this leader's snapshot.
    pub(super) fn check_state_remains(&self, change: &ConfigChange) -> Result<(), ChangeError> {
        let lacks_state = |id| self.progress(id).is_some_and(|peer| peer.lacks_state());
        if self.role != Role::Leader || !self.membership.replicas().any(lacks_state) {
            return Ok(());
        }
        let after = changer::apply(&self.membership, change)?;
        let can_lead = after.voters.iter().any(|id| !after.is_witness(*id) && !lacks_state(*id));
        if can_lead { Ok(()) } else { Err(ChangeError::NoVoters) }
    }

    /// The last index whose membership changes are in effect.
    pub(super) fn configured(&self) -> Index {
        self.apply.handed.max(self.apply.scanned)
    }

    /// Whether committed entries wait to be scanned. A corrupt one ends the scan.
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
