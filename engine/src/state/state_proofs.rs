//! The types of state machines that have been seen to save state on this host.

use ahash::AHashMap;
use longboat_rsm::snapshot::StateProof;
use parking_lot::Mutex;
use std::any::TypeId;

/// One proof per type.
#[derive(Debug, Default)]
pub(crate) struct StateProofs(Mutex<AHashMap<TypeId, StateProof>>);

impl StateProofs {
    /// The proof that state machines of this type have yet to give.
    pub(crate) fn lacking(&self, machine_type: TypeId) -> Option<StateProof> {
        Some(self.0.lock().entry(machine_type).or_default()).filter(|proof| !proof.is_given()).cloned()
    }
}
