//! A replica's part in the deletion of its group. See `placement::delete` in the cluster crate.

use crate::mailbox::deletion::{LastState, StoppedForDeletion};
use crate::replica::Replica;

impl Replica {
    /// Describes the replica for a stop that follows at once. With `may_defer`, returns `None` if the replica should
    /// first finish a split or a membership change. A split's child needs the parent's replicas. Until a membership
    /// change has ended, the replica cannot report reliably who the members are.
    pub(crate) fn state_for_deletion(&self, may_defer: bool) -> Option<StoppedForDeletion> {
        let is_splitting = !self.cold.splits.is_empty() || self.core.has_unapplied_split();
        let may_change = self.core.may_have_unapplied_config();
        if may_defer && (is_splitting || (may_change && self.core.leader().is_some())) {
            return None;
        }
        let membership = self.core.membership().clone();
        let fenced = self.shared.host.stores.fenced(self.config.group, self.history.epoch(), &membership);
        let state = LastState { replica: self.config.replica, membership, fenced, may_change };
        Some(StoppedForDeletion { state, progress: (self.core.handed(), self.core.last().index), is_splitting })
    }
}
