//! Counts the requests of each replica, and samples their keys.
//!
//! A request costs one atomic addition. Only a sampled request and the first request of a tick take a lock.

use super::history::{SAMPLES_MAX, Usage};
use crate::model::notes::Notes;
use crate::model::span::Key;
use longboat::GroupId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

/// Only this much of a key is sampled, which bounds the size of a report.
const SAMPLE_BYTES_MAX: usize = 256;
/// The most reports for one replica that wait for the end of a tick.
const REPORTS_MAX: usize = 64;

/// The meters of a host.
#[derive(Default)]
pub(crate) struct Meters {
    /// The meters that have counted a request in this tick.
    active: Mutex<Vec<Weak<Meter>>>,
    reported: Mutex<BTreeMap<GroupId, Vec<Usage>>>,
    has_news: Notes<()>,
}

/// The requests of one replica in this tick.
pub(crate) struct Meter {
    group: GroupId,
    own: Weak<Self>,
    all: Arc<Meters>,
    /// Whether the meter is in the list of active meters.
    is_listed: AtomicBool,
    writes: Counter,
    reads: Counter,
}

/// Keeps the key of every n-th request. The counter doubles n whenever it has too many keys.
#[derive(Default)]
struct Counter {
    requests: AtomicU64,
    /// The sampling interval n, minus 1.
    mask: AtomicU64,
    keys: Mutex<Vec<Key>>,
}

/// The requests of a replica's range in one tick.
#[derive(Default)]
pub(super) struct Counted {
    pub(super) writes: Usage,
    pub(super) own_reads: Usage,
    /// The reads that the other replicas have reported.
    pub(super) reported_reads: Vec<Usage>,
}

impl Meters {
    pub(crate) fn meter(self: &Arc<Self>, group: GroupId) -> Arc<Meter> {
        let (is_listed, writes, reads) = Default::default();
        Arc::new_cyclic(|own| Meter { group, own: own.clone(), all: Arc::clone(self), is_listed, writes, reads })
    }

    pub(super) fn add_reported(&self, group: GroupId, reads: Usage) {
        let mut reported = self.reported.lock();
        let reports = reported.entry(group).or_default();
        reports.extend((reports.len() < REPORTS_MAX).then_some(reads));
        drop(reported);
        self.has_news.add(());
    }

    /// Waits until [`Meters::take`] may return something.
    pub(super) async fn wait(&self) {
        self.has_news.wait().await;
    }

    /// Ends the tick.
    pub(super) fn take(&self) -> BTreeMap<GroupId, Counted> {
        self.has_news.take_now();
        let mut counted = BTreeMap::<GroupId, Counted>::new();
        let active = std::mem::take(&mut *self.active.lock());
        for meter in active.iter().filter_map(Weak::upgrade) {
            meter.is_listed.store(false, Ordering::SeqCst);
            let entry = counted.entry(meter.group).or_default();
            (entry.writes, entry.own_reads) = (meter.writes.take(), meter.reads.take());
        }
        for (group, reports) in std::mem::take(&mut *self.reported.lock()) {
            counted.entry(group).or_default().reported_reads = reports;
        }
        counted
    }
}

impl Meter {
    pub(crate) fn count_write(&self, key: &[u8]) {
        self.count(&self.writes, key);
    }

    pub(crate) fn count_read(&self, key: &[u8]) {
        self.count(&self.reads, key);
    }

    fn count(&self, counter: &Counter, key: &[u8]) {
        let earlier = counter.requests.fetch_add(1, Ordering::SeqCst);
        if earlier == 0 && !self.is_listed.swap(true, Ordering::SeqCst) {
            self.all.active.lock().push(self.own.clone());
            self.all.has_news.add(());
        }
        // Hashing the request count keeps the sampling from aligning with a periodic pattern in a client's requests.
        let hash = earlier.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        if hash & counter.mask.load(Ordering::Relaxed) == 0 {
            counter.sample(key);
        }
    }
}

impl Counter {
    fn sample(&self, key: &[u8]) {
        let mut keys = self.keys.lock();
        keys.push(Key::from(&key[..key.len().min(SAMPLE_BYTES_MAX)]));
        if keys.len() > SAMPLES_MAX {
            *keys = keys.drain(..).step_by(2).collect();
            self.mask.store(self.mask.load(Ordering::Relaxed) << 1 | 1, Ordering::Relaxed);
        }
    }

    fn take(&self) -> Usage {
        let mut keys = self.keys.lock();
        self.mask.store(0, Ordering::Relaxed);
        Usage::new(self.requests.swap(0, Ordering::SeqCst), std::mem::take(&mut keys))
    }
}
