//! Starts managed replicas, both after an invitation and after a restart of the host.
//!
//! The host that creates a group or adds a member sends the invitation. In case it dies first, a host that receives a
//! message for a group that it lacks also fetches an invitation from the sender.
//!
//! Invariant: an invitation is accepted only on the store that its membership names, or else on the store that has or
//! had the same replica of an ancestor (`inheritance`). That store has either never had the replica, or has it or its
//! tombstone. So a stale or repeated invitation cannot make a replica forget a vote.

use super::delete::send;
use super::inheritance::is_unnamed;
use super::protocol::{Ask, Invitation, Notice, Receipt};
use super::{Placement, Result};
use crate::error::PlacementError;
use crate::survey::{Inspection, recorded_store};
use crate::timing::CALL_TIMEOUT;
use longboat_engine::StoredReplica;
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::error::StartError;
use longboat_engine::host::start::{Start, StartSpec, Starter};
use longboat_engine::state::registry::factories::RecordedReplica;
use longboat_engine::state::registry::hosted::{HostedReplica, HostedState};
use longboat_engine::state::registry::placement_file::Managed;
use longboat_engine::util::parallel::map_in_parallel;
use longboat_raft::{GroupId, History, HostId, Membership, ReplicaId, ReplicaKind, Time};
use longboat_rsm::lineage::MemberStores;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The pause before each attempt to follow up a message for a group that has no replica here. The pause lets a sent
/// invitation or a local split come first.
const STRAY_PAUSE: Duration = Duration::from_millis(500);
/// The attempts per message. The sender may not repeat it: a leader stops once it is told of a tombstone.
const STRAY_ATTEMPTS: usize = 20;
const STRAY_TIMEOUT: Duration = Duration::from_secs(5);
/// The most groups that are followed up at a time.
const STRAYS_MAX: usize = 1024;

/// The epoch and origin of a group that is bootstrapped with these members, and this first command if any.
pub(super) fn first_history(members: &Membership, command: Option<&[u8]>) -> History {
    History::new(FIRST_EPOCH, longboat_engine::host::first_state::first_fingerprint(members, command))
}

impl Placement {
    /// Checks that the host takes a new replica of the group, and returns the name of its factory.
    pub(super) fn check_admits(&self, group: GroupId, machine: Option<String>) -> Result<String> {
        let (factories, host) = (&self.host.factories, self.id());
        if factories.refuses_new_replicas() {
            return Err(PlacementError::Decommissioning(host));
        }
        if self.host.expects_child(group) {
            return Err(PlacementError::Busy(host));
        }
        let found = machine.clone().or_else(|| factories.adopter(group)).filter(|name| factories.has(name));
        found.ok_or(PlacementError::NoFactory { host, machine })
    }

    /// Whether the host would accept an invitation to this replica of an application's group, and has not accepted an
    /// invitation yet.
    pub(crate) fn lacks(&self, group: GroupId, replica: ReplicaId, machine: &Option<String>) -> bool {
        let mut is_stored = false;
        self.host.registry.inspect(group, |stored, running| is_stored = stored.is_some() || running.is_some());
        if is_stored || machine.as_deref() == Some(crate::catalog::FACTORY) {
            return false;
        }
        let here = self.inspect(group, machine.clone());
        let is_welcome = matches!(here.refusal, None | Some(PlacementError::Busy(_)));
        is_welcome && here.replica.is_none() && here.deleted.is_none() && !here.tombstones.contains(&replica)
    }

    /// See [`Starter::replaces_storage`].
    pub fn replaces_storage(&self, group: GroupId) -> bool {
        self.starter.upgrade().is_some_and(|starter| starter.replaces_storage(group))
    }

    /// Whether the managed replicas have been restarted.
    pub(crate) fn is_resumed(&self) -> bool {
        self.is_resumed.load(Ordering::SeqCst)
    }

    /// Starts the invited replica, unless the host has it.
    pub(super) async fn accept(
        self: &Arc<Self>,
        invitation: Invitation,
        first_command: Option<Vec<u8>>,
        deadline: Time,
    ) -> Result<()> {
        let _claim = self.claim(invitation.group, deadline).await?;
        let (group, replica) = (invitation.group, invitation.replica);
        let records_twin = self.records_twin_of(&invitation).await;
        let recorded =
            self.on_pool(move |this, _| this.record_invited(invitation, first_command, records_twin)).await?;
        let Some((start, recorded)) = recorded else { return Ok(()) };
        // A second job lets the invitations that are queued meanwhile share the sync.
        self.on_pool(move |this, starter| {
            let started = recorded.flush(&this.host).and_then(|built| starter.start(vec![StartSpec::of(start, built)]));
            started.map(drop).map_err(|error| this.not_started(error))
        })
        .await?;
        tracing::info!(%group, %replica, "started an invited replica");
        self.watch(group);
        Ok(())
    }

