//! The applied indexes at which an apply worker notifies a replica, and when a snapshot is due.
//!
//! A group without `snapshot_entries` takes *default snapshots*. One is due when the *weight* of the entries applied
//! since the last snapshot (their size, plus a fixed cost each) reaches both that snapshot's size and the replica's
//! share of the host's `unsaved_log_bytes_max`.

use crate::group::{GroupShared, reason};
use crate::state::state_proofs::{asks_for_snapshots, has_command};
use longboat_raft::{Index, Run};
use longboat_rsm::DynMachine;
use longboat_rsm::snapshot::StateProof;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The fixed cost that is added to each entry's size when deciding whether a default snapshot is due. Replaying an
/// entry takes about as long as saving this many bytes.
pub(crate) const ENTRY_WEIGHT_BYTES: u64 = 128;
/// The host's limit on unsaved log bytes is divided into at least this many shares, which bounds the log that a
/// restarted replica replays.
const SHARES_MIN: u64 = 64;
/// The host's limit on unsaved log bytes is divided into at most this many shares, so that snapshots are never too
/// frequent to be worth their syncs.
const SHARES_MAX: u64 = 4096;
const NEVER: u64 = u64::MAX;

pub(super) struct Triggers {
    /// Applied entries between periodic snapshots; 0 for default snapshots.
    snapshot_entries: u64,
    snapshot_at: AtomicU64,
    /// The size of the entries that were applied since the last snapshot was due, plus `ENTRY_WEIGHT_BYTES` for each.
    unsaved_bytes: AtomicU64,
    /// The state machine has applied a command or has recovered some state. Applied commands are tracked only while the
    /// state machine's `save` may be a stub.
    may_have_state: AtomicBool,
    proof: OnceLock<StateProof>,
    notify_at: AtomicU64,
}

impl Triggers {
    pub(super) const fn new(snapshot_entries: u64) -> Self {
        Self {
            snapshot_entries,
            snapshot_at: AtomicU64::new(NEVER),
            unsaved_bytes: AtomicU64::new(0),
            may_have_state: AtomicBool::new(false),
            proof: OnceLock::new(),
            notify_at: AtomicU64::new(NEVER),
        }
    }
}

impl GroupShared {
    /// Applied entries between periodic snapshots; 0 for default snapshots.
    pub(crate) const fn snapshot_entries(&self) -> u64 {
        self.triggers.snapshot_entries
    }

    /// Makes the next periodic snapshot due `snapshot_entries` entries after `index`.
    pub(crate) fn schedule_snapshot(&self, index: Index) {
        let entries = Some(self.triggers.snapshot_entries).filter(|entries| *entries > 0);
        self.triggers.snapshot_at.store(entries.map_or(NEVER, |it| index.0.saturating_add(it)), Ordering::Relaxed);
        self.postpone_default_snapshot();
    }

    /// Resets the weight of the unsaved log, because a snapshot covers everything applied so far.
    pub(crate) fn postpone_default_snapshot(&self) {
        self.triggers.unsaved_bytes.store(0, Ordering::Relaxed);
    }

    /// The weighted size of the unsaved log entries at which a default snapshot is due.
    pub(crate) fn unsaved_bytes_max(&self) -> u64 {
        let shares = (self.host.registry.running_count() as u64).clamp(SHARES_MIN, SHARES_MAX);
        (self.host.config.unsaved_log_bytes_max / shares).max(self.published.snapshot_bytes())
    }

    /// Returns the outstanding proof that the state machine's `save` is not a stub. It is needed only if the state
    /// machine may have state and the application has not asked for snapshots.
    pub(crate) fn lacking_proof(&self, machine: &dyn DynMachine) -> Option<StateProof> {
        let may_have_state = self.triggers.may_have_state.load(Ordering::Relaxed)
            || machine.storage().is_some_and(|storage| !storage.last_command.is_zero())
            || !machine.lineage().children().is_empty();
        let is_in_doubt = may_have_state && !asks_for_snapshots(self.triggers.snapshot_entries);
        let proof = || self.triggers.proof.get_or_init(|| self.host.state_proof(self.group, self.replica));
        is_in_doubt.then(proof).filter(|proof| !proof.is_given()).cloned()
    }

    /// Records that the state machine may no longer be in its initial state.
    pub(crate) fn note_state(&self) {
        self.triggers.may_have_state.store(true, Ordering::Relaxed);
    }

    /// Makes a snapshot due after the next entry.
    pub(crate) fn hasten_snapshot(&self) {
        self.triggers.snapshot_at.store(0, Ordering::Relaxed);
    }

    /// Requests a periodic snapshot if one is due at the end of a run.
    pub(crate) fn check_snapshot_due(&self, run: &Run) {
        let (last, Triggers { snapshot_entries, may_have_state, .. }) = (run.last(), &self.triggers);
        if !asks_for_snapshots(*snapshot_entries) && !may_have_state.load(Ordering::Relaxed) && has_command(run) {
            self.note_state();
        }
        if self.is_default_snapshot_due(run) || last.0 >= self.triggers.snapshot_at.load(Ordering::Relaxed) {
            self.schedule_snapshot(last);
            self.ready(reason::SNAPSHOT_DUE);
        }
    }

    /// Adds an applied run to the weighted size of the unsaved log, and returns whether a default snapshot is now due.
    fn is_default_snapshot_due(&self, run: &Run) -> bool {
        if self.triggers.snapshot_entries > 0 {
            return false;
        }
        let weight = run.encoded_len() as u64 + run.count() as u64 * ENTRY_WEIGHT_BYTES;
        let before = self.triggers.unsaved_bytes.fetch_add(weight, Ordering::Relaxed);
        // `unsaved_bytes_max` takes a lock to count the replicas, so call it only when the total crosses a multiple of
        // the smallest possible limit.
        let step = (self.host.config.unsaved_log_bytes_max / SHARES_MAX).max(1);
        before % step + weight >= step && before + weight >= self.unsaved_bytes_max()
    }

    /// Arranges for the replica to be notified once `index` is applied. Returns whether `index` is applied already.
    pub(crate) fn notify_when_applied(&self, index: Index) -> bool {
        // Store the awaited index, then load the applied index. `publish_applied` does the reverse, so at least one
        // thread sees the other's store.
        self.triggers.notify_at.store(index.0, Ordering::SeqCst);
        self.published.applied.load(Ordering::SeqCst) >= index.0
    }

    /// Advances the applied index, and notifies the replica if it waits for that.
    pub(crate) fn publish_applied(&self, last: Index, is_check: bool) {
        self.published.applied.store(last.0, Ordering::SeqCst);
        if is_check {
            self.ready(reason::CHECKED);
        }
        if last.0 >= self.triggers.notify_at.load(Ordering::SeqCst) {
            self.triggers.notify_at.store(NEVER, Ordering::Relaxed);
            self.ready(reason::APPLIED);
        }
    }
}
