//! What the catalog records. These types are stored as postcard, so their fields and variants keep their order.

use crate::identity::ClusterRecord;
use crate::identity::Departures;
use longboat_engine::config::FIRST_EPOCH;
use longboat_raft::{GroupEpoch, GroupId, GroupIdentity, History, HostId, Index, StoreId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The stage of a group's life cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum GroupState {
    /// The group's creation has begun. The catalog's leader finishes the creation if the caller does not.
    Creating,
    /// The group is the child of a split that is under way.
    Splitting,
    /// A split that was to create a child with this ID ended with an unknown outcome, and no child was found. Only that
    /// split may use the ID.
    Reserved,
    /// The group exists.
    Live,
    /// The group's deletion has begun, and some host may still have a replica.
    Deleting,
    /// The group was deleted. Only a restore, which starts a later epoch, brings the group back.
    Deleted,
}

/// The catalog's record of a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupRecord {
    /// The group's state.
    pub state: GroupState,
    /// The factory that manages the group, if any does.
    pub factory: Option<String>,
    /// The group's latest epoch.
    pub epoch: GroupEpoch,
    /// The fingerprint of the latest epoch's origin, or 0 if the origin is unknown.
    pub origin: u64,
    /// The group from which this group was split.
    pub parent: Option<GroupId>,
    /// The hosts of the group's members. The group's own log decides the membership, and this copy follows within
    /// seconds.
    pub hosts: Vec<HostId>,
    /// The version (change ID) of the membership that `hosts` shows.
    pub change_id: Index,
    /// The group's number of voters. While a new epoch has fewer voters than the previous epoch, this field keeps the
    /// previous number.
    pub voters: u8,
    /// Set if `voters` is the number from an earlier epoch. In a host's report, set if the replica is the only member
    /// left of an earlier epoch, or has split off a group that has since regained voters.
    pub(crate) is_regrowing: bool,
}

impl GroupRecord {
    /// A group whose origin its hosts have yet to report.
    #[doc(hidden)]
    pub fn live(factory: Option<String>, epoch: GroupEpoch, parent: Option<GroupId>, hosts: Vec<HostId>) -> Self {
        let (state, change_id) = (GroupState::Live, Index::ZERO);
        Self { state, factory, epoch, origin: 0, parent, hosts, change_id, voters: 0, is_regrowing: false }
    }

    /// A deleted group.
    #[doc(hidden)]
    pub fn deleted(epoch: GroupEpoch, origin: u64) -> Self {
        Self { state: GroupState::Deleted, origin, ..Self::live(None, epoch, None, Vec::new()) }
    }

    /// The record of a *displaced* group: a gone group whose keys an ancestor owns again. No replica ever starts in
    /// `epoch`, so the group stays missing, and any old replica that reappears is superseded.
    pub(crate) fn displaced(epoch: GroupEpoch, parent: Option<GroupId>) -> Self {
        Self::live(None, epoch, parent, Vec::new())
    }

    /// Converts this record into that of a displaced group. The state is kept, so that a child whose split may never
    /// have happened does not count as missing.
    pub(crate) fn to_displaced(&self, epoch: GroupEpoch, parent: Option<GroupId>) -> Self {
        Self { state: self.state, ..Self::displaced(epoch, parent) }
    }

    /// Whether it is the record of a [displaced](Self::displaced) group.
    pub(crate) fn is_displaced(&self) -> bool {
        matches!(self.state, GroupState::Live | GroupState::Reserved)
            && self.epoch > FIRST_EPOCH
            && self.origin == 0
            && self.hosts.is_empty()
    }

    /// Whether the cluster was founded from a backup with this group, and has yet to import it.
    pub(crate) fn is_unimported(&self) -> bool {
        self.state == GroupState::Live && self.origin == 0 && self.change_id.is_zero() && !self.hosts.is_empty()
    }

    /// Whether the group exists, or is being created and a member has reported it. It may have taken writes then.
    pub(crate) fn has_begun(&self) -> bool {
        self.state == GroupState::Live || (self.state == GroupState::Creating && self.voters > 0)
    }

    /// Whether the recorded epoch may exist, and would serve. A split whose outcome is unknown may have happened.
    pub(crate) fn claims_keys(&self) -> bool {
        let may_exist = match self.state {
            GroupState::Live => true,
            GroupState::Splitting | GroupState::Reserved => self.parent.is_some(),
            GroupState::Creating | GroupState::Deleting | GroupState::Deleted => false,
        };
        may_exist && !self.is_displaced()
    }

    pub(crate) fn new(state: GroupState, factory: Option<String>, history: History) -> Self {
        Self { state, factory, ..Self::deleted(history.epoch(), history.0 >> u16::BITS) }
    }

    pub(crate) fn history(&self) -> History {
        History(self.origin << u16::BITS | self.epoch.0)
    }

    /// The identity of `group` that this record describes.
    pub(crate) fn identity(&self, group: GroupId) -> GroupIdentity {
        GroupIdentity::new(group, self.history())
    }

    /// The number of the group's voters or, until a host has reported that number, of its initial members.
    pub(crate) fn former_voters(&self) -> Option<u8> {
        [self.voters, u8::try_from(self.hosts.len()).unwrap_or(u8::MAX)].into_iter().find(|count| *count > 0)
    }

    /// Whether the group's deletion has begun or finished.
    pub fn is_deleted(&self) -> bool {
        matches!(self.state, GroupState::Deleting | GroupState::Deleted)
    }
}

