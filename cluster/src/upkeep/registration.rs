//! A host's entry in the catalog. An entry with the host's store ID guarantees that the catalog lists all groups of
//! that host.
//!
//! A host of release 0.1.4 starts a group by hand without a seat. It withdraws its store ID first, and registers it
//! again once it has reported its groups. If the catalog does not answer, the host leaves its withdrawal with the other
//! hosts.

use crate::Node;
use crate::catalog::state::Command;
use crate::catalog::{Catalog, HostState, REQUEST_TIMEOUT, Result, Summary};
use crate::rpc::Method;
use longboat_engine::STORE_NOT_KNOWN;
use longboat_raft::{HostId, StoreId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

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
        node.registration.0.lock().insert(call.from, false);
    });
}

/// The peers that have left a withdrawal here, and whether each withdrawal was passed on. A withdrawal is kept for one
/// more round, since a survey may have read the catalog just before.
#[derive(Default)]
pub(crate) struct Registration(Mutex<BTreeMap<HostId, bool>>);

impl Registration {
    pub(crate) fn withdrawn_peers(&self) -> Vec<HostId> {
        self.0.lock().keys().copied().collect()
    }
}

impl Catalog {
    /// Records this host's store and zone, unless `summary` has them. The host has reported its groups since it read
    /// `summary`.
    pub(super) async fn register(&self, summary: &Summary) -> Result<()> {
        let (known, store) = (summary.hosts.get(&self.node.rpc().id()), self.node.host().incarnations.store());
        // The catalog would take a retired host with another store ID for a new machine.
        let was_retired =
            known.is_some_and(|known| (known.state, known.store) == (HostState::Retired, STORE_NOT_KNOWN));
        if was_retired || known.is_some_and(|known| (known.store, &known.zone) == (store, &self.node.local().zone)) {
            return Ok(());
        }
        let former = known.filter(|known| known.state != HostState::Retired).map(|known| known.store);
        if former.is_some_and(|former| ![StoreId::ZERO, STORE_NOT_KNOWN, store].contains(&former)) {
            // Write the marker file before registering, because registering overwrites the catalog's record of the
            // former store.
            let file = self.node.local().dir.clone();
            if let Err(error) = self.node.on_pool(move || file.write(REBUILT_FILE, &[])).await? {
                tracing::warn!(%error, "cannot record that this host has come back on another data directory");
            }
        }
        self.propose(&Command::Register(self.node.rpc().id(), store, self.node.local().zone.clone()), REQUEST_TIMEOUT)
            .await
    }

    /// Passes on the withdrawals that other hosts have left here. A host that still runs then registers again.
    pub(super) async fn withdraw_peers(&self, summary: &Summary) -> Result<()> {
        let peers = &self.node.registration.0;
        peers.lock().retain(|_, is_passed_on| !*is_passed_on);
        for peer in self.node.registration.withdrawn_peers() {
            let known = summary.hosts.get(&peer).cloned().unwrap_or_default();
            if known.state != HostState::Retired && known.store != STORE_NOT_KNOWN {
                self.propose::<()>(&Command::Register(peer, STORE_NOT_KNOWN, known.zone), REQUEST_TIMEOUT).await?;
            }
            peers.lock().insert(peer, true);
        }
        Ok(())
    }
}
