//! The loads that merge ranges. A write that fails, or whose outcome is unknown, fails the run.

use super::{Bench, TIMEOUT, key, millis, wait_all};
use crate::harness::cluster::BoxError;
use crate::harness::process;
use crate::report::Latencies;
use longboat::{GroupId, RangeState};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Small, so that little data makes many ranges. They merge up to a quarter of it.
pub(super) const SPLIT_BYTES: u64 = 512 << 10;
const VALUE_BYTES: usize = 16 << 10;
/// The rows of a range: 256 KiB.
const RANGE_ROWS: u64 = 16;
/// The rows that the queue holds.
const QUEUE_ROWS: u64 = 4 * RANGE_ROWS;
/// The ranges that may remain once all keys are deleted.
const RANGES_LEFT: usize = 10;
const POLL: Duration = Duration::from_millis(20);

#[derive(Default)]
struct Queue {
    /// The number of the next row.
    tail: u64,
    /// The groups at the last look, and the number that have gone.
    groups: BTreeSet<GroupId>,
    merges: u32,
}

fn value() -> Vec<u8> {
    std::iter::repeat_with(|| fastrand::u8(..)).take(VALUE_BYTES).collect()
}

fn until(what: &str, mut is_done: impl FnMut() -> Result<bool, BoxError>) -> Result<(), BoxError> {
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

    /// Merges pairs of ranges. The longest put to the source during a merge is its pause.
    pub(super) fn merge_under_writes(&mut self) -> Result<(), BoxError> {
        self.fill_and_release()?;
        let (mut pauses, mut longest) = (Latencies::default(), Duration::ZERO);
        for source in (1..self.options.ranges).step_by(2) {
            let put = || self.handles[1].put(key(source, 0), vec![7; self.options.payload as usize]).wait();
            put()?;
            let pause = std::thread::scope(|scope| {
                let merge = scope.spawn(|| self.handles[0].merge_at(source.to_be_bytes()).wait());
                let (mut pause, mut is_last) = (Duration::ZERO, false);
                while !is_last {
                    let begun = Instant::now();
                    is_last = merge.is_finished();
                    put()?;
                    pause = pause.max(begun.elapsed());
                }
                merge.join().expect("a merge does not panic").map(|()| pause)
            })?;
            pauses.record(pause.as_nanos() as u64, 1);
            longest = longest.max(pause);
        }
        self.report.0.extend([("pause_p50_us", pauses.micros(0.5)), ("pause_max_us", longest.as_secs_f64() * 1e6)]);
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
        self.report.0.extend([
            ("ranges_left", ranges as f64),
            ("merged_ms", merged_ms),
            ("freed_ms", millis(begun)),
            ("store_before_mb", before_mb),
            ("store_after_mb", self.store_mb()),
        ]);
        Ok(())
    }

    /// Reports each size after half of the merges, and after all.
    pub(super) fn queue(&mut self) -> Result<(), BoxError> {
        let mut queue = Queue::default();
        for (merges, names) in [
            (self.options.merges / 2, ["half_ranges", "half_rss_mb", "half_disk_mb", "half_lineage", "half_catalog"]),
            (self.options.merges, ["end_ranges", "end_rss_mb", "end_disk_mb", "end_lineage", "end_catalog"]),
        ] {
            self.run_queue(&mut queue, merges)?;
            let (host, groups) = (&self.hosts[1], self.groups(1));
            let children = groups.iter().filter_map(|group| Some(host.replica(*group).ok()?.children().len()));
            let sizes = [
                groups.len() as f64,
                process::memory().resident_kb as f64 / 1024.0,
                process::disk_bytes(&self.hosts.config(1).data_dir) as f64 / f64::from(1 << 20),
                children.sum::<usize>() as f64,
                host.cluster().catalog(TIMEOUT).wait()?.groups.len() as f64,
            ];
            self.report.0.extend(names.into_iter().zip(sizes));
        }
        Ok(())
    }

    /// Fails unless the host ends up with exactly the live ranges.
    pub(super) fn queue_without_host(&mut self) -> Result<(), BoxError> {
        let mut queue = Queue::default();
        self.run_queue(&mut queue, 1)?;
        self.hosts.abort(3);
        self.run_queue(&mut queue, self.options.merges)?;
        let begun = Instant::now();
        self.hosts.try_open_with(3, |_| {})?;
        until("the live ranges", || {
            let ranges = self.hosts[1].cluster().ranges(TIMEOUT).wait()?.ranges;
            let is_whole = ranges.iter().all(|it| it.descriptor.state == RangeState::Serving && it.hosts.len() == 3);
            Ok(is_whole && self.groups(3) == ranges.iter().map(|range| range.group).collect())
        })?;
        self.report.0.extend([("catch_up_ms", millis(begun)), ("ranges_left", self.groups(3).len() as f64)]);
        Ok(())
    }

    /// Appends and deletes until `merges` ranges have come and gone since the start.
    fn run_queue(&self, queue: &mut Queue, merges: u32) -> Result<(), BoxError> {
        let (kv, value) = (&self.handles[0], value());
        let is_small = |range: &longboat_ranges::RangeInfo| range.bytes.is_some_and(|bytes| bytes <= SPLIT_BYTES);
        loop {
            let tail = &mut queue.tail;
            wait_all((*tail..*tail + RANGE_ROWS).map(|row| kv.put(key(0, row), value.clone())))?;
            *tail += RANGE_ROWS;
            let head = tail.saturating_sub(QUEUE_ROWS);
            kv.delete_span(key(0, head.saturating_sub(RANGE_ROWS))..key(0, head)).wait()?;
            // Otherwise the queue would outrun the measurements, and pass through few ranges.
            until("a split", || Ok(kv.list(key(0, *tail)..).wait()?.iter().all(is_small)))?;
            let groups = self.groups(1);
            queue.merges += queue.groups.difference(&groups).count() as u32;
            queue.groups = groups;
            if queue.merges >= merges {
                return Ok(());
            }
        }
    }

    fn groups(&self, host: u64) -> BTreeSet<GroupId> {
        self.hosts[host].replicas().iter().map(|replica| replica.group).collect()
    }

    fn store_mb(&self) -> f64 {
        process::disk_bytes(&self.hosts.config(1).data_dir.join("ranges")) as f64 / f64::from(1 << 20)
    }
}
