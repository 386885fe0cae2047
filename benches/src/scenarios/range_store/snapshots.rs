//! Many small snapshots at one host. Compare two numbers of ranges to see that time and memory are linear.

use super::{Bench, SETUP_CALLS, TIMEOUT, key, millis, wait_all};
use crate::harness::cluster::BoxError;
use crate::harness::process;
use longboat::{HostId, ReplicaId};
use std::time::Instant;

const RANGE_ROWS: u64 = 16;

impl Bench<'_> {
    /// Puts a few rows into each range, and returns the number of all rows.
    pub(super) fn fill_small(&self) -> Result<u64, BoxError> {
        let count = self.options.ranges;
        let keys = (0..RANGE_ROWS).flat_map(|row| (0..count).map(move |range| key(range, row)));
        wait_all(keys.map(|key| self.handles[0].put(key, vec![7; self.options.payload as usize])))?;
        Ok(RANGE_ROWS * u64::from(count))
    }

    /// Moves one replica of each range to the fourth host. The fourth host loads a snapshot, and the third host deletes
    /// a span.
    pub(super) fn snapshots(&mut self) -> Result<(), BoxError> {
        let (kv, cluster, count) = (&self.handles[0], self.hosts[1].cluster(), self.options.ranges);
        self.fill_small()?;
        let ranges = kv.list(..).wait()?;

        process::forget_peak();
        let (begun, cpu, resident_kb) = (Instant::now(), process::cpu_time(), process::memory().resident_kb);
        for ranges in ranges.chunks(SETUP_CALLS) {
            let moves = ranges.iter().map(|it| cluster.move_replica(it.group, ReplicaId(3), HostId(4), None, TIMEOUT));
            Vec::from_iter(moves).into_iter().try_for_each(|moved| moved.wait().map(drop))?;
        }
        let grown_kb = process::memory().peak_kb.saturating_sub(resident_kb) as f64;
        self.report.extend([
            ("per_snapshot_ms", millis(begun) / f64::from(count)),
            ("cpu_per_snapshot_ms", (process::cpu_time() - cpu).as_secs_f64() * 1e3 / f64::from(count)),
            ("peak_growth_per_snapshot_kb", grown_kb / f64::from(count)),
        ]);
        Ok(())
    }
}
