//! Derives a group's membership history from its committed log alone, and checks replicas and clients against it.
//!
//! Every replica's membership matches the log at its change ID, a removed ID stays removed, a definitively rejected
//! change never takes effect, and an acknowledged one does.

use longboat_raft::{ConfigChange, HostId, Index, Membership, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};

/// How many memberships may have decided an entry's commit. A leader uses the membership in effect when it commits,
/// which lags the newest in its log by the changes committed together with the entry.
const IN_EFFECT_MAX: usize = 3;

/// The memberships of one group.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    /// In log order, starting with the initial members.
    all: Vec<Membership>,
    /// Memberships that a replica reported before any state machine applied their change.
    ahead: BTreeMap<Index, Membership>,
    /// The last observed change ID of each host's replica, in its current incarnation.
    seen: BTreeMap<HostId, (ReplicaId, Index)>,
    /// Replicas whose addition was definitively rejected, with the reason.
    rejected: BTreeMap<ReplicaId, String>,
}

/// Whether `holders` form a quorum, in both halves of a joint configuration.
pub(crate) fn is_quorum(membership: &Membership, holders: &BTreeSet<ReplicaId>) -> bool {
    let majority = |half: &BTreeSet<ReplicaId>| 2 * half.intersection(holders).count() > half.len();
    majority(&membership.voters) && (membership.outgoing.is_empty() || majority(&membership.outgoing))
}

impl History {
    /// Starts a history with the initial members.
    pub(crate) fn new(first: Membership) -> Self {
        Self { all: vec![first], ..Self::default() }
    }

    /// The newest membership.
    pub(crate) fn last(&self) -> &Membership {
        self.all.last().expect("a group has initial members")
    }

    /// The memberships that may have been in effect on the leader that committed the entry at `index`.
    pub(crate) fn in_effect(&self, index: Index) -> impl Iterator<Item = &Membership> {
        self.all.iter().rev().filter(move |m| m.change_id <= index).take(IN_EFFECT_MAX)
    }

    /// Records the first application of the change at `index` by any state machine.
    pub(crate) fn applied(&mut self, index: Index, payload: &[u8]) -> Result<(), String> {
        let change = ConfigChange::decode(payload).map_err(|e| format!("a committed change can't be read: {e}"))?;
        let (last, next) = (self.last(), self.last().after(&change, index));
        if !last.removed.is_subset(&next.removed) || next.removed.iter().any(|r| next.contains(*r)) {
            return Err(format!("a removed ID is a member again: {next:?} after {last:?}"));
        }
        if let Some((id, why)) = self.rejected.iter().find(|(id, _)| next.contains(**id)) {
            return Err(format!(
                "replica {id} is added at {index}, although the request was definitively rejected: {why}"
            ));
        }
        if let Some(told) = self.ahead.remove(&index)
            && told != next
        {
            return Err(format!(
                "a replica knew {told:?} before the change at {index} was applied, which gives {next:?}"
            ));
        }
        self.all.push(next);
        Ok(())
    }

    /// Checks a replica's current membership against the log.
    pub(crate) fn observe(&mut self, host: HostId, replica: ReplicaId, membership: &Membership) -> Result<(), String> {
        let change = membership.change_id;
        // A joining replica starts without a membership.
        if self.seen.get(&host) == Some(&(replica, change)) || membership.voters.is_empty() {
            return Ok(());
        }
        self.seen.insert(host, (replica, change));
        self.told(membership).map_err(|e| format!("replica {replica} on host {host} {e}"))
    }

    /// Records a restart of the host's replica, so that its membership is checked again even if unchanged.
    pub(crate) fn begins_anew(&mut self, host: HostId) {
        self.seen.remove(&host);
    }

    fn told(&mut self, membership: &Membership) -> Result<(), String> {
        let change = membership.change_id;
        let known = match self.all.binary_search_by_key(&change, |m| m.change_id) {
            Ok(at) => &self.all[at],
            Err(at) if at < self.all.len() => {
                return Err(format!("reports a membership change at {change}, where the log has none"));
            }
            Err(_) => self.ahead.entry(change).or_insert_with(|| membership.clone()),
        };
        if known == membership {
            Ok(())
        } else {
            Err(format!("has the wrong membership {membership:?}, expected {known:?}"))
        }
    }

