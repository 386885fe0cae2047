//! A queue that is appended to at one end and deleted at the other, and the sizes that must level off meanwhile.

use super::merges::until;
use super::{Bench, TIMEOUT, key, millis, wait_all};
use crate::harness::cluster::BoxError;
use crate::harness::process;
use longboat::{GroupId, NodeHostConfig, RangeState, StoreReader};
use longboat_ranges::RangeStore;
use std::collections::BTreeSet;
use std::time::Instant;

/// A range splits once it has more than four rows, so that the run is spent on splits and merges.
const SPLIT_BYTES: u64 = 16 << 10;
const VALUE_BYTES: usize = 4_000;
/// The rows that are appended at once, and those that the queue holds.
const BATCH_ROWS: u64 = 32;
const QUEUE_ROWS: u64 = 2 * BATCH_ROWS;
/// The last range has at most this many rows once it has split as often as it will.
const LAST_ROWS_MAX: u64 = 8;

#[derive(Default)]
struct Queue {
    /// The number of the next row.
    tail: u64,
    /// The groups at the last poll, and the number of groups that have disappeared.
    groups: BTreeSet<GroupId>,
    merges: u32,
}

/// The cache and the logs are small, so that they are full early in a run and hide no growth.
pub(super) fn store(store: RangeStore) -> RangeStore {
    store.split_bytes(SPLIT_BYTES).cache_bytes(1 << 20).log_bytes(256 << 10)
}

/// The journal is small too, so that it is full early in a run and hides no growth.
pub(super) fn config(config: NodeHostConfig) -> NodeHostConfig {
    NodeHostConfig { journal_segment_bytes: 16 << 20, journal_bytes_max: 64 << 20, ..config }
}

impl Bench<'_> {
    pub(super) fn queue(&mut self) -> Result<(), BoxError> {
        self.measure_halves(Queue::default())?;
        self.count_tombstones()
    }

    /// Fails unless the host ends up with exactly the live ranges.
    pub(super) fn queue_without_host(&mut self) -> Result<(), BoxError> {
        let mut queue = Queue::default();
        self.run_queue(&mut queue, 1)?;
        self.hosts.abort(3);
        self.measure_halves(Queue { merges: 0, ..queue })?;
        let begun = Instant::now();
        self.hosts.try_open_with(3, |_| {})?;
        until("the live ranges", || {
            let ranges = self.hosts[1].cluster().ranges(TIMEOUT).wait()?.ranges;
            let is_whole = ranges.iter().all(|it| it.descriptor.state == RangeState::Serving && it.hosts.len() == 3);
            Ok(is_whole && self.groups(3) == ranges.iter().map(|range| range.group).collect())
        })?;
        self.report.extend([("catch_up_ms", millis(begun)), ("ranges_left", self.groups(3).len() as f64)]);
        self.count_tombstones()
    }

    /// Reports each size after half of the merges, and after all.
    fn measure_halves(&mut self, mut queue: Queue) -> Result<(), BoxError> {
        for (half, merges) in [("half", self.options.merges / 2), ("end", self.options.merges)] {
            let (begun, cpu, before) = (Instant::now(), process::cpu_time(), queue.merges);
            self.run_queue(&mut queue, merges)?;
            let merged = f64::from((queue.merges - before).max(1));
            let costs = [
                ("cpu_per_merge_ms", (process::cpu_time() - cpu).as_secs_f64() * 1e3 / merged),
                ("time_per_merge_ms", millis(begun) / merged),
            ];
            for (name, value) in self.sizes()?.into_iter().chain(costs) {
                self.report.0.insert(format!("{name}_{half}"), value);
            }
        }
        Ok(())
    }

    /// Memory is that of all hosts, and the other sizes are those of host 1.
    fn sizes(&self) -> Result<Vec<(&'static str, f64)>, BoxError> {
        let (host, groups, dir) = (&self.hosts[1], self.groups(1), self.hosts.config(1).data_dir);
        let children = groups.iter().filter_map(|group| Some(host.replica(*group).ok()?.children().len()));
        let (cluster, disk_mb) = (host.cluster(), |name| process::disk_bytes(&dir.join(name)) as f64 / 1_048_576.0);
        let placement = cluster.node().host().factories.catalog().ok_or("the host has no factories")?;
        Ok(vec![
            ("ranges", groups.len() as f64),
            ("rss_mb", process::memory().resident_kb as f64 / 1024.0),
            ("disk_mb", disk_mb(".")),
            ("disk_log_rows_mb", disk_mb("kv")),
            ("disk_snapshots_mb", disk_mb("snapshots")),
            ("disk_store_mb", self.store_mb()),
            ("lineage", children.sum::<usize>() as f64),
            ("catalog_records", cluster.catalog(TIMEOUT).wait()?.groups.len() as f64),
            ("deletion_records", placement.record_counts().1 as f64),
            ("merged_id_intervals", placement.merged().0.intervals().count() as f64),
        ])
    }

    /// Closes host 1, and counts the removed replicas in its log store.
    fn count_tombstones(&mut self) -> Result<(), BoxError> {
        self.hosts.close(1);
        let store = StoreReader::open(&self.hosts.config(1).data_dir, None)?;
        self.report.extend([("tombstones_end", store.groups().filter(|group| group.removed).count() as f64)]);
        Ok(())
    }

    /// Appends and deletes until `merges` ranges have been created and merged away since the start.
    fn run_queue(&self, queue: &mut Queue, merges: u32) -> Result<(), BoxError> {
        let kv = &self.handles[0];
        while queue.merges < merges {
            let rows = queue.tail..queue.tail + BATCH_ROWS;
            queue.tail = rows.end;
            wait_all(rows.map(|row| kv.put(key(0, row), vec![row as u8; VALUE_BYTES])))?;
            let head = queue.tail.saturating_sub(QUEUE_ROWS);
            kv.delete_span(key(0, head.saturating_sub(BATCH_ROWS))..key(0, head)).wait()?;
            // Otherwise the queue would outrun the splits, and pass through few ranges.
            let start_min = key(0, queue.tail - LAST_ROWS_MAX);
            until("a split", || Ok(kv.list(key(0, queue.tail)..).wait()?[0].span.start() >= &start_min[..]))?;
            let groups = self.groups(1);
            queue.merges += queue.groups.difference(&groups).count() as u32;
            queue.groups = groups;
        }
        Ok(())
    }
}
