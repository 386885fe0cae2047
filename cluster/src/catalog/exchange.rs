//! How hosts pass the [cluster record](crate::identity) on.
//!
//! Invariants:
//! - Proposed and established records only move to higher generations, and are durable before they take effect.
//! - A host that has a cluster record never switches to another timeline.
//! - A host takes the record of a rebuilt catalog only if it has taken part in the rebuild, or may rejoin.
//! - A host that missed a rebuild of the catalog, and joins it without an operator's permission, forgets its deletions
//!   of epochs after the first, because those epoch numbers may have been used again.
//! - The host records no deletion of a group while its cluster record is changing.
//! - A restore below feature level 3 started no timeline. A host that has missed such a restore forgets its deletions,
//!   which the restore may have undone, before it takes the new record. It tells another host of a deletion only after
//!   the two have compared their records.
//! - A host that joins a cluster after its initialization forgets its deletions too. The catalog has all of the
//!   cluster's own deletions, and any further deletion may name a group that was created alike on other directories.

use super::{BRIEF_TIMEOUT, Catalog, REQUEST_TIMEOUT, RETRY_PAUSE, Result};
use crate::identity::{ClusterRecord, Stored};
use crate::rpc::Method;
use crate::{ClusterError, Node};
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::state::registry::placement_file::PlacementFile;
use longboat_engine::{HostShared, PeerFile, TimelineId};
use longboat_raft::{GroupId, HostId, StoreId};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// How long a host that is not suspected has to connect.
const CONNECT_GRACE: Duration = Duration::from_secs(2);

/// The records of a running host.
pub(crate) struct Records {
    /// Locked exclusively while the records change.
    file: RwLock<PeerFile>,
    stored: Mutex<Stored>,
    /// The hosts that have compared their record with this host's record since they connected.
    compared: Mutex<BTreeSet<HostId>>,
    /// The hosts whose record, when last compared, was that of another cluster.
    foreign: Mutex<BTreeSet<HostId>>,
    /// The catalogs that the record has stopped naming since the host opened.
    former: Mutex<BTreeSet<GroupId>>,
}

impl Records {
    pub(crate) fn open(file: PeerFile) -> io::Result<Self> {
        let stored = Mutex::new(Stored::read(&file)?);
        let (compared, foreign, former) = Default::default();
        Ok(Self { stored, file: RwLock::new(file), compared, foreign, former })
    }

    pub(crate) fn stored(&self) -> Stored {
        *self.stored.lock()
    }

    pub(crate) fn established(&self) -> Option<ClusterRecord> {
        self.stored().established
    }

    /// Blocks on the disk. Returns whether the host has got its first established record.
    fn accept(&self, host: &HostShared, offered: Stored) -> io::Result<bool> {
        let file = self.file.write();
        let before = self.stored();
        let merged = before.merged(offered);
        if merged == before {
            return Ok(false);
        }
        let missed = match (before.established, merged.established) {
            (Some(old), Some(new)) if new.is_restored_from(old) => {
                (host.timeline_status().id == Some(TimelineId::ZERO)).then_some("restored")
            }
            (None, Some(new)) if before.records().all(|own| own.cluster != new.cluster) => {
                (!host.factories.deletions().is_empty()).then_some("initialized")
            }
            _ => None,
        };
        if let Some((placement, missed)) = host.factories.catalog().zip(missed) {
            tracing::warn!(
                "the cluster was {missed} without this host, which forgets the deletions that it had recorded"
            );
            placement.retain_deletions(|_| false);
            placement.flush()?;
        }
        let has_missed_rebuild = merged.established.is_some_and(|new| new.generation > 1 && !before.names(new.group));
        // A rejoining host keeps its deletions, because an operator lets a host rejoin only if no new epoch has begun
        // since the rebuild.
        if has_missed_rebuild && !host.stores.timeline.exclusion.is_rejoining() {
            host.factories.catalog().map_or(Ok(()), forget_deletions_of_later_epochs)?;
        }
        merged.write(&file)?;
        merged.note_catalogs(host);
        *self.stored.lock() = merged;
        self.former.lock().extend(before.records().map(|record| record.group).filter(|group| !merged.names(*group)));
        if merged.established != before.established {
            self.compared.lock().clear();
        }
        Ok(before.established.is_none() && merged.established.is_some())
    }
}

