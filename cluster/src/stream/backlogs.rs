//! The changes that a host keeps in memory for the cursors of all its replicas, and the optional limit on their sum.
//!
//! Invariants: a host expires a cursor only by proposing the expiry to the group's log, so all replicas of the group
//! expire the cursor at the same index. A host counts only replicas that have passed a read barrier: a lagging replica
//! still stores changes that were acknowledged long ago.

use super::service;
use crate::{ClusterError, Node};
use longboat_engine::{GroupShared, HostShared};
use longboat_raft::GroupId;
use longboat_rsm::cursor::{CursorInfo, Update};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How often a host with a limit adds up its backlogs.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The timeout of a read barrier, and of an expiry.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The cursors of a host's replicas at one moment.
#[derive(Debug, Default)]
pub struct Backlogs {
    /// The size of the changes in memory. The cursors of one group share their changes.
    pub bytes: u64,
    /// The cursors, with the most lag first.
    cursors: Vec<(GroupId, CursorInfo)>,
}

impl Backlogs {
    /// Reads every running replica.
    pub fn of(host: &HostShared) -> Self {
        Self::of_replicas(host.registry.running())
    }

    /// Reads the cursors of those replicas that pass a read barrier, and so are up to date.
    async fn current(host: &HostShared) -> Self {
        let mut replicas = host.registry.running();
        replicas.retain(|replica| replica.cursors().is_some());
        // Sort, so that the read barriers are issued in a deterministic order in simulations.
        replicas.sort_unstable_by_key(|replica| replica.group);
        let barrier = |replica: Arc<GroupShared>| {
            Some((replica.enqueue_read_index(replica.deadline_after(TIMEOUT)).ok()?, replica))
        };
        let mut current = Vec::new();
        for (barrier, replica) in Vec::from_iter(replicas.into_iter().filter_map(barrier)) {
            current.extend(barrier.await.ok().map(|_| replica));
        }
        Self::of_replicas(current)
    }

    fn of_replicas(replicas: impl IntoIterator<Item = Arc<GroupShared>>) -> Self {
        let mut all = Self::default();
        for replica in replicas {
            let Some(cursors) = replica.cursors().map(|cursors| cursors.list()) else { continue };
            all.bytes += cursors.iter().map(|cursor| cursor.lag_bytes).max().unwrap_or(0);
            all.cursors.extend(cursors.into_iter().map(|cursor| (replica.group, cursor)));
        }
        all.cursors.sort_by_key(|(group, cursor)| (Reverse(cursor.lag_bytes), *group));
        all
    }

    /// The numbers of live and of expired cursors.
    pub fn counts(&self) -> (u64, u64) {
        let expired = self.cursors.iter().filter(|(_, cursor)| cursor.expired).count();
        ((self.cursors.len() - expired) as u64, expired as u64)
    }

    /// The highest lag of a cursor, relative to the lag at which it expires.
    pub fn lag_ratio_max(&self) -> f64 {
        let ratio = |(_, cursor): &(_, CursorInfo)| cursor.lag_bytes as f64 / cursor.lag_bytes_max.max(1) as f64;
        self.cursors.iter().map(ratio).fold(0.0, f64::max)
    }

    /// The cursor with the most lag among those that match.
    pub(crate) fn first(&self, matches: impl Fn(&CursorInfo) -> bool) -> Option<(GroupId, String)> {
        self.cursors.iter().find(|(_, cursor)| matches(cursor)).map(|(group, cursor)| (*group, cursor.name.clone()))
    }

    /// The cursors whose expiry brings the backlogs down to `bytes_max`.
    ///
    /// A watch has a cursor with the same name in each of its ranges, and fails if any of those cursors expires. So the
    /// cursors of watches that have already failed are expired first, and then those of the name with the most lag
    /// summed over all groups.
    fn excess(&self, bytes_max: u64) -> Vec<&(GroupId, CursorInfo)> {
        let (mut totals, mut lags) = (BTreeMap::<&str, u64>::new(), BTreeMap::<GroupId, Vec<u64>>::new());
        let mut ranked = Vec::from_iter(self.cursors.iter().filter(|(_, cursor)| cursor.lag_bytes > 0));
        for (group, cursor) in &ranked {
            *totals.entry(&cursor.name).or_default() += cursor.lag_bytes;
            lags.entry(*group).or_default().push(cursor.lag_bytes);
        }
        let failed = BTreeSet::from_iter(self.cursors.iter().filter(|(_, it)| it.expired).map(|(_, it)| &it.name));
        ranked.sort_by_key(|(_, it)| (!failed.contains(&it.name), Reverse(totals[&*it.name]), &it.name));
        let mut bytes = self.bytes;
        let needed = ranked.into_iter().take_while(|(group, cursor)| {
            let is_needed = bytes > bytes_max;
            let others = lags.entry(*group).or_default();
            if let Some(own) = others.iter().position(|lag| *lag == cursor.lag_bytes) {
                others.remove(own);
            }
            // The expiry frees only the changes that the group's other cursors do not need.
            bytes -= cursor.lag_bytes.saturating_sub(others.first().copied().unwrap_or(0));
            is_needed
        });
        needed.collect()
    }
}

/// Expires the cursors with the most lag whenever the host's backlogs exceed `bytes_max`. Runs until the host closes.
pub fn limit_backlogs(node: &Arc<Node>, bytes_max: u64) {
    let own = Arc::clone(node);
    node.spawn(async move {
        while own.sleep(CHECK_INTERVAL).await.is_ok() {
            if Backlogs::of(own.host()).bytes <= bytes_max {
                continue;
            }
            let backlogs = Backlogs::current(own.host()).await;
            let start = |cursor: &(GroupId, CursorInfo)| own.run(expire(Arc::clone(&own), cursor.clone()));
            for expiry in Vec::from_iter(backlogs.excess(bytes_max).into_iter().map(start)) {
                drop(expiry.await);
            }
        }
    });
}

async fn expire(node: Arc<Node>, (group, cursor): (GroupId, CursorInfo)) -> Result<(), ClusterError> {
    let Some(replica) = node.host().group(group) else { return Ok(()) };
    let deadline = replica.deadline_after(TIMEOUT);
    match service::update(&replica, &cursor.name, Update::Expire(cursor.position), deadline).await {
        Ok(Ok(updated)) if updated.expired => {
            let CursorInfo { name, lag_bytes, .. } = cursor;
            tracing::warn!(%group, name, lag_bytes, "expired a cursor, because the host has reached streams.backlog_bytes_max");
        }
        Ok(_) => {}
        Err(error) => tracing::debug!(%group, %error, "cannot expire a cursor; retrying"),
    }
    Ok(())
}
