//! A replica's use of its stored log: client requests, reads of uncached entries, and rewrites for the journal.

use crate::group::admin::Reply;
use crate::group::log::{EntryLimits, LogEntries, LogInfo, LogPin, LogRequest};
use crate::log::fetch::FetchJob;
use crate::log::first_write::FirstWrite;
use crate::log::query::QueryJob;
use crate::mailbox::Command;
use crate::replica::Replica;
use crate::replica::context::StepContext;
use crate::snapshot::SnapshotIo;
use longboat_logdb::{Bootstrap, GroupState, Record, Update};
use longboat_raft::{Fetch, HardState, Index, Role, Run, Time, sometimes};
use longboat_rsm::RequestError;
use std::ops::Range;
use std::sync::Arc;

impl Replica {
    pub(super) fn log_request(&mut self, cx: &mut StepContext, request: LogRequest) {
        let now = cx.io.host.clock.now();
        match request {
            LogRequest::Query(range, limits, reply) => self.query_log(&cx.io, range, limits, reply),
            LogRequest::Pin(index, until, mut reply) => reply.resolve(self.pin_log(now, index, until)),
            LogRequest::Renew(number, until, mut reply) => reply.resolve(self.retention.renew(now, number, until)),
            LogRequest::Release(number) => {
                self.retention.release(number);
                self.resume_compaction(cx);
            }
            LogRequest::Info(mut reply) => reply.resolve(Ok(self.log_info(now))),
            LogRequest::Stored(mut reply) => reply.resolve(Ok(self.stored_state())),
            LogRequest::Compact(through, reply) => self.request_compaction(cx, through, reply),
        }
    }

    fn query_log(&self, io: &SnapshotIo, range: Range<Index>, limits: EntryLimits, mut reply: Reply<LogEntries>) {
        // Only entries that are committed and locally durable can be queried.
        let (first, last) = (self.core.start().index.next(), self.core.handed());
        if range.start < first || range.start > last.next() {
            return reply.resolve(Err(RequestError::LogRange { first, last }));
        }
        let range = range.start..=range.end.prev().min(last);
        let job = QueryJob::new(Arc::clone(&io.reader), Arc::clone(&self.shared), range, limits, reply);
        io.housekeeping.spawn(Box::new(job));
    }

    fn pin_log(&mut self, now: Time, index: Index, until: Time) -> Result<LogPin, RequestError> {
        let number = self.retention.pin(&self.core, now, index, until)?;
        tracing::debug!(group = %self.config.group, replica = %self.config.replica, %index, "log pinned");
        Ok(LogPin::new(Arc::clone(&self.shared), number, index))
    }

    fn log_info(&mut self, now: Time) -> LogInfo {
        self.retention.expire(now);
        let leads = self.core.role() == Role::Leader;
        let others = self.core.membership().replicas().filter(|&id| leads && id != self.config.replica);
        let matched = others.filter_map(|id| Some((id, self.core.progress(id)?.matched())));
        LogInfo {
            first: self.core.start().index.next(),
            last: self.core.last().index,
            commit: self.core.commit(),
            snapshot: self.snapshots.recorded(),
            pins: self.retention.leases(now),
            slowest: matched.min_by_key(|(_, index)| *index),
            held_by: self.held_by(),
        }
    }

    /// Reads entries that the core needs and no longer caches.
    pub(super) fn fetch(&self, io: &SnapshotIo, fetch: Fetch) {
        let (shared, clock) = (Arc::clone(&self.shared), Arc::clone(&io.host.clock));
        let job = FetchJob::new(Arc::clone(&io.reader), shared.group, fetch, clock, move |runs| {
            let Fetch { ticket, lo, .. } = fetch;
            Arc::clone(&shared.host).command(shared.worker(), Command::Fetched { shared, ticket, lo, runs });
        });
        io.cold_reads.spawn(Box::new(job));
    }

    /// Rewrites the hard state and the uncommitted entries, so that their journal segment can be recycled. If the
    /// entries exceed the host's budget, the store asks again later.
    pub(super) fn rewrite_tail(&self, cx: &mut StepContext) {
        let host = &cx.io.host;
        sometimes!("hard-state-sealed-again");
        let mut update = self.empty_update();
        // With nothing durable beyond the commit index, the entries that are still in flight are in a newer segment
        // anyway.
        let (first, last) = (self.core.commit().next(), self.core.durable());
        if first <= last
            && let Some(runs) = self.core.tail_from(first)
            && host.budgets.admit_rewrite(host.clock.now(), runs.iter().map(Run::encoded_len).sum())
        {
            sometimes!("uncommitted-tail-sealed-again");
            update.cut_tail = Some(first);
            update.runs = runs.into_iter().collect();
        }
        cx.pipeline.push(update);
    }

    /// An update without changes, to which a record can be added.
    pub fn empty_update(&self) -> Update {
        Update { group: self.config.group, hard_state: self.core.hard_state(), ..Update::default() }
    }

    /// The stored state once all sealed batches are durable. It excludes entries being compacted, which the replica's
    /// next start would otherwise expect to find.
    pub fn stored_state(&self) -> GroupState {
        let (start, terms) = self.core.log_without(self.retention.compacted());
        GroupState {
            group: self.config.group,
            bootstrap: self.bootstrap(),
            hard_state: self.core.hard_state(),
            snapshot: self.snapshots.newest().cloned(),
            start,
            last: self.core.last(),
            terms,
            removed: false,
            quarantined: None,
        }
    }

    /// The write of [`Replica::bootstrap`] for a new or rejoining replica.
    pub(crate) fn first_write(&self, mut hard_state: HardState, run: Option<Box<Run>>) -> FirstWrite {
        if self.snapshots.newest().is_some() {
            // Store a commit index of zero for now. The real commit index is written with the snapshot's record, which
            // follows.
            hard_state.commit = Index::ZERO;
        }
        let (group, replica, history) = (self.config.group, self.config.replica, self.history);
        let (members, gone) = (Arc::clone(&self.shared.initial_membership), self.cold.gone.clone());
        FirstWrite { group, replica, history, members, gone, hard_state, run }
    }

    /// The second write of a new replica, if it starts from a snapshot.
    pub(crate) fn first_snapshot_update(&self, hard_state: HardState) -> Option<Update> {
        let record = Record::Snapshot(self.snapshots.newest()?.clone());
        Some(Update { group: self.config.group, hard_state, record: Some(Box::new(record)), ..Update::default() })
    }

    /// The replica's bootstrap record, which is its first record in the log store.
    pub(crate) fn bootstrap(&self) -> Bootstrap {
        Bootstrap {
            replica: self.config.replica,
            epoch: self.history.epoch(),
            fingerprint: self.history.fingerprint(),
            membership: (*self.shared.initial_membership).clone(),
            gone: self.cold.gone.clone(),
        }
    }
}
