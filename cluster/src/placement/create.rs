//! Creates a group on chosen hosts.
//!
//! The initial membership names each host's store, and a repeated call takes it from a replica that exists. So a host
//! that has lost its disk meanwhile is never bootstrapped again under a replica ID that may have voted. The catalog
//! records the stores too, so a group whose members are all lost is not recreated empty.

use super::invitation::first_history;
use super::operation::{GroupLocation, Operation, PendingPlacement};
use super::protocol::{Ask, Invitation};
use super::{Placement, Result};
use crate::ClusterError;
use crate::catalog::{self, Catalog, Command, GroupRecord, GroupState, Intent};
use crate::error::PlacementError;
use crate::survey::Survey;
use longboat_engine::host::start::first_candidate;
use longboat_raft::{GroupId, History, HostId, Member, Membership, ReplicaId, ReplicaKind, StoreId};
use longboat_rsm::RequestError;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The most members of a new group.
const MEMBERS_MAX: usize = 64;
/// The longest name of a factory.
const NAME_BYTES_MAX: usize = 64;
/// The largest encoded first command.
const FIRST_COMMAND_BYTES_MAX: usize = 64 << 10;

/// A group to create. Its replicas are numbered from 1, in the order of their hosts' IDs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewGroup {
    group: GroupId,
    machine: String,
    members: Vec<(HostId, ReplicaKind)>,
    unreachable_hosts_max: Option<usize>,
    first_command: Option<Vec<u8>>,
    voters_wanted: u8,
    /// The stores that the catalog has recorded, if the creation continues without the members whose hosts no longer
    /// have those stores.
    recorded_stores: Option<BTreeMap<HostId, StoreId>>,
}

/// What the attempts of one creation have learned from the catalog.
#[derive(Default)]
struct Decision {
    /// The catalog that has committed the intent, and the group's epoch and origin.
    intent: Option<(Catalog, History)>,
    /// The group was recorded as live before the latest inspection.
    was_live: bool,
}

impl NewGroup {
    /// Describes a group with a voter on each of `voters`, built by the factory named `machine`.
    pub fn new(group: GroupId, machine: &str, voters: impl IntoIterator<Item = HostId>) -> Self {
        let members = voters.into_iter().map(|host| (host, ReplicaKind::Voter)).collect();
        let (unreachable_hosts_max, first_command, voters_wanted, recorded_stores) = Default::default();
        let machine = machine.to_owned();
        Self { group, machine, members, unreachable_hosts_max, first_command, voters_wanted, recorded_stores }
    }

    /// Repeats a creation whose ID the catalog has decided.
    pub(crate) fn decided(
        group: GroupId,
        machine: &str,
        members: Vec<(HostId, ReplicaKind)>,
        first_command: Option<Vec<u8>>,
    ) -> Self {
        Self { members, first_command, ..Self::new(group, machine, []).unreachable_hosts_max(usize::MAX) }
    }

    /// Starts only the members whose hosts answer with these stores. Unless those include a majority of the voters, the
    /// group may have served on the others, and the creation fails with [`PlacementError::WouldLoseQuorum`].
    pub(crate) fn on_survivors_of(self, stores: BTreeMap<HostId, StoreId>) -> Self {
        Self { recorded_stores: Some(stores), ..self }
    }

    /// Adds a witness.
    #[must_use]
    pub fn and_witness(mut self, host: HostId) -> Self {
        self.members.push((host, ReplicaKind::Witness));
        self
    }

    /// Adds a non-voting member.
    #[must_use]
    pub fn and_non_voting(mut self, host: HostId) -> Self {
        self.members.push((host, ReplicaKind::NonVoting));
        self
    }

    /// Sets a command of the state machine `S` that every replica applies before any other, for example to give the
    /// group its range of keys. The command's output is discarded. The command may have up to 64 KiB, and a repeated
    /// call must pass the same command.
    #[must_use]
    pub fn first_command<S: longboat_rsm::Machine>(mut self, command: &S::Command) -> Self {
        let mut encoded = bytes::BytesMut::new();
        longboat_rsm::Codec::encode(command, &mut encoded);
        self.first_command = Some(encoded.into());
        self
    }

    /// Sets the number of voters that the group is meant to have. Use this for a group that is created while there are
    /// too few hosts. The controller then adds voters as after a recovery, and the health check reports the group until
    /// it has them. This option needs a catalog.
    #[must_use]
    pub fn grow_to(mut self, voters: u8) -> Self {
        self.voters_wanted = voters;
        self
    }

