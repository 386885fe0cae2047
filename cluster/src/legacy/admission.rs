//! Checks the groups that were restored offline against the running cluster, before their replicas campaign.
//!
//! With a catalog, a group waits until its epoch is known to be unused and its keys to be free. Without one nothing can
//! prove that, so it waits only while the hosts that answer show a conflict. A catalog that cannot have a quorum is
//! replaced by the answers of all hosts.
//!
//! Invariants:
//! - The catalog learns of an unchecked incarnation only here, so a refused incarnation supersedes nothing in the
//!   catalog.
//! - An incarnation that any of its hosts has refused never supersedes an incarnation that may serve, since the latter
//!   has kept taking writes. So a new incarnation supersedes such an incarnation only once all its hosts have it, and
//!   none has refused it.
//! - An incarnation that cannot elect a leader ends no other incarnation. It waits while any host has, or may have, the
//!   state of another incarnation.
//! - The replaced incarnation stops permanently before the last check of the keys, so that no split of it comes later.
//!   On an unreachable host it cannot be stopped. So the last check follows the record of the new incarnation, and a
//!   recorded split reads that record after its intent: either the check sees the split, or the split sees the record.
//! - An incarnation begins once. A replica that arrives later may be a copy on an emptied disk, so it waits for a
//!   leader.

use super::unchecked::{REFUSED, SOURCE_BACKUPS, SOURCES, TOGETHER, UNCHECKED};
use crate::catalog::{Catalog, Command, GroupRecord};
use crate::epochs::REQUEST_TIMEOUT;
use crate::epochs::ancestors::{self, KeepAncestors};
use crate::epochs::census::{Census, Holder};
use crate::identity::ClusterId;
use crate::restore::lineage::Family;
use crate::restore::service::{End, Revive};
use crate::restore::source::SourceBackup;
use crate::restore::{OnlineRestoreError, turn};
use crate::survey::{Condition, Consult, Scope, Selection, StrayReason, Survey, loaded};
use crate::timing::CONNECT_GRACE;
use crate::{ClusterError, Node};
use longboat_engine::{AdminRequest, HostShared, HostedReplica, PeerFile};
use longboat_raft::quorum::is_blocked;
use longboat_raft::{GroupEpoch, GroupId, GroupIdentity, History, HostId, Relation, Time};
use longboat_transport::tcp::RECONNECT_MS_MAX;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The pause between two attempts doubles from the first to the second.
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The longest pause while hosts connect and replicas start.
const PAUSE_STARTING: Duration = Duration::from_millis(160);
/// How long a host without a catalog waits for the application to name any peer.
const NAMING_GRACE: Duration = Duration::from_secs(1);
/// How long a host waits for those that know its address to dial it again.
const REDIAL_GRACE: Duration = Duration::from_millis(2 * RECONNECT_MS_MAX);
/// The most groups that one entry of the catalog records.
const BATCH_GROUPS: usize = 1024;

/// The local replicas that must not be taken for their groups.
#[derive(Default)]
pub(crate) struct Refusals {
    /// A check has refused them since their restore.
    refused: Mutex<BTreeSet<GroupId>>,
    /// The groups that, according to the last check, must be left to another incarnation for now.
    held: Mutex<BTreeSet<GroupId>>,
    /// Their last obstacle was another than that too few members have the restore.
    obstructed: Mutex<BTreeSet<GroupId>>,
}

impl Refusals {
    /// Whether the group's replica was refused, and still waits.
    pub(crate) fn is_refused(&self, host: &HostShared, group: GroupId) -> bool {
        let is_listed = self.refused.lock().contains(&group);
        is_listed && host.registry.unchecked.contains(group)
    }

    /// The groups that wait because too few of their members have the restore, or may: no check runs while the catalog
    /// has lost its quorum. A recovery may end that wait.
    pub(crate) fn in_minority(&self, host: &HostShared) -> Vec<GroupId> {
        let (waiting, obstructed) = (host.registry.unchecked.groups(), self.obstructed.lock().clone());
        let has_state =
            |group: &GroupId| host.hosted_replica(*group).is_some_and(|own| !own.membership.is_witness(own.replica));
        waiting.difference(&obstructed).copied().filter(has_state).collect()
    }

