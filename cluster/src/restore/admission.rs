//! Checks the groups that were restored offline against the running cluster, before their replicas campaign.
//!
//! With a catalog, a group waits until its epoch is known to be unused and its keys to be free. Without one nothing can
//! prove that, so it waits only while the hosts that answer show a conflict.
//!
//! Invariants:
//! - The catalog learns of an unchecked life only here, so a refused one supersedes nothing in it.
//! - A life that was refused once never supersedes one that may serve, since that has gone on taking writes.

use super::census::Census;
use super::ownership::Family;
use super::service::Revive;
use super::{OnlineRestoreError, REQUEST_TIMEOUT, turn, unchecked};
use crate::catalog::{Catalog, Command, GroupRecord};
use crate::survey::loaded;
use crate::{ClusterError, Node};
use longboat_engine::{AdminRequest, HostShared, HostedReplica, PeerFile};
use longboat_raft::{GroupEpoch, GroupId, HostId, Relation, Time};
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
/// How long a host without a catalog waits for its peers to connect, and for the application to name any.
const CONNECT_GRACE: Duration = Duration::from_secs(3);
const NAMING_GRACE: Duration = Duration::from_secs(1);
/// The most groups that one entry of the catalog records.
const BATCH_GROUPS: usize = 1024;

/// The local replicas that a check has refused since their restore.
#[derive(Default)]
pub(crate) struct Refusals(Mutex<BTreeSet<GroupId>>);

impl Refusals {
    /// Whether the group's replica is among them, and still waits.
    pub(crate) fn contains(&self, host: &HostShared, group: GroupId) -> bool {
        let is_listed = self.0.lock().contains(&group);
        is_listed && is_waiting(host, group)
    }

    /// Those that still wait.
    pub(crate) fn replicas(&self, host: &HostShared) -> Vec<HostedReplica> {
        let groups = self.0.lock().clone().into_iter().filter(|group| is_waiting(host, *group));
        groups.filter_map(|group| host.hosted_replica(group)).collect()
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
         backup, `--onto` or `--zones`, move their data directories away, and repeat the right restore there"
    )]
    OtherRestore(HostId),
    #[error(
        "the restore was refused, and the group has continued on host {0}; run `longboat cluster cleanup --yes` to keep \
         that, or delete the group or repeat the restore to give it up"
    )]
    Continued(HostId),
    #[error(transparent)]
    Keys(OnlineRestoreError),
}

/// The outcome of a check: the groups that may serve, with their records, and what stands in the way of the others.
type Findings = (Vec<(GroupId, GroupRecord)>, BTreeMap<GroupId, Obstacle>);

struct Admission {
    node: Arc<Node>,
    file: PeerFile,
    /// Until when it waits for hosts that do not answer, and for a first peer.
    grace: Time,
    grace_alone: Time,
    /// What was last logged of each group, or of all.
    told: BTreeMap<Option<GroupId>, String>,
}

/// Holds back the replicas that the data directory lists as unchecked, and checks them in the background. Call it before
/// any replica starts.
///
/// # Errors
/// If the list is unreadable or corrupt.
pub fn start(node: &Arc<Node>, file: PeerFile, has_seeds: bool) -> io::Result<()> {
    let (registry, mut groups) = (&node.host().registry, unchecked::read(&file)?);
    if groups.is_empty() {
        return Ok(());
    }
    // One whose log has grown was led since, perhaps by a build that ignores the list.
    groups.retain(|group| registry.stored(*group).is_some_and(|s| s.snapshot.is_some_and(|at| at.meta.pos == s.last)));
    *node.refusals.0.lock() = &unchecked::read_refused(&file)? & &groups;
    registry.unchecked.extend(groups);
    let grace = node.rpc().after(CONNECT_GRACE);
    let expects_peers = has_seeds || !node.host().stores.hosts().is_empty();
    let grace_alone = if expects_peers { grace } else { node.rpc().after(NAMING_GRACE) };
    node.spawn(Admission { node: Arc::clone(node), file, grace, grace_alone, told: BTreeMap::new() }.run());
    Ok(())
}

