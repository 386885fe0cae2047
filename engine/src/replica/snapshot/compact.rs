//! Step 4 of a snapshot: log compaction. Every compaction is decided in [`Replica::begin_compaction`].
//!
//! Invariant: the log is compacted only through a snapshot whose record is durable or in the same update, and never
//! past an entry that a pin, a fallback snapshot or a follower's install needs. A range's replica also keeps the
//! entries that a lagging follower still needs.

use crate::config::COMPACTION_OVERHEAD;
use crate::events::ReplicaEvent;
use crate::group::admin::Reply;
use crate::group::log::{Compacted, LogHold};
use crate::group::snapshot::SnapshotRequest;
use crate::log::pipeline::AfterDurable;
use crate::log::reclaim::ReclaimJob;
use crate::replica::Replica;
use crate::replica::context::StepContext;
use crate::snapshot::SnapshotIo;
use crate::state::flow::disk_space::DiskLevel;
use longboat_logdb::Update;
use longboat_raft::{Index, LogPos, Progress, Role};
use longboat_rsm::{RequestError, SnapshotRefusal, Stage};
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Replica {
    /// Begins the compaction that goes with a new snapshot at `index`.
    pub(super) fn compaction_point(&mut self, index: Index, request: &SnapshotRequest) -> Option<LogPos> {
        let options = request.options();
        let mut overhead = options.compaction_overhead.unwrap_or(self.config.compaction_overhead);
        if request.is_default && overhead <= COMPACTION_OVERHEAD {
            // Keep at most the entries since the previous snapshot. The overhead is a number of entries, so with large
            // entries it could retain gigabytes.
            overhead = overhead.min(index.0.saturating_sub(self.snapshots.recorded().0));
        }
        let wanted = match options.compaction_index {
            Some(asked) => asked.min(index),
            None if !self.config.auto_compaction && options.compaction_overhead.is_none() => return None,
            None => Index(index.0.checked_sub(overhead)?),
        };
        self.begin_compaction(wanted)
    }

    /// Returns how far towards `wanted` the log can be compacted now. The rest is compacted once no pin, fallback
    /// snapshot or follower needs those entries.
    fn begin_compaction(&mut self, wanted: Index) -> Option<LogPos> {
        let to = self.hold().map_or(wanted, |(bound, _)| wanted.min(bound));
        if to < wanted {
            self.retention.postpone(wanted, self.follower_floor().is_some_and(|floor| floor < wanted));
        }
        let term = self.core.term_at(to).filter(|_| to > self.core.start().index)?;
        self.retention.advance(to).then_some(LogPos::new(term, to))
    }

    /// Handles a client's compaction request.
    pub(crate) fn request_compaction(
        &mut self,
        cx: &mut StepContext,
        through: Option<Index>,
        mut reply: Reply<Compacted>,
    ) {
        let index = self.snapshots.recorded();
        if let Some(asked) = through.filter(|&asked| asked > index) {
            let refusal = SnapshotRefusal::CompactionIndex { asked, index };
            return reply.resolve(Err(RequestError::SnapshotRefused(refusal)));
        }
        // Ignore `compaction_overhead` when disk space is low. It is a number of entries, so large entries could keep
        // the disk full forever.
        let lacks_space = self.shared.host.budgets.disk().level() >= DiskLevel::Low;
        let default = if lacks_space { index } else { self.configured_compaction() };
        self.compact(cx, through.unwrap_or(default), Some(reply));
    }

    /// Retries the postponed compaction, if there is one.
    pub(crate) fn resume_compaction(&mut self, cx: &mut StepContext) {
        if let Some(wanted) = self.retention.take_postponed() {
            self.compact(cx, wanted, None);
        }
    }

    /// Whether a compaction was postponed for a follower that has since caught up.
    pub(crate) fn can_resume_compaction(&self) -> bool {
        let is_released = |wanted| self.follower_floor().is_none_or(|floor| floor >= wanted);
        self.retention.has_postponed()
            && (self.sending.has_caught_up(|to| self.core.progress(to).map(Progress::matched))
                || self.retention.postponed_for_follower().is_some_and(is_released))
    }

    fn compact(&mut self, cx: &mut StepContext, wanted: Index, reply: Option<Reply<Compacted>>) {
        self.abort_lagging_transfers(&cx.io);
        // A recovering state machine has not reached its snapshot yet.
        let compact_to = self.begin_compaction(wanted.min(self.snapshots.recorded()).min(self.core.applied_index()));
        if let Some(to) = compact_to {
            tracing::debug!(group = %self.config.group, replica = %self.config.replica, index = %to.index, "log compaction submitted");
        } else if reply.is_none() {
            return;
        }
        if let Some(timeout) = reply.as_ref().and_then(|reply| reply.timeout(Stage::Disk)) {
            self.waiting.watch(timeout);
        }
        // Written even with nothing to compact, so that the reply follows any compaction in flight.
        cx.pipeline.push(Update { compact_to, ..self.empty_update() });
        cx.pipeline.after_durable(AfterDurable::Compacted { at: self.at, compact_to, reply });
    }

    /// Finishes a durable compaction. The client is answered once the space is reclaimed.
    pub(crate) fn compaction_durable(
        &mut self,
        io: &SnapshotIo,
        compact_to: Option<LogPos>,
        reply: Option<Reply<Compacted>>,
    ) {
        self.drop_compacted(compact_to);
        if let Some(reply) = reply {
            let done = Compacted { through: self.core.start().index, held_by: self.held_by() };
            let (reclaim, shared) = (io.reader.reclaim(), Arc::clone(&self.shared));
            io.housekeeping.spawn(Box::new(ReclaimJob { reclaim, shared, done, reply }));
        }
        self.publish();
    }

    /// Drops durably compacted entries from the core.
    pub(super) fn drop_compacted(&mut self, to: Option<LogPos>) {
        let Some(to) = to else { return };
        let before = self.core.start().index;
        self.core.compact(to.index);
        let index = self.core.start().index;
        let entries = index.0.saturating_sub(before.0);
        self.shared.published.counters.truncated.fetch_add(entries, Ordering::Relaxed);
        tracing::debug!(group = %self.config.group, replica = %self.config.replica, %index, entries, "log compacted");
        if entries > 0 {
            self.shared.emit(|| ReplicaEvent::LogCompacted { through: index });
        }
    }

    /// The index beyond which the log must not be compacted, and the reason, if anything still needs old entries.
    fn hold(&self) -> Option<(Index, LogHold)> {
        let start = self.core.start().index;
        let pinned = self.retention.first_pinned(start);
        let pinned = pinned.map(|index| (index.prev(), LogHold::Pinned { index }));
        let older = self.cold.older.first().map(|&index| (index, LogHold::OlderSnapshot { index }));
        let sent = self.sending.floor().map(|index| (index, LogHold::Install { index }));
        let behind = self.follower_floor().map(|index| (index, LogHold::Follower { index }));
        pinned.into_iter().chain(older).chain(sent).chain(behind).min_by_key(|(bound, _)| *bound)
    }

    /// The lowest index from which a follower can still catch up, if this replica keeps its log for lagging followers.
    fn follower_floor(&self) -> Option<Index> {
        let (host, members) = (&self.shared.host, self.core.membership());
        let cheap = self.shared.published.log_preferred_after().filter(|_| host.budgets.disk().has_room_for_logs())?;
        let start = self.core.start().index.max(cheap);
        let mut others = members.replicas().filter(|id| *id != self.config.replica);
        if self.core.role() != Role::Leader {
            // A follower also keeps its log for a member on an unfit host, because it may be the leader when that
            // member comes back.
            return others
                .any(|id| members.host_of(id).is_some_and(|on| host.health_of(on).is_unfit()))
                .then_some(start);
        }
        let matched = others.filter_map(|id| Some(self.core.progress(id)?.matched()));
        // A match index of zero keeps the log too, because a new leader does not know which entries an absent follower
        // has.
        matched.filter(|index| index.is_zero() || *index >= start).map(|index| index.max(start)).min()
    }

    /// The configured compaction index for the newest recorded snapshot, regardless of whether anything still needs the
    /// entries.
    fn configured_compaction(&self) -> Index {
        Index(self.snapshots.recorded().0.saturating_sub(self.config.compaction_overhead))
    }

    pub(crate) fn held_by(&self) -> LogHold {
        let start = self.core.start().index;
        match self.hold() {
            _ if self.snapshots.recorded().is_zero() => LogHold::NoSnapshot,
            _ if start >= self.snapshots.recorded() => LogHold::Snapshot,
            Some((bound, hold)) if bound <= start => hold,
            _ if start < self.configured_compaction() && !self.config.auto_compaction => LogHold::NotAutomatic,
            _ => LogHold::Overhead,
        }
    }
}