    /// Those that still wait.
    pub(crate) fn replicas(&self, host: &HostShared) -> Vec<(HostedReplica, StrayReason)> {
        let mut groups =
            BTreeMap::from_iter(self.held.lock().iter().map(|group| (*group, StrayReason::RestoreWaiting)));
        groups.extend(self.refused.lock().iter().map(|group| (*group, StrayReason::RestoreRefused)));
        groups.retain(|group, _| host.registry.unchecked.contains(*group));
        groups.into_iter().filter_map(|(group, reason)| Some((host.hosted_replica(group)?, reason))).collect()
    }
}

/// Why a restored group does not serve.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error(
        "the group has used epoch {0} before; run `longboat cluster cleanup --yes`, then `longboat cluster restore`, or \
         restore it on every host with a later `--epoch`"
    )]
    EpochUsed(GroupEpoch),
    #[error(
        "host {0} has the group from another restore, with other members or data; stop the hosts that got the wrong \
         backup, `--onto` or `--zones`, move their data directories away and keep them, and repeat the right restore \
         there"
    )]
    RestoreMismatch(HostId),
    #[error(
        "the restore was refused, and the group may have continued on host {0}; to keep that, run `longboat cluster \
         cleanup --yes`, or start this host on an empty directory if it has only lost its disk; to give that up, delete \
         the group or repeat the restore with `--groups`"
    )]
    Continued(HostId),
    #[error(
        "the group may still serve on host {live}, and host {member} lacks this restore, has refused it or does not \
         answer; to replace the group, restore it there too and start that host, and to keep it, run `longboat cluster \
         cleanup --yes`"
    )]
    Awaited { live: HostId, member: HostId },
    #[error(
        "too few members run with this restore to elect a leader, and host {0} may have later writes; start the other \
         hosts, with this restore if they are to have it, or run `longboat cluster recover` with the lost ones; if \
         only this host has lost its disk, start it on an empty directory instead"
    )]
    Minority(HostId),
    #[error(
        "this restore has begun on host {0}, and the replica waits for a leader; start that host and its replica, or run \
         `longboat cluster recover`"
    )]
    Begun(HostId),
    #[error(
        "the backup is of cluster {0}, and this cluster has its own group with that ID; run `longboat cluster cleanup --yes`"
    )]
    ClusterMismatch(ClusterId),
    #[error(transparent)]
    Keys(OnlineRestoreError),
}

impl Obstacle {
    /// Whether it is more than a wait for other hosts or groups.
    fn is_refusal(&self) -> bool {
        !matches!(
            self,
            Self::Awaited { .. }
                | Self::Minority(_)
                | Self::Begun(_)
                | Self::Keys(OnlineRestoreError::RelativeUnavailable { .. })
        )
    }
}

/// The outcome of a check.
struct Findings {
    /// The groups that may serve, with their records.
    admitted: Vec<(GroupId, GroupRecord)>,
    /// The records that end the gone descendants whose keys the restored groups take back.
    displaced: Vec<(GroupId, GroupRecord)>,
    /// Their ancestors that do not exist.
    ancestors: BTreeSet<GroupId>,
    /// What each host must stop first.
    replaced: BTreeMap<HostId, End>,
    /// Some host has not answered.
    is_partial: bool,
    /// What stands in the way of the others.
    obstacles: BTreeMap<GroupId, Obstacle>,
}

/// What only this host knows of its unchecked replicas.
#[derive(Clone)]
struct Provenance {
    /// The groups that came with all their relatives.
    together: BTreeSet<GroupId>,
    /// The clusters whose backups they came from.
    sources: BTreeMap<GroupId, ClusterId>,
    backups: Vec<SourceBackup>,
    /// The groups whose incarnations this host has recorded in the catalog since it started.
    recorded: BTreeSet<GroupId>,
}

impl Provenance {
    /// Whether the group must replace no incarnation that other hosts have.
    fn yields(&self, group: GroupId) -> bool {
        self.backups.iter().any(|backup| backup.yields && backup.groups.contains(&group))
    }
}