    /// Sets how many other hosts may fail to answer whether they have a group with this ID.
    ///
    /// The default is one fewer than this group has members, so that the unreachable hosts cannot hide a group of the
    /// same size. Pass 0 if groups differ in size, and `usize::MAX` if the ID is certain to be new.
    #[must_use]
    pub fn unreachable_hosts_max(mut self, hosts: usize) -> Self {
        self.unreachable_hosts_max = Some(hosts);
        self
    }

    /// Sorts and validates the members.
    fn checked(mut self, is_catalog: bool) -> Result<Self> {
        self.members.sort_by_key(|(host, _)| *host);
        let count = |kind| self.members.iter().filter(|member| member.1 == kind).count();
        let problem = if self.group.is_zero() {
            "the group ID must not be zero".to_owned()
        } else if is_catalog || self.machine == catalog::FACTORY {
            "that group ID or factory is reserved for the cluster's catalog".to_owned()
        } else if !(1..=NAME_BYTES_MAX).contains(&self.machine.len()) {
            format!("the factory's name must have 1 to {NAME_BYTES_MAX} bytes")
        } else if self.members.len().max(self.voters_wanted.into()) > MEMBERS_MAX {
            format!("a new group has at most {MEMBERS_MAX} members")
        } else if self.first_command.as_ref().is_some_and(|command| command.len() > FIRST_COMMAND_BYTES_MAX) {
            format!("the first command must have at most {FIRST_COMMAND_BYTES_MAX} bytes")
        } else if let Some(pair) = self.members.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            format!("host {} is listed twice; give each member its own host", pair[0].0)
        } else if count(ReplicaKind::Voter) < count(ReplicaKind::Witness).max(1) {
            "a group needs a voter, and no more witnesses than other voters".to_owned()
        } else {
            return Ok(self);
        };
        Err(PlacementError::Invalid(problem))
    }

    fn has_members_of(&self, membership: &Membership) -> bool {
        let has = |id, member: &Member| membership.kind(id).is_some_and(|k| self.members.contains(&(member.host, k)));
        membership.hosts.len() == self.members.len() && membership.hosts.iter().all(|(id, member)| has(*id, member))
    }

    /// Returns the initial membership and the members to invite, in order. Checks all of them before any is invited.
    fn plan(&self, found: &Survey) -> Result<(Membership, Vec<(ReplicaId, HostId)>)> {
        let group = self.group;
        if found.inspections().any(|(_, answer)| answer.deleted.is_some()) {
            return Err(PlacementError::GroupDeleted(group));
        }
        // A child of a split, or an imported group, may have the same members but has another epoch or origin.
        let history = self.history()?;
        if let Some((host, _)) = found.replicas().find(|(_, r)| !r.may_share(history)) {
            return Err(PlacementError::GroupExists { group, host });
        }
        let membership = match found.replicas().max_by_key(|(_, r)| (r.epoch, r.membership.change_id, !r.is_blank())) {
            Some((host, r))
                if r.machine.as_ref() != Some(&self.machine)
                    || r.history() != history
                    || !self.has_members_of(&r.membership) =>
            {
                return Err(PlacementError::GroupExists { group, host });
            }
            Some((_, r)) if !r.membership.change_id.is_zero() => return Ok((r.membership.clone(), Vec::new())),
            Some((_, r)) => r.membership.clone(),
            None if found.inspections().any(|(_, answer)| !answer.tombstones.is_empty()) => {
                // The group may have moved to the hosts that did not answer.
                return Err(found.failures().next().unwrap_or(PlacementError::GroupDeleted(group)));
            }
            None => {
                if let Some((host, _)) = found.inspections().find(|(_, answer)| answer.is_reserved) {
                    return Err(PlacementError::Busy(host));
                }
                let members = self.first_members(|host| match &self.recorded_stores {
                    Some(stores) => Ok(stores.get(&host).copied().unwrap_or_default()),
                    None => Ok(found.inspection(host)?.store),
                })?;
                let tolerated = self.unreachable_hosts_max.unwrap_or(self.members.len() - 1);
                found.failures().nth(tolerated).map_or(Ok(members), Err)?
            }
        };
        let is_left_out = |member: &Member| {
            self.recorded_stores.is_some() && !found.inspection(member.host).is_ok_and(|it| it.store == member.store)
        };
        let lost_voters = membership.voters.iter().filter(|voter| is_left_out(&membership.hosts[voter]));
        if 2 * lost_voters.count() >= membership.voters.len() {
            return Err(PlacementError::WouldLoseQuorum);
        }
        let mut missing = Vec::new();
        for (&replica, &Member { host, store }) in membership.hosts.iter().filter(|(_, member)| !is_left_out(member)) {
            let answer = found.inspection(host)?;
            match &answer.refusal {
                _ if answer.replica.is_some() => {}
                // The group was bootstrapped by hand.
                _ if store.is_zero() => return Err(PlacementError::GroupExists { group, host }),
                _ if store != answer.store => return Err(PlacementError::StoreChanged(host)),
                _ if answer.tombstones.contains(&replica) => return Err(PlacementError::Tombstone { host, replica }),
                Some(refusal) => return Err(refusal.clone()),
                None => missing.push((replica, host)),
            }
        }
        Ok((membership, missing))
    }

    fn history(&self) -> Result<History> {
        Ok(first_history(&self.first_members(|_| Ok(StoreId::default()))?, self.first_command.as_deref()))
    }

    fn first_members(&self, store_of: impl Fn(HostId) -> Result<StoreId>) -> Result<Membership> {
        let mut membership = Membership::default();
        for (replica, &(host, kind)) in (1..).map(ReplicaId).zip(&self.members) {
            membership.hosts.insert(replica, Member { host, store: store_of(host)? });
            match kind {
                ReplicaKind::Voter => membership.voters.insert(replica),
                ReplicaKind::NonVoting => membership.learners.insert(replica),
                ReplicaKind::Witness => membership.voters.insert(replica) && membership.witnesses.insert(replica),
            };
        }
        Ok(membership)
    }

    /// Reserves the group ID in the catalog. `has_replica` says whether the inspection of the hosts has found a replica
    /// of the group.
    async fn decide(
        &self,
        op: &Operation,
        catalog: &Catalog,
        membership: &Membership,
        has_replica: bool,
        decision: &mut Decision,
    ) -> Result<()> {
        let history = self.history()?;
        let mut record = GroupRecord::new(GroupState::Creating, Some(self.machine.clone()), history);
        record.hosts = self.members.iter().map(|(host, _)| *host).collect();
        if usize::from(self.voters_wanted) > self.members.iter().filter(|it| it.1 != ReplicaKind::NonVoting).count() {
            (record.voters, record.is_regrowing) = (self.voters_wanted, true);
        }
        let (group, first) = (self.group, self.members[0].0);
        let stores = membership.hosts.values().map(|member| (member.host, member.store)).collect();
        let intent = Intent::CreateOn(self.members.clone(), stores, self.first_command.clone());
        match catalog.begin(group, record, intent, op.remaining()).await? {
            None => decision.intent = Some((catalog.clone(), history)),
            Some(other) if other.is_deleted() => return Err(PlacementError::GroupDeleted(group)),
            Some(same) if same.history() == history && has_replica => {}
            // A concurrent call may have finished since the inspection. So inspect once more. If there is still no
            // replica, the group's data is lost, and the group must not be recreated empty.
            Some(same) if same.history() == history && !std::mem::replace(&mut decision.was_live, true) => {
                return Err(PlacementError::Busy(first));
            }
            Some(other) => {
                return Err(PlacementError::GroupExists { group, host: other.hosts.first().copied().unwrap_or(first) });
            }
        }
        Ok(())
    }

    /// Returns the host of the first candidate, if any member had to be started.
    async fn start_members(&self, op: &mut Operation, decision: &mut Decision) -> Result<Option<HostId>> {
        let hosts: BTreeSet<_> = self.members.iter().map(|(host, _)| *host).collect();
        let found = op.half().survey(self.group, Some(self.machine.clone()), &op.placement.hosts() | &hosts).await;
        // A host that is resuming its replicas may have the group.
        let is_busy = |error: &PlacementError| matches!(error, PlacementError::Busy(_)) && op.awaits_connections();
        found.failures().find(is_busy).map_or(Ok(()), Err)?;
        let (membership, missing) = self.plan(&found)?;
        let (group, history) = (self.group, self.history()?.0);
        let has_replica = found.replicas().next().is_some();
        if !missing.is_empty()
            && let Some(catalog) = op.placement.catalog_after(&found, op.remaining() / 4).await?
        {
            self.decide(op, &catalog, &membership, has_replica, decision).await?;
        } else if !has_replica && !op.placement.host.is_catalog_waived() {
            return Err(PlacementError::Invalid(ClusterError::without_catalog(&op.placement.host).to_string()));
        }
        op.has_begun = true;
        // The host with the lowest ID goes first, so that it decides between concurrent requests.
        let (first, rest) = missing.split_at(missing.len().min(1));
        for members in [first, rest] {
            let mut invitations = Vec::new();
            for &(replica, host) in members {
                let (membership, machine) = (membership.clone(), Some(self.machine.clone()));
                let invitation = Box::new(Invitation { group, history, replica, membership, machine });
                let ask = match self.first_command.clone() {
                    Some(command) => Ask::Create(invitation, command),
                    None => Ask::Invite(invitation),
                };
                invitations.push(op.ask::<()>(host, &ask));
            }
            for invitation in invitations {
                invitation.await?;
            }
        }
        // Of two creations on different hosts, at least one sees the other's members after starting its own.
        let others = found.answers().map(|(host, _)| host).filter(|host| !hosts.contains(host)).collect();
        let again = op.survey(group, None, others).await;
        if let Some((host, _)) = again.replicas().find(|(_, replica)| !replica.may_share(History(history))) {
            return Err(PlacementError::GroupExists { group, host });
        }
        again.failures().next().map_or(Ok(()), Err)?;
        Ok(first_candidate(group, &membership).and_then(|id| membership.host_of(id)).filter(|_| !missing.is_empty()))
    }
}

