//! Linearizable reads on the caller's thread, under the lease that the step worker publishes.
//!
//! Invariant: the worker publishes a commit index, and the end of a lease, before it uses the core's output. So no
//! client knows of a commit beyond the published index, and a leader withdraws its published lease before it lets a
//! successor take over.

use crate::group::GroupShared;
use crate::state::metrics::{Operation, RequestTimes};
use longboat_rsm::measure::StageTimes;
use longboat_rsm::{Machine, MachineKind, Pending, Reads, RequestError};

impl GroupShared {
    /// Answers `query` on this thread if that needs no wait, and otherwise enqueues it. The replica's state machine
    /// must have type `S`.
    ///
    /// # Errors
    /// As [`GroupShared::enqueue_reads`].
    pub fn read_inline<S: Machine>(
        &self,
        query: S::Query,
        times: impl Into<RequestTimes>,
    ) -> Result<Pending<S::Answer>, RequestError> {
        let (times, needs_lock) = (times.into(), S::KIND == MachineKind::Exclusive);
        let index = self.published.lease_read_index(times.submitted.unwrap_or_else(|| self.host.clock.now()));
        let index = index.filter(|index| *index <= self.published.applied());
        let machine = (index.is_some() && needs_lock).then(|| self.machine.try_lock()).flatten();
        let Some(index) = index.filter(|_| !needs_lock || machine.is_some()) else {
            let (completion, slots) = self.enqueue_reads::<S>(std::iter::once(query), times)?;
            return Ok(Pending::new(completion, slots.start));
        };
        // Checked after taking the lock, since an apply may have failed while it held the lock.
        self.check_open()?;
        longboat_raft::sometimes!("inline-read");
        let mut reads = Reads::<S>::measured(self.measured(Operation::Read, times));
        let pending = reads.add(query);
        self.lookup_at(machine.as_ref().map(|machine| &***machine), index, Box::new(reads));
        drop(machine);
        if let Some(submitted) = times.submitted {
            let times = StageTimes { submitted, started: submitted, handed: submitted };
            self.record_requests(Operation::Read, times, self.host.clock.now(), 1);
        }
        Ok(pending)
    }
}
