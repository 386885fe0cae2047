//! Tells a stub for `save`, which writes nothing, from a state that is empty.
//!
//! Invariant: a snapshot that the application has not asked for is empty only if its replica can have no state, or a
//! state machine of the same type and factory has written state on this host.

use crate::state::HostShared;
use ahash::AHashMap;
use longboat_raft::{EntryKind, GroupId, ReplicaId, Run};
use longboat_rsm::snapshot::StateProof;
use parking_lot::Mutex;
use std::any::TypeId;

/// One proof per type and factory. One type may wrap several state machines.
#[derive(Debug, Default)]
pub(crate) struct StateProofs(Mutex<AHashMap<(TypeId, Option<String>), StateProof>>);

/// Whether an application with this `snapshot_entries` has asked for periodic snapshots, and so has no stub. The manual
/// gives `i64::MAX` as the value that turns snapshots off.
pub(crate) const fn asks_for_snapshots(snapshot_entries: u64) -> bool {
    snapshot_entries > 0 && snapshot_entries < i64::MAX as u64
}

pub(crate) fn has_command(run: &Run) -> bool {
    run.entries().any(|entry| entry.kind == EntryKind::Command)
}

impl HostShared {
    /// The proof that the state machine of a replica has yet to give.
    pub(crate) fn lacking_proof(&self, group: GroupId, replica: ReplicaId, machine_type: TypeId) -> Option<StateProof> {
        let key = (machine_type, self.factories.machine_of(group, replica));
        Some(self.state_proofs.0.lock().entry(key).or_default()).filter(|proof| !proof.is_given()).cloned()
    }
}
