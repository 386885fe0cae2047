//! What a cluster's first catalog needs of the hosts, and what it begins with.
//!
//! Invariants:
//! - No first catalog is proposed for hosts without replicas, unless a new cluster was requested or is `implied`.
//! - A catalog that is founded from a backup lists all its groups before it is established, so none is created anew.

use crate::backup::ClusterManifest;
use crate::catalog::state::{Command, SEQUENTIAL_IDS_MAX};
use crate::catalog::{BRIEF_TIMEOUT, Catalog, GroupRecord, PolicyChange, REQUEST_TIMEOUT, Result};
use crate::ownership::KeySpace;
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
struct AskFounder;

#[derive(Default, Serialize, Deserialize)]
struct Founder {
    /// The host is empty, and founds a cluster with other hosts only on request.
    is_strict: bool,
    /// Whether the host has replicas. Replicas of a catalog do not count.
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
            is_strict: node.founding.is_strict() && host.awaits_cluster(),
            has_replicas: host.has_replicas(),
            factories: host.factories.versions().into_iter().map(|(name, (version, _))| (name, version)).collect(),
        }
    });
}

/// Whether a known host that answers has replicas, as in an older cluster that this empty host has joined.
pub(super) async fn any_has_replicas(node: &Node) -> bool {
    let answers = node.rpc().call_all(node.hosts(), &AskFounder, BRIEF_TIMEOUT).all().await;
    answers.into_values().flatten().any(|founder| founder.has_replicas)
}

/// What an initialization may begin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// The catalog begins with whatever groups the hosts have.
    Existing,
    Empty,
    /// Like `Empty`, but nobody has requested it. A host is about to begin its first group.
    Implied,
    Backup(Arc<Seed>),
}

/// The first contents of a catalog that is founded from a backup.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Seed {
    pub(super) backup: u64,
    /// The catalog's part of the backup. `None` for exports and host backups.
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
        let mut may_begin = self.is_new() || node.host().is_catalog_waived();
        for (host, answer) in node.rpc().call_all(hosts, &AskFounder, REQUEST_TIMEOUT).all().await {
            let founder = answer.map_err(|error| ClusterError::of_call(host, error))?;
            match self {
                Self::Existing => may_begin |= founder.has_replicas,
                _ if founder.has_replicas => return Err(ClusterError::NotEmpty(host)),
                Self::Implied if founder.is_strict && host != node.rpc().id() => return Err(ClusterError::NotFounded),
                Self::Empty | Self::Implied => {}
                Self::Backup(seed) => seed.check(host, &founder)?,
            }
        }
        if may_begin { Ok(()) } else { Err(ClusterError::NotFounded) }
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
        // Move the ID counter far ahead, past any IDs that the old cluster may have allocated since the backup,
        // including those after its own jumps (see `ids`).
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
        for (name, &needed) in &self.factories {
            match founder.factories.get(name) {
                None => {
                    // Only the factory of plain keys and values has no machine's name after a colon.
                    let list = if name.contains(':') { "key_spaces" } else { "plain_key_spaces" };
                    let remedy = KeySpace::name_in(name)
                        .map(|space| format!(", so restart it with {space:?} in ranges.{list} or in its program"));
                    return refuse(format!("lacks the backup's factory {name:?}{}", remedy.unwrap_or_default()));
                }
                Some(own) if *own < needed => {
                    return refuse(format!("has version {own} of the factory {name:?}, but the backup needs {needed}"));
                }
                Some(_) => {}
            }
        }
        Ok(())
    }
}
