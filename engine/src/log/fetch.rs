//! Cold reads: fetches uncached entries for a lagging follower or the local state machine, off the step workers.

use crate::util::Backoff;
use longboat_io::{Clock, Job, JobState};
use longboat_logdb::{LogReader, ReadError};
use longboat_raft::{Fetch, GroupId, Index, Run};
use std::sync::Arc;

type Entries = Result<Vec<Run>, ReadError>;

/// Retries transient read failures, which would otherwise cause a follower to be sent a whole snapshot.
pub(crate) struct RetryingReader {
    reader: Arc<dyn LogReader>,
    clock: Arc<dyn Clock>,
    backoff: Backoff,
}

impl RetryingReader {
    pub(crate) fn new(reader: Arc<dyn LogReader>, clock: Arc<dyn Clock>) -> Self {
        Self { reader, clock, backoff: Backoff::default() }
    }

    /// Like [`LogReader::entries`]. Returns `None` if the caller should retry later.
    pub(crate) fn entries(&mut self, group: GroupId, lo: Index, hi: Index, bytes_max: usize) -> Option<Entries> {
        let now = self.clock.now();
        if self.backoff.is_waiting(now) {
            return None;
        }
        let entries = self.reader.entries(group, lo, hi, bytes_max);
        if let Err(ReadError::Failed(why)) = &entries
            && self.backoff.failed(now)
        {
            tracing::debug!(%group, why, "cannot read log entries; retrying");
            return None;
        }
        self.backoff.reset();
        Some(entries)
    }
}

/// One cold read.
pub(crate) struct FetchJob {
    reader: RetryingReader,
    group: GroupId,
    fetch: Fetch,
    on_done: Option<Box<dyn FnOnce(Entries) + Send>>,
}

impl FetchJob {
    /// Reads the range in `fetch` and passes it to `on_done`.
    pub(crate) fn new(
        reader: Arc<dyn LogReader>,
        group: GroupId,
        fetch: Fetch,
        clock: Arc<dyn Clock>,
        on_done: impl FnOnce(Entries) + Send + 'static,
    ) -> Self {
        Self { reader: RetryingReader::new(reader, clock), group, fetch, on_done: Some(Box::new(on_done)) }
    }
}

impl Job for FetchJob {
    fn step(&mut self, _budget: usize) -> JobState {
        let Fetch { lo, hi, bytes_max, .. } = self.fetch;
        let Some(entries) = self.reader.entries(self.group, lo, hi, bytes_max) else { return JobState::Blocked };
        if let Some(on_done) = self.on_done.take() {
            on_done(entries);
        }
        JobState::Done
    }
}

impl Drop for FetchJob {
    /// Reports a failure even if the read panicked.
    fn drop(&mut self) {
        if let Some(on_done) = self.on_done.take() {
            on_done(Err(ReadError::Failed("the read was interrupted".to_owned())));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::backoff::tests::ManualClock;
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::sync::mpsc;

    /// Fails the given number of times with "too many open files".
    struct Failing(AtomicU64);

    impl LogReader for Failing {
        fn entries(&self, _: GroupId, _: Index, _: Index, _: usize) -> Entries {
            let failed = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok();
            if failed { Err(ReadError::Failed("too many open files".into())) } else { Ok(Vec::new()) }
        }
    }

    fn reading(failed: u64) -> (Arc<ManualClock>, mpsc::Receiver<bool>, FetchJob) {
        let (clock, reader) = (Arc::new(ManualClock::default()), Arc::new(Failing(AtomicU64::new(failed))));
        let fetch = Fetch { ticket: 1, lo: Index(5), hi: Index(9), bytes_max: 1000 };
        let (sender, told) = mpsc::channel();
        let job = FetchJob::new(reader, GroupId(1), fetch, Arc::clone(&clock) as Arc<dyn Clock>, move |entries| {
            sender.send(entries.is_ok()).expect("the receiver is alive");
        });
        (clock, told, job)
    }

    /// Steps the job, with a pause each time, until it has a result.
    fn turns(clock: &ManualClock, job: &mut FetchJob) -> u32 {
        let mut turns = 1;
        while job.step(1) == JobState::Blocked {
            assert_eq!(job.step(1), JobState::Blocked, "a failed read is not retried immediately");
            clock.pause();
            turns += 1;
        }
        turns
    }

    #[test]
    fn entries_that_can_not_be_read_at_present_are_read_later() {
        let (clock, told, mut job) = reading(3);
        assert_eq!((turns(&clock, &mut job), told.try_recv()), (4, Ok(true)));
        let (clock, told, mut job) = reading(u64::MAX);
        turns(&clock, &mut job);
        assert_eq!(told.try_recv(), Ok(false), "a persistent failure is reported");
    }

    #[test]
    fn dropped_reader_fails_its_pending_fetch() {
        let (_, told, job) = reading(0);
        drop(job);
        assert_eq!(told.try_recv(), Ok(false));
    }
}
