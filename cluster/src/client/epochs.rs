//! Keeps clients away from the replicas of an old epoch, which an import of their group has superseded.
//!
//! The old replicas may share no host with the imported group, and then never learn of the import. So a host with
//! imported replicas sends their epochs to every host that connects, as `Locate` requests. A host can also learn of a
//! later epoch from a client's search. Once a host knows a later epoch than its replica's, the host refuses all clients
//! of that replica until the host restarts.

use super::message::{Action, Request};
use crate::timing::CALL_TIMEOUT;
use longboat_engine::calls::{CallError, Service};
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::state::HostShared;
use longboat_raft::{GroupEpoch, GroupId, HostId};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The most announcements in flight to one host.
const BATCH_GROUPS: usize = 256;
/// The first pause before a batch is repeated, and the most attempts. The pause doubles each time, so the attempts span
/// a minute and a half.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const ATTEMPTS_MAX: u32 = 14;

/// The latest known epoch of each group whose local replica is still in an earlier epoch.
#[derive(Default)]
pub(super) struct LaterEpochs {
    /// Lets requests skip the lock while `epochs` is empty.
    has_any: AtomicBool,
    epochs: Mutex<BTreeMap<GroupId, GroupEpoch>>,
}

impl LaterEpochs {
    /// Remembers the epoch that a `Locate` request carries, if it is later than `own`, the epoch of the local replica.
    pub(super) fn note(&self, request: &Request, own: GroupEpoch) {
        let (group, seen) = (request.group, request.epoch);
        if seen > own {
            self.epochs.lock().entry(group).and_modify(|known| *known = seen.max(*known)).or_insert(seen);
            self.has_any.store(true, Ordering::Release);
        }
    }

    /// Returns the latest known epoch of a request's group, whose local replica is in epoch `own`.
    pub(super) fn latest(&self, request: &Request, own: GroupEpoch) -> GroupEpoch {
        let (group, seen) = (request.group, request.epoch);
        let known = self.has_any.load(Ordering::Acquire).then(|| self.epochs.lock().get(&group).copied());
        known.flatten().unwrap_or(own).max(seen)
    }
}

/// The epoch of the local replica, which supersedes the replicas of earlier epochs. A replica without members
/// supersedes nothing, because its import was interrupted.
pub(super) fn superseding(host: &HostShared, group: GroupId) -> Option<GroupEpoch> {
    let replica = host.hosted_replica(group)?;
    (!replica.is_blank()).then_some(replica.epoch)
}

/// Announces the stored replicas of later epochs to `hosts`, and to each host that connects.
pub(super) fn announce_imports(host: &Arc<HostShared>, hosts: Vec<HostId>) {
    let is_imported = |epoch| epoch > FIRST_EPOCH;
    let mut groups = host.registry.filter_stored(|s| is_imported(s.bootstrap.history().epoch()).then_some(s.group));
    if groups.is_empty() {
        return;
    }
    groups.sort_unstable();
    let (groups, shared) = (Arc::<[GroupId]>::from(groups), Arc::clone(host));
    let start = move |to| shared.calls.spawn(announce(Arc::clone(&shared), to, Arc::clone(&groups)));
    host.calls.on_connect(start.clone());
    hosts.into_iter().for_each(start);
}

async fn announce(host: Arc<HostShared>, to: HostId, groups: Arc<[GroupId]>) {
    for batch in groups.chunks(BATCH_GROUPS) {
        for attempt in 0.. {
            let request = |group| Some(Request::new(Action::Locate, group, superseding(&host, group)?).encode(""));
            let requests = batch.iter().copied().filter_map(request);
            let calls: Vec<_> =
                requests.map(|request| host.calls.call(to, Service::Client, request, CALL_TIMEOUT)).collect();
            let mut must_repeat = false;
            for call in calls {
                must_repeat |= call.await.is_err_and(|error| error.is_transient() || error == CallError::NoService);
            }
            if !must_repeat {
                break;
            }
            if attempt + 1 == ATTEMPTS_MAX || host.calls.sleep(PAUSE_MIN * (1 << attempt)).await.is_err() {
                return;
            }
        }
    }
}
