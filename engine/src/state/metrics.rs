//! Records a host's latencies, request failures and Raft events. It knows no output format.
//!
//! Invariants:
//! - Recording takes no lock, and a successful request writes only to memory of its own workers.
//! - Measuring a request's latency needs no extra clock readings. It reuses the readings that are made for the
//!   request's deadline, at the start of the step worker's rounds, and after each apply item.
//! - Nothing recorded here affects the engine's behaviour.

mod slow;

use crate::group::GroupShared;
use crate::util::histogram::{Histogram, HistogramTotals};
use longboat_raft::{Role, Time};
use longboat_rsm::RequestError;
use longboat_rsm::measure::{FailureCause, FailureCounters, Measured, StageTimes};
use slow::SlowRequests;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// The kind of a measured request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// A command.
    Proposal,
    /// A linearizable read, or a read index request.
    Read,
}

/// An infrequent event that is always counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counted {
    /// A replica began a pre-vote.
    PreVote,
    /// A replica became a candidate.
    Election,
    /// A replica became the leader.
    ElectionWon,
    /// A saved snapshot is durable.
    SnapshotSaved,
    /// A save or an export failed.
    SnapshotSaveFailed,
    /// A transfer to a follower succeeded.
    SnapshotSent,
    /// A transfer to a follower failed.
    SnapshotSendFailed,
    /// A leader's snapshot was installed. Must stay the last variant.
    SnapshotInstalled,
}

/// A request's deadline and, if its latency is measured, its submission time. Converting from a `Time` sets only the
/// deadline.
#[derive(Clone, Copy, Debug)]
pub struct RequestTimes {
    pub(crate) deadline: Time,
    pub(crate) extension_ms: u32,
    pub(crate) submitted: Option<Time>,
}

impl RequestTimes {
    /// Lets the request outlast its deadline by up to `extension_ms`, while the replica is working on it.
    #[must_use]
    pub fn with_extension(self, extension_ms: u32) -> Self {
        Self { extension_ms, ..self }
    }
}

impl From<Time> for RequestTimes {
    fn from(deadline: Time) -> Self {
        Self { deadline, extension_ms: 0, submitted: None }
    }
}

/// The measurements of one apply worker, in cache lines of their own.
#[derive(Debug, Default)]
#[repr(align(128))]
struct ApplyShard {
    /// By [`Operation`].
    requests: [Histogram; 2],
    calls: Histogram,
    entries: AtomicU64,
}

/// The measurements of a host.
#[derive(Debug)]
pub struct Metrics {
    recording: AtomicBool,
    apply: Box<[ApplyShard]>,
    /// The failure counters, indexed by step worker and [`Operation`]. They are split up because each chunk of requests
    /// holds a reference to its counters.
    failures: Box<[[Arc<FailureCounters>; 2]]>,
    /// The latency from which a request is slow.
    slow_nanos: AtomicU64,
    /// By [`Operation`].
    slow: Box<[SlowRequests; 2]>,
    fsyncs: Box<Histogram>,
    events: Box<[AtomicU64; Counted::SnapshotInstalled as usize + 1]>,
}

impl Metrics {
    pub(crate) fn new(step_workers: usize, apply_workers: usize) -> Self {
        Self {
            recording: AtomicBool::new(false),
            apply: (0..apply_workers).map(|_| ApplyShard::default()).collect(),
            failures: (0..step_workers).map(|_| Default::default()).collect(),
            slow_nanos: AtomicU64::new(u64::MAX),
            slow: Box::default(),
            fsyncs: Box::default(),
            events: Box::default(),
        }
    }

    /// Turns the recording of latencies and request failures on or off. It is off at first.
    pub fn set_recording(&self, recording: bool) {
        self.recording.store(recording, Ordering::Relaxed);
    }