impl Placement {
    /// Creates a group, or starts its missing members, and waits for a leader.
    pub fn create_group(self: &Arc<Self>, group: NewGroup, timeout: Duration) -> PendingPlacement<GroupLocation> {
        self.run(timeout, move |mut op| async move {
            let is_catalog = op.placement.host.factories.is_catalog(group.group);
            let new = group.checked(is_catalog)?;
            let hosts = BTreeSet::from_iter(new.members.iter().map(|(host, _)| *host));
            if let Some(node) = op.placement.node().filter(|node| !node.host().is_catalog_waived()) {
                node.found_for(&hosts, op.remaining()).await?;
            }
            if new.recorded_stores.is_none() {
                hosts.iter().try_for_each(|host| op.check_known(*host))?;
            }
            if let Some(command) = &new.first_command {
                let checked = op.placement.check_version(&new.machine, command);
                checked.map_err(|error| PlacementError::Invalid(format!("the first command: {error}")))?;
            }
            let mut decision = Decision::default();
            let candidate = loop {
                match new.start_members(&mut op, &mut decision).await {
                    Ok(candidate) => break candidate,
                    Err(error) => op.retry(error).await?,
                }
            };
            let location = GroupLocation::of(op.elect(new.group, candidate).await?);
            if let Some((catalog, history)) = decision.intent {
                catalog.finish(Command::Created(new.group, history.0)).await;
            }
            Ok(location)
        })
    }