struct Admission {
    node: Arc<Node>,
    file: PeerFile,
    /// The number of groups that the file lists as unchecked.
    listed: usize,
    provenance: Provenance,
    /// Until when it waits for hosts that do not answer, and for a first peer.
    grace: Time,
    grace_alone: Time,
    has_seeds: bool,
    /// What was last logged of each group, or of all.
    told: BTreeMap<Option<GroupId>, String>,
}

/// How a host learns of others, besides its peers and its groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Introduction {
    /// The application names them.
    Named,
    /// It gossips with its seeds.
    Seeds,
    /// It gossips with those that dial it.
    Dialled,
}

/// Holds back the replicas that the data directory lists as unchecked, and checks them in the background. Call it before
/// any replica starts.
///
/// # Errors
/// If the list is unreadable or corrupt.
pub fn start(node: &Arc<Node>, file: PeerFile, introduction: Introduction) -> io::Result<()> {
    super::kept::start(node, &file)?;
    let (registry, mut groups) = (&node.host().registry, UNCHECKED.read(&file)?);
    let listed = groups.len();
    if listed == 0 {
        return Ok(());
    }
    // One whose log has grown was led since, perhaps by a build that ignores the list.
    groups.retain(|group| registry.stored(*group).is_some_and(|s| s.snapshot.is_some_and(|at| at.meta.pos == s.last)));
    *node.refusals.refused.lock() = &REFUSED.read(&file)? & &groups;
    let together = TOGETHER.read(&file)?;
    let is_single = |group: &GroupId| registry.membership(*group).is_some_and(|(_, members)| members.hosts.len() == 1);
    let needs_no_peer = groups.iter().all(|group| together.contains(group) && is_single(group));
    let sources = SOURCES.read(&file)?.into_iter().collect();
    let backups = SOURCE_BACKUPS.read(&file)?.into_iter().collect();
    let provenance = Provenance { together, sources, backups, recorded: BTreeSet::new() };
    registry.unchecked.extend(groups);
    let grace = node.rpc().after(CONNECT_GRACE);
    let has_seeds = introduction == Introduction::Seeds;
    let expects_peers = !node.host().stores.hosts().is_empty();
    let naming = if needs_no_peer { Duration::ZERO } else { NAMING_GRACE };
    let grace_alone = match introduction {
        // A host may be its own seed.
        Introduction::Seeds | Introduction::Dialled => node.rpc().after(REDIAL_GRACE),
        Introduction::Named if expects_peers => grace,
        Introduction::Named => node.rpc().after(naming),
    };
    let told = BTreeMap::new();
    let admission = Admission { node: Arc::clone(node), file, listed, provenance, grace, grace_alone, has_seeds, told };
    node.spawn(admission.run());
    Ok(())
}

impl Admission {
    async fn run(mut self) {
        let (node, mut pause) = (Arc::clone(&self.node), PAUSE_MIN);
        let host = node.host();
        while node.sleep(pause).await.is_ok() {
            let is_gone = |group: &GroupId| host.hosted_replica(*group).is_none();
            let waiting = self.release(host.registry.unchecked.groups().into_iter().filter(is_gone).collect()).await;
            if waiting.is_empty() {
                return;
            }
            // Only a state machine knows its descriptor.
            if !waiting.iter().any(|group| loaded(host, *group).is_some()) {
                pause = PAUSE_STARTING.min(2 * pause);
                continue;
            }
            if let Err(error) = self.attempt().await
                && node.rpc().now() >= self.grace
                && self.is_news(None, &error)
            {
                let remedy = "start the other hosts, or run `longboat cluster recover` if they are lost";
                tracing::warn!(%error, remedy, "restored groups do not serve until the cluster has checked them");
            }
            let is_starting = node.rpc().now() < self.grace;
            pause = (2 * pause).min(if is_starting { PAUSE_STARTING } else { PAUSE_MAX });
        }
    }

