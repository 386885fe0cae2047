//! Founds a cluster that nobody has requested, when an empty host begins its first group.
//!
//! Invariant: such a founding needs an answer from every known host and every member. All those hosts must be empty,
//! and no host other than the founder may be strict.

use super::InitOptions;
use super::founding::Origin;
use crate::catalog::{RETRY_PAUSE, Result};
use crate::error::PlacementError;
use crate::{ClusterError, Node};
use longboat_raft::HostId;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The hosts that a host includes when it founds a cluster for a new group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FoundingScope {
    /// The host founds a cluster alone, while it knows no other host and is the group's only member.
    Alone,
    /// The host founds a cluster with the group's members and all known hosts.
    WithPeers,
}

#[derive(Default)]
pub(crate) struct ImpliedFounding {
    /// Without a scope, the host founds a cluster only on request.
    scope: OnceLock<FoundingScope>,
    /// Set while a founding attempt runs. Many groups may start at once, and they all share that one attempt.
    is_attempting: AtomicBool,
}

impl ImpliedFounding {
    pub(super) fn is_strict(&self) -> bool {
        self.scope.get() != Some(&FoundingScope::WithPeers)
    }
}

impl Node {
    /// Lets the host found a cluster without a request. Only the first call counts.
    pub fn allow_founding(&self, scope: FoundingScope) {
        self.founding.scope.get_or_init(|| scope);
    }

    /// Whether the start of a new group would have to wait for other hosts, in order to found a cluster with them.
    pub fn founds_with_peers(&self) -> bool {
        !self.founding.is_strict() && self.is_empty()
    }

    /// Whether this is a lone host on loopback, which founds its cluster by itself.
    pub fn is_alone(&self) -> bool {
        self.founding.scope.get() == Some(&FoundingScope::Alone) && self.hosts().iter().all(|it| *it == self.rpc().id())
    }

    fn is_empty(&self) -> bool {
        self.catalog_record().is_none() && !self.host().has_replicas()
    }

    fn may_found_for(&self, members: &BTreeSet<HostId>) -> bool {
        let is_in_scope = |scope: &FoundingScope| match scope {
            FoundingScope::Alone => members.union(&self.hosts()).all(|host| *host == self.rpc().id()),
            FoundingScope::WithPeers => true,
        };
        self.is_empty() && self.founding.scope.get().is_some_and(is_in_scope)
    }

    /// Founds a cluster for a new group on the hosts `members`. Does nothing if this host may not, or a host is not
    /// empty.
    ///
    /// # Errors
    /// The reason why the cluster is not founded yet, when `timeout` elapses.
    pub async fn found_for(self: &Arc<Self>, members: &BTreeSet<HostId>, timeout: Duration) -> Result<()> {
        let (rpc, deadline) = (self.rpc(), self.rpc().after(timeout));
        while self.may_found_for(members) {
            match self.attempt_founding(members, rpc.until(deadline)).await {
                Ok(()) | Err(ClusterError::AlreadyFounded(_) | ClusterError::NotEmpty(_)) => break,
                Err(error) if rpc.until(deadline) <= 2 * RETRY_PAUSE => return Err(error),
                Err(_) => self.sleep(RETRY_PAUSE).await?,
            }
        }
        Ok(())
    }

    async fn attempt_founding(self: &Arc<Self>, members: &BTreeSet<HostId>, timeout: Duration) -> Result<()> {
        if let Some(unknown) = members.difference(&self.hosts()).next() {
            return Err(PlacementError::UnknownHost(*unknown).into());
        }
        if self.founding.is_attempting.swap(true, Ordering::SeqCst) {
            return Err(ClusterError::Timeout("the cluster is being founded, for which all hosts must run".to_owned()));
        }
        let node = Arc::clone(self);
        // The attempt is a separate task, which ends even if the caller is dropped.
        let attempt = self.run(async move {
            let options = InitOptions::default().origin(Origin::Implied).timeout(timeout);
            let outcome = super::init::run(Arc::clone(&node), options).await;
            node.founding.is_attempting.store(false, Ordering::SeqCst);
            outcome.map(drop)
        });
        attempt.await
    }
}
