//! The name, help text and value of each metric of the range store, the change streams and the cluster.

use super::text::Exposition;
use crate::RangeState;
use longboat_cluster::Node;
use longboat_cluster::monitor::StoreStats;
use longboat_cluster::stream::Backlogs;
use longboat_cluster::view::{FindingKind, Severity};
use std::sync::Arc;

pub(super) fn add(node: &Arc<Node>, out: &mut Exposition) {
    if let Some(stats) = node.monitor().store() {
        store(stats, node.range_bytes(), out);
    }
    ranges(node, out);
    streams(&Backlogs::of(node.host()), out);
    if let Some(findings) = node.recent_findings() {
        health(&findings, out);
    }
    let pins = node.pin_stats();
    out.gauge("backup_pins", "Local replicas whose earlier state a running backup keeps, in a view or a file.")
        .value(pins.replicas);
    out.gauge("backup_kept_bytes", "Free disk space lost since the moment of a running backup, as to its pins.")
        .value(pins.kept_bytes);
    if let Some(at) = node.monitor().last_backup_s() {
        out.gauge("last_backup_timestamp_seconds", "When this process last finished a complete cluster backup.")
            .value(at);
    }
}

fn store(stats: StoreStats, live_bytes: u64, out: &mut Exposition) {
    out.gauge("store_live_bytes", "The estimated size of the keys and values of the local ranges.").value(live_bytes);
    out.gauge("store_table_bytes", "The size of the range store's tables on disk, with deleted and replaced rows.")
        .value(stats.table_bytes);
    out.gauge("store_compaction_debt_bytes", "What the range store's compactions have yet to rewrite.")
        .value(stats.compaction_debt_bytes);
    out.gauge("store_throttled", "Whether the range store stops or throttles writes.").value(stats.is_throttled.into());
    out.counter("store_stall_seconds_total", "Time that finished writes have waited for a throttled range store.")
        .series(&[], stats.stall_micros as f64 / 1e6);
    out.gauge("store_memory_bytes", "The range store's block `cache` and `memtables`.")
        .by("part", [("cache", stats.cache_bytes), ("memtables", stats.memtable_bytes)]);
    out.counter("store_cache_lookups_total", "Each `hit` and `miss` of the range store's block cache.")
        .by("result", [("hit", stats.cache_hits), ("miss", stats.cache_misses)]);
}

fn ranges(node: &Node, out: &mut Exposition) {
    let running = node.host().registry.running();
    let states = Vec::from_iter(running.iter().filter_map(|replica| Some(replica.descriptor()?.state)));
    let names = [
        ("serving", RangeState::Serving),
        ("merging", RangeState::Merging),
        ("frozen", RangeState::Frozen),
        ("checking", RangeState::Checking),
        ("retired", RangeState::Retired),
    ];
    let count = |wanted| states.iter().filter(|state| **state == wanted).count() as u64;
    out.gauge("ranges", "Local replicas of ranges by state.")
        .by("state", names.map(|(name, state)| (name, count(state))));
    let mut family = out.counter("range_events_total", "What the machine of a key space has counted on this host.");
    for (key_space, event, count) in node.monitor().events() {
        family.series(&[("key_space", &key_space), ("event", event)], count as f64);
    }
}

fn streams(backlogs: &Backlogs, out: &mut Exposition) {
    let (live, expired) = backlogs.counts();
    out.gauge("cursors", "The `live` and `expired` cursors of local replicas. A watch has one per range.")
        .by("state", [("live", live), ("expired", expired)]);
    out.gauge("cursor_backlog_bytes", "Changes in memory that cursors have not acknowledged.").value(backlogs.bytes);
    out.gauge("cursor_lag_max_ratio", "The highest lag of a cursor, relative to the lag at which it expires.")
        .series(&[], backlogs.lag_ratio_max());
}

fn health(findings: &[FindingKind], out: &mut Exposition) {
    let is_healthy = findings.iter().all(|kind| kind.severity() != Severity::Error);
    out.gauge("cluster_healthy", "Whether the last health check of the cluster has passed.").value(is_healthy.into());
    let mut family = out.gauge("cluster_findings", "The findings of the last health check of the cluster.");
    for kind in FindingKind::ALL {
        let count = findings.iter().filter(|found| *found == kind).count();
        family.series(&[("kind", kind.name()), ("severity", kind.severity().name())], count as f64);
    }
}