    /// Checks the membership returned for a successful change against the replicas that it added and removed.
    pub(crate) fn done(
        &mut self,
        membership: &Membership,
        adds: &[ReplicaId],
        removes: &[ReplicaId],
    ) -> Result<(), String> {
        self.told(membership).map_err(|e| format!("a change is reported done, and its client {e}"))?;
        let was = |id: &ReplicaId| membership.contains(*id) || membership.removed.contains(id);
        // Without auto-leave, outgoing voters remain members until the joint configuration is left explicitly.
        let is_removed = |id: &ReplicaId| {
            let leaving = membership.outgoing.contains(id) && !membership.voters.contains(id);
            membership.removed.contains(id) || leaving && !membership.auto_leave
        };
        if adds.iter().all(was) && removes.iter().all(is_removed) {
            return Ok(());
        }
        Err(format!(
            "a change that adds {adds:?} and removes {removes:?} is reported done, the members are {membership:?}"
        ))
    }

    /// Records that the addition of `id` was definitively rejected.
    pub(crate) fn refused(&mut self, id: ReplicaId, why: &str) -> Result<(), String> {
        self.rejected.insert(id, why.to_owned());
        let mut known = self.all.iter().chain(self.ahead.values());
        match known.find(|m| m.contains(id)) {
            None => Ok(()),
            Some(m) => Err(format!(
                "replica {id} was added by {}, but the request is definitively rejected: {why}",
                m.change_id
            )),
        }
    }

    /// Whether `id` was ever a member.
    pub(crate) fn ever_had(&self, id: ReplicaId) -> bool {
        self.all.iter().chain(self.ahead.values()).any(|m| m.contains(id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_raft::{Member, StoreId};

    fn member(host: u64) -> Member {
        Member { host: HostId(host), store: StoreId::ZERO }
    }

    fn three() -> History {
        History::new(Membership::from_voters((1..=3).map(|r| (ReplicaId(r), member(r)))))
    }

    #[test]
    fn both_halves_of_a_joint_configuration_decide() {
        let mut m = three().last().clone();
        let (one, three, four) = (ReplicaId(1), ReplicaId(3), ReplicaId(4));
        assert!(is_quorum(&m, &[one, three].into()) && !is_quorum(&m, &[one, four].into()));
        m.outgoing = [four].into();
        assert!(is_quorum(&m, &[one, three, four].into()) && !is_quorum(&m, &[one, three].into()));
    }

    #[test]
    fn membership_matches_the_log_in_any_order_of_observation() {
        let change = ConfigChange::add_voter(ReplicaId(4), member(4));
        let mut history = three();
        let next = history.last().after(&change, Index(7));
        assert_eq!(history.observe(HostId(1), ReplicaId(1), &next), Ok(()));
        assert_eq!(history.applied(Index(7), &change.encode()), Ok(()));
        assert_eq!(history.observe(HostId(2), ReplicaId(2), &next), Ok(()));
        let other = Membership { change_id: Index(7), ..three().last().clone() };
        assert!(history.observe(HostId(3), ReplicaId(3), &other).is_err());
        let mut early = three();
        assert_eq!(early.observe(HostId(1), ReplicaId(1), &other), Ok(()));
        assert!(early.applied(Index(7), &change.encode()).is_err());
    }

    #[test]
    fn membership_is_compared_again_after_a_restart() {
        let mut history = three();
        let first = history.last().clone();
        let other = Membership { learners: [ReplicaId(9)].into(), ..first.clone() };
        let (host, replica) = (HostId(1), ReplicaId(1));
        assert_eq!(history.observe(host, replica, &first), Ok(()));
        history.begins_anew(host);
        assert!(history.observe(host, replica, &other).is_err(), "of the same change id");
        history.begins_anew(host);
        assert_eq!(history.observe(host, replica, &first), Ok(()));
    }

    #[test]
    fn rejected_addition_never_takes_effect() {
        let change = ConfigChange::add_voter(ReplicaId(4), member(4));
        let mut history = three();
        assert_eq!(history.refused(ReplicaId(4), "refused"), Ok(()));
        assert!(history.applied(Index(7), &change.encode()).is_err());
        let mut history = three();
        assert_eq!(history.applied(Index(7), &change.encode()), Ok(()));
        assert!(history.refused(ReplicaId(4), "refused").is_err());
    }

    #[test]
    fn successful_removal_appears_in_the_membership() {
        let change = ConfigChange::remove(ReplicaId(3));
        let mut history = three();
        let before = history.last().clone();
        assert_eq!(history.applied(Index(7), &change.encode()), Ok(()));
        let after = history.last().clone();
        assert_eq!(history.done(&after, &[], &[ReplicaId(3)]), Ok(()));
        assert!(history.done(&before, &[], &[ReplicaId(3)]).is_err());
    }
}
