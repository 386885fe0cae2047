//! Creates the key spaces that a host's settings name, once its cluster is founded.
//!
//! Invariant: only a lone host on loopback creates a key space with fewer replicas than the cluster asks for. Later
//! ranges inherit that number, so a cluster that is founded before all its hosts are up must wait for them.

use crate::model::names::first_group;
use crate::{Call, Error};
use longboat::planner::PlanOptions;
use longboat::{Cluster, ClusterError, HostId};
use longboat_cluster::Node;
use longboat_cluster::catalog::GroupState;
use longboat_cluster::view::host_warnings::HostWarning;
use parking_lot::Mutex;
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

/// Creates the key spaces in the background. While a creation fails, the host has a warning.
pub(super) fn start(cluster: &Cluster, wanted: Vec<Wanted>) {
    if !wanted.is_empty() {
        let warning = Arc::<Mutex<Option<HostWarning>>>::default();
        cluster.node().spawn(persist(cluster.clone(), wanted, Arc::clone(&warning)));
        cluster.node().add_file_check(Arc::new(move || warning.lock().clone()));
    }
}

/// Creates the missing key spaces of a lone host now. The first creation founds its cluster.
pub(super) async fn found_with(cluster: &Cluster, wanted: &[Wanted]) -> Result<(), Failure> {
    for space in wanted {
        if cluster.record().is_none() || is_missing(cluster.node(), space).await? {
            create(cluster, space).await?;
        }
    }
    Ok(())
}

async fn persist(cluster: Cluster, mut wanted: Vec<Wanted>, warning: Arc<Mutex<Option<HostWarning>>>) {
    while !wanted.is_empty() && cluster.node().sleep(RETRY_PAUSE).await.is_ok() {
        let mut obstacle = None;
        for space in std::mem::take(&mut wanted) {
            match is_missing(cluster.node(), &space).await {
                Ok(false) => {}
                Ok(true) => {
                    if let Err(error) = create(&cluster, &space).await {
                        obstacle.get_or_insert(HostWarning::KeySpaceMissing(space.name.clone(), error.to_string()));
                        wanted.push(space);
                    }
                }
                // The host reports by itself that it has no cluster, or that the catalog has no quorum.
                Err(_) => wanted.push(space),
            }
        }
        let earlier = std::mem::replace(&mut *warning.lock(), obstacle.clone());
        if let Some(obstacle) = obstacle.filter(|obstacle| Some(obstacle) != earlier.as_ref()) {
            tracing::warn!(%obstacle, remedy = obstacle.remedy(), "a key space is missing");
        }
    }
}

async fn is_missing(node: &Arc<Node>, space: &Wanted) -> Result<bool, ClusterError> {
    // A lone host could found a cluster too. It waits instead, because its operator may be about to restore a backup.
    if node.founds_with_peers() {
        node.found_for(&node.hosts(), STEP_TIMEOUT).await?;
    }
    let first = node.find_catalog(STEP_TIMEOUT).await?.group(first_group(&space.name), STEP_TIMEOUT).await?;
    // Only an operator brings back a key space that was deleted or lost.
    Ok(first.is_none_or(|record| record.state == GroupState::Creating))
}

async fn create(cluster: &Cluster, space: &Wanted) -> Result<(), Failure> {
    let node = cluster.node();
    let hosts = if node.is_alone() { vec![node.rpc().id()] } else { choose_hosts(cluster, space).await? };
    Ok((space.create)(node, &space.name, hosts)?.await?)
}

async fn choose_hosts(cluster: &Cluster, space: &Wanted) -> Result<Vec<HostId>, Failure> {
    let replicas = cluster.policy(STEP_TIMEOUT).await?.replicas.unwrap_or(DEFAULT_REPLICAS);
    let mut layout = cluster.layout().await?;
    let hosts = layout.place_group(first_group(&space.name), &space.factory, replicas, &PlanOptions::default());
    Ok(hosts.map_err(|error| format!("it needs a host for each of its {replicas} replicas ({error})"))?)
}
