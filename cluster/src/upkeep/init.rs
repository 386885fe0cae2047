//! Creates the catalog, or rebuilds a lost one. Every step can be repeated, by any host.
//!
//! 1. All hosts describe themselves. A caller continues the proposal that it finds, or makes a new proposal.
//! 2. They accept the proposal in the order of their IDs, so the first host decides between concurrent callers.
//! 3. The first voter starts, every host reports its groups, a rebuild records the absent groups, and the catalog
//!    grows.
//! 4. The record is established. Until then nothing uses the catalog, so a later proposal may replace it.
//!
//! Invariant: a store that has accepted the proposal of a rebuilt catalog has reported its groups before that catalog
//! is established.

use super::founding::Origin;
use crate::catalog::exchange::{Description, Exchange};
use crate::catalog::state::Command;
use crate::catalog::{Catalog, FACTORY, PolicyChange, REQUEST_TIMEOUT, RETRY_PAUSE, Result};
use crate::error::PlacementError;
use crate::identity::{ClusterId, ClusterRecord, Departures, Proposal, Stored};
use crate::rpc::{FanOut, Method};
use crate::{ClusterError, Node};
use longboat_engine::config::CATALOG_GROUPS;
use longboat_raft::{GroupId, HostId, StoreId, Time};
use longboat_transport::{FEATURE_LEVEL, LinkFault};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How long a host may take to connect, and a catalog to elect a leader before it counts as lost.
const GRACE: Duration = Duration::from_secs(5);

/// The options of [`Cluster::init`](crate::Cluster::init).
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "pass it to `Cluster::init`"]
pub struct InitOptions {
    timeout: Duration,
    rebuild: bool,
    lost: BTreeSet<HostId>,
    origin: Origin,
}

impl Default for InitOptions {
    fn default() -> Self {
        Self { timeout: Duration::from_secs(60), rebuild: false, lost: BTreeSet::new(), origin: Origin::Existing }
    }
}

impl InitOptions {
    /// Sets the time limit. The default is one minute.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Replaces a catalog that has no quorum by a new one, built from what the hosts have. The policy is reset.
    ///
    /// The `lost` hosts must not answer. A host whose data directory was offline during the rebuild stops serving when
    /// it returns, and keeps its data. If an operator lets that directory rejoin, the catalog records its groups.
    pub fn rebuild(self, lost: impl IntoIterator<Item = HostId>) -> Self {
        Self { rebuild: true, lost: lost.into_iter().collect(), ..self }
    }

    /// Founds a new, empty cluster on this host and all hosts that it knows.
    ///
    /// **Use this option once, when you set up the cluster:** hosts whose volumes are not mounted look new too. The
    /// call fails with [`AlreadyFounded`](ClusterError::AlreadyFounded) or [`NotEmpty`](ClusterError::NotEmpty) if a
    /// host has data.
    pub fn new_cluster(self) -> Self {
        self.origin(Origin::Empty)
    }

    pub(super) fn origin(self, origin: Origin) -> Self {
        Self { origin, ..self }
    }
}

/// The result of [`Cluster::init`](crate::Cluster::init).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct InitReport {
    /// The cluster and its catalog.
    pub record: ClusterRecord,
    /// Whether this call built the catalog, or helped to build it. If not, the cluster already had a catalog.
    pub created: bool,
    /// The hosts that reported their groups.
    pub hosts: Vec<HostId>,
    /// The hosts of the catalog's voters.
    pub voters: Vec<HostId>,
    /// The number of live groups.
    pub groups: u64,
}

/// Asks whether a host has, or has had, a group with this ID.
#[derive(Serialize, Deserialize)]
struct IsUsed(GroupId);

impl Method for IsUsed {
    const ID: u8 = 3;
    type Reply = bool;
}

pub(super) fn serve(node: &Node) {
    node.serve(|node, IsUsed(group), _| async move {
        let host = node.host();
        host.hosted_replica(group).is_some()
            || host.registry.stored(group).is_some()
            || host.factories.is_deleted(group)
    });
}

struct Init {
    node: Arc<Node>,
    options: InitOptions,
    grace: Time,
    deadline: Time,
    /// Some host may have accepted a proposal, so an unreachable host is awaited until the deadline.
    has_begun: bool,
    /// The stores that take part in a rebuild.
    stores: Vec<StoreId>,
    /// The highest generation when this call first met the participating stores. Stores outside the rebuild may have
    /// accepted a proposal up to this generation.
    outdated: u64,
}

