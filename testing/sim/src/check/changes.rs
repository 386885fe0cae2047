//! Summarises each replica after its worker's round, so that the checkers inspect only those that changed.

use longboat_engine::replica::Replica;
use longboat_raft::{GroupId, Index, LogPos, ReplicaId, Role, Term};

/// The replica fields that are checked after a round. The reference history only grows, so a check that passed stays
/// valid until a field changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplicaSummary {
    group: GroupId,
    replica: ReplicaId,
    term: Term,
    role: Role,
    last: LogPos,
    commit: Index,
    applied: u64,
    members: Index,
    silent: bool,
}

impl ReplicaSummary {
    pub(crate) fn at(replica: &Replica) -> Self {
        let core = &replica.core;
        Self {
            group: replica.config.group,
            replica: replica.config.replica,
            term: core.term(),
            role: core.role(),
            last: core.last(),
            commit: core.commit(),
            applied: replica.shared.published.applied().0,
            members: core.membership().change_id,
            silent: core.is_quiesced(),
        }
    }
}

/// Calls `show` for each of a worker's replicas whose summary has changed since the last call.
pub(crate) fn changed<'a>(
    looks: &mut Vec<ReplicaSummary>,
    replicas: impl Iterator<Item = &'a Replica>,
    mut show: impl FnMut(&'a Replica),
) {
    let mut count = 0;
    for (at, replica) in replicas.enumerate() {
        let look = ReplicaSummary::at(replica);
        match looks.get_mut(at) {
            Some(known) if *known == look => {}
            Some(known) => {
                *known = look;
                show(replica);
            }
            None => {
                looks.push(look);
                show(replica);
            }
        }
        count = at + 1;
    }
    looks.truncate(count);
}
