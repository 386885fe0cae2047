//! A host's entry in the catalog. With the host's store ID, it vouches that the catalog lists all groups of that host.
//!
//! The catalog records a managed group before it begins, but hears of one that is started by hand only afterwards. So
//! the host withdraws its store ID first, and registers it again once it has reported its groups.
//!
//! Invariant: no registration overtakes a withdrawal, or rests on a report that began before a start had ended.

use crate::Node;
use crate::catalog::state::Command;
use crate::catalog::{Catalog, HostState, REQUEST_TIMEOUT, RETRY_PAUSE, Result, Summary};
use longboat_engine::{STORE_NOT_KNOWN, is_worker_thread};
use longboat_raft::StoreId;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// How long a start waits for the catalog. It then goes on, since no group may depend on the catalog.
const WITHDRAWAL_WAIT: Duration = Duration::from_secs(10);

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
            if let Err(error) = catalog.withdraw().await {
                tracing::warn!(%error, "starting a group that backups overlook if its hosts die before the catalog answers");
            }
            catalog.node.registration.0.lock().is_withdrawn = true;
            drop(running);
            Ok(())
        });
        if !is_worker_thread() {
            drop(withdrawal.wait_timeout(WITHDRAWAL_WAIT));
        }
        start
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
        self.record_store(store).await
    }

    async fn withdraw(&self) -> Result<()> {
        while Arc::strong_count(&self.node.registration.0.lock().registrations) > 1 {
            self.node.sleep(RETRY_PAUSE).await?;
        }
        match self.summary(REQUEST_TIMEOUT).await?.hosts.get(&self.node.rpc().id()) {
            Some(known) if known.state == HostState::Retired || known.store == STORE_NOT_KNOWN => Ok(()),
            _ => self.record_store(STORE_NOT_KNOWN).await,
        }
    }

    async fn record_store(&self, store: StoreId) -> Result<()> {
        self.propose(&Command::Register(self.node.rpc().id(), store, self.node.local().zone.clone()), REQUEST_TIMEOUT)
            .await
    }
}
