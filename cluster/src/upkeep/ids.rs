//! Allocates group IDs that the catalog has never allocated, even before a restore, a recovery or a rebuild.
//!
//! A restored, recovered or rebuilt catalog cannot know which IDs the previous catalog went on to allocate. So the new
//! catalog first moves its counter far ahead, to a random ID, by recording a deleted group there. That record, the
//! *mark*, has the catalog's epoch. The mark needs no new command, so replicas of every release apply it alike.
//!
//! Invariant: such a catalog hands out only IDs that closely follow one of its marks. A host's report of a forgotten
//! group can move the counter among the IDs of an earlier catalog.

use crate::ClusterError;
use crate::catalog::state::{Command, SEQUENTIAL_IDS_MAX};
use crate::catalog::{Catalog, GroupRecord, Result};
use longboat_engine::config::FIRST_EPOCH;
use longboat_raft::GroupId;
use std::ops::Range;
use std::time::Duration;

/// The IDs below this ID are left to the application, which may number its own groups later.
const FIRST_ID: GroupId = GroupId(1_000_000_000);
/// The most IDs that one call allocates.
const ALLOCATION_MAX: usize = 65_536;
/// The distance from the counter to a new mark. About 4,000 marks fit below the last sequential ID.
const JUMP_IDS: Range<u64> = 1 << 32..1 << 37;
/// The number of IDs that may follow a mark. If two marks were drawn from one counter, their windows overlap with a
/// chance of 1 in 16,000.
const WINDOW_IDS: u64 = 1 << 22;
/// The origin fingerprint in a mark's record, which distinguishes the mark from a group that was really deleted.
const MARK_ORIGIN: u64 = 1;

impl Catalog {
    /// Returns IDs that no recorded group has, and that no other call returns.
    ///
    /// # Errors
    /// As the other calls of the catalog, and if `count` is out of range.
    pub async fn allocate_ids(&self, count: usize, timeout: Duration) -> Result<Vec<GroupId>> {
        if !(1..=ALLOCATION_MAX).contains(&count) {
            return Err(ClusterError::Invalid(format!("one call allocates 1 to {ALLOCATION_MAX} IDs, not {count}")));
        }
        let (rpc, deadline) = (self.node.rpc(), self.node.rpc().after(timeout));
        loop {
            let ids: Vec<GroupId> = self.change(&Command::Allocate(count as u32), rpc.until(deadline)).await?;
            if ids[0] < FIRST_ID {
                self.propose::<()>(&Command::SkipIds(FIRST_ID), rpc.until(deadline)).await?;
                continue;
            }
            // The epoch is read after the allocation, because the catalog may be recovered during the call.
            let epoch = self.locate(rpc.until(deadline)).await?.epoch;
            if (self.record().generation, epoch) == (1, FIRST_EPOCH) {
                return Ok(ids);
            }
            let (first, last, mark) = (ids[0], ids[count - 1], GroupRecord::deleted(epoch, MARK_ORIGIN));
            let window = self.groups(last.0.checked_sub(WINDOW_IDS).map(GroupId), rpc.until(deadline)).await?.groups;
            let is_marked = window.iter().any(|(id, record)| *id < first && *record == mark);
            let Some(start) = next_start(last, self.node.token()).filter(|_| !is_marked) else { return Ok(ids) };
            self.propose::<()>(&Command::Mirror(vec![(start, mark)]), rpc.until(deadline)).await?;
        }
    }
}

/// The place of a new mark, unless the sequential IDs have run out. The jump uses at most half of the remaining IDs.
pub(super) fn next_start(last: GroupId, random: u64) -> Option<GroupId> {
    let longest = (SEQUENTIAL_IDS_MAX.saturating_sub(last.0) / 2).min(JUMP_IDS.end);
    let shortest = JUMP_IDS.start.min(longest / 2);
    (shortest > WINDOW_IDS).then(|| GroupId(last.0 + shortest + random % (longest - shortest)))
}
