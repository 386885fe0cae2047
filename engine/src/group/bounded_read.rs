//! Reads with a staleness bound.
//!
//! A *barrier* is a read index request. Once a barrier has completed, the replica has applied every proposal that
//! completed before the barrier began. So a read needs no other host as long as the time since the last completed
//! barrier began is below the read's staleness bound. Only bounded reads start barriers and poll their results, so
//! other requests pay nothing.
//!
//! Invariant: a barrier's time is read before it is requested, on this host's clock, and is compared with no other
//! clock.

use crate::calls::nanos;
use crate::group::GroupShared;
use crate::group::client::Part;
use crate::group::queue::{Deadlines, ReadChunk};
use crate::state::metrics::{Operation, RequestTimes};
use longboat_raft::{Index, Time};
use longboat_rsm::{Machine, Pending, Reads, RequestError};
use smallvec::SmallVec;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// A replica's barriers, each with the time at which it began.
#[derive(Default)]
pub(super) struct Barriers {
    /// The start time and the index of the last completed barrier.
    completed: Option<(Time, Index)>,
    /// The barrier that was started after the last completed barrier. Its result is `None` while it is being enqueued.
    open: Option<(Time, Option<Pending<Index>>)>,
}

impl Barriers {
    pub(super) fn is_empty(&self) -> bool {
        self.completed.is_none() && self.open.is_none()
    }

    /// The index of the last completed barrier, if the barrier began less than `bound_nanos` before `now`.
    fn within(&mut self, now: Time, bound_nanos: u64) -> Option<Index> {
        if let Some((began, Some(pending))) = &mut self.open
            && let Poll::Ready(outcome) = Pin::new(pending).poll(&mut Context::from_waker(Waker::noop()))
        {
            self.completed = outcome.ok().map(|index| (*began, index)).or(self.completed);
            self.open = None;
        }
        self.completed.filter(|(began, _)| now.nanos_since(*began) < bound_nanos).map(|(_, index)| index)
    }
}

impl GroupShared {
    /// Whether a read with this bound would need no other host.
    pub fn is_within(&self, staleness_max: Duration) -> bool {
        let now = self.host.clock.now();
        self.cold.lock().as_mut().is_some_and(|cold| cold.barriers.within(now, nanos(staleness_max)).is_some())
    }

    /// Enqueues queries whose answers reflect every proposal that completed `staleness_max` or longer before this call.
    /// The replica's state machine must have type `S`.
    ///
    /// # Errors
    /// As [`GroupShared::enqueue_reads`].
    pub fn enqueue_bounded_reads<S: Machine>(
        &self,
        queries: impl ExactSizeIterator<Item = S::Query>,
        staleness_max: Duration,
        times: RequestTimes,
    ) -> Result<Part<S::Answer>, RequestError> {
        match self.barrier_within(nanos(staleness_max), times.deadline) {
            Some(index) => self.enqueue_reads_at::<S>(index, queries.collect(), times),
            None => self.enqueue_reads::<S>(queries, times),
        }
    }

    /// Returns the index of a barrier within the bound. Starts the next barrier once the last one is half as old as the
    /// bound, so that a steady stream of reads never waits.
    fn barrier_within(&self, bound_nanos: u64, deadline: Time) -> Option<Index> {
        let now = self.host.clock.now();
        let mut cold = self.cold.lock();
        let barriers = &mut cold.get_or_insert_default().barriers;
        let index = barriers.within(now, bound_nanos);
        if bound_nanos == 0 || barriers.open.is_some() || barriers.within(now, bound_nanos / 2).is_some() {
            return index;
        }
        barriers.open = Some((now, None));
        // Unlock first, because enqueuing may fail other requests, which runs their wakers.
        drop(cold);
        let pending = self.enqueue_read_index(deadline).ok();
        self.cold.lock().get_or_insert_default().barriers.open = pending.map(|pending| (now, Some(pending)));
        index
    }

    /// Enqueues queries that wait only until `index` is applied.
    fn enqueue_reads_at<S: Machine>(
        &self,
        index: Index,
        queries: SmallVec<S::Query, 1>,
        times: RequestTimes,
    ) -> Result<Part<S::Answer>, RequestError> {
        let (count, limit) = (queries.len(), self.host.config.queue_reads_max);
        self.admit_reads(count)?;
        self.enqueue_extra(|extras| {
            let joins =
                |(at, chunk): &mut (Index, ReadChunk)| *at == index && chunk.reads.as_any_mut().is::<Reads<S>>();
            if !extras.waits.last_mut().is_some_and(joins) {
                let reads = Box::new(Reads::<S>::measured(self.measured(Operation::Read, times)));
                extras.waits.push((index, ReadChunk { reads, deadlines: Deadlines::default() }));
            }
            let (_, chunk) = extras.waits.last_mut().expect("a chunk was found or added");
            if chunk.reads.len() + count > limit {
                return Err(RequestError::Busy);
            }
            Ok(chunk.add::<S>(queries, times))
        })?
    }
}