/// Whether a host stays in the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum HostState {
    /// The host stays in the cluster. This state does not say that the host is reachable.
    #[default]
    Active,
    /// The host is being decommissioned.
    Leaving,
    /// The host has left the cluster.
    Retired,
}

/// The catalog's record of a host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HostRecord {
    /// The store ID that the host last reported, or zero if it has never reported one. The ID is a placeholder while
    /// the host has a group that was started without a factory and is not yet reported to the catalog.
    pub store: StoreId,
    /// The host's zone.
    pub zone: Option<String>,
    /// Whether the host stays in the cluster.
    pub state: HostState,
}

/// The settings for the cluster's automatic repairs and balancing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Policy {
    /// The number of voters of each group. With `None`, the default, each group keeps its current number.
    pub replicas: Option<usize>,
    /// How long a host may be absent before its replicas are rebuilt elsewhere. The default is 10 minutes; `None` is
    /// never.
    pub repair_after: Option<Duration>,
    /// Whether replicas move to even out the hosts. Balancing is on in a new cluster, and off in a rebuilt catalog.
    pub balance: bool,
}

impl Default for Policy {
    fn default() -> Self {
        Self { replicas: None, repair_after: Some(Duration::from_secs(600)), balance: false }
    }
}

/// A change of some fields of the [`Policy`]. The other fields keep their values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[must_use = "pass it to `Cluster::set_policy`"]
pub struct PolicyChange {
    pub(crate) replicas: Option<Option<usize>>,
    pub(crate) repair_after: Option<Option<Duration>>,
    balance: Option<bool>,
}

impl PolicyChange {
    /// Sets [`Policy::replicas`], within the limits of the planner's option of that name.
    pub fn replicas(self, replicas: Option<usize>) -> Self {
        Self { replicas: Some(replicas), ..self }
    }

    /// Sets [`Policy::repair_after`], to between one second and one year.
    pub fn repair_after(self, delay: Option<Duration>) -> Self {
        Self { repair_after: Some(delay), ..self }
    }

    /// Sets [`Policy::balance`].
    pub fn balance(self, balance: bool) -> Self {
        Self { balance: Some(balance), ..self }
    }

    pub(crate) fn applied_to(self, policy: Policy) -> Policy {
        Policy {
            replicas: self.replicas.unwrap_or(policy.replicas),
            repair_after: self.repair_after.unwrap_or(policy.repair_after),
            balance: self.balance.unwrap_or(policy.balance),
        }
    }
}

/// The purpose for which the catalog's lock is held. Holders of the same kind share the lock, and exclude other kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum LockKind {
    /// A cluster backup.
    Backup,
    /// An application's operation across groups.
    Operation,
    /// The rollback of groups to a backup.
    Rollback,
}

/// A holder of the catalog's lock, or a caller that waits for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LockInfo {
    /// The kind of lock that the caller holds or waits for.
    pub kind: LockKind,
    /// The caller's description of itself.
    pub holder: String,
    /// The caller's host.
    pub host: HostId,
    /// Whether the caller holds the lock.
    pub granted: bool,
    pub(crate) token: u64,
    /// The index of the entry that last renewed the lock.
    pub(crate) renewed: Index,
}

/// All of the catalog except the records of its groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Summary {
    /// The cluster's and the catalog's identity.
    pub record: ClusterRecord,
    /// The policy.
    pub policy: Policy,
    /// The hosts, including retired ones.
    pub hosts: BTreeMap<HostId, HostRecord>,
    /// The lowest group ID that may still be allocated.
    pub next_id: GroupId,
    /// The number of live groups.
    pub groups: u64,
    /// The number of creations, splits and deletions that have not finished.
    pub unfinished: u64,
    /// The holders of the lock, followed by the callers that wait for it.
    pub locks: Vec<LockInfo>,
    /// How often the lock was granted to an [operation](LockKind::Operation).
    pub operations: u64,
    /// The number of catalog changes that may have made a replica obsolete, such as deletions and new epochs.
    pub(crate) retractions: u64,
}

impl Summary {
    /// The hosts that are being decommissioned.
    pub fn leaving(&self) -> BTreeSet<HostId> {
        leaving(&self.hosts)
    }
}

pub(crate) fn leaving(hosts: &BTreeMap<HostId, HostRecord>) -> BTreeSet<HostId> {
    hosts.iter().filter(|(_, host)| host.state == HostState::Leaving).map(|(id, _)| *id).collect()
}

/// One page of the catalog's groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupPage {
    /// At most 8,192 groups, sorted.
    pub groups: Vec<(GroupId, GroupRecord)>,
    /// The group after which the next page starts, or `None` on the last page.
    pub next: Option<GroupId>,
}

/// The whole catalog. The catalog is read in pages, so the result may include some changes that were made during the
/// read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Contents {
    /// The hosts, the policy and the counts.
    pub summary: Summary,
    /// All groups, including deleted ones.
    pub groups: BTreeMap<GroupId, GroupRecord>,
}

impl Departures {
    /// Adds what the catalog records.
    pub(crate) fn add_recorded(&mut self, hosts: &BTreeMap<HostId, HostRecord>) {
        let in_state = |state| hosts.iter().filter(move |(_, host)| host.state == state).map(|(id, _)| *id);
        self.add_retired(in_state(HostState::Retired));
        self.add_leaving(in_state(HostState::Leaving));
        self.add_stores(|host| hosts.get(&host).map(|record| record.store));
    }
}
