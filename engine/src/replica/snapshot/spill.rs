//! Lets a follower go on appending to its log on disk while its state machine loads a snapshot.
//!
//! Otherwise the entries that wait for the state machine would fill the follower's share of memory. It would pause
//! replication, fall behind the leader's log and need another snapshot. So the follower *spills*: it keeps new entries
//! only on disk, until it has loaded the snapshot and applied the entries that arrived meanwhile. While it spills, it
//! leads only if no other voter can be elected, and only until another voter has caught up with its log.
//!
//! Invariant: a state machine that never catches up cannot fill the disk. Beyond a bound, entries wait in memory again.

use crate::group::reason;
use crate::replica::Replica;
use crate::state::flow::budgets::Budgets;
use longboat_raft::{Index, Role};

/// The bytes of unapplied entries that may stay in memory before a follower starts to keep new entries only on disk.
/// Less is kept if this size is a large part of a replica's memory share.
const BACKLOG_BYTES_MAX: usize = 4 << 20;
/// The most bytes that are spilled. They also stay below the free disk space.
const SPILLED_BYTES_MAX: u64 = 64 << 30;

/// The progress of a follower that spills. It catches up in rounds, each of which applies the entries that were
/// committed before the round began.
pub(crate) struct Spill {
    /// The bytes appended to the log when spilling began, and when the current round began.
    began_bytes: u64,
    round_bytes: u64,
    round_end: Index,
    /// The bytes of entries that the apply worker was given before spilling began. They stay in memory until the first
    /// round ends.
    handed_bytes: usize,
}

impl Replica {
    /// The bytes of entries in memory. Begins or ends spilling first, since the core does not count what it has
    /// evicted.
    #[inline]
    pub(crate) fn review_log_memory(&mut self, budgets: &Budgets) -> usize {
        if self.flow.spill.is_some() {
            self.continue_spill(budgets);
        } else if self.snapshots.is_loading() {
            self.begin_spill(budgets);
        }
        self.core.cached_bytes() + self.flow.spill.as_ref().map_or(0, |spill| spill.handed_bytes)
    }

    #[cold]
    #[inline(never)]
    fn begin_spill(&mut self, budgets: &Budgets) {
        let cached_bytes = self.core.cached_bytes();
        // Many groups may be loading snapshots at once.
        let backlog_max = if budgets.memory().is_over_cache_budget() { 0 } else { backlog_bytes_max(budgets) };
        let (snapshot, log_bytes) = (self.snapshots.newest_index(), self.sending.log_bytes());
        if cached_bytes <= backlog_max
            || self.shared.published.applied() >= snapshot
            || self.core.role() == Role::Leader
        {
            return;
        }
        self.core.set_spilling(true);
        self.core.trim();
        self.flow.spill = Some(Box::new(Spill {
            began_bytes: log_bytes,
            round_bytes: log_bytes,
            round_end: self.core.handed().max(snapshot),
            handed_bytes: cached_bytes - self.core.cached_bytes(),
        }));
        // Schedule ready handling, which arranges for a notification when the state machine can accept more entries.
        self.shared.ready(reason::APPLIED);
    }

    #[cold]
    #[inline(never)]
    fn continue_spill(&mut self, budgets: &Budgets) {
        let (Some(spill), log_bytes) = (&mut self.flow.spill, self.sending.log_bytes()) else { return };
        let mut has_caught_up = false;
        if self.shared.published.applied() >= spill.round_end {
            has_caught_up = log_bytes - spill.round_bytes <= backlog_bytes_max(budgets) as u64;
            (spill.round_bytes, spill.round_end, spill.handed_bytes) = (log_bytes, self.core.commit(), 0);
        }
        let spilled_max = budgets.disk_free_bytes().map_or(SPILLED_BYTES_MAX, |free| free.min(SPILLED_BYTES_MAX));
        self.core.set_spilling(!has_caught_up && log_bytes - spill.began_bytes <= spilled_max);
        if has_caught_up {
            self.flow.spill = None;
        }
    }
}

fn backlog_bytes_max(budgets: &Budgets) -> usize {
    BACKLOG_BYTES_MAX.min(budgets.memory().share_bytes() / 2)
}