/// Whether the group's replica is unchecked, and has not heard from a leader, who would have passed the checks.
pub(crate) fn is_waiting(host: &HostShared, group: GroupId) -> bool {
    let was_led =
        || host.group(group).is_some_and(|own| own.leader().is_some() || own.published.catch_up_target().is_some());
    host.registry.unchecked.contains(group) && !was_led()
}

impl Admission {
    async fn run(mut self) {
        let (node, mut pause) = (Arc::clone(&self.node), PAUSE_MIN);
        let host = node.host();
        while node.sleep(pause).await.is_ok() {
            let is_settled = |group: &GroupId| !is_waiting(host, *group) || host.hosted_replica(*group).is_none();
            self.release(host.registry.unchecked.groups().into_iter().filter(is_settled).collect()).await;
            let waiting = host.registry.unchecked.groups();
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
                tracing::warn!(%error, "restored groups do not serve until the cluster has checked them");
            }
            let is_starting = node.rpc().now() < self.grace;
            pause = (2 * pause).min(if is_starting { PAUSE_STARTING } else { PAUSE_MAX });
        }
    }

    async fn attempt(&mut self) -> Result<(), OnlineRestoreError> {
        let node = Arc::clone(&self.node);
        let catalog = node.catalog_among(node.hosts(), REQUEST_TIMEOUT).await?;
        // The first check needs no turn, so that a refused group does not keep disturbing backups.
        let (mut admitted, obstacles) = self.check(catalog.as_ref()).await?;
        self.tell(&obstacles).await;
        if let Some(catalog) = catalog.filter(|_| !admitted.is_empty()) {
            let lock = turn::take(&node, &catalog).await?;
            admitted = self.check(Some(&catalog)).await?.0;
            lock.check(REQUEST_TIMEOUT).await?;
            for batch in admitted.chunks(BATCH_GROUPS) {
                catalog.propose::<()>(&Command::Mirror(batch.to_vec()), REQUEST_TIMEOUT).await?;
            }
            lock.release(REQUEST_TIMEOUT).await?;
        }
        self.release(admitted.iter().map(|(group, _)| *group).collect()).await;
        for batch in admitted.chunks(BATCH_GROUPS) {
            let revive = Revive(batch.iter().map(|(group, record)| (*group, record.epoch)).collect());
            // A host that misses this keeps a record which names only the earlier life.
            node.rpc().call_all(node.hosts(), &revive, REQUEST_TIMEOUT).all().await;
        }
        Ok(())
    }

    async fn check(&self, catalog: Option<&Catalog>) -> Result<Findings, ClusterError> {
        let census = Census::take(&self.node, catalog).await?;
        let (now, is_alone) = (self.node.rpc().now(), census.offers.len() + census.older.len() == 1);
        let may_meet_more =
            (!census.unreachable.is_empty() && now < self.grace) || (is_alone && now < self.grace_alone);
        // A host may have connected since this one asked for the catalog.
        if catalog.is_none() && (may_meet_more || census.has_catalog()) {
            return Ok(Findings::default());
        }
        let refused = self.node.refusals.0.lock().clone();
        Ok(self.node.placement().on_pool(move |placement, _| Ok(judge(placement.host(), &census, &refused))).await?)
    }

    /// Logs the obstacles that are new, records the refused replicas, and lists them as strays.
    async fn tell(&mut self, obstacles: &BTreeMap<GroupId, Obstacle>) {
        let mut refused = self.node.refusals.0.lock().clone();
        for (&group, obstacle) in obstacles {
            if !matches!(obstacle, Obstacle::Keys(OnlineRestoreError::RelativeUnavailable { .. })) {
                refused.insert(group);
            }
            // While hosts start, a relative may simply not have been checked or elected a leader yet.
            if self.node.rpc().now() >= self.grace && self.is_news(Some(group), obstacle) {
                tracing::error!(%group, reason = %obstacle, "a restored group does not serve");
            }
        }
        let (file, groups) = (self.file.clone(), refused.clone());
        let written = self.node.placement().on_pool(move |_, _| Ok(unchecked::write_refused(&file, &groups)));
        if let Ok(Err(error)) = written.await {
            tracing::warn!(%error, "cannot record that restored groups have been refused");
        }
        *self.node.refusals.0.lock() = refused;
    }

    fn is_news(&mut self, group: Option<GroupId>, what: &impl ToString) -> bool {
        self.told.insert(group, what.to_string()) != Some(what.to_string())
    }

    /// Lets these groups campaign.
    async fn release(&self, groups: BTreeSet<GroupId>) {
        let (host, file) = (self.node.host(), self.file.clone());
        for &group in &groups {
            host.registry.unchecked.remove(group);
            if let Some(replica) = host.group(group) {
                // Any round of the replica starts its campaign, and a busy or stopping one has another anyway.
                drop(replica.request(self.node.rpc().after(REQUEST_TIMEOUT), AdminRequest::Elect));
            }
        }
        let waiting = host.registry.unchecked.groups();
        if groups.is_empty() && !waiting.is_empty() {
            return;
        }
        if let Ok(Err(error)) = self.node.placement().on_pool(move |_, _| Ok(unchecked::write(&file, &waiting))).await {
            tracing::warn!(%error, "cannot record that restored groups have been checked");
        }
    }
}

