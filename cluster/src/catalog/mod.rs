//! The catalog: one replicated group that records the cluster's groups, hosts and policy. See
//! `docs/internals/catalog.md`.
//!
//! - `types`, `state`, `seats`, `rollback`, `machine`: its contents, the rules for changing them, and the state
//!   machine.
//! - `exchange`: how a host knows which group is the catalog. `access` and `lock` send requests to it.
//!
//! Whatever also needs placement is in [`upkeep`](crate::upkeep).
//!
//! Invariants:
//! - No read, write, election or restart of another group waits for the catalog. A host without a record runs no task
//!   for the catalog.
//! - An ID that the catalog has given to one creation or split is never given again while that creation or split may
//!   have happened.

mod access;
mod api;
pub(crate) mod exchange;
pub(crate) mod lock;
mod machine;
pub(crate) mod rollback;
pub(crate) mod seats;
pub(crate) mod state;
mod types;

pub use access::Catalog;
pub use lock::CatalogLock;
pub use longboat_engine::config::CATALOG_FACTORY as FACTORY;
pub use machine::factory;
pub(crate) use state::{Command, Intent, RECOVERED_VOTERS};
pub use types::{
    Contents, GroupPage, GroupRecord, GroupState, HostRecord, HostState, LockInfo, LockKind, Policy, PolicyChange,
    Summary,
};

use crate::client::Client;
use crate::identity::ClusterRecord;
use crate::{ClusterError, Node};
use longboat_engine::PeerFile;
use longboat_raft::{HostId, stable_hash};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

pub(crate) type Result<T> = std::result::Result<T, ClusterError>;

/// The longest that a background task waits for one request.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of a request that its task repeats, or can do without.
pub(crate) const BRIEF_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before a request is repeated.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// What one host keeps for the catalog.
pub(crate) struct Local {
    records: exchange::Records,
    /// The host's data directory.
    pub(crate) dir: PeerFile,
    pub(crate) zone: Option<String>,
    client: Client<machine::CatalogMachine>,
    tokens: AtomicU64,
    /// Called once, when the host first has a record.
    on_record: fn(&Arc<Node>),
}

impl Node {
    /// Reads the host's cluster record, and answers the calls about it.
    pub(crate) fn open_catalog(
        self: &Arc<Self>,
        file: PeerFile,
        zone: Option<String>,
        on_record: fn(&Arc<Self>),
    ) -> io::Result<()> {
        let records = exchange::Records::open(file.clone())?;
        records.stored().note_catalogs(self.host());
        self.host().stores.timeline.exclusion.begin_rejoin()?;
        let client = self.clients().client::<_, machine::CatalogMachine>(FACTORY).map_err(io::Error::other)?;
        let local = Local { records, dir: file, zone, client, tokens: AtomicU64::new(0), on_record };
        assert!(self.catalog.set(local).is_ok(), "the catalog is started once");
        exchange::serve(self);
        if self.catalog_record().is_some() {
            start_tasks(self);
        }
        Ok(())
    }

    /// The catalog that this host knows of.
    pub fn catalog_record(&self) -> Option<ClusterRecord> {
        self.catalog.get()?.records.established()
    }

    /// The catalog that this host knows of.
    ///
    /// # Errors
    /// [`ClusterError::NoCatalog`] if the host knows of no catalog, or [`ClusterError::NotFounded`] if the host is
    /// empty too.
    pub fn catalog(self: &Arc<Self>) -> Result<Catalog> {
        Ok(Catalog::new(self, self.catalog_record().ok_or_else(|| ClusterError::without_catalog(self.host()))?))
    }

    pub(crate) fn local(&self) -> &Local {
        self.catalog.get().expect("the callers have a record, or serve the catalog's calls")
    }

    /// A number that no other call returns, on any host.
    pub(crate) fn token(&self) -> u64 {
        let (host, count) = (self.host(), self.local().tokens.fetch_add(1, Ordering::Relaxed));
        stable_hash([
            host.config.seed,
            host.config.host.0,
            host.incarnations.store().0 as u64,
            host.config.incarnation,
            count,
        ])
    }
}

/// Called once, when the host first has a record.
fn start_tasks(node: &Arc<Node>) {
    exchange::spread(node);
    let listener = Arc::downgrade(node);
    node.host().calls.on_connect(move |host| listener.upgrade().into_iter().for_each(|node| greet(node, host)));
    (node.local().on_record)(node);
}

/// Sends the cluster record to a host as soon as it connects. A new host may get replicas within moments, and a restore
/// or a recovery needs the record to tell which cluster those replicas belong to.
fn greet(node: Arc<Node>, host: HostId) {
    Arc::clone(&node).spawn(async move { _ = node.compare_records([host].into(), REQUEST_TIMEOUT).await });
}
