//! Distinguishes a stub `save`, which writes nothing, from the save of a state that is really empty.
//!
//! Invariant: a snapshot that the application has not asked for may be empty in only two cases. Either its replica
//! cannot have any state yet, or a `save` of that replica or another replica of its factory has written data since the
//! host opened.

use crate::state::HostShared;
use ahash::AHashMap;
use longboat_raft::{EntryKind, GroupId, ReplicaId, Run};
use longboat_rsm::snapshot::StateProof;
use parking_lot::Mutex;

/// An application that sets `snapshot_entries` to this or more means that it wants no snapshots.
const NEVER_ENTRIES: u64 = 1_000_000_000;

/// For each factory, the evidence that its `save` writes data. It is not kept per Rust type, since one type may wrap
/// several kinds of state machine.
#[derive(Debug, Default)]
pub(crate) struct StateProofs(Mutex<AHashMap<String, StateProof>>);

/// Whether an application with this `snapshot_entries` has asked for periodic snapshots, so that its `save` is assumed
/// not to be a stub.
pub(crate) const fn asks_for_snapshots(snapshot_entries: u64) -> bool {
    snapshot_entries > 0 && snapshot_entries < NEVER_ENTRIES
}

pub(crate) fn has_command(run: &Run) -> bool {
    run.entries().any(|entry| entry.kind == EntryKind::Command)
}

impl HostShared {
    /// The proof of the replica's factory, or a new proof if it has no factory.
    pub(crate) fn state_proof(&self, group: GroupId, replica: ReplicaId) -> StateProof {
        let of_factory = |name| self.state_proofs.0.lock().entry(name).or_default().clone();
        self.factories.machine_of(group, replica).map(of_factory).unwrap_or_default()
    }
}
