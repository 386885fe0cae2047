//! Refuses membership changes that would add a member that cannot run, because its host is unknown, its host has
//! another member of the group, or it is fenced.
//!
//! Invariant: only proposals are checked, and only the members that they add, move or promote. Committed changes and
//! stored groups are accepted as they are, so a misplaced member can be removed.

use crate::replica::Replica;
use longboat_raft::{
    Body, ChangeError, ConfigChange, Membership, Message, RefusedReason, ReplicaId, Run, Term, changer,
};

impl Replica {
    /// Returns `Ok` for a change that the core refuses anyway, so that the caller gets the core's reason.
    pub(super) fn check_placement(&self, change: &ConfigChange) -> Result<(), ChangeError> {
        let (local, before) = (&self.shared.host, self.core.membership());
        let Ok(after) = self.core.check_change(change).and_then(|()| changer::apply(before, change)) else {
            return Ok(());
        };
        let placed = || after.hosts.iter().filter(|(id, _)| is_placed(**id, before, &after));
        let knows = |host| host == local.config.host || local.transport.upgrade().is_some_and(|t| t.knows(host));
        // An unreachable non-voting member cannot endanger the quorum, so its host's address may be set later.
        let will_vote = |id| after.voters.contains(id) || after.promotions.contains_key(id);
        if let Some((&replica, member)) = placed().find(|(id, member)| will_vote(*id) && !knows(member.host)) {
            return Err(ChangeError::UnknownHost { replica, host: member.host });
        }
        // A replica with another origin may be unable to join, and removing its data retires its ID.
        if let Some((&replica, member)) = placed().find(|(id, member)| self.has_other_origin(**id, member.host)) {
            return Err(ChangeError::HostOccupied { replica, host: member.host });
        }
        // A follower's membership may be stale.
        if !self.leads() {
            return Ok(());
        }
        if self.is_splitting() {
            return Err(ChangeError::InFlight);
        }
        let fenced = local.stores.fenced(self.config.group, self.shared.epoch(), before);
        if let Some((&replica, _)) = placed().find(|(id, _)| will_vote(*id) && fenced.contains(id)) {
            return Err(ChangeError::Fenced(replica));
        }
        let mut remaining = before.voters.clone();
        for (new, member) in placed() {
            let host = member.host;
            for old in after.replicas().filter(|id| id != new && after.host_of(*id) == Some(host)) {
                let stays =
                    after.voters.contains(&old) || after.learners.contains(&old) || after.learners_next.contains(&old);
                // A fenced member has lost its data, so its host is free.
                let makes_way = !stays || after.promotions.get(new) == Some(&Some(old)) || fenced.contains(&old);
                // The old member must stop before the new member starts, so the remaining members must form a quorum.
                remaining.remove(&old);
                if !makes_way || remaining.len() <= before.voters.len() / 2 {
                    return Err(ChangeError::HostOccupied { replica: old, host });
                }
            }
        }
        Ok(())
    }

    /// Refuses a change that was forwarded to this leader if it misplaces a member. Also refuses a split that cannot
    /// begin now. Returns whether the entry was refused.
    pub(crate) fn refuse_misplaced(&mut self, from: ReplicaId, run: &Run) -> bool {
        let is_valid = self.leads() && run.term() == self.core.term() && run.count() == 1;
        let Some(entry) = run.entries().next().filter(|_| is_valid) else { return false };
        let misplaced = || self.check_placement(&ConfigChange::decode(entry.payload).ok()?).err();
        let refusal = if run.has_config() { misplaced() } else { self.refuses_split(run.control()) };
        let Some(why) = refusal else { return false };
        let reason = RefusedReason::ConfigChange(why);
        let body = Body::ForwardRefused { first_sequence: entry.sequence, count: 1, reason };
        self.send_admin_message(Message { from: self.config.replica, to: from, term: Term::ZERO, body });
        true
    }

    fn leads(&self) -> bool {
        self.core.leader() == Some(self.config.replica)
    }
}

/// Whether the member is added, moved, promoted or scheduled for promotion.
fn is_placed(id: ReplicaId, before: &Membership, after: &Membership) -> bool {
    before.host_of(id) != after.host_of(id)
        || (after.voters.contains(&id) && !before.voters.contains(&id))
        || after.promotions.get(&id).is_some_and(|promotion| before.promotions.get(&id) != Some(promotion))
}