/// Keeps only the deletions of first epochs. Restores and recoveries always begin a later epoch, so only the deletion
/// of a later epoch could wrongly match a group that was restored or recovered since.
fn forget_deletions_of_later_epochs(placement: &PlacementFile) -> io::Result<()> {
    placement.retain_deletions(|group| placement.deleted(group).is_some_and(|it| it.history().epoch() <= FIRST_EPOCH));
    placement.flush()
}

/// Offers records to a host, which keeps the offered records that are later than its own records.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Exchange(pub(crate) Stored);

/// A host's description of itself, after an [`Exchange`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Description {
    pub(crate) stored: Stored,
    pub(crate) store: StoreId,
    pub(crate) zone: Option<String>,
    pub(crate) refuses_new_replicas: bool,
    pub(crate) known: BTreeSet<HostId>,
}

impl Method for Exchange {
    const ID: u8 = 1;
    type Reply = Result<Description>;
}

pub(crate) fn serve(node: &Arc<Node>) {
    node.serve(|node, Exchange(offered), call| async move {
        accept(&node, call.from, offered).await?;
        Ok(Description {
            stored: node.local().records.stored(),
            store: node.host().incarnations.store(),
            zone: node.local().zone.clone(),
            refuses_new_replicas: node.host().factories.refuses_new_replicas(),
            known: node.hosts(),
        })
    });
}

async fn accept(node: &Arc<Node>, from: HostId, offered: Stored) -> Result<()> {
    offered.established.map_or(Ok(()), |record| record.check_includes(node.host(), from))?;
    let own = node.local().records.stored();
    if own.merged(offered) == own {
        return Ok(());
    } else if !offered.bind(node.host()) {
        return Err(ClusterError::Unreachable(node.rpc().id()));
    }
    let writer = Arc::clone(node);
    let written = node.on_pool(move || writer.local().records.accept(writer.host(), offered)).await?;
    if written.map_err(|error| ClusterError::Failed { host: node.rpc().id(), reason: error.to_string() })? {
        super::start_tasks(node);
    }
    Ok(())
}

/// Keeps passing the record on to the hosts that connect.
pub(crate) fn spread(node: &Arc<Node>) {
    let (listener, task) = (Arc::downgrade(node), Arc::clone(node));
    node.host().calls.on_connect(move |host| {
        let Some(node) = listener.upgrade() else { return };
        node.local().records.compared.lock().remove(&host);
    });
    node.spawn(async move {
        while task.sleep(task.timing().tick).await.is_ok() {
            // A host that fails is asked again in the next round.
            let _ = task.compare_records(task.hosts(), REQUEST_TIMEOUT).await;
        }
    });
}

impl Node {
    /// Keeps the established record from changing during `action`, which must not block. `None` if it is changing.
    pub(crate) fn with_catalog_record<T>(&self, action: impl FnOnce(Option<ClusterRecord>) -> T) -> Option<T> {
        let Some(local) = self.catalog.get() else { return Some(action(None)) };
        let _unchanged = local.records.file.try_read()?;
        Some(action(local.records.established()))
    }

    /// The hosts that may know of a restore which this host has missed.
    pub(crate) fn uncompared_hosts(&self) -> BTreeSet<HostId> {
        let Some(_) = self.catalog_record() else { return BTreeSet::new() };
        let mut hosts = &self.hosts() - &self.local().records.compared.lock();
        hosts.remove(&self.rpc().id());
        hosts
    }

    /// Exchanges the established record with each of `hosts` that has not compared records with this host yet. Returns
    /// whether all answered.
    pub(crate) async fn compare_records(self: &Arc<Self>, hosts: BTreeSet<HostId>, timeout: Duration) -> Result<bool> {
        let records = &self.local().records;
        let offer = |established| Stored { established, proposed: None };
        let (own, mut hosts) = (records.established(), &hosts - &records.compared.lock());
        hosts.retain(|host| *host != self.rpc().id());
        let (mut answers, mut is_complete) = (self.rpc().call_all(hosts, &Exchange(offer(own)), timeout), true);
        while let Some((host, answer)) = answers.next().await {
            let Ok(Ok(Description { stored, .. })) = answer else {
                is_complete = false;
                continue;
            };
            accept(self, host, offer(stored.established)).await?;
            if records.established() != own {
                break;
            }
            if let Some(theirs) =
                stored.established.filter(|theirs| own.is_some_and(|own| own.cluster != theirs.cluster))
            {
                tracing::error!(%host, cluster = %theirs.cluster, "a peer belongs to another cluster");
                records.foreign.lock().insert(host);
            } else {
                records.foreign.lock().remove(&host);
            }
            // Two hosts without a record may both have missed the record, so a comparison between two such hosts is
            // never remembered.
            records.compared.lock().extend(own.map(|_| host));
        }
        Ok(is_complete)
    }

