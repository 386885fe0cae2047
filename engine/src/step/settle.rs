//! Releases what a replica no longer needs, without ready handling.
//!
//! The apply worker does not report back, and a delegated replica may get no other ready handling for seconds. So each
//! replica is checked again shortly after it handed work to apply, while its memory is still in the CPU cache. A
//! follower that expects a message is left until then (`Replica::needs_settling`).

use crate::step::StepWorker;
use crate::step::table::PREFETCH_AHEAD;
use crate::util::SlotRef;
use longboat_raft::Time;
use std::collections::VecDeque;

/// How long a replica's apply work is waited for. If the work takes longer, the replica's next ready handling frees its
/// memory.
const APPLY_WAIT_NANOS: u64 = 20_000_000;

/// The replicas that have handed work to apply and when, oldest first.
pub(super) type Applying = VecDeque<(SlotRef, Time)>;

impl StepWorker {
    /// Frees the finished requests and entries of the replicas whose work has been applied.
    pub(super) fn settle_applied(&mut self, now: Time) {
        let waiting = self.applying.len();
        while let Some(&(at, since)) = self.applying.front() {
            // Start prefetching only at the second replica, because the loop ends at once if the first replica's work
            // is not applied yet.
            if (waiting - self.applying.len()) % PREFETCH_AHEAD == 1 {
                self.table.prefetch_again(self.applying.iter().take(PREFETCH_AHEAD).map(|(at, _)| at.slot), waiting);
            }
            let mut waits = false;
            self.guarded(at.slot, |w| {
                let Some(replica) = w.table.replica_at(at) else { return };
                replica.take_applied();
                waits = replica.awaits_apply() && now.nanos_since(since) < APPLY_WAIT_NANOS;
                if !waits {
                    w.settle(now, at.slot);
                }
            });
            if waits {
                return;
            }
            self.applying.pop_front();
        }
    }

    /// Frees the replica's finished requests and evictable entries, and cancels the deadlines that no longer apply.
    pub(super) fn settle(&mut self, now: Time, slot: u32) {
        let replica = self.table.replica(slot);
        replica.release(&mut self.cx.spares);
        self.backpressure.charge(now, &self.host.budgets, replica);
        self.timers.wheel.schedule(slot, replica.deadline());
    }
}
