//! Ready handling: routes the output of a replica's core to the log, the network and the apply worker.
//!
//! Invariants:
//! - A message leaves before the round's batch is durable only if the core marked it as early, or if it is a leader
//!   transfer or consistency check message, which promises nothing.
//! - The commit index and the lease are published before any output is used. A notice, a result or a message reveals a
//!   commit only through that output.

use crate::events::ReplicaEvent;
use crate::mailbox::{ApplyItem, Waiter};
use crate::replica::Replica;
use crate::replica::context::{Deferred, StepContext};
use crate::replica::removal::RemovalNotice;
use longboat_logdb::Update;
use longboat_raft::run::encoded_len;
use longboat_raft::{Body, Event, LogPos, Output, Run, SnapshotMeta, Time};
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Replica {
    /// Handles the core's output, using `out` as a buffer. Returns whether there may be more.
    #[inline]
    pub(crate) fn handle_ready(&mut self, cx: &mut StepContext, now: Time, out: &mut Output) -> bool {
        self.sync_suspicions(now, &cx.io.host.peers);
        self.take_applied();
        // First free the entries that a follower has applied but still caches, so that the next run to apply is the
        // oldest cached run.
        self.core.trim();
        self.core.take_output(now, out);
        self.publish_commit();
        self.keep_routes(out);
        // Persist first, so that a panic further down cannot separate acknowledgements and votes from the writes that
        // they depend on.
        self.persist(cx, now, out);
        let (group, history) = (self.config.group, self.history);
        for message in &mut out.early {
            self.withhold_commit_from_fenced(&cx.io.host.stores, message);
            cx.outbound.push(self.host_of(message.to), group, history, message);
        }
        let mut again = self.pace(cx, now, out);
        self.begin_turn(now);
        if out.has_notices() || !self.is_plain() || out.committed.iter().any(concerns_engine) {
            again |= self.handle_all(cx, now, out);
        } else {
            out.committed.reverse();
            while let Some(run) = out.committed.last() {
                let waiter = self.waiter_of(now, run);
                let items = cx.items_for(&self.shared);
                items.push_back(ApplyItem::Run(out.committed.pop().expect("it has a last run"), waiter));
            }
            out.clear_sent();
        }
        self.core.trim();
        if let Some(index) = self.core.reads_on_when_applied() {
            again |= self.shared.notify_when_applied(index);
        }
        self.publish_catch_up();
        self.publish();
        if self.can_resume_compaction() {
            cx.defer(self.at, Deferred::Compact);
        }
        again
    }

    /// Whether the replica has none of the state that [`Replica::handle_all`] acts on, apart from proposals of the
    /// current term.
    #[inline]
    fn is_plain(&self) -> bool {
        self.waiting.get().is_none()
            && self.cold.get().is_none()
            && self.admin.is_none()
            && self.closed.is_none()
            && self.sending.is_unused()
            && !self.has_new_input
            && !self.awaits_term()
    }

    /// Handles all output other than messages and writes, drives the operations in progress, and empties `out`. Returns
    /// whether the core needs another pass.
    #[inline(never)]
    fn handle_all(&mut self, cx: &mut StepContext, now: Time, out: &mut Output) -> bool {
        let again = self.digest(cx, now, out) | self.drive_splits(cx, now);
        if self.admin.is_some() || !self.cold.comparisons.is_empty() {
            for message in self.admin_messages().into_iter().chain(self.drive_comparisons(now)) {
                cx.outbound.push(self.host_of(message.to), self.config.group, self.history, &message);
            }
        }
        self.discard_uninstalled(&cx.io);
        self.serve_snapshots(cx, out);
        for &fetch in &out.fetches {
            self.fetch(&cx.io, fetch);
        }
        out.clear();
        // Free the cold state if it is empty. A busy replica never quiesces, so it would otherwise keep that state and
        // take this slow path forever. Without this shrink, it would take this slow path forever.
        self.cold.shrink();
        again
    }

    /// Adds the core's writes to the open batch, with the messages that must wait for them.
    #[inline(always)]
    fn persist(&mut self, cx: &mut StepContext, now: Time, out: &mut Output) {
        let group = self.config.group;
        cx.pipeline.wake_when_durable(self.core.awaits_disk());
        if let Some(writes) = &mut out.persist {
            self.sending.logged(encoded_len(&writes.runs) as u64);
            let record = writes.install.as_ref().map(|meta| self.record_install(cx, SnapshotMeta::clone(meta), true));
            cx.pipeline.push_writes(group, writes, record);
        }
        if let Some(token) = out.token.take() {
            cx.pipeline.push_token(self.at, token);
        }
        if let Some(meta) = &out.recover {
            // This snapshot does not reset the log, so the entries after it go to the apply worker without waiting for
            // the snapshot's record to be durable.
            let record = Some(self.record_install(cx, meta.clone(), false));
            cx.pipeline.push(Update { record, ..self.empty_update() });
        }
        for message in &mut out.held {
            self.withhold_commit_from_fenced(&cx.io.host.stores, message);
            let Some(host) = self.host_of(message.to) else { continue };
            if matches!(message.body, Body::TimeoutNow) {
                // The target should know the latest commit index when it campaigns.
                cx.outbound.expedite(now, host);
                if !cx.io.host.vitals.judged().is_fit() {
                    // The transfer target has the whole log, so send `TimeoutNow` without waiting for a write to this
                    // unfit host's disk.
                    cx.outbound.push(Some(host), group, self.history, message);
                    continue;
                }
            }
            cx.pipeline.hold(host, group, self.history, message);
        }
    }

    /// Passes the core's output to the requests that wait for it, and queues apply work in order. Returns whether the
    /// core got new input and needs another pass.
    fn digest(&mut self, cx: &mut StepContext, now: Time, out: &mut Output) -> bool {
        let awaited_term = self.awaits_term();
        let retries_reads = !self.waiting.unasked.is_empty() && self.begins_term(&out.committed);
        for refused in &out.refused {
            self.forward_refused(refused);
        }
        if let Some(meta) = &out.install {
            self.skipped(meta.pos);
            self.cold.installing = Some(meta.pos.index);
        }
        if let Some(meta) = &out.recover {
            self.skipped(meta.pos);
            cx.apply(&self.shared, ApplyItem::Recover(Box::new(meta.clone())));
        }
        if !out.committed.is_empty() {
            self.hand_runs(cx, now, &mut out.committed);
        }
        for &closed in &out.closed {
            self.forwards_closed(closed);
        }
        self.settle_closed();
        for ready in &out.reads {
            self.read_ready(now, ready.context, ready.index);
        }
        self.hand_reads(cx, now);
        let (moved, mut ended) = if out.events.is_empty() { (false, false) } else { self.handle_events(now, out) };
        if (moved || retries_reads) && !self.waiting.unasked.is_empty() {
            self.ask_reads(now);
            self.has_new_input = true;
        }
        self.release_forwards(now);
        ended |= awaited_term && !self.awaits_term();
        // Retry the requests that waited for a leader or for the end of a transfer.
        if moved || ended {
            self.unpark(now);
        }
        self.admin_drive(now);
        let has_new_input = std::mem::take(&mut self.has_new_input);
        moved || ended || has_new_input
    }

    /// Queues committed runs for apply, with their waiters.
    fn hand_runs(&mut self, cx: &mut StepContext, now: Time, committed: &mut Vec<Run>) {
        self.watch_runs(cx, committed);
        for run in committed.drain(..) {
            self.park_outlived(run.term());
            let split = if run.is_control() || run.has_config() { self.split_committed(&run) } else { None };
            let waiter = if split.is_some() {
                None
            } else if run.is_check() {
                self.check_committed(now, &run);
                None
            } else {
                self.waiter_of(now, &run)
            };
            if self.admin.is_some() {
                self.admin_committed(&run);
            }
            match split {
                Some(split) => cx.apply(&self.shared, split),
                None => cx.apply(&self.shared, ApplyItem::Run(run, waiter)),
            }
        }
    }

    /// The destination of the results of a run that is handed to apply, if it was proposed here.
    #[inline(always)]
    fn waiter_of(&mut self, now: Time, run: &Run) -> Option<Waiter> {
        let waiter = self.tracker.get_mut()?.handed(run, self.origin)?;
        waiter.results.measurement().inspect(|measured| measured.hand_over(now));
        Some(waiter)
    }

    /// Handles the core's events. Returns whether the leader has changed, and whether a transfer has ended.
    #[cold]
    #[inline(never)]
    fn handle_events(&mut self, now: Time, out: &mut Output) -> (bool, bool) {
        let (mut moved, mut ended) = (false, false);
        for event in out.events.drain(..) {
            match event {
                Event::TransferEnded { to, outcome } => {
                    self.admin_transfer_ended(to, outcome);
                    ended = true;
                }
                Event::ReplicationStalled { to, matched } => tracing::warn!(
                    group = %self.config.group, replica = %to, host = ?self.host_of(to), %matched,
                    "replica responds but makes no progress; retrying with backoff. Check its host's log, disk and link"
                ),
                Event::RoleChanged { role, .. } => self.shared.host.metrics.role_changed(role),
                Event::Removed { change } => self.cold.removed = Some(RemovalNotice::new(now, change)),
                Event::MembershipChanged { .. } => {
                    // Force a new check of whether the members' hosts are suspected or fenced.
                    self.suspicions = 0;
                    self.fences = 0;
                    let after = self.shared.host.interner.membership(Arc::clone(self.core.shared_membership()));
                    let config = Arc::clone(self.core.shared_config());
                    self.core.share(&after, &config);
                    let before = self.shared.replace_membership(Arc::clone(&after));
                    self.shared.host.stores.bind(self.config.group, self.history.epoch(), &after);
                    let host = &self.shared.host;
                    host.peers.members_changed(host.config.host, &before, &after);
                    self.shared.emit(|| ReplicaEvent::MembershipChanged(after));
                }
                Event::LeaderChanged { leader, term } => {
                    moved = true;
                    if leader.is_some() {
                        self.shared.published.origin_disputed.store(false, Ordering::Release);
                    }
                    self.shared.emit(|| ReplicaEvent::LeaderChanged { leader, term });
                }
                _ => {}
            }
        }
        if moved {
            tracing::debug!(group = %self.config.group, replica = %self.config.replica, term = %self.core.term(), leader = ?self.core.leader(), "leader changed");
            self.admin_leader_changed(now);
            self.withdraw_leader_reads();
        }
        (moved, ended)
    }

    /// Handles a log reset to a snapshot at `through`. The proposals that it covers have an unknown outcome.
    #[cold]
    #[inline(never)]
    fn skipped(&mut self, through: LogPos) {
        if let Some(tracker) = self.tracker.get_mut() {
            tracker.skipped(through);
        }
        self.admin_skipped(through);
        self.splits_skipped();
        self.lose_pins();
    }
}

/// Whether the step worker itself acts on the run once it is committed.
fn concerns_engine(run: &Run) -> bool {
    run.is_control() || run.has_config() || run.is_check()
}
