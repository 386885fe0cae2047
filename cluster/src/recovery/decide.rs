//! The decisions of a recovery, as pure functions of the survivors' logs. The model checker calls them too.

use crate::survey::{have_other_stores, may_precede};
use longboat_engine::ReplicaLog;
use longboat_raft::quorum::is_blocked;
use longboat_raft::{HostId, Membership, ReplicaId};
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// What is left of one group.
#[derive(Clone, Copy, Debug)]
pub struct Survivors<'a> {
    /// The group's replicas on all hosts that are not lost, except corrupt replicas.
    pub logs: &'a [ReplicaLog],
    /// The lost hosts.
    pub lost: &'a BTreeSet<HostId>,
    /// The replicas on the other hosts that are corrupt or were deleted.
    pub destroyed: &'a BTreeSet<(HostId, ReplicaId)>,
}

/// The replica that continues a group.
#[derive(Clone, Copy, Debug)]
pub struct Choice<'a> {
    /// The replica's log.
    pub log: &'a ReplicaLog,
    /// Whether the log has every committed entry.
    pub is_whole: bool,
}

impl<'a> Survivors<'a> {
    /// The logs of the latest epoch, without those of joining replicas.
    pub fn latest(self) -> impl Iterator<Item = &'a ReplicaLog> + Clone {
        let members = self.logs.iter().filter(|log| !log.memberships.is_empty());
        let epoch = members.clone().map(|log| log.epoch).max();
        members.filter(move |log| Some(log.epoch) == epoch)
    }

    /// Whether the group can continue without a recovery. A member that is merely stopped, or has not started yet,
    /// counts towards the quorum.
    pub fn has_quorum(self) -> bool {
        let committed = self.latest().map(|log| &log.memberships[committed(log)]);
        let Some(current) = committed.max_by_key(|members| members.change_id) else { return false };
        // The next leader will commit the membership changes in its log, so the last membership of the most advanced
        // log needs a quorum too.
        let next = self.latest().max_by_key(|log| log.last).and_then(|log| log.memberships.last()).unwrap_or(current);
        if [current, next].iter().all(|members| self.is_served(members)) {
            return true;
        } else if [current, next].iter().any(|members| is_blocked(members, |id| self.is_missing(members, id))) {
            return false;
        }
        // A witness whose log is ahead of all other survivors refuses every candidate its vote. A full replica that has
        // lost its state does not block a candidate in this way if it can first send the candidate its log.
        let can_win = |candidate: &ReplicaLog| {
            let supplies = |log: &ReplicaLog| {
                let reaches = log.terms.first().is_some_and(|start| *start <= candidate.last);
                reaches && !log.is_intact && !current.is_witness(log.replica)
            };
            let is_ahead =
                |id| self.latest().any(|log| log.replica == id && log.last > candidate.last && !supplies(log));
            candidate.is_intact && !is_blocked(current, |id| self.is_missing(current, id) || is_ahead(id))
        };
        let is_complete = !current.all_voters().any(|id| self.is_missing(current, id));
        is_complete || self.latest().any(|log| log.has_leader || can_win(log))
    }

    /// Whether every voter has survived, but none can rebuild the state. They may still elect a leader.
    pub(super) fn have_all_lost_state(self) -> bool {
        let members = self.latest().max_by_key(|log| log.last).and_then(|log| log.memberships.last());
        members.is_some_and(|members| members.all_voters().all(|id| self.latest().any(|log| log.replica == id)))
            && self.latest().all(|log| !log.is_intact)
    }

    /// Whether a quorum of survivors has a leader, whatever the fences of the other replicas say.
    fn is_served(self, members: &Membership) -> bool {
        let led = || self.latest().filter(|log| log.has_leader && members.host_of(log.replica) == Some(log.host));
        led().any(|one| {
            let agrees = |log: &&ReplicaLog| !log.fenced.contains(&one.replica) && !one.fenced.contains(&log.replica);
            !is_blocked(members, |id| led().filter(agrees).all(|log| log.replica != id))
        })
    }

    /// The intact replica with the most advanced log, if there is one.
    pub fn choose(self) -> Option<Choice<'a>> {
        self.choose_avoiding(|_| false)
    }

    /// Like [`Self::choose`], but a replica whose state is deferred comes last among equal logs.
    pub(super) fn choose_avoiding(self, is_deferred: impl Fn(&ReplicaLog) -> bool) -> Option<Choice<'a>> {
        let intact = self.logs.iter().filter(|log| log.is_intact && !log.memberships.is_empty());
        // The last term alone can mislead: a log can end with a deposed leader's entry, whose term is later than that
        // of the committed entry which replaced it. So prefer a log that has all entries known to be committed.
        let is_current = |log: &ReplicaLog| intact.clone().all(|other| other.epoch != log.epoch || covers(log, other));
        let rank = |log: &&ReplicaLog| (log.epoch, is_current(log), log.last, !is_deferred(log), Reverse(log.host));
        let log = intact.clone().max_by_key(rank)?;
        let is_behind = self.logs.iter().any(|other| {
            (other.epoch, other.last) > (log.epoch, log.last) || (other.epoch, other.commit) > (log.epoch, log.last.1)
        });
        Some(Choice { log, is_whole: !is_behind && self.were_in_every_quorum(log) })
    }

    /// A survivor whose committed membership shows that its log and `log` come from two separate creations of the
    /// group. The terms and indexes of two such logs cannot be compared.
    pub fn rival_of(self, log: &ReplicaLog) -> Option<&'a ReplicaLog> {
        let has_data = |other: &&ReplicaLog| !other.memberships.is_empty() && !other.last.1.is_zero();
        let mut others = self.logs.iter().filter(|other| other.epoch == log.epoch).filter(has_data);
        others.find(|other| contradicts(log, other) || contradicts(other, log))
    }

    /// Whether no entry can have been committed without a survivor. `log` is the most advanced.
    fn were_in_every_quorum(self, log: &ReplicaLog) -> bool {
        let survives = |members: &Membership, id| {
            !self.is_missing(members, id)
                && self.latest().any(|log| log.replica == id && members.host_of(id) == Some(log.host))
        };
        let intersects = |members: &Membership| is_blocked(members, |id| survives(members, id));
        let (earlier, in_force) = log.memberships.split_at(committed(log));
        let current = &in_force[0];
        // A change takes effect once a leader has committed it, so the previous members may have committed it together
        // with later entries. Their quorums intersect those of the current members.
        let covers_previous = current.change_id.is_zero()
            || earlier.last().is_some_and(intersects)
            || !is_blocked(current, |id| !survives(current, id));
        covers_previous && in_force.iter().all(intersects)
    }

    fn is_missing(self, members: &Membership, id: ReplicaId) -> bool {
        let is_gone = |host| self.lost.contains(&host) || self.destroyed.contains(&(host, id));
        members.host_of(id).is_some_and(is_gone) || self.latest().any(|log| log.fenced.contains(&id))
    }
}

