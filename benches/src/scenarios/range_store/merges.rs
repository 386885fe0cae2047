//! The loads that merge ranges. A write that fails, or whose outcome is unknown, fails the run.

use super::{Bench, TIMEOUT, key, millis, wait_all};
use crate::harness::cluster::BoxError;
use crate::harness::process;
use crate::report::Latencies;
use longboat::GroupId;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// The split size is small, so that little data makes many ranges. Ranges merge up to a quarter of this size.
pub(super) const SPLIT_BYTES: u64 = 512 << 10;
const VALUE_BYTES: usize = 16 << 10;
/// The rows of a range: 256 KiB.
const RANGE_ROWS: u64 = 16;
/// The ranges that may remain once all keys are deleted.
const RANGES_LEFT: usize = 10;
const POLL: Duration = Duration::from_millis(20);

fn value() -> Vec<u8> {
    std::iter::repeat_with(|| fastrand::u8(..)).take(VALUE_BYTES).collect()
}

pub(super) fn until(what: &str, mut is_done: impl FnMut() -> Result<bool, BoxError>) -> Result<(), BoxError> {
    let begun = Instant::now();
    while !is_done()? {
        if begun.elapsed() > TIMEOUT {
            return Err(format!("timed out waiting for {what}").into());
        }
        std::thread::sleep(POLL);
    }
    Ok(())
}

impl Bench<'_> {
    /// Fills every range, and lets its boundary merge.
    fn fill_and_release(&self) -> Result<(), BoxError> {
        let (kv, ranges, value) = (&self.handles[0], self.options.ranges, value());
        let keys = (0..ranges).flat_map(|range| (0..RANGE_ROWS).map(move |row| key(range, row)));
        wait_all(keys.map(|key| kv.put(key, value.clone())))?;
        wait_all((1..ranges).map(|range| kv.release_boundary(range.to_be_bytes())))
    }

    /// Merges pairs of ranges. The longest put to the source during a merge is its pause. Puts to the next range show
    /// how long any write waits anyway, such as for the disk.
    pub(super) fn merge_under_writes(&mut self) -> Result<(), BoxError> {
        self.fill_and_release()?;
        let (mut pauses, mut longest, mut longest_beside) = (Latencies::default(), Duration::ZERO, Duration::ZERO);
        for source in (1..self.options.ranges).step_by(2) {
            let keys = [source, (source + 1) % self.options.ranges].map(|range| key(range, 0));
            let [pause, beside] = self.longest_puts_during(keys, || self.handles[0].merge_at(source.to_be_bytes()))?;
            pauses.record(pause.as_nanos() as u64, 1);
            (longest, longest_beside) = (longest.max(pause), longest_beside.max(beside));
        }
        self.report.extend([
            ("pause_p50_us", pauses.micros(0.5)),
            ("pause_p99_us", pauses.micros(0.99)),
            ("pause_max_us", longest.as_secs_f64() * 1e6),
            ("other_range_max_us", longest_beside.as_secs_f64() * 1e6),
        ]);
        Ok(())
    }

    /// Deletes all keys, and waits until few ranges remain and RocksDB has freed three quarters of its space.
    pub(super) fn shrink(&mut self) -> Result<(), BoxError> {
        self.fill_and_release()?;
        let (before_mb, begun) = (self.store_mb(), Instant::now());
        self.handles[0].delete_span(..).wait()?;
        let ranges_max = RANGES_LEFT.min(self.options.ranges as usize / 2);
        until("merges", || Ok(self.groups(1).len() <= ranges_max))?;
        let (merged_ms, ranges) = (millis(begun), self.groups(1).len());
        // RocksDB's own files take about a megabyte.
        until("free space", || Ok(self.store_mb() <= before_mb / 4.0 + 2.0))?;
        self.report.extend([
            ("ranges_left", ranges as f64),
            ("merged_ms", merged_ms),
            ("freed_ms", millis(begun)),
            ("store_before_mb", before_mb),
            ("store_after_mb", self.store_mb()),
        ]);
        Ok(())
    }

    pub(super) fn groups(&self, host: u64) -> BTreeSet<GroupId> {
        self.hosts[host].replicas().iter().map(|replica| replica.group).collect()
    }

    pub(super) fn store_mb(&self) -> f64 {
        process::disk_bytes(&self.hosts.config(1).data_dir.join("ranges")) as f64 / f64::from(1 << 20)
    }
}