    async fn attempt(&mut self) -> Result<(), OnlineRestoreError> {
        let node = Arc::clone(&self.node);
        let catalog = node.catalog_among(node.hosts(), REQUEST_TIMEOUT).await?;
        let is_lost = match &catalog {
            Some(catalog) => self.is_lost(catalog).await?,
            None => Some(false),
        };
        let Some(is_lost) = is_lost else { return Ok(()) };
        let catalog = catalog.filter(|_| !is_lost);
        // The first check needs no turn, so that a refused group does not keep disturbing backups.
        let census = Census::take(&node, catalog.as_ref()).await?;
        if catalog.is_none() && !is_lost && (self.may_learn_more(&census) || self.awaits_hosts(&census)) {
            return Ok(());
        }
        let census = if is_lost { census.complete()? } else { census };
        let silent = census.unreachable.clone();
        let found = self.judge(census).await?;
        self.tell(&found.obstacles).await;
        if found.admitted.is_empty() {
            return Ok(());
        }
        if !found.ancestors.is_empty() {
            // The restore has recorded them on the members' hosts.
            let others = &node.hosts() - &silent;
            node.rpc().call_all(others, &KeepAncestors(found.ancestors.clone()), REQUEST_TIMEOUT).all().await;
        }
        let admitted = match catalog {
            Some(catalog) => self.record(&catalog).await?,
            None => self.replace(None, found).await?,
        };
        if node.catalog_record().is_none() && !silent.is_empty() && !admitted.is_empty() {
            tracing::warn!(?silent, "restored groups serve without a check against the hosts that do not answer");
        }
        let groups = || admitted.iter().map(|(group, _)| *group);
        self.release(groups().collect()).await;
        crate::client::announce_checked(node.host(), node.hosts(), groups().collect());
        for batch in admitted.chunks(BATCH_GROUPS) {
            let revive = Revive(batch.iter().map(|(group, record)| (*group, record.epoch)).collect());
            // A host that misses this keeps a record which names only the earlier incarnation.
            node.rpc().call_all(node.hosts(), &revive, REQUEST_TIMEOUT).all().await;
        }
        Ok(())
    }

    /// Checks the groups in a turn, and records the incarnations that pass. Returns the groups that may serve.
    async fn record(&mut self, catalog: &Catalog) -> Result<Vec<(GroupId, GroupRecord)>, OnlineRestoreError> {
        let lock = turn::take(&self.node, catalog, crate::catalog::LockKind::Operation).await?;
        let found = self.judge(Census::take(&self.node, Some(catalog)).await?).await?;
        lock.check(REQUEST_TIMEOUT).await?;
        self.provenance.recorded.extend(found.admitted.iter().map(|(group, _)| *group));
        for batch in found.displaced.chunks(BATCH_GROUPS).chain(found.admitted.chunks(BATCH_GROUPS)) {
            catalog.propose::<()>(&Command::Mirror(batch.to_vec()), REQUEST_TIMEOUT).await?;
        }
        let admitted = self.replace(Some(catalog), found).await?;
        lock.release(REQUEST_TIMEOUT).await?;
        Ok(admitted)
    }

    /// Ends the incarnations that the admitted groups replace. Returns the groups that pass again, since the replaced
    /// incarnations could still split.
    async fn replace(
        &self,
        catalog: Option<&Catalog>,
        Findings { mut admitted, replaced, is_partial, .. }: Findings,
    ) -> Result<Vec<(GroupId, GroupRecord)>, ClusterError> {
        if replaced.is_empty() && !(is_partial && catalog.is_some()) {
            return Ok(admitted);
        }
        for (&host, end) in &replaced {
            self.node.rpc().ask(host, end, REQUEST_TIMEOUT).await.map_err(|e| ClusterError::of_call(host, e))??;
        }
        let again = self.judge(Census::take(&self.node, catalog).await?).await?;
        let passed = BTreeSet::from_iter(again.admitted.iter().map(|(group, _)| *group));
        admitted.retain(|(group, _)| again.replaced.is_empty() && passed.contains(group));
        Ok(admitted)
    }

