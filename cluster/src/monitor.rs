//! What a host's metrics report of the layers above the engine: its range store, its backups and the cluster's health.

use crate::view::{DEFAULT_TIMEOUT, FindingKind};
use crate::{Cluster, Node};
use longboat_raft::Time;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// The least time between two health checks. The interval is longer if the checks would take more than a tenth of the
/// time.
const CHECK_INTERVAL_NANOS: u64 = 15_000_000_000;
const CHECK_DUTY_DIVISOR: u64 = 10;
/// The age at which the result of a check is no longer reported.
const RESULT_NANOS_MAX: u64 = 600_000_000_000;

/// The figures of a range store's RocksDB.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreStats {
    /// The size of RocksDB's tables.
    pub table_bytes: u64,
    /// RocksDB's estimate of the bytes that compactions have yet to rewrite.
    pub compaction_debt_bytes: u64,
    /// The bytes in use in RocksDB's block cache.
    pub cache_bytes: u64,
    /// The size of RocksDB's memtables.
    pub memtable_bytes: u64,
    /// The lookups in the block cache that have found their block.
    pub cache_hits: u64,
    /// The lookups in the block cache that have not found their block.
    pub cache_misses: u64,
    /// How long writes were stopped or throttled.
    pub stall_micros: u64,
    /// Whether writes are stopped or throttled now.
    pub is_throttled: bool,
}

/// The events that the machine of one key space has counted on a host, by name.
#[derive(Debug, Default)]
pub struct EventCounts(Mutex<BTreeMap<&'static str, u64>>);

impl EventCounts {
    /// Counts `amount` events.
    pub fn add(&self, event: &'static str, amount: u64) {
        let mut counts = self.0.lock();
        let count = counts.entry(event).or_default();
        *count = count.wrapping_add(amount);
    }
}

type StoreSource = Box<dyn Fn() -> Option<StoreStats> + Send + Sync>;

/// The sources of one host's metrics about its range store, its backups and the cluster's health.
#[derive(Default)]
pub struct Monitor {
    store: OnceLock<StoreSource>,
    events: Mutex<BTreeMap<String, Arc<EventCounts>>>,
    last_backup_s: AtomicU64,
    health: Mutex<HealthChecks>,
}

#[derive(Default)]
struct HealthChecks {
    is_running: bool,
    next_at: Time,
    last: Option<(Time, Vec<FindingKind>)>,
}

impl Monitor {
    /// Sets where the store's figures come from. `source` may block, and must not keep the store open.
    pub fn watch_store(&self, source: impl Fn() -> Option<StoreStats> + Send + Sync + 'static) {
        self.store.get_or_init(|| Box::new(source));
    }

    /// The figures of the range store, if the host has one open. Blocks.
    pub fn store(&self) -> Option<StoreStats> {
        self.store.get()?()
    }

    /// Sets where the event counts of a key space come from.
    pub fn watch_events(&self, key_space: &str, counts: Arc<EventCounts>) {
        self.events.lock().insert(key_space.to_owned(), counts);
    }

    /// Lists each key space with each of its events and that event's count.
    pub fn events(&self) -> Vec<(String, &'static str, u64)> {
        let mut events = Vec::new();
        for (key_space, counts) in self.events.lock().iter() {
            events.extend(counts.0.lock().iter().map(|(event, count)| (key_space.clone(), *event, *count)));
        }
        events
    }

    pub(crate) fn note_backup(&self, unix_s: u64) {
        self.last_backup_s.fetch_max(unix_s, Ordering::Relaxed);
    }

    /// When the last complete cluster backup of this process ended, in seconds since 1970.
    pub fn last_backup_s(&self) -> Option<u64> {
        Some(self.last_backup_s.load(Ordering::Relaxed)).filter(|at| *at > 0)
    }
}

impl Node {
    /// Returns the kinds of findings from the last health check, and starts another check if one is due. Only the
    /// catalog's leader runs checks. While the catalog's replicas know of no leader, all of them run checks.
    pub fn recent_findings(self: &Arc<Self>) -> Option<Vec<FindingKind>> {
        let replica = self.catalog().ok().and_then(|catalog| self.host().group(catalog.id()));
        let is_responsible = replica.is_some_and(|it| it.leader().is_none_or(|(_, leader)| leader == it.replica));
        let (began, mut checks) = (self.host().clock.now(), self.monitor().health.lock());
        checks.last.take_if(|(at, _)| !is_responsible || began.nanos_since(*at) > RESULT_NANOS_MAX);
        let findings = checks.last.as_ref().map(|(_, findings)| findings.clone());
        if is_responsible && !checks.is_running && began >= checks.next_at {
            checks.is_running = true;
            drop(checks);
            self.spawn(Arc::clone(self).check_health(began));
        }
        findings
    }

    /// The sum of the sizes that were reported for the replicas with a range of keys.
    pub fn range_bytes(&self) -> u64 {
        let ranges = self.host().registry.running().into_iter().filter(|replica| replica.descriptor().is_some());
        ranges.filter_map(|replica| self.sizes.of(replica.group)).fold(0, u64::saturating_add)
    }

    async fn check_health(self: Arc<Self>, began: Time) {
        let health = Cluster::new(Arc::clone(&self)).health(4 * DEFAULT_TIMEOUT).await;
        let now = self.host().clock.now();
        let next_at = began.plus_nanos(CHECK_INTERVAL_NANOS.max(CHECK_DUTY_DIVISOR * now.nanos_since(began)));
        let last = health.ok().map(|health| (now, health.findings.iter().map(|finding| finding.kind).collect()));
        *self.monitor().health.lock() = HealthChecks { is_running: false, next_at, last };
    }
}

impl std::fmt::Debug for Monitor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Monitor").finish_non_exhaustive()
    }
}
