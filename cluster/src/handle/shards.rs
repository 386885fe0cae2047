//! Creates those groups of a fixed set that the catalog does not know.
//!
//! Invariant: a group that has a record in the catalog is never created, whether it runs, is lost or was deleted.

use crate::catalog::{GroupState, REQUEST_TIMEOUT, Result};
use crate::error::PlacementError;
use crate::placement::NewGroup;
use crate::planner::PlanOptions;
use crate::rebalance::Surveyor;
use crate::{Cluster, ClusterError, Node, PendingCluster};
use longboat_raft::{GroupId, HostId, Time};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The most groups of one call.
const SHARDS_MAX: usize = 1_000_000;
/// The groups that are created at once.
const BATCH_GROUPS: usize = 128;
/// The longest that one creation may take before its hosts are chosen again.
const CREATION_TIMEOUT: Duration = Duration::from_secs(10);
const ROUND_PAUSE: Duration = Duration::from_millis(200);
/// How often a call logs what it waits for.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The result of [`Cluster::create_shards`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardsReport {
    /// The shards that this call has created, or has helped to create.
    pub created: BTreeSet<GroupId>,
    /// The shards that were deleted, and stay deleted.
    pub deleted: BTreeSet<GroupId>,
}

impl Cluster {
    /// Creates each of the `groups` that has never existed, with `voters` voters. One call takes up to a million
    /// groups. The planner chooses their hosts by zone and load, among the hosts that have the `factory`.
    ///
    /// Every host may make this call at every start. The call does not touch a shard that has moved, has lost its
    /// replicas or was deleted. The call waits until the cluster is founded and has enough hosts, and resolves once
    /// every shard has started. A shard starts while a majority of its hosts run, even if the host that was creating it
    /// has died.
    ///
    /// The call resolves to [`Invalid`](ClusterError::Invalid) if one of the IDs belongs to another factory, and to
    /// [`NoCatalog`](ClusterError::NoCatalog) in an upgraded cluster that has no catalog yet. After any other error,
    /// repeat the call.
    pub fn create_shards(
        &self,
        factory: &str,
        groups: impl IntoIterator<Item = GroupId>,
        voters: usize,
        timeout: Duration,
    ) -> PendingCluster<ShardsReport> {
        let creation = Creation {
            node: Arc::clone(&self.node),
            factory: factory.to_owned(),
            groups: groups.into_iter().take(SHARDS_MAX + 1).collect(),
            voters,
            deadline: self.node.rpc().after(timeout),
            report: ShardsReport::default(),
            failure: None,
        };
        self.node.run(creation.run())
    }
}

struct Creation {
    node: Arc<Node>,
    factory: String,
    groups: Vec<GroupId>,
    voters: usize,
    deadline: Time,
    report: ShardsReport,
    /// Why a host has last failed to start a new shard.
    failure: Option<String>,
}

impl Creation {
    async fn run(mut self) -> Result<ShardsReport> {
        self.check()?;
        self.groups.sort_unstable();
        self.groups.dedup();
        let (mut earlier, mut warn_at) = (None, self.node.rpc().after(WARNING_INTERVAL));
        loop {
            match self.round().await {
                Ok(()) => return Ok(self.report),
                Err(error @ (ClusterError::Invalid(_) | ClusterError::NoCatalog | ClusterError::Closed)) => {
                    return Err(error);
                }
                // The deadline has cut this round short, so the error of an earlier round says more.
                Err(error) if self.remaining().is_zero() => return Err(earlier.unwrap_or(error)),
                Err(error) if self.remaining() <= 2 * ROUND_PAUSE => return Err(error),
                Err(error) => {
                    if matches!(error, ClusterError::Timeout(_)) && self.node.rpc().now() >= warn_at {
                        tracing::warn!(%error, "the shards are not ready yet");
                        warn_at = self.node.rpc().after(WARNING_INTERVAL);
                    }
                    earlier = Some(error);
                }
            }
            self.node.sleep(ROUND_PAUSE).await?;
        }
    }

    fn check(&self) -> Result<()> {
        if self.groups.len() > SHARDS_MAX || self.groups.contains(&GroupId::ZERO) {
            return Err(ClusterError::Invalid(format!("pass at most {SHARDS_MAX} group IDs, and not the ID 0")));
        }
        let options = PlanOptions { replicas: Some(self.voters), ..PlanOptions::default() };
        options.validate().map_err(|error| ClusterError::Invalid(error.to_string()))
    }

    fn remaining(&self) -> Duration {
        self.node.rpc().until(self.deadline)
    }