    /// Whether this host records the deletion of a twin of the inviting group. If the membership does not reveal a
    /// twin, the stores on which the members run may reveal it.
    async fn records_twin_of(self: &Arc<Self>, Invitation { group, history, membership, .. }: &Invitation) -> bool {
        if self.host.factories.deleted(*group).is_none_or(|deleted| deleted.history != *history) {
            return false;
        }
        let remains = self.remains(*group);
        let recorded = membership.hosts.keys().filter_map(|id| Some((*id, recorded_store(membership, *id)?)));
        if MemberStores::new(History(*history), recorded).contradict(remains.bytes()) {
            return true;
        }
        let hosts = BTreeSet::from_iter(membership.hosts.values().map(|member| member.host));
        let found = self.operation(CALL_TIMEOUT).half().survey(*group, None, hosts).await;
        self.has_found_twin(&found, &remains)
    }

    fn not_started(&self, error: StartError) -> PlacementError {
        match error {
            StartError::AlreadyStarted(_) | StartError::BeingRemoved(_) | StartError::Closed(_) => {
                PlacementError::Busy(self.id())
            }
            error => self.failed(error),
        }
    }

    /// Builds and records the invited replica. Returns `None` if the host has it.
    fn record_invited(
        &self,
        invitation: Invitation,
        first_command: Option<Vec<u8>>,
        records_twin: bool,
    ) -> Result<Option<(Start, RecordedReplica)>> {
        let Invitation { group, history, replica, membership, machine } = invitation;
        let (host, history, here) = (self.id(), History(history), self.inspect(group, None));
        if !membership.hosts.get(&replica).is_some_and(|member| self.is_own((group, history), replica, *member)) {
            return Err(PlacementError::StoreChanged(host));
        }
        // An import may bring a deleted group back in a later epoch.
        if here.deleted.is_some_and(|deleted| deleted.history().epoch() >= history.epoch() && !records_twin)
            || (history.epoch() == FIRST_EPOCH && self.host.factories.is_merged(group))
        {
            return Err(PlacementError::GroupDeleted(group));
        }
        if let Some(existing) = here.replica {
            return check_same(host, &existing, replica, history, &membership).map(|()| None);
        }
        if here.tombstones.contains(&replica) {
            return Err(PlacementError::Tombstone { host, replica });
        }
        let machine = self.check_admits(group, machine)?;
        self.host.factories.catalog().into_iter().for_each(|catalog| catalog.forget_deletion(group));
        self.host.stores.prepare_join(host, group, history.epoch(), &membership);
        let witness = membership.is_witness(replica);
        let is_initial =
            membership.change_id.is_zero() && history == first_history(&membership, first_command.as_deref());
        let start = match first_command {
            _ if !is_initial => Start::Join,
            Some(command) => Start::Create(Arc::new(membership), command.into()),
            None => Start::Bootstrap(Arc::new(membership)),
        };
        let recorded = self.host.record_replica(&machine, group, replica, witness);
        Ok(Some((start, recorded.map_err(|error| self.not_started(error))?)))
    }

    /// Follows up a message for a group that has no replica here, or whose local replica may or may not be a witness.
    pub(crate) fn follow_up(self: Arc<Self>, mut from: HostId, group: GroupId) {
        if !self.host.factories.may_manage(group) {
            return;
        }
        let mut is_stored = false;
        self.host.registry.inspect(group, |stored, running| is_stored = stored.is_some() || running.is_some());
        let is_settled = is_stored && !self.of_unknown_kind.lock().contains(&group);
        let mut strays = self.strays.lock();
        if is_settled || strays.len() >= STRAYS_MAX || strays.insert(group, from).is_some() {
            return;
        }
        drop(strays);
        let calls = Arc::clone(&self.host.calls);
        calls.spawn(async move {
            for _ in 0..STRAY_ATTEMPTS {
                if self.sleep(STRAY_PAUSE).await.is_err() || self.host.group(group).is_some() {
                    break;
                }
                match self.ask_sender(from, group).await {
                    Err(PlacementError::Busy(_) | PlacementError::Unreachable(_)) => {
                        from = self.strays.lock().get(&group).copied().unwrap_or(from);
                        continue;
                    }
                    Err(error) => tracing::debug!(%group, %from, %error, "no replica started for a stray message"),
                    Ok(()) => {}
                }
                break;
            }
            self.strays.lock().remove(&group);
        });
    }

