//! Lists the stored replicas that are not running.

use crate::error::StartError;
use crate::events::{HostEvent, ReplicaEvent};
use crate::host::start::Starter;
use longboat_logdb::{GroupState, REPLICA_NOT_KNOWN};
use longboat_raft::{GroupId, Index, ReplicaId, ReplicaKind};

/// A replica that is stored in the data directory and is not running.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct StoredReplica {
    /// The group.
    pub group: GroupId,
    /// The replica.
    pub replica: ReplicaId,
    /// The replica's kind according to its stored state. `None` if it was started to join and has not heard from the
    /// group.
    pub kind: Option<ReplicaKind>,
    /// The index of its newest snapshot; zero if it has none.
    pub snapshot: Index,
    /// The last index of its log.
    pub last: Index,
}

/// A stored replica that can never run again, because part of its durable state is corrupt. It neither votes nor
/// acknowledges entries. Replace it under a new replica ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct QuarantinedReplica {
    /// The group.
    pub group: GroupId,
    /// The replica, or `None` if the corruption may have destroyed its ID. In that case its data cannot be removed, and
    /// the group cannot use this data directory again.
    pub replica: Option<ReplicaId>,
    /// The corrupt journal record.
    pub record: u64,
}

impl QuarantinedReplica {
    pub(crate) fn of(state: &GroupState) -> Option<Self> {
        let replica = Some(state.bootstrap.replica).filter(|r| *r != REPLICA_NOT_KNOWN);
        Some(Self { group: state.group, replica, record: state.quarantined? })
    }

    /// The error that starting this replica returns.
    pub fn refusal(self) -> StartError {
        let Self { group, replica, record } = self;
        match replica {
            Some(replica) => StartError::Corrupt { group, replica, record },
            None => StartError::CorruptUnknown { group, record },
        }
    }
}

impl Starter {
    /// The groups quarantined because of disk corruption, sorted.
    pub fn quarantined(&self) -> Vec<QuarantinedReplica> {
        let mut found: Vec<_> = self.host.registry.filter_stored(QuarantinedReplica::of);
        found.sort_unstable_by_key(|q| q.group);
        found
    }

    /// Emits an event for each of the quarantined groups.
    pub fn emit_quarantined(&self) {
        for quarantined in self.quarantined() {
            let QuarantinedReplica { group, replica, record } = quarantined;
            let what = ReplicaEvent::Corrupt { record };
            self.host.events.emit(HostEvent::Replica { group, replica: replica.unwrap_or_default(), what });
        }
    }

    /// The stored replicas that are not running, sorted. Reads the logs of those that joined and have no snapshot yet,
    /// since their kind is recorded nowhere else.
    pub fn stored(&self) -> Vec<StoredReplica> {
        let states = self.host.registry.filter_stored(|s| s.quarantined.is_none().then(|| s.clone()));
        let mut stored: Vec<StoredReplica> = states.iter().map(|state| self.stored_replica(state)).collect();
        stored.sort_unstable_by_key(|s| s.group);
        stored
    }

    /// Whether the group has a replica that runs with its seat, can be started again, or is quarantined.
    pub fn has_replica(&self, group: GroupId) -> bool {
        let is_something = |s: &GroupState| !s.removed && (s.quarantined.is_some() || !is_blank(s));
        let (running, stored) = self.host.registry.find(group);
        running.is_some_and(|shared| !shared.is_unseated())
            || stored.as_ref().is_some_and(is_something)
            || self.host.registry.is_quarantined(group)
    }

    /// Whether the replica was removed from its group or its data was removed, so that its ID cannot be reused.
    pub fn is_gone(&self, group: GroupId, replica: ReplicaId) -> bool {
        self.host.registry.stored(group).as_ref().is_some_and(|s| s.bootstrap.gone.contains(&replica))
    }

    /// Drops the tombstones of merged groups, which are redundant once the groups' IDs are recorded as merged. Also
    /// drops them from the log store.
    pub fn drop_merged_tombstones(&self) {
        let Some(file) = self.host.factories.catalog() else { return };
        for (group, replica) in self.host.registry.drop_tombstones(|group| file.is_only_merged(group)) {
            self.reader.forget(group, replica);
        }
    }

    fn stored_replica(&self, state: &GroupState) -> StoredReplica {
        let replica = state.bootstrap.replica;
        let snapshot = state.snapshot.as_ref().map(|s| &s.meta);
        let membership = snapshot.map_or(&state.bootstrap.membership, |s| &s.membership);
        StoredReplica {
            group: state.group,
            replica,
            kind: membership.kind(replica).or_else(|| self.kind_by_log(state)),
            snapshot: snapshot.map_or(Index::ZERO, |s| s.pos.index),
            last: state.last.index,
        }
    }

    /// Infers a joined member's kind from its log. Only a witness's log lacks payloads.
    fn kind_by_log(&self, state: &GroupState) -> Option<ReplicaKind> {
        let first = state.start.index.next();
        if first > state.last.index {
            return None;
        }
        let runs = self.reader.entries(state.group, first, state.last.index, 1).ok()?;
        let witness = runs.first()?.is_stripped();
        Some(if witness { ReplicaKind::Witness } else { ReplicaKind::Voter })
    }
}

/// Whether the replica is joining and has no other state.
pub(crate) fn is_blank(state: &GroupState) -> bool {
    state.snapshot.is_none() && state.last.index.is_zero() && state.bootstrap.membership.voters.is_empty()
}
