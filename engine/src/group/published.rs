//! The status that a replica's workers publish to other threads.

use longboat_raft::{Index, ReplicaId, Term, Time};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

/// A replica's status, which clients read without involving its worker.
#[derive(Debug, Default)]
pub struct Published {
    /// The current term.
    term: AtomicU64,
    /// The leader's replica id; 0 when unknown.
    leader: AtomicU64,
    /// The commit index.
    pub(crate) commit: AtomicU64,
    /// The time at which the leader's lease ends; 0 without one. Stored after the commit index.
    pub(crate) lease_end: AtomicU64,
    /// The index just before the first kept entry.
    pub(crate) start: AtomicU64,
    /// The last index.
    pub(crate) last: AtomicU64,
    /// The applied index.
    pub(crate) applied: AtomicU64,
    /// The first commit index that the replica learned after it started; 0 until then.
    catch_up_to: AtomicU64,
    /// The index of the newest snapshot.
    pub(crate) snapshot: AtomicU64,
    /// The index of the snapshot whose file a restart would read; 0 if there is none, or it is being replaced.
    pub(crate) snapshot_file: AtomicU64,
    /// The size of the newest snapshot, in KiB.
    snapshot_kib: AtomicU32,
    /// The number of dequeued but unresolved requests, as of the last time that the step worker handled the core's
    /// output.
    pub(crate) under_way: AtomicU64,
    /// The replica cannot continue without a leader's snapshot.
    pub(crate) needs_snapshot: AtomicBool,
    /// A member has another origin, and no leader has confirmed this replica's origin yet.
    pub(crate) origin_disputed: AtomicBool,
    /// The replica is removed, and runs only until its proposals have their results.
    pub(crate) awaits_last_results: AtomicBool,
    /// The first index from which a follower catches up more cheaply from the log than from a snapshot, or zero.
    cheap_log_first: AtomicU64,
    /// The number of read chunks that the step worker had dequeued when it last handled the core's output.
    pub(crate) reads_taken: AtomicU64,
    /// The read chunks answered by the apply worker.
    pub(crate) reads_done: AtomicU64,
    /// The reads of any kind since the replica started.
    reads: AtomicU64,
    /// Snapshot and compaction counters.
    pub counters: SnapshotCounters,
}

impl Published {
    /// The current term.
    pub fn term(&self) -> Term {
        Term(self.term.load(Ordering::Acquire))
    }

    /// Asks the replica to keep the log after `index` for the followers that still need it, while its disk has room.
    pub fn prefer_log_after(&self, index: Index) {
        self.cheap_log_first.store(index.next().0, Ordering::Relaxed);
    }

    /// See [`Self::prefer_log_after`].
    pub(crate) fn log_preferred_after(&self) -> Option<Index> {
        self.cheap_log_first.load(Ordering::Relaxed).checked_sub(1).map(Index)
    }

    /// Whether the replica is removed, and will stop by itself once its proposals have their results.
    pub fn awaits_last_results(&self) -> bool {
        self.awaits_last_results.load(Ordering::Acquire)
    }

    /// The leader's term and replica, if one is known.
    pub(super) fn leader(&self) -> Option<(Term, ReplicaId)> {
        loop {
            let term = self.term();
            let leader = ReplicaId(self.leader.load(Ordering::Acquire));
            if self.term() == term {
                return (!leader.is_zero()).then_some((term, leader));
            }
        }
    }

    /// Called only by the step worker. Returns whether the leader was not known before.
    pub(crate) fn set_leader(&self, term: Term, leader: Option<ReplicaId>) -> bool {
        if self.term.load(Ordering::Relaxed) != term.0 {
            // The leader is cleared before the term changes, so a reader that sees the same term before and after
            // reading the leader never gets another term's leader.
            self.leader.store(0, Ordering::Release);
            self.term.store(term.0, Ordering::Release);
        }
        let leader = leader.unwrap_or(ReplicaId::ZERO).0;
        let is_news = self.leader.load(Ordering::Relaxed) != leader;
        if is_news {
            self.leader.store(leader, Ordering::Release);
        }
        is_news
    }

    /// A read index at or after every write that completed before `now`, or `None` if the replica has no valid leader
    /// lease.
    pub(super) fn lease_read_index(&self, now: Time) -> Option<Index> {
        (now.0 < self.lease_end.load(Ordering::Acquire)).then(|| self.commit())
    }

    /// The commit index.
    pub fn commit(&self) -> Index {
        Index(self.commit.load(Ordering::Acquire))
    }

    /// The index just before the first kept entry.
    pub fn start(&self) -> Index {
        Index(self.start.load(Ordering::Acquire))
    }

    /// The last index.
    pub fn last(&self) -> Index {
        Index(self.last.load(Ordering::Acquire))
    }

    /// The applied index.
    pub fn applied(&self) -> Index {
        Index(self.applied.load(Ordering::Acquire))
    }

    /// The index of the newest snapshot.
    pub fn snapshot(&self) -> Index {
        Index(self.snapshot.load(Ordering::Acquire))
    }

    /// About the size of the newest snapshot.
    pub fn snapshot_bytes(&self) -> u64 {
        u64::from(self.snapshot_kib.load(Ordering::Relaxed)) << 10
    }

    pub(crate) fn set_snapshot_bytes(&self, bytes: u64) {
        self.snapshot_kib.store(u32::try_from(bytes >> 10).unwrap_or(u32::MAX), Ordering::Relaxed);
    }

    /// The snapshot whose file a restart would read.
    pub fn snapshot_file(&self) -> Option<Index> {
        Some(Index(self.snapshot_file.load(Ordering::Acquire))).filter(|index| !index.is_zero())
    }

    /// The reads of any kind since the replica started.
    pub fn reads(&self) -> u64 {
        self.reads.load(Ordering::Relaxed)
    }

    pub(crate) fn count_reads(&self, reads: u64) {
        self.reads.fetch_add(reads, Ordering::Relaxed);
    }

    /// Records a commit index of the group. The first index recorded since the replica started is the replica's
    /// catch-up target.
    pub fn learn_commit(&self, commit: Index) {
        let _ = self.catch_up_to.compare_exchange(0, commit.0, Ordering::AcqRel, Ordering::Acquire);
    }

    /// The first commit index that the replica learned after it started.
    pub fn catch_up_target(&self) -> Option<Index> {
        Some(Index(self.catch_up_to.load(Ordering::Acquire))).filter(|target| !target.is_zero())
    }

    /// Whether the replica has applied its catch-up target.
    pub fn has_caught_up(&self) -> bool {
        self.catch_up_target().is_some_and(|target| self.applied() >= target)
    }

    /// Whether a dequeued request was unresolved when the step worker last handled the core's output.
    pub fn has_requests(&self) -> bool {
        self.under_way.load(Ordering::SeqCst) > 0
    }

    /// Whether the replica cannot continue without a leader's snapshot.
    pub fn needs_snapshot(&self) -> bool {
        self.needs_snapshot.load(Ordering::Relaxed)
    }

    /// Whether a member has another origin, and no leader has confirmed this replica's origin yet.
    pub fn is_origin_disputed(&self) -> bool {
        self.origin_disputed.load(Ordering::Acquire)
    }
}

/// A replica's snapshot counters since it started.
#[derive(Debug, Default)]
pub struct SnapshotCounters {
    /// Snapshots saved.
    pub saved: AtomicU64,
    /// Snapshots installed from a leader.
    pub installed: AtomicU64,
    /// Entries compacted from the log.
    pub truncated: AtomicU64,
}
