//! The catalog: one replicated group that records the cluster's groups, hosts and policy. See `docs/internals/catalog.md`.
//!
//! - `types`, `state`, `machine`: its contents, the rules for changing them, and the state machine.
//! - `record`: how a host knows which group is the catalog. `access`, `ids` and `lock` send requests to it.
//! - `init` creates it, and `voters` places its replicas.
//! - `reconcile` compares a host's replicas with it, and `leader` finishes what dead callers have left.
//!
//! Invariants:
//! - No read, write, election or restart of another group waits for it. A host without a record runs no task for it.
//! - An ID that it has given to one creation or split is never given to another while that one may have happened.

mod access;
mod api;
mod ids;
mod init;
mod leader;
mod lock;
mod machine;
mod reconcile;
mod record;
mod state;
mod types;
mod voters;

pub use access::Catalog;
pub use init::{InitOptions, InitReport};
pub use lock::CatalogLock;
pub use longboat_engine::config::CATALOG_FACTORY as FACTORY;
pub use machine::{factory, restored_state};
pub use reconcile::{StrayReason, StrayReplica, StrayReport};
pub use record::{ClusterId, ClusterRecord, read_record, write_record};
pub(crate) use state::{Command, Intent, RECOVERED_VOTERS};
pub use types::{
    Contents, GroupPage, GroupRecord, GroupState, HostRecord, HostState, LockInfo, LockKind, Policy, PolicyChange,
    Summary,
};

use crate::client::Client;
use crate::{ClusterError, Node};
use longboat_engine::PeerFile;
use longboat_raft::stable_hash;
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

type Result<T> = std::result::Result<T, ClusterError>;

/// The longest that a background task waits for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval of the background tasks.
const TICK: Duration = Duration::from_secs(1);
/// The pause before a request is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// What one host keeps for the catalog.
pub(crate) struct Local {
    records: record::Records,
    zone: Option<String>,
    client: Client<machine::CatalogMachine>,
    strays: Mutex<reconcile::Strays>,
    tokens: AtomicU64,
}

impl Node {
    /// Reads the host's cluster record, and begins to take part in the catalog. The host must have its [`factory`].
    ///
    /// # Errors
    /// If the record is unreadable or corrupt.
    pub fn start_catalog(self: &Arc<Self>, file: PeerFile, zone: Option<String>) -> io::Result<()> {
        let records = record::Records::open(file)?;
        records.stored().note_catalogs(self.host());
        let client = self.clients().client::<_, machine::CatalogMachine>(FACTORY).map_err(io::Error::other)?;
        let local = Local { records, zone, client, strays: Mutex::default(), tokens: AtomicU64::new(0) };
        assert!(self.catalog.set(local).is_ok(), "the catalog is started once");
        self.placement().attach(self);
        init::serve(self);
        record::serve(self);
        reconcile::serve(self);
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
    /// [`ClusterError::NoCatalog`] if it knows of none.
    pub fn catalog(self: &Arc<Self>) -> Result<Catalog> {
        Ok(Catalog::new(self, self.catalog_record().ok_or(ClusterError::NoCatalog)?))
    }

    fn local(&self) -> &Local {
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
    record::spread(node);
    node.spawn(reconcile::run(Arc::clone(node)));
    node.spawn(leader::run(Arc::clone(node)));
}
