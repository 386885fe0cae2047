//! Describes a host's replicas and their memberships, without involving a worker.

use crate::state::HostShared;
use longboat_raft::{
    GroupEpoch, GroupId, GroupIdentity, History, HostId, Index, Membership, Relation, ReplicaId, StoreId,
};
use serde::{Deserialize, Serialize};
use std::sync::atomic::Ordering;

/// The most replicas on a page.
const PAGE_REPLICAS: usize = 256;

/// Whether a replica runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum HostedState {
    /// The replica is running.
    Running,
    /// The replica was stopped, has failed, or has not been started since its host opened.
    Stopped,
    /// The replica's durable state is corrupt, or the replica violated an invariant.
    Quarantined,
}

/// A replica as its host sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HostedReplica {
    /// The group's ID.
    pub group: GroupId,
    /// The replica's ID.
    pub replica: ReplicaId,
    /// The group's epoch.
    pub epoch: GroupEpoch,
    /// Whether the replica runs.
    pub state: HostedState,
    /// The name of the factory that manages the replica, if any.
    pub machine: Option<String>,
    /// The membership that the replica knows, which may be stale. It is empty while the replica is joining.
    pub membership: Membership,
    /// The leader, if the replica is running and knows one.
    pub leader: Option<ReplicaId>,
    /// The applied index, or 0 if the replica is not running.
    pub applied: Index,
    /// The members whose host is known to have lost their data.
    pub fenced: Vec<ReplicaId>,
    history: u64,
}

impl HostedReplica {
    /// The group's epoch and fingerprint.
    pub fn history(&self) -> History {
        History(self.history)
    }

    /// The identity of the replica's group: its ID, epoch and origin.
    #[doc(hidden)]
    pub fn identity(&self) -> GroupIdentity {
        GroupIdentity::new(self.group, self.history())
    }

    /// Whether the replica knows no members yet.
    pub fn is_blank(&self) -> bool {
        self.membership.hosts.is_empty()
    }

    /// Whether the replica may belong to the group with this epoch and fingerprint. This is always true for a blank
    /// replica, which has not learned its own fingerprint yet.
    pub fn may_share(&self, history: History) -> bool {
        self.is_blank() || Relation::of(self.history(), history) == Relation::Same
    }
}

/// One page of a host's replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ReplicaPage {
    /// The host's ID.
    pub host: HostId,
    /// The host's store ID.
    pub store: StoreId,
    /// Whether the host refuses new replicas, because it is being decommissioned.
    pub refuses_new_replicas: bool,
    /// The names of the host's factories.
    pub machines: Vec<String>,
    /// At most 256 replicas, sorted by group ID.
    pub replicas: Vec<HostedReplica>,
    /// The group after which the next page starts, or `None` on the last page.
    pub next: Option<GroupId>,
}

impl HostShared {
    /// The identity of the group whose deletion this host has recorded. A later epoch of the group may exist.
    pub fn deleted_life(&self, group: GroupId) -> Option<GroupIdentity> {
        self.factories.deleted(group).map(|deleted| GroupIdentity::new(group, deleted.history()))
    }

    /// The group's running, stopped or quarantined replica. A replica that waits for its seat does not count.
    pub fn hosted_replica(&self, group: GroupId) -> Option<HostedReplica> {
        let mut found = None;
        self.registry.inspect(group, |stored, running| {
            found = match (running.filter(|shared| !shared.is_unseated()), stored) {
                (Some(shared), _) => {
                    let state = if shared.is_closed() { HostedState::Stopped } else { HostedState::Running };
                    let leader = shared.leader().map(|(_, leader)| leader);
                    let applied = Index(shared.published.applied.load(Ordering::Acquire));
                    let membership = Membership::clone(&shared.membership());
                    Some((shared.replica, shared.history(), state, membership, leader, applied))
                }
                (None, Some(s)) => {
                    let state = if s.quarantined.is_some() { HostedState::Quarantined } else { HostedState::Stopped };
                    let membership = s.snapshot.as_ref().map_or(&s.bootstrap.membership, |s| &s.meta.membership);
                    Some((s.bootstrap.replica, s.bootstrap.history(), state, membership.clone(), None, Index::ZERO))
                }
                (None, None) => None,
            };
        });
        let (replica, history, state, membership, leader, applied) = found.or_else(|| {
            let (epoch, membership) =
                self.registry.membership(group).filter(|_| self.registry.is_quarantined(group))?;
            let replica = self.registry.failure(group)?.status.replica;
            Some((replica, epoch.into(), HostedState::Quarantined, Membership::clone(&membership), None, Index::ZERO))
        })?;
        let (epoch, machine) = (history.epoch(), self.factories.machine_of(group, replica));
        let (fenced, history) = (self.stores.fenced(group, epoch, &membership), history.0);
        Some(HostedReplica { group, replica, epoch, state, machine, membership, leader, applied, fenced, history })
    }

    /// The replicas of the groups that follow `after`, without the catalog's replica.
    pub fn replica_page(&self, after: Option<GroupId>) -> ReplicaPage {
        let mut groups = self.registry.groups();
        groups.retain(|group| Some(*group) > after && !self.factories.is_catalog(*group));
        groups.sort_unstable();
        groups.dedup();
        let next = (groups.len() > PAGE_REPLICAS).then(|| groups[PAGE_REPLICAS - 1]);
        ReplicaPage {
            host: self.config.host,
            store: self.incarnations.store(),
            refuses_new_replicas: self.factories.refuses_new_replicas(),
            machines: self.factories.names(),
            replicas: groups.into_iter().take(PAGE_REPLICAS).filter_map(|group| self.hosted_replica(group)).collect(),
            next,
        }
    }
}
