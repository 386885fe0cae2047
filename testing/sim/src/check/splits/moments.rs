//! Checks that a backup reflects a single point in time. If the backup lacks a write, it must have no write that began
//! after the missing write was applied.

use super::{Lengths, SplitOracle};
use crate::machines::shard::ROOT;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

/// The serial numbers of a run. A write draws its number when it begins, so the numbers serve as a clock.
#[derive(Debug, Default)]
pub(super) struct Serials {
    drawn: AtomicU64,
    /// For each write's serial number, the latest serial number that had been issued when the write was first applied.
    applied_after: Mutex<BTreeMap<u64, u64>>,
}

impl Serials {
    pub(super) fn note_applied(&self, serial: u64) {
        self.applied_after.lock().insert(serial, ROOT.0 + self.drawn.load(Ordering::Relaxed));
    }
}

impl SplitOracle {
    /// An unused serial number or group ID.
    pub(crate) fn fresh_number(&self) -> u64 {
        ROOT.0 + self.serials.drawn.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Checks that the lists had these `lengths` at one time.
    pub(crate) fn check_moment(&self, lengths: &Lengths) -> Result<(), String> {
        let state = self.state.lock();
        let lists = lengths.values().flatten().filter_map(|(key, len)| {
            let (included, lacking) = state.keys[usize::from(*key)].list.split_at_checked(*len as usize)?;
            Some((key, included, lacking.first()))
        });
        let newest = lists.clone().flat_map(|(_, included, _)| included).max();
        let Some((newest, newest_group, _)) = newest else { return Ok(()) };
        let applied_after = self.serials.applied_after.lock();
        for (key, (serial, group, index)) in lists.filter_map(|(key, _, lacking)| Some((key, lacking?))) {
            if applied_after.get(serial).is_some_and(|drawn| drawn < newest) {
                return Err(format!(
                    "it is not one moment: it lacks write {serial} of key {key}, which group {group} applied at index \
                     {index} before write {newest} of group {newest_group} began"
                ));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machines::shard::Append;
    use longboat_raft::Index;
    use std::sync::Arc;

    #[test]
    fn a_later_write_without_an_earlier_write_is_no_moment() {
        let oracle = SplitOracle::new(Arc::default());
        let [first, concurrent] = [0, 1].map(|key| Append { key, serial: oracle.fresh_number() });
        oracle.appended(ROOT, Index(1), first, 1);
        let later = Append { key: 2, serial: oracle.fresh_number() };
        oracle.appended(ROOT, Index(2), concurrent, 1);
        oracle.appended(ROOT, Index(3), later, 1);
        let is_moment = |lens: [u64; 3]| oracle.check_moment(&[(ROOT, (0..).zip(lens).collect())].into()).is_ok();
        assert_eq!([[0, 1, 0], [1, 0, 1], [0, 1, 1]].map(is_moment), [true, true, false]);
    }
}
