//! Tracks imports, which end a group's history at the export and continue it in a new epoch.
//!
//! Imported replicas must be at the export's position, in the same epoch, with the given members.

use super::{Group, Oracle, WriteOutcome};
use crate::check::membership::History;
use crate::check::shadow::{Fold, Shadow};
use crate::workload::import;
use crate::workload::sessions::Table;
use longboat_logdb::GroupState;
use longboat_raft::{GroupId, HostId, Index, LogPos, ReplicaId, Term, sometimes};
use longboat_rsm::RequestError;
use std::collections::{BTreeMap, BTreeSet};

/// The model's state at an export.
#[derive(Debug)]
pub(super) struct Exported {
    entries: usize,
    listed: usize,
    sessions: Table,
}

impl Group {
    /// Discards the history after the export. Its writes count as refused, so that none may be applied again.
    fn roll_back(&mut self) {
        let Some(exported) = self.exported.take() else { return };
        self.committed.truncate(exported.entries);
        sometimes!(exported.listed < self.list.len(), "import-rolled-back");
        for serial in self.list.split_off(exported.listed) {
            self.listed.remove(&serial);
            self.writes.insert(serial, WriteOutcome::Refused(RequestError::Superseded));
        }
        self.floor = self.floor.min(exported.listed as u64);
        self.sessions = exported.sessions;
    }

    /// Ends the group's history at `at` and continues it with the imported replicas.
    fn imported(
        &mut self,
        at: Index,
        members: &BTreeMap<HostId, ReplicaId>,
        found: &BTreeMap<HostId, GroupState>,
        left_out: Option<(HostId, ReplicaId)>,
    ) -> Result<(), String> {
        self.roll_back();
        self.straggler = left_out.map(|(host, _)| host);
        let (term, chain) =
            self.committed_at(at).map(|c| (c.term, c.chain)).ok_or("an import of uncommitted entries")?;
        let pos = LogPos::new(term, at);
        let mut epochs = BTreeSet::new();
        for (host, state) in found {
            epochs.insert(state.bootstrap.epoch);
            if state.bootstrap.replica != members[host] {
                return Err(format!("host {host}: imported as {:?}, expected {}", state.bootstrap, members[host]));
            }
            if state.snapshot.is_none() && found.len() > 2 {
                // The import was interrupted: this replica is empty and must catch up from its peers.
                self.shadows.insert(*host, Shadow::of(Fold::imported(state, 0)));
                continue;
            }
            let there = import::stands(state);
            let voters = &state.snapshot.as_ref().ok_or("an import without a snapshot")?.meta.membership;
            let stands = there == pos && state.start == pos && state.last == pos;
            if !stands || !voters.voters.iter().eq(members.values()) {
                return Err(format!(
                    "host {host}: imported at {there:?} with {voters:?}, expected {pos:?} with {members:?}"
                ));
            }
            self.shadows.insert(*host, Shadow::of(Fold::imported(state, chain)));
            // The replica that was left out keeps the old membership, and is no longer checked.
            self.history = History::new(voters.clone());
        }
        if epochs.len() != 1 {
            return Err(format!("imported into the epochs {epochs:?}"));
        }
        // The previous epoch's logs and leaders do not constrain the new one.
        self.graves.clear();
        self.leaders.clear();
        self.told.clear();
        self.leading.clear();
        self.chains.clear();
        self.applied.clear();
        self.commits = [(term, pos)].into();
        Ok(())
    }
}

impl Oracle {
    /// Begins the history of every group anew from the stores of a restored cluster, which has no ordinary groups.
    pub(crate) fn restored(&self, stores: &BTreeMap<HostId, Vec<GroupState>>) {
        let anew = |group: &mut Group| *group = Group { splits: true, ..Group::default() };
        self.state.lock().groups.values_mut().for_each(anew);
        stores.iter().for_each(|(host, replicas)| self.restored_host(*host, replicas));
    }

    /// Records the replicas that a host has got from the last restore of its cluster.
    pub(crate) fn restored_host(&self, host: HostId, replicas: &[GroupState]) {
        let mut state = self.state.lock();
        for stored in replicas.iter().filter(|stored| !stored.removed) {
            let group = state.group(stored.group);
            group.restored = Some(stored.bootstrap.epoch);
            group.tells(Term(0), stored.start.index);
            group.shadows.insert(host, Shadow::of(Fold::imported(stored, 0)));
        }
    }

    /// Records the export of an idle group.
    pub fn exported(&self, group: GroupId) {
        self.with(group, |g| {
            let (entries, listed, sessions) = (g.committed.len(), g.list.len(), g.sessions.clone());
            g.exported = Some(Exported { entries, listed, sessions });
            Ok(())
        });
    }

    /// Checks the stores (`found`) after an import at `at`. `left_out` is a replica that stays in the old epoch.
    pub fn imported(
        &self,
        group: GroupId,
        at: Index,
        members: &BTreeMap<HostId, ReplicaId>,
        found: &BTreeMap<HostId, GroupState>,
        left_out: Option<(HostId, ReplicaId)>,
    ) {
        self.note(&[group.0, at.0, members.len() as u64]);
        self.with(group, |g| g.imported(at, members, found, left_out));
    }
}
