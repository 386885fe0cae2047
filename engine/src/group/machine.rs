//! The handle through which threads share a replica's state machine, and the isolation of its failures.
//!
//! Invariant: every read names the index that it needs, and is answered only by a state machine that has reached it.
//! Every lookup first checks the applied index, so a bug elsewhere can fail a read, but cannot make it stale.

use crate::events::ReplicaEvent;
use crate::group::machine_close::MachineUse;
use crate::group::{GroupShared, reason};
use crate::util::BatchSize;
use longboat_raft::Index;
use longboat_raft::prefetch::{prefetch, prefetch_range};
use longboat_rsm::snapshot::SharedMachine;
use longboat_rsm::{AnyReads, DynMachine, Lookups, MachineKind, RequestError, TimeSlice, WitnessMachine, panic_text};
use parking_lot::{Mutex, MutexGuard};
use std::any::TypeId;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

/// The most bytes of a state machine that are prefetched.
const PREFETCH_BYTES_MAX: usize = 1024;

/// A replica's state machine and its availability.
pub struct MachineHandle {
    /// Locked once per batch by the apply worker, and by stale reads if there are no `lookups`.
    machine: SharedMachine,
    /// Answers reads without the lock, for the kinds of state machine that can. The reference is weak and the state
    /// machine owns the object, so that a replica's handle does not keep a view of the state alive.
    lookups: Option<Weak<dyn Lookups>>,
    /// Where the state machine was allocated, for prefetching without its lock.
    address: usize,
    prefetch_bytes: u16,
    machine_type: TypeId,
    kind: MachineKind,
    pub(crate) batch_size: BatchSize,
    lost: AtomicBool,
    released: AtomicBool,
}

impl MachineHandle {
    pub(super) fn new(machine: Box<dyn DynMachine>, machine_type: TypeId) -> Self {
        Self {
            kind: machine.kind(),
            lookups: machine.lookups().as_ref().map(Arc::downgrade),
            address: std::ptr::from_ref(&*machine).addr(),
            prefetch_bytes: size_of_val(&*machine).min(PREFETCH_BYTES_MAX) as u16,
            machine: Arc::new(Mutex::new(machine)),
            machine_type,
            batch_size: BatchSize::new(),
            lost: AtomicBool::new(false),
            released: AtomicBool::new(false),
        }
    }

    /// Prefetches the lock and the start of the state machine.
    pub(crate) fn prefetch(&self) {
        prefetch(&*self.machine);
        prefetch_range(self.address, self.prefetch_bytes.into());
    }

    /// The kind of state machine.
    pub fn kind(&self) -> MachineKind {
        self.kind
    }

    /// Whether lookups need no lock.
    pub(crate) fn has_concurrent_lookups(&self) -> bool {
        self.lookups.is_some()
    }

    /// Whether the user's state machine has type `S`.
    pub fn is<S: 'static>(&self) -> bool {
        self.machine_type == TypeId::of::<S>()
    }

    /// Locks the state machine.
    pub fn lock(&self) -> MutexGuard<'_, Box<dyn DynMachine>> {
        self.machine.lock()
    }

    /// Locks the state machine unless it is in use.
    pub fn try_lock(&self) -> Option<MutexGuard<'_, Box<dyn DynMachine>>> {
        self.machine.try_lock()
    }

    /// The handle that snapshot jobs keep.
    pub(crate) fn shared(&self) -> &SharedMachine {
        &self.machine
    }

    /// Whether the state is lost: no snapshot could be recovered, and the leader's snapshot has not arrived yet.
    pub fn is_lost(&self) -> bool {
        self.lost.load(Ordering::SeqCst)
    }

    pub(crate) fn set_lost(&self, lost: bool) {
        self.lost.store(lost, Ordering::SeqCst);
    }

    /// Whether the state machine has storage open. The next start of the replica must not open that storage at the same
    /// time.
    pub(crate) fn holds_storage(&self) -> bool {
        self.kind == MachineKind::OnDisk && !self.released.load(Ordering::SeqCst)
    }
}

impl GroupShared {
    /// Like [`GroupShared::lookup_at`], for reads that accept any state.
    pub fn lookup(&self, machine: Option<&dyn DynMachine>, reads: Box<dyn AnyReads>) {
        self.lookup_at(machine, Index::ZERO, reads);
    }

