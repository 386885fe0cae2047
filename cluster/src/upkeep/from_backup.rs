//! Founds a new cluster from a backup. Verifies the backup, creates a catalog that lists the backup's groups, and
//! restores those groups online.
//!
//! The caller stores nothing. The cluster's ID names the backup, so a repeat recognizes the cluster and resumes.

use super::founding::{Origin, Seed};
use super::init::{self, InitOptions, InitReport};
use crate::backup::{BackupDir, BackupGroup, BackupManifest};
use crate::catalog::{GroupRecord, REQUEST_TIMEOUT};
use crate::error::PlacementError;
use crate::ownership::KeySpace;
use crate::restore::coordinator::{self, Reporter};
use crate::restore::reader::BackupReader;
use crate::restore::{
    Founding, OnlineRestoreError, OnlineRestoreOptions, OnlineRestorePhase, OnlineRestoreProgress, OnlineRestoreReport,
    PendingRestore,
};
use crate::{Cluster, ClusterError, Node};
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::state::registry::factories::FIRST_VERSION;
use longboat_raft::GroupId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

type Result<T> = std::result::Result<T, OnlineRestoreError>;

/// The longest that the founding itself waits for the hosts.
const INIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of [`Cluster::init_from_backup`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[must_use = "the restore may be incomplete; check its report"]
pub struct InitFromBackupReport {
    /// The new cluster.
    pub init: InitReport,
    /// The restored groups. Check [`is_complete`](OnlineRestoreReport::is_complete).
    pub restore: OnlineRestoreReport,
}

impl Cluster {
    /// Founds a new cluster on this host and all hosts that it knows, from `dir` on this host. `dir` may hold anything
    /// that [`restore`](Self::restore) accepts. The hosts must be empty, and have the backup's factories. The cluster
    /// gets a new ID, so it never talks to the hosts of the old cluster.
    ///
    /// Nothing changes unless the backup is complete and intact. If the call fails later, repeat it at any host that
    /// has the backup.
    ///
    /// `dir` may be the URL of a [bucket](crate::backup::BackupLocation::Bucket), which this host alone reads.
    ///
    /// `timeout` limits the [time without progress](OnlineRestoreOptions::timeout). `progress` is called on one of the
    /// host's threads, and must not block.
    pub fn init_from_backup(
        &self,
        dir: impl AsRef<Path>,
        timeout: Duration,
        progress: impl Fn(OnlineRestoreProgress) + Send + Sync + 'static,
    ) -> PendingRestore<InitFromBackupReport> {
        self.init_from_backup_with(dir, OnlineRestoreOptions::default().timeout(timeout), progress)
    }

    /// Like [`init_from_backup`](Self::init_from_backup), with the hosts, the factory and the timeout in `options`. The
    /// options can also allow a backup that lacks groups. A list of groups, a dry run and a rollback are refused.
    pub fn init_from_backup_with(
        &self,
        dir: impl AsRef<Path>,
        options: OnlineRestoreOptions,
        progress: impl Fn(OnlineRestoreProgress) + Send + Sync + 'static,
    ) -> PendingRestore<InitFromBackupReport> {
        let (node, dir) = (Arc::clone(&self.node), dir.as_ref().to_owned());
        PendingRestore::spawn(&self.node.host().calls, async move {
            if options.groups.is_some() || options.dry_run || options.is_rollback {
                let text = "a new cluster gets all groups of its backup, and has no dry run or rollback";
                return Err(ClusterError::Invalid(text.to_owned()).into());
            }
            let backup = BackupReader::open(&node, dir, options.timeout).await?;
            Source { node, backup, options }.run(Box::new(progress)).await
        })
    }
}

struct Source {
    node: Arc<Node>,
    backup: BackupReader,
    options: OnlineRestoreOptions,
}

impl Source {
    async fn run(self, progress: Reporter) -> Result<InitFromBackupReport> {
        let (node, manifest) = (&self.node, Arc::clone(self.backup.manifest()));
        if !self.options.allows_partial {
            check_complete(&manifest)?;
        }
        if let Some(host) = self.options.hosts.iter().flatten().find(|host| !node.hosts().contains(host)) {
            return Err(PlacementError::UnknownHost(*host).into());
        }
        let versions = manifest.cluster.as_ref().map(|cluster| cluster.versions.clone()).unwrap_or_default();
        let described = manifest.cluster.iter().flat_map(|cluster| &cluster.groups);
        let factories = described.filter_map(|group| group.factory.clone()).chain(self.options.factory.clone());
        let factories = factories.map(|name| (name.clone(), versions.get(&name).copied().unwrap_or(FIRST_VERSION)));
        let mut seed = Seed {
            backup: manifest.id,
            manifest: manifest.cluster.clone(),
            factories: factories.collect(),
            groups: Vec::new(),
        };
        let founding = match node.find_catalog(REQUEST_TIMEOUT).await {
            Ok(catalog) if catalog.record().cluster.is_founded_from(Some(manifest.id)) => Founding::Resumed,
            Ok(_) => return Err(ClusterError::AlreadyFounded(node.rpc().id()).into()),
            Err(_) => {
                if manifest.cluster.is_none() && !self.options.allows_partial {
                    self.check_key_spaces(&manifest).await?;
                }
                self.verify(&manifest, &mut seed, &progress).await?;
                Founding::Verified
            }
        };
        let options = InitOptions::default().origin(Origin::Backup(Arc::new(seed)));
        let init = init::run(Arc::clone(node), options.timeout(self.remaining().min(INIT_TIMEOUT))).await?;
        if !versions.is_empty() {
            let raised =
                crate::versions::raise_all(node, &node.hosts(), &versions, node.rpc().after(REQUEST_TIMEOUT)).await;
            raised.map_err(|error| OnlineRestoreError::Interrupted(Box::new(error.into())))?;
        }
        let options = self.options.founding(founding);
        match coordinator::restore(self.node, self.backup, options, progress, Box::new(|| true)).await {
            Ok(restore) => Ok(InitFromBackupReport { init, restore }),
            // The backup has no group, or a concurrent call has restored all its groups.
            Err(OnlineRestoreError::AlreadyRestored) if founding == Founding::Verified => {
                Ok(InitFromBackupReport { init, restore: OnlineRestoreReport::default() })
            }
            Err(
                error @ (OnlineRestoreError::AlreadyRestored
                | OnlineRestoreError::MissingSinceImport(_)
                | OnlineRestoreError::InProgress(_)
                | OnlineRestoreError::Interrupted(_)
                | OnlineRestoreError::Closed),
            ) => Err(error),
            Err(error) => Err(OnlineRestoreError::Interrupted(Box::new(error))),
        }
    }

    /// Fails if this host has a key space that is in no export. The new cluster would create that key space empty.
    async fn check_key_spaces(&self, manifest: &BackupManifest) -> Result<()> {
        let factories = self.node.host().factories.versions();
        let mut lacked = BTreeSet::from_iter(factories.keys().filter_map(|factory| KeySpace::name_in(factory)));
        // The factory that the caller names is for exports without a descriptor.
        lacked.retain(|space| self.options.factory.as_deref().and_then(KeySpace::name_in) != Some(*space));
        for &export in &manifest.groups {
            if lacked.is_empty() {
                break;
            }
            let name = export.name();
            let read =
                self.backup.read(move |dir| Ok(dir.descriptor(name).map_err(|error| dir.unusable(name, error))?));
            if let Some(descriptor) = self.backup.patience().limit(&self.node, read).await? {
                lacked.remove(descriptor.space.as_str());
            }
        }
        let problem = |space| format!("it has no range of the key space {space:?}, which would begin empty");
        lacked.first().map_or(Ok(()), |space| Err(OnlineRestoreError::IncompleteBackup(problem(space))))
    }

    /// Checks every export, and adds its record to `seed`. The groups that the backup lacks get a record too, so that
    /// none of them begins empty.
    async fn verify(&self, manifest: &BackupManifest, seed: &mut Seed, progress: &Reporter) -> Result<()> {
        let total = manifest.groups.len();
        let report = |done| progress(OnlineRestoreProgress { phase: OnlineRestorePhase::Verify, done, total });
        let verifying = self.backup.verify_each(&manifest.groups, verify_export, report);
        let found = self.backup.patience().limit(&self.node, verifying).await?;
        for (at, (export, (voters, parent))) in manifest.groups.iter().zip(found).enumerate() {
            let described = manifest.cluster.as_ref().map(|it| &it.groups[at]);
            let (factory, parent) =
                (described.and_then(|it| it.factory.clone()), described.and_then(|it| it.parent).or(parent));
            let mut record = GroupRecord::live(factory, export.epoch, parent, vec![self.node.rpc().id()]);
            record.voters = u8::try_from(described.and_then(|it| it.regrows_to).unwrap_or(voters)).unwrap_or(u8::MAX);
            seed.groups.push((export.group, record));
        }
        let lacked = manifest.skipped.iter().filter(|skipped| !skipped.is_displaced());
        seed.groups
            .extend(lacked.map(|skipped| (skipped.group, GroupRecord::live(None, FIRST_EPOCH, None, Vec::new()))));
        Ok(())
    }

    fn remaining(&self) -> Duration {
        self.node.rpc().until(self.backup.patience().deadline())
    }
}

/// Checks every byte of an export, and returns its number of voters and its parent.
fn verify_export(dir: &BackupDir, export: &BackupGroup) -> Result<(usize, Option<GroupId>)> {
    let mut reader = dir.open(export)?;
    let lineage = reader.lineage().and_then(|lineage| reader.drain().map(|()| lineage));
    let parent = lineage.map_err(|error| dir.unusable(export.name(), error))?.parent();
    Ok((reader.header().meta.membership.voters.len(), parent.map(|split| split.parent)))
}

fn check_complete(manifest: &BackupManifest) -> Result<()> {
    let problem = match (manifest.skipped.first(), manifest.ownership_faults.first(), manifest.unreachable.first()) {
        (Some(skipped), ..) => format!("it lacks group {}", skipped.group),
        (_, Some(fault), _) => fault.clone(),
        (.., Some(host)) => format!("it may lack groups of host {host}"),
        _ => return Ok(()),
    };
    Err(OnlineRestoreError::IncompleteBackup(problem))
}
