//! Creates the key spaces that a host's settings name.
//!
//! Invariant: only a lone host on loopback creates a key space with fewer replicas than the cluster asks for. Later
//! ranges inherit that number, so a cluster that is founded before all its hosts are up must wait for them.

use crate::model::names::first_group;
use crate::{Call, Error};
use longboat::planner::PlanOptions;
use longboat::{Cluster, HostId};
use longboat_cluster::Node;
use longboat_cluster::blocking::block_on;
use longboat_cluster::catalog::GroupState;
use std::sync::Arc;
use std::time::Duration;

/// The replicas of a key space, unless the cluster's policy has a number.
const DEFAULT_REPLICAS: usize = 3;
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

type Failure = Box<dyn std::error::Error + Send + Sync>;
/// [`Ranges::create`](crate::Ranges::create) for the key space of this name.
pub(super) type Create = fn(&Arc<Node>, &str, Vec<HostId>) -> Result<Call<()>, Error>;

pub(super) struct Wanted {
    pub(super) name: String,
    pub(super) factory: String,
    pub(super) create: Create,
}

/// Creates the key spaces in the background. A lone host first tries once in the foreground.
pub(super) fn start(cluster: &Cluster, mut wanted: Vec<Wanted>) {
    if cluster.node().is_alone() {
        wanted.retain(|space| block_on(attempt(cluster, space)).is_err());
    }
    if !wanted.is_empty() {
        cluster.node().spawn(persist(cluster.clone(), wanted));
    }
}

async fn persist(cluster: Cluster, mut wanted: Vec<Wanted>) {
    let mut reported = String::new();
    while !wanted.is_empty() && cluster.node().sleep(RETRY_PAUSE).await.is_ok() {
        let mut obstacle = None;
        for space in std::mem::take(&mut wanted) {
            if let Err(error) = attempt(&cluster, &space).await {
                obstacle.get_or_insert_with(|| (space.name.clone(), error.to_string()));
                wanted.push(space);
            }
        }
        if let Some((key_space, reason)) = obstacle.filter(|(_, reason)| *reason != reported) {
            tracing::warn!(key_space, reason, "cannot find or create a key space yet; retrying");
            reported = reason;
        }
    }
}

async fn attempt(cluster: &Cluster, space: &Wanted) -> Result<(), Failure> {
    let node = cluster.node();
    let own = node.rpc().id();
    node.found_for(&[own].into(), STEP_TIMEOUT).await?;
    let catalog = node.find_catalog(STEP_TIMEOUT).await?;
    // The catalog's leader finishes an interrupted creation, and only an operator brings back a deleted key space.
    let first = catalog.group(first_group(&space.name), STEP_TIMEOUT).await?;
    if first.is_some_and(|record| record.state != GroupState::Creating) {
        return Ok(());
    }
    let hosts = match node.is_alone() {
        true => vec![own],
        false => choose_hosts(cluster, space, catalog.summary(STEP_TIMEOUT).await?.policy.replicas).await?,
    };
    (space.create)(node, &space.name, hosts)?.await?;
    tracing::info!(key_space = space.name, "the key space is ready");
    Ok(())
}

async fn choose_hosts(cluster: &Cluster, space: &Wanted, replicas: Option<usize>) -> Result<Vec<HostId>, Failure> {
    let (mut layout, replicas) = (cluster.layout().await?, replicas.unwrap_or(DEFAULT_REPLICAS));
    layout.place_group(first_group(&space.name), &space.factory, replicas, &PlanOptions::default()).map_err(|error| {
        let remedy = "start more hosts with this key space, or choose fewer with `longboat cluster set --replicas N`";
        format!("it needs a host for each of its {replicas} replicas ({error}); {remedy}").into()
    })
}