    /// Answers reads that require the log to be applied through `needed`. Uses no lock if the state machine supports
    /// concurrent lookups. Otherwise uses the already locked `machine`, or locks the state machine. A panic fails only
    /// the reads.
    pub fn lookup_at(&self, machine: Option<&dyn DynMachine>, needed: Index, reads: Box<dyn AnyReads>) {
        self.published.count_reads(reads.len() as u64);
        let answer = |lookups: Option<Arc<dyn Lookups>>, reads: Box<dyn AnyReads>| match lookups {
            Some(lookups) => lookups.lookup(reads),
            None => reads.fail(&self.refusal().unwrap_or(RequestError::Stopped)),
        };
        self.guarded(needed, reads, |reads| match (&self.machine.lookups, machine) {
            (Some(lookups), Some(_)) => answer(lookups.upgrade(), reads),
            (Some(lookups), None) => {
                let in_use = MachineUse::for_lookup(self);
                answer(in_use.as_ref().and_then(|_| lookups.upgrade()), reads);
            }
            (None, Some(machine)) => machine.lookup(reads),
            (None, None) => {
                let machine = self.machine.lock();
                // The lookup may have waited for the lock during a recovery that was aborted, or an apply that
                // panicked.
                let lost = || self.machine.is_lost().then_some(RequestError::StateLost);
                match self.refusal().or_else(lost) {
                    Some(error) => reads.fail(&error),
                    None => machine.lookup(reads),
                }
            }
        });
    }

    /// Answers reads until `slice` ends, with the locked `machine` or else concurrently. Returns the batch if some of
    /// its reads are still unanswered.
    pub(crate) fn lookup_slice(
        &self,
        machine: Option<&dyn DynMachine>,
        needed: Index,
        reads: Box<dyn AnyReads>,
        slice: TimeSlice<'_>,
    ) -> Option<Box<dyn AnyReads>> {
        self.guarded(needed, reads, |reads| {
            if let Some(machine) = machine {
                return machine.lookup_slice(reads, slice);
            }
            let in_use = MachineUse::for_lookup(self);
            let Some(lookups) = in_use.as_ref().and_then(|_| self.machine.lookups.as_ref()?.upgrade()) else {
                reads.fail(&self.refusal().unwrap_or(RequestError::Stopped));
                return None;
            };
            lookups.lookup_slice(reads, slice)
        })?
    }

    /// Calls `lookup` if the reads need the state machine and the state machine has applied the log through `needed`. A
    /// lookup changes no replicated state, so a panic fails only its reads.
    fn guarded<T>(
        &self,
        needed: Index,
        mut reads: Box<dyn AnyReads>,
        lookup: impl FnOnce(Box<dyn AnyReads>) -> T,
    ) -> Option<T> {
        // A view of the state is published before its applied index, so the view that `lookup` finds is at least as new
        // as the index read here.
        let applied = self.published.applied();
        if applied < needed {
            reads.fail(&RequestError::NotApplied { asked: needed, applied });
            return None;
        }
        if reads.answer_applied(applied) {
            return None;
        }
        if self.machine.is_lost() {
            reads.fail(&RequestError::StateLost);
            return None;
        }
        let (results, count) = (reads.results(), reads.len() as u32);
        std::panic::catch_unwind(AssertUnwindSafe(|| lookup(reads)))
            .map_err(|panic| results.fail(0, count, &RequestError::LookupFailed(panic_text(&*panic))))
            .ok()
    }

    /// Stops this replica, and nothing else, because its state machine returned an error or panicked.
    pub fn machine_failed(&self, reason: String) {
        self.log_machine_failure(&reason);
        self.host.counters.machine_failures.fetch_add(1, Ordering::Relaxed);
        self.close(RequestError::MachineFailed { replica: self.replica, reason: reason.clone() });
        self.emit(|| ReplicaEvent::MachineFailed { reason });
        self.ready(reason::MACHINE_FAILED);
    }

    /// Drops the locked state machine, which closes its storage. A panic in its destructor is only logged.
    pub(crate) fn release_machine(&self, mut locked: MutexGuard<'_, Box<dyn DynMachine>>) {
        let machine = std::mem::replace(&mut *locked, Box::new(WitnessMachine));
        drop(locked);
        if let Err(panic) = std::panic::catch_unwind(AssertUnwindSafe(|| drop(machine))) {
            tracing::error!(group = %self.group, reason = panic_text(&*panic), "state machine panicked while being dropped");
        }
        self.machine.released.store(true, Ordering::SeqCst);
    }
}

impl Drop for GroupShared {
    /// Any thread may drop the last handle, and must not see a panic of the state machine's destructor.
    fn drop(&mut self) {
        self.try_close_machine();
        self.host.machine_closes.forget(self);
        if Arc::get_mut(&mut self.machine.machine).is_some() {
            self.release_machine(self.machine.lock());
        }
    }
}
