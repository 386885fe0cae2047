//! The shared side of a consistency check: the request, the state hashes that the apply worker records, and the report.

use crate::group::GroupShared;
use crate::util::NEVER;
use longboat_raft::{CheckAnswer, EntryKind, Index, ReplicaId, Time};
use longboat_rsm::{DynMachine, Pending, RequestError, panic_text};
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::Ordering;

/// The most check hashes kept, and the most comparisons in progress, per replica.
pub(crate) const CHECKS_MAX: usize = 16;

/// A consistency report: the result of comparing the state of a group's replicas.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[must_use = "replicas may differ; check `is_equal` and `not_compared`"]
pub struct ConsistencyReport {
    /// The index at which the replicas were compared.
    pub index: Index,
    /// The state hash of each compared replica.
    pub hashes: BTreeMap<ReplicaId, u64>,
    /// The members that were not compared, with the reason.
    pub not_compared: BTreeMap<ReplicaId, NotCompared>,
}

impl ConsistencyReport {
    /// Whether all compared replicas have the same state. If not, a state machine is nondeterministic or its memory or
    /// disk is corrupt: replace the replica that differs.
    ///
    /// Also true if fewer than two replicas were compared; see `hashes` and `not_compared`.
    pub fn is_equal(&self) -> bool {
        let mut hashes = self.hashes.values();
        let first = hashes.next();
        hashes.all(|hash| Some(hash) == first)
    }
}

/// Why a member was not compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum NotCompared {
    /// The member did not respond in time: it is stopped or unreachable.
    Unreachable,
    /// The member had applied only through this index when it last responded.
    Behind(Index),
    /// The member's state machine does not provide a hash.
    NoHash,
    /// The member has no hash for the index: the member skipped the index by installing a snapshot, restarted with
    /// storage that was already past the index, or was asked too late.
    Skipped,
    /// The member is a witness, and has no state.
    Witness,
}

impl GroupShared {
    /// Requests a consistency check.
    ///
    /// # Errors
    /// As [`GroupShared::enqueue`]. On a witness, which cannot propose, it fails like a read.
    pub fn enqueue_check(&self, deadline: Time) -> Result<Pending<ConsistencyReport>, RequestError> {
        self.check_open()?;
        if self.witness {
            return Err(RequestError::LookupFailed("a witness has no state".to_owned()));
        }
        self.check_takes_commands()?;
        // `NEVER` marks a deadline that has already expired.
        let deadline = deadline.min(Time(NEVER.0 - 1));
        self.enqueue_alone(deadline, false, |builder, sequence| builder.push(EntryKind::Check, sequence, b""))
    }

    /// Records the state hash after the check at `index` was applied.
    pub(crate) fn note_check(&self, machine: &dyn DynMachine, index: Index) {
        // While the log is replayed after a start, the state machine's storage may already contain commands that follow
        // the check entry, so its hash would not be comparable.
        let ahead = machine.storage().is_some_and(|storage| storage.last_command > index);
        if self.witness || ahead {
            return;
        }
        // Hashing changes no replicated state, so a panic only means no hash. Treating the panic as an apply failure
        // would stop every replica, and would do so again after each restart.
        let hash = std::panic::catch_unwind(AssertUnwindSafe(|| machine.state_hash())).unwrap_or_else(|panic| {
            tracing::error!(group = %self.group, %index, reason = panic_text(&*panic), "hashing the state panicked");
            None
        });
        let mut cold = self.cold.lock();
        let checks = &mut cold.get_or_insert_default().checks;
        if checks.len() >= CHECKS_MAX {
            checks.remove(0);
        }
        checks.push((index, hash));
    }

    /// This replica's answer for the check at `index`.
    pub(crate) fn check_at(&self, index: Index) -> CheckAnswer {
        // The hash is recorded before the applied index is published.
        let applied = Index(self.published.applied.load(Ordering::Acquire));
        if applied < index || self.machine.is_lost() || self.published.needs_snapshot() {
            return CheckAnswer::Behind(applied);
        }
        let cold = self.cold.lock();
        let noted = cold.as_ref().and_then(|s| s.checks.iter().find(|check| check.0 == index));
        noted.map_or(CheckAnswer::Skipped, |check| check.1.map_or(CheckAnswer::NoHash, CheckAnswer::Hash))
    }
}
