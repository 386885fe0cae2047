//! What a cluster's first catalog needs of the hosts, and what it begins with.
//!
//! Invariants:
//! - No first catalog is proposed beside a strict host, unless a new cluster was requested.
//! - A catalog that is founded from a backup lists all its groups before it is established, so none is created anew.

use crate::backup::ClusterManifest;
use crate::catalog::state::{Command, SEQUENTIAL_IDS_MAX};
use crate::catalog::{Catalog, GroupRecord, PolicyChange, REQUEST_TIMEOUT, Result};
use crate::rpc::Method;
use crate::{ClusterError, Node};
use longboat_raft::{GroupId, HostId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most records in one entry of the catalog.
const BATCH_RECORDS: usize = 1024;

/// Asks a host whether it could found a cluster.
#[derive(Serialize, Deserialize)]
pub(crate) struct AskFounder;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Founder {
    pub(crate) is_strict: bool,
    /// Those of a catalog do not count.
    has_replicas: bool,
    /// The version of each of its factories.
    factories: BTreeMap<String, u32>,
}

impl Method for AskFounder {
    const ID: u8 = 5;
    type Reply = Founder;
}

pub(super) fn serve(node: &Node) {
    node.serve(|node, AskFounder, _| async move {
        let host = node.host();
        Founder {
            is_strict: host.config.is_strict,
            has_replicas: host.registry.groups().into_iter().any(|group| !host.factories.is_catalog(group)),
            factories: host.factories.versions().into_iter().map(|(name, (version, _))| (name, version)).collect(),
        }
    });
}

/// What an initialization may begin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// Whatever the hosts have.
    Existing,
    Empty,
    Backup(Arc<Seed>),
}

/// The first contents of a catalog that is founded from a backup.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Seed {
    pub(super) backup: u64,
    /// Exports and host backups have none.
    pub(super) manifest: Option<ClusterManifest>,
    /// The factories that the hosts need, each with its version.
    pub(super) factories: BTreeMap<String, u32>,
    /// The groups that the backup has or names, which count as missing until they are restored.
    pub(super) groups: Vec<(GroupId, GroupRecord)>,
}

impl Origin {
    pub(super) fn is_new(&self) -> bool {
        *self != Self::Existing
    }

    pub(super) fn backup(&self) -> Option<u64> {
        if let Self::Backup(seed) = self { Some(seed.backup) } else { None }
    }

    /// Fails unless these hosts, which have no established record, may begin a cluster.
    pub(super) async fn check(&self, node: &Node, hosts: impl IntoIterator<Item = HostId>) -> Result<()> {
        for (host, answer) in node.rpc().call_all(hosts, &AskFounder, REQUEST_TIMEOUT).all().await {
            let founder = answer.map_err(|error| ClusterError::of_call(host, error))?;
            match self {
                Self::Existing if founder.is_strict => return Err(ClusterError::NotFounded),
                Self::Existing => {}
                _ if founder.has_replicas => return Err(ClusterError::NotEmpty(host)),
                Self::Empty => {}
                Self::Backup(seed) => seed.check(host, &founder)?,
            }
        }
        Ok(())
    }

    /// Gives a catalog that is not established yet its first contents. This can be repeated.
    pub(super) async fn fill(&self, catalog: &Catalog) -> Result<()> {
        let Self::Backup(seed) = self else { return Ok(()) };
        let records = Vec::from_iter(
            seed.groups.iter().cloned().chain(seed.manifest.iter().flat_map(ClusterManifest::deletions)),
        );
        for batch in records.chunks(BATCH_RECORDS) {
            catalog.propose::<()>(&Command::Mirror(batch.to_vec()), REQUEST_TIMEOUT).await?;
        }
        // Past the IDs that the old cluster has allocated since, and those that follow its marks.
        let last = seed.groups.iter().map(|(group, _)| *group).filter(|group| group.0 < SEQUENTIAL_IDS_MAX).max();
        let next = seed.manifest.as_ref().map(|manifest| manifest.next_id).or(last).unwrap_or_default();
        let next = super::ids::next_start(next, catalog.node.token()).unwrap_or(next);
        catalog.propose::<()>(&Command::SkipIds(next), REQUEST_TIMEOUT).await?;
        let Some(policy) = seed.manifest.as_ref().map(ClusterManifest::policy) else { return Ok(()) };
        let change = PolicyChange::default().replicas(policy.replicas).repair_after(policy.repair_after);
        catalog.set_policy(change.balance(policy.balance), REQUEST_TIMEOUT).await.map(drop)
    }
}

impl Seed {
    fn check(&self, host: HostId, founder: &Founder) -> Result<()> {
        let refuse = |problem| Err(ClusterError::Invalid(format!("host {host} {problem}; nothing was changed")));
        // Another host could establish the catalog before that lists the groups.
        if !founder.is_strict {
            return refuse("is not strict; set `strict = true` under `[cluster]` on all hosts".to_owned());
        }
        for (name, &needed) in &self.factories {
            match founder.factories.get(name) {
                None => return refuse(format!("lacks the backup's factory {name:?}")),
                Some(own) if *own < needed => {
                    return refuse(format!("has version {own} of the factory {name:?}, but the backup needs {needed}"));
                }
                Some(_) => {}
            }
        }
        Ok(())
    }
}
