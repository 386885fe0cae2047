//! Shares a replica's cursor table, lineage and descriptor with other threads.
//!
//! Invariant: all three are published before the applied index, so a reader that has seen an index sees its changes.

use crate::group::GroupShared;
use bytes::Bytes;
use longboat_raft::Index;
use longboat_rsm::cursor::Cursors;
use longboat_rsm::lineage::{Lineage, Remains};
use longboat_rsm::{DynMachine, RangeDescriptor, RangeState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The replicated state that a state machine's adapter keeps for the engine.
#[derive(Default)]
pub(super) struct Tables {
    cursors: Option<Cursors>,
    lineage: Lineage,
    descriptor: Option<Arc<RangeDescriptor>>,
}

/// The parts of the published descriptor that each command needs, readable without locking the tables. The stamp is
/// changed only while the tables are locked.
pub(super) struct DescriptorStamp(AtomicU64);

impl DescriptorStamp {
    const EXISTS: u64 = 1;
    const RETIRED: u64 = 2;

    pub(super) fn new(descriptor: Option<&RangeDescriptor>) -> Self {
        Self(AtomicU64::new(descriptor.map_or(0, Self::of)))
    }

    /// Packs the descriptor's generation into the bits above the two flags.
    fn of(descriptor: &RangeDescriptor) -> u64 {
        let retired = if descriptor.state == RangeState::Retired { Self::RETIRED } else { 0 };
        descriptor.generation << 2 | retired | Self::EXISTS
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::Acquire)
    }

    fn set(&self, descriptor: Option<&RangeDescriptor>) {
        self.0.store(descriptor.map_or(0, Self::of), Ordering::Release);
    }
}

impl Tables {
    /// Returns `None` if the group has no cursors, lineage or descriptor.
    pub(super) fn of(machine: &dyn DynMachine) -> Option<Self> {
        let descriptor = machine.range_descriptor().cloned().map(Arc::new);
        Some(Self { cursors: machine.cursors(), lineage: machine.lineage(), descriptor })
            .filter(|tables| !tables.is_empty())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.cursors.is_none() && self.lineage.is_empty() && self.descriptor.is_none()
    }
}

impl GroupShared {
    /// The cursor table, if the group has cursors. It is at or past the applied index.
    pub fn cursors(&self) -> Option<Cursors> {
        self.cold.lock().as_ref()?.tables.cursors.clone()
    }

    /// The group's parent, children and lease setting, at or past the applied index. A witness knows none of these.
    pub fn lineage(&self) -> Lineage {
        self.cold.lock().as_ref().map(|cold| cold.tables.lineage.clone()).unwrap_or_default()
    }

    /// The keys that the state machine owns, at or past the applied index. A replica without state knows none.
    pub fn descriptor(&self) -> Option<Arc<RangeDescriptor>> {
        let descriptor = self.cold.lock().as_ref()?.tables.descriptor.clone();
        descriptor.filter(|_| !self.machine.is_lost())
    }

    /// Whether the published descriptor is [`RangeState::Retired`].
    pub fn has_retired(&self) -> bool {
        self.descriptor_stamp.get() & DescriptorStamp::RETIRED != 0 && !self.machine.is_lost()
    }

    /// The encoded [`Remains`] for the record of the group's deletion, at most 64 KiB. `is_final` says that the replica
    /// has stopped, and that no split was open.
    pub fn remains(&self, is_final: bool) -> Bytes {
        let [applied, last] = [&self.published.applied, &self.published.last].map(|at| at.load(Ordering::Acquire));
        Remains::new(&self.lineage(), self.cursors().as_ref(), Index(last), is_final && applied >= last).to_bytes()
    }

    /// Publishes the state machine's tables, which a control entry or a recovery may have replaced.
    pub(crate) fn publish_tables(&self, machine: &dyn DynMachine) {
        let (tables, mut cold) = (Tables::of(machine), self.cold.lock());
        self.descriptor_stamp.set(tables.as_ref().and_then(|tables| tables.descriptor.as_deref()));
        if tables.is_some() || cold.is_some() {
            let before = std::mem::replace(&mut cold.get_or_insert_default().tables, tables.unwrap_or_default());
            drop(cold);
            // Drop the old tables outside the lock, because doing so may free a large backlog.
            drop(before);
        }
    }

    /// Publishes the state machine's descriptor, if a command has changed it.
    pub(crate) fn publish_descriptor(&self, machine: &dyn DynMachine) {
        let Some(descriptor) = machine.range_descriptor() else { return };
        if self.descriptor_stamp.get() != DescriptorStamp::of(descriptor) {
            let mut cold = self.cold.lock();
            cold.get_or_insert_default().tables.descriptor = Some(Arc::new(descriptor.clone()));
            self.descriptor_stamp.set(Some(descriptor));
        }
    }
}