    /// Whether every host answers, and too few of them have a replica of the catalog for a quorum. `None` if its voters
    /// may still be starting.
    async fn is_lost(&self, catalog: &Catalog) -> Result<Option<bool>, ClusterError> {
        let scope = Scope { only: Selection::Catalog(catalog.id()), ..Scope::new(CONNECT_GRACE, Consult::Never) };
        let (host, survey, mut condition) = (self.node.host(), Survey::take(&self.node, &scope).await?, None);
        survey.each_group(|judged| condition = Some(judged.condition)).await;
        if condition > Some(Condition::NoQuorum) {
            return Ok(Some(false));
        }
        // A catalog of which no replica is seen may be on hosts that are not known yet.
        let is_explained = condition.is_some() || !host.banned_hosts().is_empty();
        let mut all = survey.hosts().into_iter().chain(host.stores.hosts());
        let is_lost = is_explained && all.all(|id| survey.ready(id).is_some() || survey.departures.has_left(id));
        Ok((self.node.rpc().now() >= self.grace).then_some(is_lost))
    }

    /// Whether a census without a catalog is worth repeating.
    fn may_learn_more(&self, census: &Census) -> bool {
        let (now, is_alone) = (self.node.rpc().now(), census.offers.len() == 1);
        // A host may have connected since this one asked for the catalog.
        census.has_catalog()
            || (!census.unreachable.is_empty() && now < self.grace)
            || (is_alone && now < self.grace_alone)
    }

    /// Whether the hosts that do not answer may have a catalog, or a later incarnation to which a group yields.
    fn awaits_hosts(&mut self, census: &Census) -> bool {
        let (waiting, silent) = (self.node.host().registry.unchecked.groups(), &census.unreachable);
        let members = |group: &GroupId| {
            let replicas = census.replicas(*group).filter(|own| own.trace.is_unchecked);
            BTreeSet::from_iter(
                replicas.flat_map(|own| own.replica.membership.hosts.values().map(|member| member.host)),
            )
        };
        let answers = census.offers.len();
        let is_mostly_silent = silent.len() >= answers;
        // A cluster backup shows that there was a catalog. Only a minority that is part of this restore is excused, so that a
        // separate copy can start without it.
        let may_have_catalog = waiting.iter().any(|group| self.provenance.sources.contains_key(group))
            && (is_mostly_silent
                || !silent.is_subset(&waiting.iter().flat_map(members).collect())
                || (self.has_seeds && answers == 1));
        let is_outside = self.node.rpc().is_outside_cluster();
        let may_have_moved = |group: &GroupId| is_outside || (is_mostly_silent && !silent.is_subset(&members(group)));
        let is_awaited =
            may_have_catalog || waiting.iter().filter(|group| self.provenance.yields(**group)).any(may_have_moved);
        if is_awaited && self.is_news(None, &format!("{silent:?}")) {
            let remedy = "start or connect the other hosts, or restart this one without them among its peers and seeds";
            tracing::warn!(
                ?silent,
                remedy,
                "restored groups wait for hosts that may have the cluster's catalog, or later writes"
            );
        }
        is_awaited
    }

    async fn judge(&self, census: Census) -> Result<Findings, ClusterError> {
        let (node, provenance) = (Arc::clone(&self.node), self.provenance.clone());
        self.node.on_pool(move || judge(&node, &census, &provenance)).await
    }

    /// Logs the obstacles that are new, records the refused replicas, and lists them as stray replicas.
    async fn tell(&mut self, obstacles: &BTreeMap<GroupId, Obstacle>) {
        let (mut refused, mut held) = (self.node.refusals.refused.lock().clone(), BTreeSet::new());
        for (&group, obstacle) in obstacles {
            refused.extend(obstacle.is_refusal().then_some(group));
            held.extend(matches!(obstacle, Obstacle::Awaited { .. }).then_some(group));
            // While hosts start, a relative may simply not have been checked or elected a leader yet.
            if self.node.rpc().now() >= self.grace && self.is_news(Some(group), obstacle) {
                match obstacle.is_refusal() {
                    true => tracing::error!(%group, reason = %obstacle, "a restored group does not serve"),
                    false => tracing::warn!(%group, reason = %obstacle, "a restored group does not serve yet"),
                }
            }
        }
        let (file, groups) = (self.file.clone(), refused.clone());
        let written = self.node.placement().on_pool(move |_, _| Ok(REFUSED.write(&file, &groups)));
        if let Ok(Err(error)) = written.await {
            tracing::warn!(%error, "cannot record that restored groups have been refused");
        }
        *self.node.refusals.refused.lock() = refused;
        *self.node.refusals.held.lock() = held;
        let obstructed = obstacles.iter().filter(|(_, obstacle)| !matches!(obstacle, Obstacle::Minority(_)));
        *self.node.refusals.obstructed.lock() = obstructed.map(|(group, _)| *group).collect();
    }

