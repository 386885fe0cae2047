//! A replica's ready flags, which say why its step worker must handle it, and its *route*: the worker and slot that
//! have it.
//!
//! Invariants:
//! - The worker eventually takes every flag that is set. The thread that sets the first flag adds the replica to its
//!   worker's ready list. If the replica is not loaded yet, it is added when it is loaded.
//! - Flags are taken atomically before their queues are drained, so an item that misses the drain sets its flag again.
//! - A replica may be listed spuriously or under a stale slot. Slots, generations and the timing wheel are private to
//!   the worker, which skips stale entries.

use crate::util::sync::{AtomicU32, AtomicU64, Ordering};
use longboat_raft::plant;
use std::hash::Hash;

/// A slot in a worker's replica table. Slots are reused under a new generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SlotRef {
    /// The slot.
    pub slot: u32,
    /// The slot's generation when the replica was loaded.
    pub generation: u32,
}

/// The route bit that marks a loaded replica.
const LOADED: u64 = 1 << 63;
/// A route packs the worker (15 bits), the generation (24 bits) and the slot (24 bits), which allows sixteen million
/// replicas per worker.
const WORKER_SHIFT: u32 = 48;
const GENERATION_SHIFT: u32 = 24;
const FIELD_MASK: u64 = (1 << 24) - 1;

/// A replica's ready reasons and its route.
#[derive(Debug)]
pub struct ReadyFlags {
    /// Worker, generation, slot.
    route: AtomicU64,
    reasons: AtomicU32,
}

impl ReadyFlags {
    /// The flags of a replica that `worker` has yet to load.
    pub fn new(worker: usize) -> Self {
        Self { route: AtomicU64::new((worker as u64) << WORKER_SHIFT), reasons: AtomicU32::new(0) }
    }

    /// The step worker that has the replica.
    pub fn worker(&self) -> usize {
        ((self.route.load(Ordering::SeqCst) & !LOADED) >> WORKER_SHIFT) as usize
    }

    /// Sets a reason. Returns the worker and slot if the caller must add the replica to the ready list.
    #[must_use]
    pub fn set(&self, reason: u32) -> Option<(usize, SlotRef)> {
        // A replica that is not loaded yet is checked when it loads.
        if self.reasons.fetch_or(reason, Ordering::SeqCst) == 0 { self.place() } else { None }
    }

    /// Takes the reasons.
    pub fn take(&self) -> u32 {
        if plant::is("reasons-taken-in-two-steps") {
            let reasons = self.reasons.load(Ordering::SeqCst);
            self.reasons.store(0, Ordering::SeqCst);
            return reasons;
        }
        self.reasons.swap(0, Ordering::SeqCst)
    }

    /// Records the slot into which the replica was loaded. Returns the same as [`ReadyFlags::set`].
    #[must_use]
    pub fn loaded(&self, at: SlotRef) -> Option<(usize, SlotRef)> {
        let worker = (self.worker() as u64) << WORKER_SHIFT;
        let generation = (u64::from(at.generation) & FIELD_MASK) << GENERATION_SHIFT;
        let early = plant::is("looked-before-it-moved-in").then(|| self.reasons.load(Ordering::SeqCst));
        self.route.store(LOADED | worker | generation | u64::from(at.slot), Ordering::SeqCst);
        // Read after storing the route: a later setter sees the route, and an earlier setter's reason is seen here.
        let reasons = early.unwrap_or_else(|| self.reasons.load(Ordering::SeqCst));
        if reasons != 0 { self.place() } else { None }
    }

    fn place(&self) -> Option<(usize, SlotRef)> {
        let route = self.route.load(Ordering::SeqCst);
        let slot = (route & FIELD_MASK) as u32;
        let generation = (route >> GENERATION_SHIFT & FIELD_MASK) as u32;
        let worker = ((route & !LOADED) >> WORKER_SHIFT) as usize;
        (route & LOADED != 0).then_some((worker, SlotRef { slot, generation }))
    }
}
