//! The log writer's inbox of sealed batches.
//!
//! Invariants: each batch is taken exactly once, in its worker's order. The log writer is woken after the push.

use crate::log::writer::SealedBatch;
use crate::util::notify::Notifier;
use crate::util::sync::Mutex;
use longboat_logdb::{LogStats, Update};
use std::sync::Arc;

/// The most update buffers kept for reuse.
const SPARES_MAX: usize = 4;

/// Carries batches to the log writer, and empty buffers back to the step workers.
#[derive(Debug)]
pub struct WriterInbox {
    left: Mutex<Left>,
    /// Wakes the log writer.
    pub notifier: Arc<Notifier>,
    stats: Mutex<LogStats>,
}

#[derive(Debug, Default)]
struct Left {
    batches: Vec<SealedBatch>,
    /// Empty buffers for the next batches.
    spares: Vec<Vec<Update>>,
}

impl WriterInbox {
    /// An empty inbox.
    pub fn new(notifier: Arc<Notifier>) -> Arc<Self> {
        Arc::new(Self { left: Mutex::new(Left::default()), notifier, stats: Mutex::new(LogStats::default()) })
    }

    /// Submits a batch. Batches become durable in submission order.
    pub fn push(&self, batch: SealedBatch) {
        self.notifier.after(|| self.left.lock().batches.push(batch));
    }

    /// Like [`WriterInbox::push`], but also returns an empty buffer for the updates of the worker's next batch.
    pub fn exchange(&self, batch: SealedBatch) -> Vec<Update> {
        let updates = batch.updates.len();
        let spare = self.notifier.after(|| {
            let mut left = self.left.lock();
            left.batches.push(batch);
            left.spares.pop()
        });
        spare.unwrap_or_else(|| Vec::with_capacity(updates))
    }

    /// Swaps the batches into the empty `out`, and refills the spare buffers from `spares`.
    pub(crate) fn take(&self, out: &mut Vec<SealedBatch>, spares: impl FnMut() -> Option<Vec<Update>>) {
        let mut left = self.left.lock();
        std::mem::swap(&mut left.batches, out);
        let room = SPARES_MAX.saturating_sub(left.spares.len());
        left.spares.extend(std::iter::from_fn(spares).take(room));
    }

    /// Drops the batches, which will never be written.
    pub(crate) fn clear(&self) {
        let batches = std::mem::take(&mut self.left.lock().batches);
        drop(batches);
    }

    /// Frees the spare buffers.
    pub(crate) fn shrink(&self) {
        let spares = std::mem::take(&mut self.left.lock().spares);
        drop(spares);
    }

    /// The store's statistics as of the log writer's last round.
    pub fn stats(&self) -> LogStats {
        *self.stats.lock()
    }

    pub(crate) fn set_stats(&self, stats: LogStats) {
        *self.stats.lock() = stats;
    }
}