    fn is_news(&mut self, group: Option<GroupId>, what: &impl ToString) -> bool {
        self.told.insert(group, what.to_string()) != Some(what.to_string())
    }

    /// Lets these groups campaign. Records and returns those that still wait.
    async fn release(&mut self, groups: BTreeSet<GroupId>) -> BTreeSet<GroupId> {
        let (host, file) = (self.node.host(), self.file.clone());
        for &group in &groups {
            host.registry.unchecked.remove(group);
            if let Some(replica) = host.group(group) {
                // Any round of the replica starts its campaign, and a busy or stopping one has another anyway.
                drop(replica.request(self.node.rpc().after(REQUEST_TIMEOUT), AdminRequest::Elect));
            }
        }
        let waiting = host.registry.unchecked.groups();
        // The set only shrinks.
        if std::mem::replace(&mut self.listed, waiting.len()) != waiting.len() {
            let groups = waiting.clone();
            let written = self.node.placement().on_pool(move |_, _| Ok(UNCHECKED.write(&file, &groups)));
            if let Ok(Err(error)) = written.await {
                tracing::warn!(%error, "cannot record that restored groups have been checked");
            }
        }
        waiting
    }
}

/// The obstacle to an unchecked replica from another incarnation of its group that may serve.
fn rivalry(census: &Census, replica: &HostedReplica, was_refused: bool) -> Option<Obstacle> {
    let (life, mut rivals) = (replica.identity(), census.rivals(replica.identity()));
    if census.catalog.is_none() {
        // Only its replicas show that an epoch is used, so they count even without a quorum.
        let has_used_epoch = |other: &Holder<'_>| {
            let relation = life.relation_to(other.replica.identity());
            census.is_admitted(*other) && matches!(relation, Relation::Superseded | Relation::Unrelated)
        };
        rivals.extend(census.holders(life.group).into_iter().filter(has_used_epoch));
    }
    if let Some(rival) = rivals.iter().find(|rival| rival.replica.epoch == replica.epoch) {
        return Some(Obstacle::RestoreMismatch(rival.host));
    }
    let continued = rivals.iter().filter(|rival| !rival.trace.is_unchecked).max_by_key(|rival| rival.replica.epoch);
    if let Some(later) = continued.filter(|rival| rival.replica.epoch > replica.epoch) {
        return Some(Obstacle::EpochUsed(later.replica.epoch));
    }
    let continued = continued.map(|rival| rival.host);
    if was_refused {
        // Without a catalog, the cause of the refusal may be on any host.
        let silent = census.unreachable.first().copied().filter(|_| census.catalog.is_none());
        return continued.or_else(|| census.silent_rivals(life).next()).or(silent).map(Obstacle::Continued);
    }
    let is_mostly_silent = census.silent_voters(life.group).is_some_and(|(silent, voters)| 2 * silent > voters);
    let live = continued.or_else(|| census.silent_rivals(life).next().filter(|_| is_mostly_silent))?;
    awaited_member(census, replica)
        .filter(|_| !has_begun(census, life))
        .map(|member| Obstacle::Awaited { live, member })
}

/// A host that is no member of the replica's incarnation, and has or may have an earlier incarnation, which may have
/// later writes.
fn outside_predecessor(census: &Census, replica: &HostedReplica) -> Option<HostId> {
    let life = replica.identity();
    let is_outside = |host: &HostId| replica.membership.hosts.values().all(|member| member.host != *host);
    census.predecessors(life).chain(census.silent_rivals(life)).find(is_outside).filter(|_| !has_begun(census, life))
}

/// Whether some host has admitted this incarnation.
fn has_begun(census: &Census, life: GroupIdentity) -> bool {
    census.record_of(life).is_some() || census.fellows(life).any(|fellow| !fellow.trace.is_unchecked)
}