    /// Sets the latency from which a recorded request is counted and logged as slow. Initially no request counts as
    /// slow.
    pub fn set_slow_threshold(&self, threshold: Duration) {
        self.slow_nanos.store(u64::try_from(threshold.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Whether requests are recorded, and a request with this latency is slow.
    pub fn is_slow(&self, nanos: u64) -> bool {
        nanos >= self.slow_nanos.load(Ordering::Relaxed) && self.is_recording()
    }

    /// The slow requests so far.
    pub fn slow_requests(&self, operation: Operation) -> u64 {
        self.slow[operation as usize].total()
    }

    /// Whether latencies and request failures are recorded.
    pub fn is_recording(&self) -> bool {
        self.recording.load(Ordering::Relaxed)
    }

    pub(crate) fn count(&self, event: Counted) {
        self.events[event as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn role_changed(&self, role: Role) {
        match role {
            Role::Follower => {}
            Role::PreCandidate => self.count(Counted::PreVote),
            Role::Candidate => self.count(Counted::Election),
            Role::Leader => self.count(Counted::ElectionWon),
        }
    }

    /// Records a state machine call that applied `entries`.
    #[inline]
    pub(crate) fn record_apply(&self, worker: usize, nanos: u64, entries: u64) {
        if entries > 0 && self.is_recording() {
            self.apply[worker].calls.record(nanos, 1);
            self.apply[worker].entries.fetch_add(entries, Ordering::Relaxed);
        }
    }

    pub(crate) fn record_fsync(&self, nanos: u64) {
        self.fsyncs.record(nanos, 1);
    }

    /// How often the event has occurred.
    pub fn events(&self, event: Counted) -> u64 {
        self.events[event as usize].load(Ordering::Relaxed)
    }

    /// The requests that were refused or failed with this cause.
    pub fn failures(&self, operation: Operation, cause: FailureCause) -> u64 {
        self.failures.iter().map(|shard| shard[operation as usize].get(cause)).sum()
    }

    /// The time from submission to completion, per request.
    pub fn requests(&self, operation: Operation) -> HistogramTotals {
        self.apply.iter().map(|shard| &shard.requests[operation as usize]).collect()
    }

    /// The duration of each state machine call that applied entries.
    pub fn applies(&self) -> HistogramTotals {
        self.apply.iter().map(|shard| &shard.calls).collect()
    }

    /// The entries applied by all recorded state machine calls.
    pub fn applied_entries(&self) -> u64 {
        self.apply.iter().map(|shard| shard.entries.load(Ordering::Relaxed)).sum()
    }

    /// The duration of each write and sync of the log.
    pub fn fsyncs(&self) -> HistogramTotals {
        [&*self.fsyncs].into_iter().collect()
    }
}

impl GroupShared {
    /// Calls `enqueue` with the times of `requests` new requests, which are measured, and counts its refusal.
    ///
    /// # Errors
    /// Returns the error of `enqueue`.
    pub fn submit<T>(
        &self,
        operation: Operation,
        requests: usize,
        timeout: Duration,
        enqueue: impl FnOnce(RequestTimes) -> Result<T, RequestError>,
    ) -> Result<T, RequestError> {
        let (now, deadline) = self.now_and_deadline(timeout);
        let submitted = self.host.metrics.is_recording().then_some(now);
        enqueue(RequestTimes { deadline, extension_ms: 0, submitted }).inspect_err(|error| {
            if submitted.is_some() {
                self.failure_counters(operation).add(error, requests as u64);
            }
        })
    }

    /// Records `requests` that have completed at `now`.
    pub(crate) fn record_requests(&self, operation: Operation, times: StageTimes, now: Time, requests: u64) {
        let (metrics, nanos) = (&self.host.metrics, now.nanos_since(times.submitted));
        metrics.apply[self.apply_worker()].requests[operation as usize].record(nanos, requests);
        if nanos >= metrics.slow_nanos.load(Ordering::Relaxed) && requests > 0 {
            metrics.slow[operation as usize].record(self, operation, times, now, requests);
        }
    }

    /// The latency measurement to attach to a chunk whose first request has these times. `None` if that request is not
    /// measured.
    pub(crate) fn measured(&self, operation: Operation, times: RequestTimes) -> Option<Measured> {
        times.submitted.map(|submitted| Measured::new(submitted, Arc::clone(self.failure_counters(operation))))
    }

    fn failure_counters(&self, operation: Operation) -> &Arc<FailureCounters> {
        &self.host.metrics.failures[self.worker()][operation as usize]
    }
}