    /// Checks an encoded command by this host's factory, and by what its clients have declared.
    fn check_version(&self, machine: &str, command: &[u8]) -> std::result::Result<(), RequestError> {
        let declared = self.node().and_then(|node| node.clients().declared_version(machine, command));
        if declared.is_some_and(|needed| !self.host.factories.is_finalized(machine, needed)) {
            return Err(RequestError::NotFinalized { waiting_for: None });
        }
        self.host.factories.check_version(machine, command)
    }

    /// Starts a group with one voter on exactly this store, unless that has been done before.
    pub(crate) async fn bootstrap_alone(
        self: &Arc<Self>,
        group: GroupId,
        machine: &str,
        (host, store): (HostId, StoreId),
        timeout: Duration,
    ) -> Result<()> {
        let membership = NewGroup::new(group, machine, [host]).first_members(|_| Ok(store))?;
        let (history, machine) = (first_history(&membership, None).0, Some(machine.to_owned()));
        let invitation = Box::new(Invitation { group, history, replica: ReplicaId(1), membership, machine });
        match self.operation(timeout).ask(host, &Ask::Invite(invitation)).await {
            Err(PlacementError::Tombstone { .. } | PlacementError::HostOccupied { .. }) => Ok(()),
            invited => invited,
        }
    }
}