    /// Starts the member that the sender's membership places here, or tells the sender that it is out of date.
    async fn ask_sender(self: &Arc<Self>, from: HostId, group: GroupId) -> Result<()> {
        let op = self.operation(STRAY_TIMEOUT);
        let inspection: Inspection = op.ask(from, &Ask::Inspect { group, machine: None }).await?;
        let Some(sender) = inspection.replica else { return Ok(()) };
        let may_be_undone = self.uncompared_hosts().contains(&from);
        let (deleted, remains) = (self.host.factories.deleted(group), self.remains(group));
        let is_twin = self.is_of_twin(&sender, inspection.store, &remains);
        if let Some(deleted) = deleted.filter(|deleted| deleted.history() == sender.history() && !is_twin) {
            if may_be_undone {
                return Err(PlacementError::Busy(self.id()));
            }
            // The sender would refuse the notice.
            if self.may_be_of_twin(&sender, inspection.store, self.id(), &deleted, &remains) {
                return Ok(());
            }
            // The sender's host compares the remains with the stores that it has recorded for the other members.
            let notice = Notice { group, deleted, remains, exact: true };
            return match send(&op, [from].into(), &notice).await.remove(&from).transpose()? {
                Some(Receipt::Done { .. }) => Ok(()),
                Some(Receipt::Deferred) | None => Err(PlacementError::Busy(from)),
            };
        }
        if self.of_unknown_kind.lock().contains(&group) {
            self.resume_as_known_to(&sender).await?;
        }
        let tombstones = self.host.registry.stored(group).map(|state| state.bootstrap.gone).unwrap_or_default();
        let newest = sender.membership.hosts.iter().rev().find(|(_, member)| member.host == self.id());
        if newest.is_some_and(|(id, _)| tombstones.contains(id)) {
            return op.ask(from, &Ask::Watch { group }).await;
        }
        let Some((&replica, &member)) = newest else { return Ok(()) };
        let is_own = || self.is_own((group, sender.history()), replica, member);
        if is_unnamed(sender.history(), member) && !is_own() {
            self.note_if_inherited(&sender, replica, &op.ask(from, &Ask::Links { group }).await?);
        }
        if !is_own() {
            return Ok(());
        }
        // An initial member must not join before the first commit: it would wait for a snapshot, which may need its
        // log.
        let members = &sender.membership;
        let may_have_command = members.change_id.is_zero() && sender.history() != first_history(members, None);
        let first_command = match may_have_command && sender.applied.is_zero() {
            true => op.ask(from, &Ask::FirstCommand { group }).await?,
            false => None,
        };
        self.accept(Invitation::of(&sender, replica), first_command, self.host.clock.now()).await
    }

    /// Restarts a replica that may or may not be a witness, taking its kind from the membership of `sender` if it is
    /// listed there.
    async fn resume_as_known_to(self: &Arc<Self>, sender: &HostedReplica) -> Result<()> {
        let (group, members) = (sender.group, &sender.membership);
        let _claim = self.claim(group, self.host.clock.now()).await?;
        let own = self.host.hosted_replica(group).filter(|own| own.state == HostedState::Stopped && own.is_blank());
        if let Some(HostedReplica { replica, machine: Some(machine), .. }) = own {
            if members.host_of(replica) != Some(self.id()) {
                return Ok(());
            }
            let managed = Managed { replica, machine, witness: members.is_witness(replica), deleting: None };
            self.on_pool(move |this, starter| this.restart(starter, group, &managed).map_err(|e| this.not_started(e)))
                .await?;
        }
        self.of_unknown_kind.lock().remove(&group);
        Ok(())
    }

