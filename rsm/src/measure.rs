//! The metrics data of a chunk of requests: the times of its stages, and the counters for its failures.

use crate::error::{RequestError, Stage};
use longboat_raft::Time;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Marks the requests of a [`Completion`](crate::Completion) as measured.
#[derive(Debug)]
pub struct Measured {
    /// When the first request was submitted.
    submitted: Time,
    /// When the step worker gave the requests to the core, and when it gave them to the apply worker. The apply queue's
    /// lock orders the accesses.
    started: AtomicU64,
    handed: AtomicU64,
    /// Counts the requests that resolve to an error.
    pub failures: Arc<FailureCounters>,
}

/// When a chunk of requests (requests that were queued together) entered each stage of processing. The times never
/// decrease.
#[derive(Clone, Copy, Debug)]
pub struct StageTimes {
    /// When the chunk's first request was submitted.
    pub submitted: Time,
    /// When the replication of the chunk, or the confirmation of its reads, began.
    pub started: Time,
    /// When the chunk was queued for the state machine.
    pub handed: Time,
}

impl Measured {
    /// Creates the measurement for requests. `submitted` is when the first request was submitted.
    pub fn new(submitted: Time, failures: Arc<FailureCounters>) -> Self {
        Self { submitted, started: AtomicU64::new(0), handed: AtomicU64::new(0), failures }
    }

    /// Records that the requests have left the queue, in the step worker's loop iteration that began at `now`.
    pub fn start(&self, now: Time) {
        self.started.store(now.0, Ordering::Relaxed);
    }

    /// Records that the requests were queued for the state machine, in the step worker's loop iteration that began at
    /// `now`.
    pub fn hand_over(&self, now: Time) {
        self.handed.store(now.0, Ordering::Relaxed);
    }

    /// The times so far. If a stage was skipped, or its timestamp precedes that of the previous stage, it gets the
    /// previous stage's timestamp.
    pub fn times(&self) -> StageTimes {
        let started = Time(self.started.load(Ordering::Relaxed)).max(self.submitted);
        let handed = Time(self.handed.load(Ordering::Relaxed)).max(started);
        StageTimes { submitted: self.submitted, started, handed }
    }
}

/// Failed requests, by cause.
// Aligned so that the reference counts of different workers' counters share no cache line.
#[derive(Debug, Default)]
#[repr(align(64))]
pub struct FailureCounters([AtomicU64; FailureCause::ALL.len()]);

impl FailureCounters {
    /// Counts `requests` that failed with `error`.
    #[cold]
    pub fn add(&self, error: &RequestError, requests: u64) {
        self.0[FailureCause::of(error) as usize].fetch_add(requests, Ordering::Relaxed);
    }

    /// The failures with this cause so far.
    pub fn get(&self, cause: FailureCause) -> u64 {
        self.0[cause as usize].load(Ordering::Relaxed)
    }
}

macro_rules! causes {
    ($($errors:pat => $cause:ident = $label:literal,)*) => {
        /// A class of [`RequestError`]s with a common remedy.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum FailureCause {
            $(#[doc = concat!("`", $label, "`")] $cause,)*
        }

        impl FailureCause {
            /// Every cause.
            pub const ALL: &[Self] = &[$(Self::$cause),*];

            /// The cause's name in metrics.
            pub fn label(self) -> &'static str {
                match self {
                    $(Self::$cause => $label,)*
                }
            }

            fn of(error: &RequestError) -> Self {
                use RequestError as E;
                match error {
                    $($errors => Self::$cause,)*
                }
            }
        }
    };
}

causes! {
    E::Busy => Busy = "busy",
    E::DiskFull { .. } => DiskFull = "disk_full",
    E::TooMany { .. } | E::PayloadTooLarge { .. } => TooLarge = "too_large",
    E::NoLeader | E::Timeout { stage: Stage::NoLeader, .. } => NoLeader = "no_leader",
    E::NotLeader { .. } | E::TermChanged { .. } => NotLeader = "not_leader",
    E::Dropped => Dropped = "dropped",
    E::Timeout { stage: Stage::Queue, .. } => QueueTimeout = "queue_timeout",
    E::Timeout { stage: Stage::Quorum | Stage::Disk, .. } => QuorumTimeout = "quorum_timeout",
    E::Timeout { stage: Stage::Apply, .. } => ApplyTimeout = "apply_timeout",
    E::OutcomeUnknown => OutcomeUnknown = "outcome_unknown",
    E::Stopped | E::Removed | E::Superseded | E::OriginMismatch => Stopped = "stopped",
    E::HostFailed(_) => HostFailed = "host_failed",
    E::MachineFailed { .. } | E::StateLost => MachineFailed = "machine_failed",
    E::LookupFailed(_) => LookupFailed = "lookup_failed",
    E::SessionExpired | E::SessionAnswered | E::SessionWindow | E::SessionsUnsupported => Session = "session",
    _ => Other = "other",
}
