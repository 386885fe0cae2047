//! The progress of a host's snapshot transfers.
//!
//! Invariant: a transfer is listed from its first chunk until it ends in any way.

use crate::events::{ReplicaEvent, SnapshotTransfer};
use crate::group::GroupShared;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The bytes between progress events.
const PROGRESS_EVENT_BYTES: u64 = 16 << 20;

#[derive(Debug)]
struct Entry {
    info: SnapshotTransfer,
    bytes: Arc<AtomicU64>,
}

/// The transfers of a host.
#[derive(Debug, Default)]
pub struct Transfers {
    table: Mutex<BTreeMap<u64, Entry>>,
    next: AtomicU64,
}

impl Transfers {
    /// The transfers in progress, oldest first.
    pub fn list(&self) -> Vec<SnapshotTransfer> {
        let table = self.table.lock();
        table.values().map(|e| SnapshotTransfer { bytes: e.bytes.load(Ordering::Relaxed), ..e.info }).collect()
    }
}

/// A transfer's entry in the table, removed on drop.
#[derive(Debug)]
pub(crate) struct TransferProgress {
    shared: Arc<GroupShared>,
    number: u64,
    info: SnapshotTransfer,
    bytes: Arc<AtomicU64>,
    told: u64,
}

impl TransferProgress {
    pub(crate) fn begin(shared: &Arc<GroupShared>, info: SnapshotTransfer) -> Self {
        let transfers = &shared.host.transfers;
        let number = transfers.next.fetch_add(1, Ordering::Relaxed);
        let bytes = Arc::new(AtomicU64::new(0));
        transfers.table.lock().insert(number, Entry { info, bytes: Arc::clone(&bytes) });
        Self { shared: Arc::clone(shared), number, info, bytes, told: 0 }
    }

    /// Records how many bytes have arrived.
    pub(crate) fn moved(&mut self, bytes: u64) {
        self.bytes.store(bytes, Ordering::Relaxed);
        if bytes >= self.told + PROGRESS_EVENT_BYTES {
            self.told = bytes;
            let info = SnapshotTransfer { bytes, ..self.info };
            self.shared.emit(|| ReplicaEvent::SnapshotProgress(info));
        }
    }
}

impl Drop for TransferProgress {
    fn drop(&mut self) {
        self.shared.host.transfers.table.lock().remove(&self.number);
    }
}
