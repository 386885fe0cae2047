//! A thread that keeps this host's slot map current and, on the map's leader, finishes abandoned splits and merges.

use super::cluster::{Cluster, READ_TIMEOUT};
use super::layout::was_resharded;
use super::startup::Gate;
use crate::slot_map::{MAP_GROUP, SlotMap};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};

/// The longest and the shortest time between two reads of the slot map.
const INTERVAL_MAX: Duration = Duration::from_secs(1);
const INTERVAL_MIN: Duration = Duration::from_millis(5);
/// How long an operation is left to the host that began it. Two hosts that run it at once only waste work.
const GRACE: Duration = Duration::from_secs(2);
/// How long a failing step is retried. A split that the library still refuses is then cancelled.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// The thread's handle. Dropping it ends the thread.
pub(super) struct Watcher {
    wake: SyncSender<()>,
}

impl Watcher {
    /// With `finalizes`, the thread also finalizes a new cluster, which the hosts that join cannot do.
    pub(super) fn start(cluster: &Arc<Cluster>, gate: &Arc<Gate>, finalizes: bool) -> io::Result<Self> {
        let ((wake, woken), cluster, gate) = (mpsc::sync_channel(1), Arc::clone(cluster), Arc::clone(gate));
        std::thread::Builder::new().name("slot-map".into()).spawn(move || watch(&cluster, &gate, &woken, finalizes))?;
        Ok(Self { wake })
    }

    /// Has the thread read the slot map soon.
    pub(super) fn wake(&self) {
        // A full channel wakes it too.
        let _ = self.wake.try_send(());
    }
}

fn watch(cluster: &Arc<Cluster>, gate: &Gate, woken: &Receiver<()>, mut finalizes: bool) {
    let (host, mut attempts, mut reported) = (cluster.host(), BTreeMap::new(), None);
    let mut has_followed = false;
    loop {
        finalizes = finalizes && (gate.check().is_err() || host.require_finalized().is_err());
        let has_map = || cluster.slot_map().version() > 0 || host.has_replica(cluster.map_group());
        let is_due = match woken.recv_timeout(INTERVAL_MAX) {
            Ok(()) => has_map() || host.info().upgrade_finalized,
            Err(RecvTimeoutError::Timeout) => has_map() || cluster.is_recorded(MAP_GROUP) == Some(true),
            Err(RecvTimeoutError::Disconnected) => return,
        };
        match is_due.then(|| cluster.fetch_slot_map(READ_TIMEOUT)) {
            Some(Ok(map)) => {
                if !has_followed && cluster.is_recorded(MAP_GROUP).is_some() {
                    cluster.follow_map();
                    has_followed = true;
                }
                let leads = host.replica(cluster.map_group()).is_ok_and(|replica| replica.is_leader());
                let has_work = leads && gate.check().is_ok() && !map.operations().is_empty();
                if has_work && cluster.require_current_map(READ_TIMEOUT).is_ok() {
                    resume(cluster, &map, &mut attempts);
                } else {
                    attempts.clear();
                }
            }
            // The groups tell which slots they own, and whether another map has replaced this one.
            Some(Err(_)) if reported.is_none_or(|at: Instant| at.elapsed() > INTERVAL_MAX) => {
                if has_map() || was_resharded(host) || cluster.is_recorded(MAP_GROUP) == Some(true) {
                    cluster.lives.want();
                }
                reported = Some(Instant::now());
            }
            _ => {}
        }
        std::thread::sleep(INTERVAL_MIN);
    }
}

/// `attempts` has the earliest time of the next attempt at each operation.
fn resume(cluster: &Arc<Cluster>, map: &SlotMap, attempts: &mut BTreeMap<u64, Instant>) {
    attempts.retain(|id, _| map.operations().contains_key(id));
    let now = Instant::now();
    for (&id, operation) in map.operations() {
        let not_before = attempts.entry(id).or_insert(now + GRACE);
        let Some(reservation) = (*not_before <= now).then(|| cluster.reserve(id)).flatten() else { continue };
        *not_before = now + GRACE;
        let operation = operation.clone();
        // Without a thread, the next attempt follows after `GRACE`.
        let _ = cluster.spawn(move |cluster| {
            match cluster.resume(id, &operation, RETRY_TIMEOUT) {
                Ok(None) => {}
                Ok(Some(error)) => tracing::warn!(%error, ?operation, "an operation on slots was cancelled"),
                Err(error) => tracing::warn!(%error, ?operation, "cannot finish an operation on slots yet"),
            }
            drop(reservation);
        });
    }
}