pub(super) async fn run(node: Arc<Node>, options: InitOptions) -> Result<InitReport> {
    let rpc = node.rpc();
    if let Some(host) = options.lost.difference(&node.hosts()).find(|host| !node.host().is_banned(**host)) {
        return Err(PlacementError::UnknownHost(*host).into());
    }
    let deadline = rpc.after(options.timeout);
    if options.origin.is_new() && options.rebuild {
        return Err(ClusterError::Invalid("a new cluster has no catalog to rebuild".to_owned()));
    } else if node.host().awaits_cluster() && !options.origin.is_new() {
        // Look for an existing cluster first. Otherwise the first step of the initialization would fail with advice to
        // give up the silent hosts, although their silence does not justify that.
        match node.find_catalog(options.timeout).await {
            Ok(_) | Err(ClusterError::NoCatalog) => {}
            Err(ClusterError::NotFounded) if super::founding::any_has_replicas(&node).await => {}
            Err(error) => return Err(error),
        }
    }
    await_seeds(&node, &options.origin, rpc.after(GRACE.min(options.timeout / 2))).await?;
    let grace = rpc.after(GRACE.min(rpc.until(deadline) / 2));
    let mut init =
        Init { node: Arc::clone(&node), options, grace, deadline, has_begun: false, stores: Vec::new(), outdated: 0 };
    loop {
        let error = match init.attempt().await {
            Ok(report) => return Ok(report),
            Err(error) => error,
        };
        let until = match error {
            ClusterError::HostsUnreachable { .. } | ClusterError::Unreachable(_) if !init.has_begun => grace,
            ClusterError::Refused { .. } => {
                if init.has_begun {
                    deadline
                } else {
                    grace
                }
            }
            ClusterError::CatalogUnavailable { .. } if !init.has_begun => return Err(error),
            ClusterError::HostsUnreachable { .. }
            | ClusterError::Unreachable(_)
            | ClusterError::CatalogUnavailable { .. }
            | ClusterError::Timeout(_)
            | ClusterError::Placement(_) => deadline,
            _ => return Err(error),
        };
        if rpc.until(until) <= 2 * RETRY_PAUSE {
            return Err(error);
        }
        node.sleep(RETRY_PAUSE).await?;
    }
}

/// Waits for a seed, whose cluster may have a catalog. Only a host that is one of its own seeds continues without a
/// seed, and never if a new cluster was requested.
async fn await_seeds(node: &Node, origin: &Origin, until: Time) -> Result<()> {
    while let Some(seeds) = node.rpc().awaited_seeds().filter(|_| node.catalog_record().is_none()) {
        if node.rpc().now() >= until {
            let reason = format!("it has reached none of its seeds, {seeds}, so it would found a second cluster");
            return if seeds.may_be_first && matches!(origin, Origin::Existing | Origin::Implied) {
                Ok(())
            } else {
                Err(ClusterError::Failed { host: node.rpc().id(), reason })
            };
        }
        node.sleep(RETRY_PAUSE).await?;
    }
    Ok(())
}

impl Init {
    fn remaining(&self) -> Duration {
        self.node.rpc().until(self.deadline)
    }

    async fn attempt(&mut self) -> Result<InitReport> {
        let hosts = self.describe().await?;
        let established = latest_established(&hosts)?;
        self.check_origin(&hosts).await?;
        // Finalize the feature level here, because nothing else does so in a new cluster of one host, which shares no
        // group with a peer. An upgraded cluster refuses this, and the refusal is ignored.
        let _ = self.node.placement().on_pool(|placement, _| Ok(placement.host().require_level(FEATURE_LEVEL))).await?;
        let (record, created) = match self.usable(established).await? {
            Some(record) => (record, false),
            None => (self.propose(&hosts, established).await?, true),
        };
        let catalog = Catalog::new(&self.node, record);
        let reports = FanOut::new(hosts.keys().copied(), |host| catalog.await_report(host, self.remaining()));
        reports.all().await.into_values().collect::<Result<()>>()?;
        // Only a rebuilt catalog can lack groups. A cluster's first catalog cannot, even if competing proposals have
        // raised its generation above 1.
        if record.generation > 1 && self.options.rebuild {
            crate::recovery::record_absent_relatives(&catalog, hosts.keys().copied().collect(), self.remaining())
                .await?;
        }
        catalog.place_voters(&self.options.lost, self.remaining()).await?;
        for host in hosts.keys() {
            if self.offer(*host, Stored { established: Some(record), proposed: None }).await?.established
                != Some(record)
            {
                return Err(overtaken());
            }
        }
        let members = self.node.placement().locate_group(record.group, self.remaining()).await?.membership;
        let voters = BTreeSet::from_iter(members.voters.iter().filter_map(|voter| members.host_of(*voter)));
        let groups = catalog.summary(self.remaining()).await?.groups;
        Ok(InitReport { record, created, hosts: hosts.into_keys().collect(), voters: Vec::from_iter(voters), groups })
    }