    /// The known hosts that belong to another cluster. Only a host that has connected since its last comparison is
    /// asked.
    ///
    /// Two clusters can have groups with the same ID, history and replica IDs, so a report about one cluster's group
    /// could be mistaken for a report about the other cluster's group.
    pub(crate) async fn foreign_hosts(self: &Arc<Self>, timeout: Duration) -> Result<BTreeSet<HostId>> {
        let Some(_) = self.catalog_record() else { return Ok(BTreeSet::new()) };
        let uncompared = self.uncompared_hosts();
        if !uncompared.is_empty() {
            self.compare_records(uncompared, timeout).await?;
        }
        let foreign = self.local().records.foreign.lock().clone();
        Ok(if foreign.is_empty() { foreign } else { &foreign & &self.hosts() })
    }

    /// Fails if a known host that answers belongs to another cluster.
    pub(crate) async fn check_one_cluster(self: &Arc<Self>, timeout: Duration) -> Result<()> {
        let timeout = timeout.min(REQUEST_TIMEOUT);
        let (foreign, own) = (self.foreign_hosts(timeout).await?, self.catalog_record().map(|own| own.cluster));
        for (other, answer) in self.rpc().call_all(foreign, &Exchange::default(), timeout).all().await {
            if let Ok(Ok(Description { stored, .. })) = answer
                && stored.established.is_some_and(|theirs| Some(theirs.cluster) != own)
            {
                return Err(ClusterError::ClusterMismatch { host: self.rpc().id(), other });
            }
        }
        Ok(())
    }

    /// Whether no host's cluster record names this catalog any more. A host can be invited into a newer catalog before
    /// it gets that catalog's record. So all hosts must answer, unless this host's own record used to name the catalog.
    pub(crate) async fn is_replaced(&self, catalog: GroupId) -> bool {
        let records = &self.local().records;
        if records.stored().names(catalog) {
            return false;
        }
        let was_recorded = records.former.lock().contains(&catalog);
        let answers = self.rpc().call_all(self.hosts(), &Exchange::default(), REQUEST_TIMEOUT).all().await;
        answers.into_iter().all(|(_, answer)| match answer {
            Ok(Ok(Description { stored, .. })) => !stored.names(catalog),
            _ => was_recorded,
        })
    }

    /// The catalog, if this host or one of `hosts` that answers knows of a catalog.
    pub(crate) async fn catalog_among(
        self: &Arc<Self>,
        hosts: BTreeSet<HostId>,
        timeout: Duration,
    ) -> Result<Option<Catalog>> {
        if self.catalog.get().is_some() && self.catalog_record().is_none() {
            self.compare_records(hosts, timeout.min(BRIEF_TIMEOUT)).await?;
        }
        Ok(self.catalog().ok())
    }

    /// The catalog. A host that knows of no catalog first asks the other hosts.
    ///
    /// # Errors
    /// [`ClusterError::NoCatalog`] if no host that answers knows of a catalog, and [`ClusterError::Unreachable`] if no
    /// host answers.
    pub async fn find_catalog(self: &Arc<Self>, timeout: Duration) -> Result<Catalog> {
        let (rpc, grace) = (self.rpc(), self.rpc().after(CONNECT_GRACE.min(timeout / 2)));
        while self.catalog.get().is_some() && self.catalog_record().is_none() {
            let others = self.hosts().into_iter().filter(|host| *host != rpc.id());
            let mut answers = rpc.call_all(others, &Exchange::default(), BRIEF_TIMEOUT.min(timeout / 2));
            let (mut silent, mut has_answer) = (None, false);
            while let Some((host, answer)) = answers.next().await {
                match answer {
                    Ok(Ok(Description { stored: Stored { established: established @ Some(_), .. }, .. })) => {
                        accept(self, host, Stored { established, proposed: None }).await?;
                        return self.catalog();
                    }
                    Err(error) if error.is_transient() => silent = Some(host),
                    _ => has_answer = true,
                }
            }
            match silent {
                Some(host) if rpc.now() < grace && !rpc.is_unreachable(host) => self.sleep(RETRY_PAUSE).await?,
                Some(host) if !has_answer && !self.host().awaits_cluster() => {
                    return Err(ClusterError::Unreachable(host));
                }
                _ => break,
            }
        }
        self.catalog()
    }
}