/// What another life of its group, which may serve, holds against an unchecked replica.
fn rivalry(census: &Census, replica: &HostedReplica, was_refused: bool) -> Option<Obstacle> {
    let (life, rivals) = (replica.identity(), census.rivals(replica.identity()));
    if let Some(rival) = rivals.iter().find(|rival| rival.replica.epoch == replica.epoch) {
        return Some(Obstacle::OtherRestore(rival.host));
    }
    let continued = rivals.iter().find(|rival| !rival.trace.is_unchecked).map(|rival| rival.host);
    continued.or_else(|| census.silent_rival(life)).filter(|_| was_refused).map(Obstacle::Continued)
}

/// Judges this host's unchecked replicas, of which those in `were_refused` have failed an earlier check.
fn judge(host: &HostShared, census: &Census, were_refused: &BTreeSet<GroupId>) -> Findings {
    let (mut obstacles, mut restored, mut records) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
    for group in host.registry.unchecked.groups() {
        let own =
            census.traces(group).find(|(at, trace)| *at == host.config.host && trace.is_unchecked && trace.is_loaded);
        let Some((replica, links)) = own.and_then(|(_, own)| own.replica.as_ref().zip(own.links.as_ref())) else {
            continue;
        };
        let is_used = |record: &&GroupRecord| match replica.identity().relation_to(record.identity(group)) {
            Relation::Supersedes => false,
            Relation::Same => record.is_deleted(),
            Relation::Superseded | Relation::Unrelated => true,
        };
        if let Some(record) = census.record(group).filter(is_used) {
            obstacles.insert(group, Obstacle::EpochUsed(record.epoch));
            continue;
        }
        if let Some(obstacle) = rivalry(census, replica, were_refused.contains(&group)) {
            obstacles.insert(group, obstacle);
            continue;
        }
        let mut record = crate::upkeep::describe(host, replica);
        record.parent = links.parent.map(|(parent, _)| parent);
        records.insert(group, record);
        restored.insert(group, links.clone());
    }
    // A refused group's earlier life stays in place, so the others are checked again without it.
    loop {
        let family = Family::new(census, None, &restored);
        let refused = Vec::from_iter(
            restored.keys().filter_map(|group| Some((*group, family.check(*group, census.factory(*group)).err()?))),
        );
        if refused.is_empty() {
            records.retain(|group, _| restored.contains_key(group));
            return (Vec::from_iter(records), obstacles);
        }
        for (group, error) in refused {
            restored.remove(&group);
            obstacles.insert(group, Obstacle::Keys(error));
        }
    }
}
