//! A host's entry in the catalog. With the host's store ID, it vouches that the catalog lists all groups of that host.
//!
//! The catalog records a managed group before it begins, but hears of one that is started by hand only afterwards. So
//! the host withdraws its store ID first, and registers it again once it has reported its groups. No group may depend on
//! the catalog, so if that does not answer, the host leaves its withdrawal with the other hosts.
//!
//! Invariant: no registration overtakes a withdrawal, or rests on a report that began before a start had ended.

use crate::catalog::state::Command;
use crate::catalog::{Catalog, HostState, REQUEST_TIMEOUT, RETRY_PAUSE, Result, Summary};
use crate::rpc::Method;
use crate::{ClusterError, Node};
use longboat_engine::{STORE_NOT_KNOWN, is_worker_thread};
use longboat_raft::{HostId, StoreId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How long the first start after a registration waits for the catalog. Later ones do not wait.
const CATALOG_WAIT: Duration = Duration::from_secs(1);
/// How long it waits in all, if the poller or all other hosts are busy. A host that is down fails much sooner.
const WITHDRAWAL_WAIT: Duration = Duration::from_secs(5);

/// The empty file with which a host remembers that it has taken the place of another store. An operator deletes it.
pub const REBUILT_FILE: &str = "rebuilt";

/// Has a host withdraw the caller's registration, once the catalog answers.
#[derive(Serialize, Deserialize)]
struct Withdraw;

impl Method for Withdraw {
    const ID: u8 = 4;
    type Reply = ();
}

pub(super) fn serve(node: &Node) {
    node.serve(|node, Withdraw, call| async move {
        node.registration.0.lock().peers.insert(call.from, false);
    });
}

#[derive(Default)]
pub(crate) struct Registration(Mutex<State>);

#[derive(Default)]
struct State {
    /// The starts that have begun.
    begun: u64,
    /// Each running start holds a clone of the first, and each running registration one of the second.
    starts: Arc<()>,
    registrations: Arc<()>,
    /// A withdrawal has ended since the last registration, perhaps in vain.
    is_withdrawn: bool,
    /// The peers that have left a withdrawal here, and whether it was passed on. It is kept for one more round, since a
    /// survey may have read the catalog just before.
    peers: BTreeMap<HostId, bool>,
}

/// Keeps a host from vouching for its groups.
#[derive(Clone, Debug)]
#[must_use = "keep it until the replicas have started"]
pub struct AnnouncedStart {
    _running: Arc<()>,
}

/// A moment without a running start. Equal marks have no start between them.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Mark(u64);

impl State {
    fn mark(&self) -> Option<Mark> {
        (Arc::strong_count(&self.starts) == 1).then_some(Mark(self.begun))
    }
}

impl Registration {
    pub(super) fn mark(&self) -> Option<Mark> {
        self.0.lock().mark()
    }

    pub(crate) fn withdrawn_peers(&self) -> Vec<HostId> {
        self.0.lock().peers.keys().copied().collect()
    }
}

impl Node {
    /// Tells the catalog, if there is one, that this host is about to start groups that it may not list. Blocks for that,
    /// except on a worker thread.
    pub fn announce_start(self: &Arc<Self>) -> AnnouncedStart {
        let (start, is_withdrawn) = {
            let mut state = self.registration.0.lock();
            state.begun += 1;
            (AnnouncedStart { _running: Arc::clone(&state.starts) }, state.is_withdrawn)
        };
        let Some(catalog) = self.catalog().ok().filter(|_| !is_withdrawn) else { return start };
        let running = start.clone();
        let withdrawal = self.run(async move {
            let (outcome, node) = (catalog.withdraw().await, catalog.node);
            if let Err(error) = &outcome
                && !node.leave_withdrawal().await
            {
                tracing::warn!(%error, "starting a group that backups overlook if this host dies before it reaches another");
            }
            let is_first = !std::mem::replace(&mut node.registration.0.lock().is_withdrawn, true);
            if outcome.is_err() && is_first {
                node.spawn(Arc::clone(&node).repeat_withdrawal());
            }
            drop(running);
            Ok(())
        });
        if !is_worker_thread() {
            drop(withdrawal.wait_timeout(WITHDRAWAL_WAIT));
        }
        start
    }

    /// Other hosts forget a withdrawal when they restart, and some may not have got it.
    async fn repeat_withdrawal(self: Arc<Self>) {
        while self.sleep(self.timing().tick).await.is_ok() && self.registration.0.lock().is_withdrawn {
            self.leave_withdrawal().await;
        }
    }

    /// Tells all other hosts, and returns as soon as one has answered, or none can.
    async fn leave_withdrawal(&self) -> bool {
        let others = self.hosts().into_iter().filter(|host| *host != self.rpc().id());
        let mut replies = self.rpc().call_all(others, &Withdraw, WITHDRAWAL_WAIT);
        while let Some((_, reply)) = replies.next().await {
            if reply.is_ok() {
                return true;
            }
        }
        false
    }
}

impl Catalog {
    /// Records this host's store and zone, unless `summary` has them. The host has read that, and reported its groups,
    /// after taking `mark`.
    pub(super) async fn register(&self, summary: &Summary, mark: Option<Mark>) -> Result<()> {
        let (known, store) = (summary.hosts.get(&self.node.rpc().id()), self.node.host().incarnations.store());
        let _running = {
            let mut state = self.node.registration.0.lock();
            // The catalog would take a retired host with another store ID for a new machine.
            let was_retired = known.is_some_and(|known| {
                known.state == HostState::Retired && (state.is_withdrawn || known.store == STORE_NOT_KNOWN)
            });
            if mark.is_none() || mark != state.mark() || was_retired {
                return Ok(());
            }
            state.is_withdrawn = false;
            Arc::clone(&state.registrations)
        };
        if known.is_some_and(|known| (known.store, &known.zone) == (store, &self.node.local().zone)) {
            return Ok(());
        }
        let former = known.filter(|known| known.state != HostState::Retired).map(|known| known.store);
        if former.is_some_and(|former| ![StoreId::ZERO, STORE_NOT_KNOWN, store].contains(&former)) {
            // First, because the catalog forgets the former store.
            let file = self.node.local().dir.clone();
            if let Err(error) = self.node.on_pool(move || file.write(REBUILT_FILE, &[])).await? {
                tracing::warn!(%error, "cannot record that this host has come back on another data directory");
            }
        }
        self.propose(&Command::Register(self.node.rpc().id(), store, self.node.local().zone.clone()), REQUEST_TIMEOUT)
            .await
    }

    /// Passes on the withdrawals that other hosts have left here. One that still runs then registers again.
    pub(super) async fn withdraw_peers(&self, summary: &Summary) -> Result<()> {
        let state = &self.node.registration.0;
        state.lock().peers.retain(|_, is_passed_on| !*is_passed_on);
        for peer in self.node.registration.withdrawn_peers() {
            self.record_withdrawal(peer, summary, REQUEST_TIMEOUT).await?;
            state.lock().peers.insert(peer, true);
        }
        Ok(())
    }

    async fn withdraw(&self) -> Result<()> {
        let (rpc, deadline) = (self.node.rpc(), self.node.rpc().after(CATALOG_WAIT));
        while Arc::strong_count(&self.node.registration.0.lock().registrations) > 1 {
            if rpc.now() >= deadline {
                return Err(ClusterError::Timeout("an earlier registration has not ended".to_owned()));
            }
            self.node.sleep(RETRY_PAUSE).await?;
        }
        let summary = self.summary(rpc.until(deadline)).await?;
        self.record_withdrawal(rpc.id(), &summary, rpc.until(deadline)).await
    }

    async fn record_withdrawal(&self, host: HostId, summary: &Summary, timeout: Duration) -> Result<()> {
        let known = summary.hosts.get(&host).cloned().unwrap_or_default();
        if known.state == HostState::Retired || known.store == STORE_NOT_KNOWN {
            return Ok(());
        }
        self.propose(&Command::Register(host, STORE_NOT_KNOWN, known.zone), timeout).await
    }
}