/// Whether `log` has all entries that `other` knows to be committed.
fn covers(log: &ReplicaLog, other: &ReplicaLog) -> bool {
    let term = |of: &ReplicaLog| of.terms.iter().rfind(|(_, first)| *first <= other.commit).map(|(term, _)| *term);
    log.commit >= other.commit || (log.last.1 >= other.commit && term(log) == term(other))
}

/// Whether `log` is committed beyond the last committed membership change of `other`, and yet lacks that change.
fn contradicts(log: &ReplicaLog, other: &ReplicaLog) -> bool {
    let (own, theirs) = (&log.memberships[committed(log)], &other.memberships[committed(other)]);
    let has_change = own.change_id >= theirs.change_id && may_precede(theirs, own) && !have_other_stores(theirs, own);
    // Only an intact log lists all its changes.
    log.is_intact && log.commit >= theirs.change_id && !has_change
}

/// The position of the last membership that a replica knows to be committed.
fn committed(log: &ReplicaLog) -> usize {
    log.memberships.iter().rposition(|members| members.change_id <= log.commit).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_raft::{Index, Member, StoreId, Term};

    /// An intact log that is committed to its end, and has no membership change.
    fn log(id: u64, voters: &[u64], term: u64, last: u64) -> ReplicaLog {
        let voters = voters.iter().map(|&id| (ReplicaId(id), Member { host: HostId(id), store: StoreId::default() }));
        ReplicaLog {
            host: HostId(id),
            replica: ReplicaId(id),
            last: (Term(term), Index(last)),
            commit: Index(last),
            memberships: vec![Membership::from_voters(voters)],
            is_intact: true,
            ..ReplicaLog::default()
        }
    }

    fn survivors(logs: &[ReplicaLog]) -> Survivors<'_> {
        Survivors { logs, lost: const { &BTreeSet::new() }, destroyed: const { &BTreeSet::new() } }
    }

    #[test]
    fn a_log_that_ends_before_the_commit_index_of_a_witness_is_not_whole() {
        let witness = ReplicaLog { is_intact: false, ..log(6, &[4, 5, 6], 2, 49) };
        let logs = [log(2, &[1, 2, 3], 7, 9), log(3, &[1, 2, 3], 7, 9), witness];
        assert!(survivors(&logs[..2]).choose().expect("an intact log").is_whole);
        assert!(!survivors(&logs).choose().expect("an intact log").is_whole);
    }

    #[test]
    fn voters_that_follow_a_leader_without_state_have_all_lost_their_state() {
        let stateless = |id| ReplicaLog { is_intact: false, has_leader: true, ..log(id, &[1, 2], 2, 9) };
        assert!(survivors(&[stateless(1), stateless(2)]).have_all_lost_state());
        assert!(!survivors(&[stateless(1), log(2, &[1, 2], 2, 9)]).have_all_lost_state());
        assert!(!survivors(&[stateless(1)]).have_all_lost_state());
    }

    #[test]
    fn a_replica_with_other_members_is_a_rival_only_if_it_has_entries() {
        for (last, is_rival) in [(0, false), (1, true)] {
            let logs = [log(1, &[1, 2, 3], 2, 9), log(4, &[1, 2, 3, 4], last, last)];
            assert_eq!(survivors(&logs).rival_of(&logs[0]).is_some(), is_rival);
        }
    }
}