/// A host of the replica's members that may have refused its incarnation.
fn awaited_member(census: &Census, replica: &HostedReplica) -> Option<HostId> {
    let life = replica.identity();
    let fellows = BTreeMap::from_iter(census.fellows(life).map(|fellow| (fellow.host, fellow.trace)));
    let agrees = |host: &HostId| fellows.get(host).is_some_and(|trace| !trace.is_refused);
    replica.membership.hosts.values().map(|member| member.host).find(|host| !agrees(host))
}

/// A host that may have later writes, if the replica's incarnation has not begun and cannot elect a leader. Admitting
/// the replica would only stop the earlier incarnation, and make a recovery prefer the backup.
fn minority(census: &Census, replica: &HostedReplica) -> Option<Obstacle> {
    let (life, members) = (replica.identity(), &replica.membership);
    let has_it = |host: HostId| census.fellows(life).any(|fellow| fellow.host == host);
    if has_begun(census, life) || !is_blocked(members, |id| !members.host_of(id).is_some_and(has_it)) {
        return None;
    }
    // The members' hosts may not be among the peers yet.
    let is_silent = |host: &HostId| !census.offers.contains_key(host) && !census.departures.has_left(*host);
    let mut hosts = members.hosts.values().map(|member| member.host).chain(census.unreachable.iter().copied());
    let silent = hosts.find(is_silent);
    census.predecessors(life).next().or(silent).map(Obstacle::Minority)
}

/// What keeps a replica from campaigning if its incarnation may have had a leader. Unless this host `has_recorded` the
/// incarnation, the replica may come from a repeat of the restore, in place of a replica that has acknowledged writes.
fn earlier_start(census: &Census, own: Holder<'_>, has_recorded: bool) -> Option<Obstacle> {
    let (life, id, members) = (own.replica.identity(), own.replica.replica, &own.replica.membership);
    let counts_on_it =
        |fellow: &Holder<'_>| fellow.replica.membership.contains(id) && !fellow.replica.fenced.contains(&id);
    let checked = || census.fellows(life).filter(|fellow| !fellow.trace.is_unchecked);
    let led = || checked().filter(|fellow| fellow.trace.last > own.trace.last);
    if led().any(|fellow| !counts_on_it(&fellow)) {
        return Some(Obstacle::EpochUsed(life.epoch()));
    } else if let Some(fellow) = led().next() {
        return Some(Obstacle::Begun(fellow.host));
    }
    let record = census.record_of(life)?;
    let silent = record.hosts.iter().copied().find(|host| census.unreachable.contains(host)).map(Obstacle::Begun);
    if record.change_id > members.change_id {
        return silent.or(Some(Obstacle::EpochUsed(life.epoch())));
    }
    silent.filter(|_| !has_recorded && !checked().any(|fellow| counts_on_it(&fellow)))
}

/// Whether the cluster has, or had, an incarnation of the group other than this one.
fn has_other_life(census: &Census, life: GroupIdentity) -> bool {
    let is_recorded = census.record(life.group).is_some() && census.record_of(life).is_none();
    is_recorded || !census.rivals(life).is_empty()
}

/// An epoch that rules out this incarnation: by a recovery, by the catalog or, without one, by the records of the
/// hosts.
fn used_epoch(census: &Census, life: GroupIdentity) -> Option<GroupEpoch> {
    if let Some(ordered) = census.ordered_epoch(life.group).filter(|ordered| *ordered >= life.epoch()) {
        return Some(ordered.max(census.last_epoch(life.group)));
    }
    if census.catalog.is_none() {
        let deleted =
            census.traces(life.group).filter_map(|(_, trace)| Some(History(trace.deleted.as_ref()?.history).epoch()));
        return deleted.max().filter(|deleted| *deleted >= life.epoch());
    }
    let is_used = |record: &&GroupRecord| match life.relation_to(record.identity(life.group)) {
        Relation::Supersedes => false,
        Relation::Same => record.is_deleted(),
        Relation::Superseded | Relation::Unrelated => true,
    };
    census.record(life.group).filter(is_used).map(|record| record.epoch)
}

