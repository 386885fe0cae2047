//! Describes a replica's log, so that a recovery from a lost quorum can choose which surviving replica continues the
//! group.

use crate::host::restart_check::memberships;
use crate::host::start::Starter;
use crate::host::stored::is_blank;
use crate::host::stored_lineage::stored_lineage;
use longboat_logdb::GroupState;
use longboat_raft::{GroupEpoch, GroupId, HostId, Index, Membership, ReplicaId, Term};
use longboat_rsm::lineage::Lineage;
use serde::{Deserialize, Serialize};

/// A summary of the log and state of a replica that has survived the loss of its group's quorum.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaLog {
    /// The replica's host.
    pub host: HostId,
    /// The replica's ID.
    pub replica: ReplicaId,
    /// The replica's epoch.
    pub epoch: GroupEpoch,
    /// The fingerprint of its origin, or zero.
    pub origin: u64,
    /// The position of its last entry.
    pub last: (Term, Index),
    /// The start of its log, and the first entry of each later term. Empty if the log cannot be read.
    pub terms: Vec<(Term, Index)>,
    /// The replica's commit index.
    pub commit: Index,
    /// The membership of the replica's snapshot, then the membership after each later change, committed or not. Empty
    /// if the replica is joining.
    pub memberships: Vec<Membership>,
    /// Whether the replica can rebuild the state as of its last entry.
    pub is_intact: bool,
    /// Whether the replica runs and knows a leader on a host that is not banned.
    pub has_leader: bool,
    /// The members whose hosts are known to have lost their stores.
    pub fenced: Vec<ReplicaId>,
    /// The children of the splits after its snapshot, committed or not.
    pub splits: Vec<GroupId>,
}

impl Starter {
    /// Describes the replica that has this state. Blocks while it reads the log.
    pub fn describe_log(&self, mut state: GroupState) -> ReplicaLog {
        let (host, group, replica) = (&self.host, state.group, state.bootstrap.replica);
        let (running, last) = (host.group(group), (state.last.term, state.last.index));
        if let Some(kept) = self.reader.kept(group).filter(|_| running.is_some()) {
            // Only durable entries can be read.
            state.last.index = state.last.index.min(kept.last);
        }
        let snapshot = state.snapshot.as_ref().map(|snapshot| &snapshot.meta);
        let base = snapshot.map_or(&state.bootstrap.membership, |meta| &meta.membership);
        let known = memberships(&*self.reader, &state, base);
        let lineage = stored_lineage(self.snapshots.store(), &*self.reader, &state).ok();
        let is_witness = base.is_witness(replica) || state.snapshot.as_ref().is_some_and(|s| s.is_of_witness(replica));
        let needs_snapshot = running.as_ref().is_some_and(|shared| shared.witness || shared.machine.is_lost());
        let is_readable = known.is_some() && lineage.is_some() && !is_blank(&state) && !base.voters.is_empty();
        // The files of the old epoch may have been deleted once the first snapshot of the new epoch exists.
        let is_pending = host.stores.recoveries.pending(group, Some(&state)).is_some_and(|new| !new.is_child);
        let is_intact = is_pending || (is_readable && !is_witness && !needs_snapshot);
        let terms = [&state.start].into_iter().chain(&state.terms).filter(|_| is_intact || known.is_some());
        let terms = terms.map(|pos| (pos.term, pos.index)).collect();
        let memberships = if base.voters.is_empty() { Vec::new() } else { known.unwrap_or_else(|| vec![base.clone()]) };
        let covered = snapshot.map_or(Index::ZERO, |meta| meta.pos.index);
        let splits = lineage.iter().flat_map(Lineage::children).filter(|split| split.index > covered);
        let leader = running.and_then(|shared| shared.leader().and_then(|(_, id)| shared.membership().host_of(id)));
        let fenced = memberships.iter().flat_map(|members| host.stores.fenced(group, state.bootstrap.epoch, members));
        ReplicaLog {
            host: host.config.host,
            replica,
            epoch: state.bootstrap.epoch,
            origin: state.bootstrap.fingerprint.bits(),
            last,
            terms,
            commit: state.hard_state.commit.max(covered),
            is_intact: is_intact && !host.stores.recoveries.is_unusable(group, replica),
            has_leader: leader.is_some_and(|leader| !host.is_banned(leader)),
            fenced: fenced.collect(),
            splits: splits.map(|split| split.child).collect(),
            memberships,
        }
    }

    /// The lineage of a running replica that has its state. Otherwise the lineage in the replica's snapshot, if the
    /// snapshot is readable. Blocks.
    pub fn known_lineage(&self, group: GroupId) -> Lineage {
        let read = |replica, index| self.snapshots.store().open(group, replica, index).ok()?.lineage().ok();
        let Some(running) = self.host.group(group) else {
            let stored = self.host.registry.stored(group);
            let lineage = stored.and_then(|state| read(state.bootstrap.replica, state.snapshot?.meta.pos.index));
            return lineage.unwrap_or_default();
        };
        // The replica may still be loading its newest snapshot, or waiting for another group's keys.
        let unapplied = Some(running.published.snapshot()).filter(|index| *index > running.published.applied());
        unapplied.and_then(|index| read(running.replica, index)).unwrap_or_else(|| running.lineage())
    }
}
