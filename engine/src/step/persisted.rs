//! Completes a step worker's durable batches: tells the cores that their writes are persisted, and continues the
//! operations that waited for the disk.

use crate::log::pipeline::AfterDurable;
use crate::replica::Replica;
use crate::replica::context::StepContext;
use crate::step::StepWorker;
use crate::step::table::PREFETCH_AHEAD;
use crate::util::SlotRef;
use longboat_raft::prefetch::prefetch;
use longboat_raft::{PersistToken, Time};
use std::sync::atomic::Ordering;

impl StepWorker {
    pub(super) fn complete_durable(&mut self, now: Time) {
        let durable = self.inbox().durable.through();
        while let Some(batch) = self.cx.pipeline.pop_durable(durable, &self.host) {
            self.complete_tokens(now, batch.tokens);
            batch.after.into_iter().for_each(|after| self.after_durable(after));
        }
        self.backpressure.resume(&self.host.budgets, &mut self.table, &mut self.ready);
    }

    fn complete_tokens(&mut self, now: Time, tokens: Vec<(SlotRef, PersistToken)>) {
        let mut tokens = tokens.into_iter();
        while !tokens.as_slice().is_empty() {
            let ahead = tokens.as_slice()[..tokens.len().min(PREFETCH_AHEAD)].iter().map(|(at, _)| at.slot);
            self.table.each(ahead.clone(), |replica| prefetch(&replica.core));
            self.table.each(ahead, |replica| replica.core.prefetch_heap());
            for (at, token) in tokens.by_ref().take(PREFETCH_AHEAD) {
                // The tokens of an unloaded replica are dropped.
                if self.table.replica_at(at).is_none() {
                    continue;
                }
                self.guarded(at.slot, |w| {
                    let replica = w.table.replica(at.slot);
                    let stepped = replica.core.persisted(token);
                    if stepped.is_err() || replica.has_ready() {
                        w.after_step(at.slot, stepped);
                    } else if replica.core.is_resting() {
                        w.settle(now, at.slot);
                    }
                });
            }
        }
    }

    fn after_durable(&mut self, after: AfterDurable) {
        match after {
            AfterDurable::Saved { at, index, compact_to, request } => {
                self.with_replica_at(at, |replica, cx| replica.save_durable(&cx.io, index, compact_to, request))
            }
            AfterDurable::Compacted { at, compact_to, reply } => {
                self.with_replica_at(at, |replica, cx| replica.compaction_durable(&cx.io, compact_to, reply))
            }
            AfterDurable::Installed { at, meta, resets_log } => {
                self.with_replica_at(at, |replica, cx| replica.install_durable(cx, meta, resets_log))
            }
            AfterDurable::Barrier(durable) => durable.store(true, Ordering::Release),
            AfterDurable::Stopped(state) => self.teardown.stop_durable(&mut self.cx, state),
            AfterDurable::Quarantined(group, settled) => {
                self.host.registry.settle_quarantine(group, settled);
                // No further unload follows, so answer the waiting removals now.
                self.teardown.run_removals(&mut self.cx, group);
            }
            AfterDurable::Tombstoned { group, replica, reply } => self.cx.io.remove_replica(group, replica, reply),
        }
    }

    /// Runs an operation and schedules ready handling, unless the replica has been unloaded.
    fn with_replica_at(&mut self, at: SlotRef, act: impl FnOnce(&mut Replica, &mut StepContext)) {
        if self.table.replica_at(at).is_some() {
            self.guarded(at.slot, |w| act(w.table.replica(at.slot), &mut w.cx));
            self.table.activate(at.slot);
        }
    }
}