/// Judges this host's unchecked replicas.
fn judge(node: &Node, census: &Census, provenance: &Provenance) -> Findings {
    let Provenance { together, sources, backups, recorded } = provenance;
    let (mut obstacles, mut restored, mut records) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
    let (host, cluster, mut awaiting) = (node.host(), node.catalog_record().map(|record| record.cluster), Vec::new());
    for group in host.registry.unchecked.groups() {
        let own = census.replicas(group).find(|own| own.host == host.config.host && own.trace.is_unchecked);
        let Some(own @ Holder { replica, trace, .. }) = own else { continue };
        let foreign = sources.get(&group).copied().filter(|source| cluster.is_some_and(|own| own != *source));
        let obstacle = (foreign.filter(|_| has_other_life(census, replica.identity())).map(Obstacle::ClusterMismatch))
            .or_else(|| used_epoch(census, replica.identity()).map(Obstacle::EpochUsed))
            .or_else(|| earlier_start(census, own, recorded.contains(&group)))
            .or_else(|| {
                outside_predecessor(census, replica).filter(|_| provenance.yields(group)).map(Obstacle::Continued)
            })
            .or_else(|| rivalry(census, replica, trace.is_refused))
            .or_else(|| minority(census, replica));
        match obstacle {
            // It is better refused now, if its keys are not free.
            Some(obstacle @ (Obstacle::Awaited { .. } | Obstacle::Minority(_))) => awaiting.push((group, obstacle)),
            Some(obstacle) => {
                obstacles.insert(group, obstacle);
                continue;
            }
            None => {}
        }
        let mut record = crate::survey::describe(host, replica);
        let is_witness = replica.membership.is_witness(replica.replica);
        if !(is_witness && together.contains(&group)) {
            // A witness knows no keys, so it waits for a leader.
            let knows_keys = trace.is_loaded && !is_witness;
            let Some(links) = trace.links.as_ref().filter(|_| knows_keys) else { continue };
            record.parent = links.parent.map(|(parent, _)| parent);
            restored.insert(group, links.clone());
        }
        records.insert(group, record);
    }
    // A refused group's earlier incarnation stays in place, so the other groups are checked again without the refused
    // group.
    loop {
        let family = Family::new(census, None, backups, &restored);
        let check = |group: &GroupId| {
            let error = family.check(*group, census.factory(*group)).err()?;
            // Their restore has compared them with each other, so a range does not wait for all others to start.
            let is_excused = matches!(error, OnlineRestoreError::RelativeUnavailable { .. })
                && restored[group].keys.is_some()
                && together.contains(group)
                && census.catalog.is_none();
            (!is_excused).then_some((*group, Obstacle::Keys(error)))
        };
        let mut blocked = Vec::from_iter(restored.keys().filter_map(check));
        if blocked.is_empty() {
            blocked = std::mem::take(&mut awaiting);
        }
        if blocked.is_empty() {
            let admitted = Vec::from_iter(records);
            let is_partial = !census.unreachable.is_empty();
            let displaced = family.displaced().into_values().flatten().collect();
            let ancestors =
                restored.iter().flat_map(|(group, links)| ancestors::absent(census, *group, links)).collect();
            let replaced = replaced_by(census, &admitted);
            return Findings { replaced, admitted, displaced, ancestors, is_partial, obstacles };
        }
        for (group, obstacle) in blocked {
            restored.remove(&group);
            records.remove(&group);
            // A relative that cannot answer must not hide that the group belongs to another incarnation.
            if obstacles.get(&group).is_none_or(|found| !found.is_refusal()) {
                obstacles.insert(group, obstacle);
            }
        }
    }
}

/// The earlier incarnations of these groups that may still serve, by host.
fn replaced_by(census: &Census, admitted: &[(GroupId, GroupRecord)]) -> BTreeMap<HostId, End> {
    let mut replaced = BTreeMap::<HostId, End>::new();
    for (group, record) in admitted {
        for rival in census.rivals(record.identity(*group)).iter().filter(|rival| !rival.trace.is_unchecked) {
            replaced.entry(rival.host).or_default().0.push((*group, record.epoch));
        }
    }
    replaced
}
