//! Tracks how the new members of moves catch up, to find those that make no progress, whatever the cause.

use crate::planner::{Hindrance, Joiner, Layout};
use crate::timing::Timing;
use longboat_raft::{GroupId, Index, ReplicaId};
use std::collections::BTreeMap;
use std::time::Duration;

/// A command's timeout is divided by this number to get the time for which a new member may make no progress.
const PATIENCE_SHARE: u32 = 3;

/// How long a command with this timeout waits for a new member that makes no progress. The rest of the timeout is left
/// for trying another host.
pub(crate) fn patience_within(timing: &Timing, timeout: Duration) -> Duration {
    timing.progress_timeout.max(timeout / PATIENCE_SHARE)
}

#[derive(Default)]
pub(crate) struct Joiners {
    surveyed_at: Duration,
    all: BTreeMap<(GroupId, ReplicaId), Record>,
}

#[derive(Default)]
struct Record {
    applied: Index,
    received_bytes: u64,
    received_bytes_max: u64,
    /// The time without progress since the member last exceeded its highest applied index or snapshot byte count.
    idle: Duration,
}

impl Joiners {
    /// Updates the progress from a survey. Marks a group as stalled if its new member has made no progress for the time
    /// that `patience` returns.
    pub(crate) fn mark(
        &mut self,
        layout: &mut Layout,
        now: Duration,
        patience: impl Fn(Option<Hindrance>) -> Option<Duration>,
    ) {
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.surveyed_at, now));
        let mut earlier = std::mem::take(&mut self.all);
        for (id, group) in &mut layout.groups {
            for joiner in &group.joiners {
                let key = (*id, joiner.replica);
                let (record, elapsed) = earlier.remove(&key).map_or_else(Default::default, |known| (known, elapsed));
                let record = record.after(joiner, elapsed);
                if patience(joiner.hindrance).is_some_and(|limit| record.idle >= limit) {
                    group.stalled = Some(joiner.host);
                }
                self.all.insert(key, record);
            }
        }
    }
}

impl Record {
    fn after(self, &Joiner { applied, received_bytes, hindrance, .. }: &Joiner, elapsed: Duration) -> Self {
        let idle = if applied > self.applied || received_bytes > self.received_bytes_max {
            Duration::ZERO
        } else if received_bytes > self.received_bytes || hindrance == Some(Hindrance::Waiting) {
            // A restarted snapshot transfer may fail at the same point again. So it pauses the idle time, but does not
            // reset it.
            self.idle
        } else {
            self.idle + elapsed
        };
        let received_bytes_max = self.received_bytes_max.max(received_bytes);
        Self { applied: self.applied.max(applied), received_bytes, received_bytes_max, idle }
    }
}
