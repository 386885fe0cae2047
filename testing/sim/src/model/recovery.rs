//! Checks the decisions that the production code makes in a recovery from a lost quorum, for every set of lost
//! replicas.
//!
//! The recovery decides from the survivors' disks alone. Invariants:
//! - A log that is reported as complete (`is_whole`) has every committed entry.
//! - The chosen log has every entry that an intact survivor knows to be committed.
//! - A replica is chosen if any survivor has a state machine, and never a witness.

use super::act::Model;
use super::check::show;
use super::node::{Disk, Node};
use super::state::State;
use longboat_cluster::recovery::decide::Survivors;
use longboat_engine::ReplicaLog;
use longboat_raft::{HostId, Index, ReplicaId, Term};
use std::collections::BTreeSet;

impl Model {
    pub(crate) fn check_recovery(&self, before: &State, now: &State, at: u8) -> Result<(), String> {
        let evidence = |state| {
            let Node { disk, gone, .. } = self.node(state, at);
            (&disk.history, disk.hard.commit, disk.base.pos, disk.start, *gone)
        };
        if !self.config.recovers || (before.committed == now.committed && evidence(before) == evidence(now)) {
            return Ok(());
        }
        let nodes = || now.nodes.iter().map(|id| self.nodes.at(*id));
        let all: Vec<ReplicaLog> = nodes().filter(|n| !n.gone).map(|n| self.describe(n.id(), &n.disk)).collect();
        let destroyed = nodes().filter(|node| node.gone).map(|node| (HostId(node.id().0), node.id())).collect();
        let committed = self.committed.at(now.committed);
        for mask in 1..(1u64 << now.nodes.len()) - 1 {
            let lost: BTreeSet<HostId> =
                (1..=now.nodes.len() as u64).filter(|id| mask >> (id - 1) & 1 == 1).map(HostId).collect();
            let logs: Vec<ReplicaLog> = all.iter().filter(|log| !lost.contains(&log.host)).cloned().collect();
            let known = logs.iter().filter(|log| log.is_intact).map(|log| log.commit.0 as usize).max();
            let survivors = Survivors { logs: &logs, lost: &lost, destroyed: &destroyed };
            let choice = survivors.choose();
            let (choice, known) = match (choice, known) {
                (None, None) => continue,
                (Some(choice), Some(known)) if choice.log.is_intact => (choice, known),
                _ => return Err(format!("without {lost:?}, the choice is {choice:?}")),
            };
            if let Some(rival) = survivors.rival_of(choice.log) {
                return Err(format!("without {lost:?}, {rival:?} is taken for another history than {choice:?}"));
            }
            let history = &self.node(now, choice.log.replica.0 as u8 - 1).disk.history;
            let has = history.iter().zip(committed).take_while(|(own, (mark, _))| *own == mark).count();
            let needed = if choice.is_whole { committed.len() } else { known };
            if has < needed {
                let (id, log, whole) = (choice.log.replica, show(history), choice.is_whole);
                return Err(format!("without {lost:?}, replica {id} (whole: {whole}) with {log} lacks entry {needed}"));
            }
        }
        Ok(())
    }

    fn describe(&self, replica: ReplicaId, disk: &Disk) -> ReplicaLog {
        let entries = || disk.history.iter().zip((1..).map(Index));
        let mut memberships = Vec::from_iter(Some(disk.base.membership.clone()).filter(|m| !m.voters.is_empty()));
        for (mark, index) in entries().filter(|(mark, index)| mark.config && *index > disk.base.pos.index) {
            let next = memberships.last().zip(self.rules.changes.get(&mark.what));
            memberships.extend(next.map(|(members, change)| members.after(change, index)));
        }
        let terms: Vec<(Term, Index)> = entries().map(|(mark, index)| (mark.term, index)).collect();
        ReplicaLog {
            host: HostId(replica.0),
            replica,
            last: terms.last().copied().unwrap_or_default(),
            terms: terms.into_iter().filter(|(_, index)| *index >= disk.start.index).collect(),
            commit: disk.hard.commit.max(disk.base.pos.index),
            is_intact: !memberships.is_empty() && !self.config.witnesses.contains(&replica.0),
            memberships,
            ..ReplicaLog::default()
        }
    }
}