    /// Fails unless the call may begin a cluster, or continue the one that the hosts have.
    async fn check_origin(&self, hosts: &BTreeMap<HostId, Description>) -> Result<()> {
        let origin = &self.options.origin;
        let is_other = |record: ClusterRecord| origin.is_new() && !record.cluster.is_founded_from(origin.backup());
        if let Some((host, record)) = hosts.iter().find_map(|(id, host)| Some((*id, host.stored.established?))) {
            let is_repeat = matches!(origin, Origin::Empty | Origin::Implied) && !self.has_begun;
            return if is_other(record) || is_repeat { Err(ClusterError::AlreadyFounded(host)) } else { Ok(()) };
        }
        origin.check(&self.node, hosts.keys().copied()).await?;
        match hosts.iter().find(|(_, host)| host.stored.records().any(is_other)) {
            Some((host, _)) => Err(ClusterError::Invalid(format!(
                "host {host} has begun an initialization with another backup or other options; repeat that one, or start \
                 the hosts on empty directories"
            ))),
            None => Ok(()),
        }
    }

    /// Asks every host that any host knows. All must answer, unless the cluster has a catalog to keep.
    async fn describe(&self) -> Result<BTreeMap<HostId, Description>> {
        let (rpc, lost) = (self.node.rpc(), &self.options.lost);
        let timeout = rpc.until(self.grace).max(REQUEST_TIMEOUT).min(self.remaining());
        let (mut hosts, mut silent) = (BTreeMap::new(), BTreeSet::new());
        for (host, answer) in rpc.call_all(self.node.hosts(), &Exchange::default(), timeout).all().await {
            match answer.map_err(|error| ClusterError::of_call(host, error)) {
                answer if lost.contains(&host) && (answer.is_ok() || self.node.host().responds_despite_fault(host)) => {
                    return Err(ClusterError::Invalid(format!("host {host} is named as lost, but it answers")));
                }
                Ok(description) => drop(hosts.insert(host, description?)),
                Err(ClusterError::Unreachable(_)) => drop(silent.insert(host)),
                Err(error) => return Err(error),
            }
        }
        let departures = Departures::known_to(rpc);
        silent.extend(hosts.values().flat_map(|host| &host.known).filter(|known| !hosts.contains_key(known)));
        silent.retain(|host| !lost.contains(host) && !departures.has_left(*host));
        let is_initialized = !self.options.rebuild && hosts.values().any(|host| host.stored.established.is_some());
        if silent.is_empty() || is_initialized {
            return Ok(hosts);
        }
        let refusal = |host: &HostId| match self.node.host().link_fault(*host)? {
            LinkFault::Refused(reason, _) => Some(ClusterError::Refused { host: *host, reason }),
            _ => None,
        };
        Err(silent.iter().find_map(refusal).unwrap_or(ClusterError::HostsUnreachable { hosts: Vec::from_iter(silent) }))
    }

    /// The established record, unless there is none or its catalog is to be rebuilt.
    async fn usable(&self, established: Option<ClusterRecord>) -> Result<Option<ClusterRecord>> {
        let Some(record) = established else { return Ok(None) };
        let timeout = if self.options.rebuild { (2 * GRACE).min(self.remaining() / 2) } else { self.remaining() };
        match Catalog::new(&self.node, record).summary(timeout).await {
            Err(ClusterError::CatalogUnavailable { .. }) if self.options.rebuild => Ok(None),
            summary => summary.map(|_| Some(record)),
        }
    }