    /// Restarts the stopped managed replicas, and finishes interrupted deletions. Blocks, and returns the failures.
    pub fn resume(self: &Arc<Self>) -> Vec<(GroupId, StartError)> {
        let mut failures = Vec::new();
        // An unfinished offline restore may have ordered deletions, and its data must stay exportable.
        let starter = self.starter.upgrade().filter(|_| !self.host.stores.timeline.is_held_back());
        if let Some((starter, catalog)) = starter.zip(self.host.factories.catalog()) {
            let replaced = BTreeMap::from_iter(starter.delete_replaced());
            for group in catalog.groups().into_iter().filter(|group| !replaced.contains_key(group)) {
                let Some(_claim) = self.try_claim(group) else { continue };
                let deleted = self.host.delete_leftover_storage(group);
                failures.extend(deleted.err().map(|reason| (group, StartError::Machine { group, reason })));
            }
            starter.drop_merged_tombstones();
            if !catalog.unfinished_deletions().is_empty() {
                self.spread_deletions();
            }
            let stored = starter.stored().into_iter().filter(|stored| !replaced.contains_key(&stored.group));
            failures.extend(self.restart_all(&starter, stored));
            failures.extend(replaced.into_iter().map(|(group, reason)| (group, StartError::Machine { group, reason })));
        }
        if let Some(node) = self.node() {
            let stored = failures.iter().filter_map(|(group, _)| self.host.hosted_replica(*group));
            *node.unstarted.lock() = stored.map(|hosted| (hosted.group, hosted.replica)).collect();
        }
        self.is_resumed.store(true, Ordering::SeqCst);
        failures
    }

    /// Restarts the managed replicas among `stored`, and returns the failures. On-disk replicas start in parallel.
    fn restart_all(
        self: &Arc<Self>,
        starter: &Starter,
        stored: impl Iterator<Item = StoredReplica>,
    ) -> Vec<(GroupId, StartError)> {
        let is_on_disk = |stored: &StoredReplica| {
            let (group, factories) = (stored.group, &self.host.factories);
            let recorded = factories.record_of(group, stored.replica).map(|managed| managed.machine);
            recorded.or_else(|| factories.adopter(group)).is_some_and(|machine| factories.is_on_disk(&machine))
        };
        let (on_disk, in_memory): (Vec<_>, Vec<_>) = stored.partition(is_on_disk);
        let restart = |stored: StoredReplica| {
            let _claim = self.try_claim(stored.group)?;
            let (group, replica, factories) = (stored.group, stored.replica, &self.host.factories);
            // A replica that was started by hand and is still blank may or may not be a witness.
            let adopted = || {
                let machine = factories.adopter(group)?;
                self.of_unknown_kind.lock().extend(stored.kind.is_none().then_some(group));
                Some(Managed { replica, machine, witness: stored.kind? == ReplicaKind::Witness, deleting: None })
            };
            let managed = factories.record_of(group, replica).or_else(adopted)?;
            self.restart(starter, group, &managed).err().map(|error| (group, error))
        };
        let mut failures: Vec<_> = in_memory.into_iter().filter_map(restart).collect();
        failures.extend(map_in_parallel(on_disk, self.host.config.opens_max, restart).into_iter().flatten());
        failures
    }

    fn restart(
        self: &Arc<Self>,
        starter: &Starter,
        group: GroupId,
        managed: &Managed,
    ) -> std::result::Result<(), StartError> {
        if let Some(own) = self.host.hosted_replica(group).filter(|own| managed.deleting == Some(own.epoch)) {
            self.delete_removed(group, managed.replica, own.epoch);
            return Ok(());
        }
        let built = self.host.factories.build(group, managed)?;
        match starter.start(vec![StartSpec::of(Start::Restart, built)]) {
            // A parent that was resumed earlier has started its child.
            Ok(_) | Err(StartError::AlreadyStarted(_)) => self.watch(group),
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

/// Checks that the replica which a host has is the invited replica.
fn check_same(
    host: HostId,
    existing: &HostedReplica,
    replica: ReplicaId,
    history: History,
    membership: &Membership,
) -> Result<()> {
    // The fingerprint does not cover store IDs.
    let both_initial =
        !existing.is_blank() && existing.membership.change_id.is_zero() && membership.change_id.is_zero();
    if existing.state == HostedState::Quarantined {
        Err(PlacementError::Quarantined(host))
    } else if !existing.may_share(history) || (both_initial && existing.membership != *membership) {
        Err(PlacementError::GroupExists { group: existing.group, host })
    } else if existing.replica != replica {
        Err(PlacementError::HostOccupied { host, replica: existing.replica })
    } else {
        Ok(())
    }
}