    /// Succeeds if every shard has begun.
    async fn round(&mut self) -> Result<()> {
        let hosts = self.node.hosts();
        if hosts.len() >= self.voters {
            self.node.found_for(&hosts, self.remaining()).await?;
        }
        let catalog = self.node.find_catalog(self.remaining()).await?;
        let mut records = catalog.contents(self.remaining()).await?.groups;
        catalog.add_merged(&mut records, self.groups.clone(), self.remaining().min(REQUEST_TIMEOUT)).await?;
        let (mut missing, mut unfinished, mut unmanaged) = (Vec::new(), None, None);
        for &group in &self.groups {
            match records.get(&group) {
                None => missing.push(group),
                Some(record) if record.is_deleted() => drop(self.report.deleted.insert(group)),
                Some(record) => {
                    if let Some(other) = record.factory.as_ref().filter(|name| **name != self.factory) {
                        return Err(ClusterError::Invalid(format!("group {group} belongs to the factory {other:?}")));
                    }
                    unmanaged = unmanaged.or(record.factory.is_none().then_some(group));
                    unfinished = unfinished.or((record.state == GroupState::Creating).then_some((group, record)));
                }
            }
        }
        if !missing.is_empty() {
            let placed = self.place(missing).await?;
            for batch in placed.chunks(BATCH_GROUPS) {
                self.create(batch).await?;
            }
        }
        // Retry, because a restore or an adoption may still put the unmanaged group under the factory.
        if let Some(group) = unmanaged {
            return Err(ClusterError::Timeout(format!(
                "group {group} exists, but no factory manages it; have the factory {:?} adopt it, or if it was restored \
                 without a factory, repeat that restore with --factory, --groups, --rollback and --overwrite-storage",
                self.factory
            )));
        }
        // The caller that began an unfinished creation finishes it, or else the catalog's leader does.
        let Some((group, record)) = unfinished else { return Ok(()) };
        let hosts = Vec::from_iter(record.hosts.iter().map(|host| host.0));
        let cause = self.failure.as_deref().unwrap_or("the log of the catalog's leader names any failure");
        Err(self.timeout(format!("group {group} is still being created on the hosts {hosts:?} ({cause})")))
    }

    /// Builds a timeout error that names any hosts that are down, and the remedy.
    fn timeout(&self, problem: String) -> ClusterError {
        let is_down = |host: &HostId| *host != self.node.rpc().id() && self.node.host().peer_level(*host).is_none();
        let down = Vec::from_iter(self.node.hosts().into_iter().filter(is_down).map(|host| host.0));
        ClusterError::Timeout(if down.is_empty() {
            let (voters, factory) = (self.voters, &self.factory);
            format!("{problem}; check that {voters} hosts run with a working factory {factory:?}, then repeat the call")
        } else {
            format!(
                "{problem}, and the hosts {down:?} do not answer; start them, or give them up with `longboat decommission`, \
                 then repeat the call"
            )
        })
    }

    async fn place(&self, groups: Vec<GroupId>) -> Result<Vec<(GroupId, Vec<HostId>)>> {
        let unplaced = |error: String| self.timeout(format!("cannot choose the hosts of the shards: {error}"));
        let mut layout = Surveyor::new(&self.node).layout().await.map_err(|error| unplaced(error.to_string()))?;
        let (factory, voters) = (self.factory.clone(), self.voters);
        let placed = self.node.on_pool(move || {
            let hosts = layout.place_groups(groups.iter().copied(), &factory, voters, &PlanOptions::default());
            hosts.map(|hosts| groups.into_iter().zip(hosts).collect())
        });
        placed.await?.map_err(|error| unplaced(error.to_string()))
    }

    /// Creates the groups. If a concurrent call has created one on other hosts, the next round finds that group in the
    /// catalog.
    async fn create(&mut self, groups: &[(GroupId, Vec<HostId>)]) -> Result<()> {
        let timeout = self.remaining().min(CREATION_TIMEOUT);
        let start = |(group, hosts): &(GroupId, Vec<HostId>)| {
            let new = NewGroup::new(*group, &self.factory, hosts.iter().copied());
            (*group, self.node.placement().create_group(new, timeout))
        };
        let mut outcome = Ok(());
        for (group, creation) in Vec::from_iter(groups.iter().map(start)) {
            match creation.await {
                Ok(_) => drop(self.report.created.insert(group)),
                Err(PlacementError::Invalid(problem)) => outcome = Err(ClusterError::Invalid(problem)),
                Err(PlacementError::Closed) => return Err(ClusterError::Closed),
                Err(error) => {
                    let problem = format!("cannot create group {group}: {error}");
                    if matches!(error, PlacementError::Failed { .. }) {
                        self.failure = Some(problem.clone());
                    }
                    outcome = outcome.and(Err(self.timeout(problem)));
                }
            }
        }
        outcome
    }
}