    /// Has all hosts accept one proposal, and starts its catalog.
    async fn propose(
        &mut self,
        hosts: &BTreeMap<HostId, Description>,
        established: Option<ClusterRecord>,
    ) -> Result<ClusterRecord> {
        let proposal = self.choose(hosts, established).await?;
        self.has_begun = true;
        for host in hosts.keys() {
            if self.offer(*host, Stored { established, proposed: Some(proposal) }).await?.proposed != Some(proposal) {
                return Err(overtaken());
            }
        }
        let Proposal { record, first } = proposal;
        self.node.placement().bootstrap_alone(record.group, FACTORY, first, self.remaining()).await?;
        let timeout = self.remaining().min(2 * REQUEST_TIMEOUT);
        let catalog = Catalog::new(&self.node, record);
        catalog.propose::<()>(&Command::Init(record), timeout).await?;
        if !self.options.rebuild && self.node.host().balances_by_default() {
            catalog.set_policy(PolicyChange::default().balance(true), timeout).await?;
        }
        self.options.origin.fill(&catalog).await?;
        Ok(record)
    }

    /// The latest proposal, if it is unrivalled, not outdated, and its first voter's store exists. Otherwise a new
    /// proposal of a higher generation.
    async fn choose(
        &mut self,
        hosts: &BTreeMap<HostId, Description>,
        established: Option<ClusterRecord>,
    ) -> Result<Proposal> {
        let generation = hosts.values().map(|host| host.stored.generation()).max().unwrap_or(0);
        let stores = Vec::from_iter(hosts.values().map(|host| host.store));
        if established.is_some() && self.stores != stores {
            (self.stores, self.outdated) = (stores, generation);
        }
        let proposals = hosts.values().filter_map(|host| host.stored.proposed);
        let is_open = |record: ClusterRecord| established.is_none_or(|done| done.generation < record.generation);
        let latest: Vec<_> = proposals.filter(|p| p.record.generation == generation && is_open(p.record)).collect();
        if let Some(&proposal @ Proposal { first: (host, store), .. }) = latest.last()
            && generation > self.outdated
            && latest.iter().all(|other| *other == proposal)
            && hosts.get(&host).is_some_and(|host| host.store == store)
        {
            return Ok(proposal);
        }
        let (node, earlier) = (&self.node, established.or(latest.last().map(|proposal| proposal.record)));
        let random = || match &self.options.origin {
            Origin::Existing => ClusterId(u128::from(node.token()) << u64::BITS | u128::from(node.token())),
            origin => ClusterId::founded(node.token(), origin.backup()),
        };
        let group = self.unused_id(hosts, earlier.map(|earlier| earlier.group)).await?;
        let cluster = earlier.map_or_else(random, |earlier| earlier.cluster);
        let first = hosts.iter().min_by_key(|(id, host)| (host.refuses_new_replicas, **id != node.rpc().id()));
        let first = first.map(|(id, host)| (*id, host.store)).expect("this host has answered");
        Ok(Proposal { record: ClusterRecord { cluster, generation: generation + 1, group }, first })
    }

    /// Draws an ID that none of the hosts' groups has, and that the `earlier` catalog did not have.
    async fn unused_id(&self, hosts: &BTreeMap<HostId, Description>, earlier: Option<GroupId>) -> Result<GroupId> {
        loop {
            let group = GroupId(CATALOG_GROUPS.start + self.node.token() % (CATALOG_GROUPS.end - CATALOG_GROUPS.start));
            let (mut is_used, timeout) = (earlier == Some(group), self.remaining().min(REQUEST_TIMEOUT));
            for (host, answer) in self.node.rpc().call_all(hosts.keys().copied(), &IsUsed(group), timeout).all().await {
                is_used |= answer.map_err(|error| ClusterError::of_call(host, error))?;
            }
            if !is_used {
                return Ok(group);
            }
        }
    }

    async fn offer(&self, host: HostId, offered: Stored) -> Result<Stored> {
        let answer = self.node.rpc().call(host, &Exchange(offered), self.remaining().min(REQUEST_TIMEOUT)).await;
        Ok(self.node.rpc().outcome(host, answer)?.stored)
    }
}

fn latest_established(hosts: &BTreeMap<HostId, Description>) -> Result<Option<ClusterRecord>> {
    let records = || hosts.iter().filter_map(|(id, host)| Some((*id, host.stored.established?)));
    let Some((host, latest)) = records().max_by_key(|(_, record)| record.generation) else { return Ok(None) };
    match records().find(|(_, record)| record.cluster != latest.cluster) {
        Some((other, _)) => Err(ClusterError::ClusterMismatch { host, other }),
        None => Ok(Some(latest)),
    }
}

fn overtaken() -> ClusterError {
    ClusterError::Timeout("another initialization is under way".to_owned())
}
