//! Founds a new cluster from a backup: verifies that, founds a catalog that lists its groups, and restores them online.
//!
//! The caller stores nothing. The cluster's ID names the backup, so a repeat recognizes the cluster and resumes.

use super::founding::{Origin, Seed};
use super::init::{self, InitOptions, InitReport};
use crate::backup::{BackupDir, BackupManifest};
use crate::catalog::{GroupRecord, REQUEST_TIMEOUT};
use crate::restore::coordinator::{self, Reporter};
use crate::restore::reader::BackupReader;
use crate::restore::{
    Founding, OnlineRestoreError, OnlineRestoreOptions, OnlineRestorePhase, OnlineRestoreProgress, OnlineRestoreReport,
    PendingRestore,
};
use crate::{Cluster, ClusterError, Node};
use longboat_raft::Time;
use serde::{Deserialize, Serialize};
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
    /// Its groups. Check [`is_complete`](OnlineRestoreReport::is_complete).
    pub restore: OnlineRestoreReport,
}

impl Cluster {
    /// Founds a new cluster on this host and all that it knows, from the [cluster backup](Self::backup) in `dir` on this host.
    /// They must be empty, and have the backup's factories. The cluster gets a new ID, so it never talks to the
    /// hosts of the old one.
    ///
    /// Nothing changes unless the backup is complete and intact. If the call fails later, repeat it at any host that has the
    /// backup. Every group gets its first replica on the calling host, which needs the disk space for that.
    ///
    /// `dir` may be the URL of a [bucket](crate::backup::BackupLocation::Bucket), which this host alone reads.
    ///
    /// `progress` is called on one of the host's threads, and must not block.
    pub fn init_from_backup(
        &self,
        dir: impl AsRef<Path>,
        timeout: Duration,
        progress: impl Fn(OnlineRestoreProgress) + Send + Sync + 'static,
    ) -> PendingRestore<InitFromBackupReport> {
        let (node, dir) = (Arc::clone(&self.node), dir.as_ref().to_owned());
        let deadline = node.rpc().after(timeout);
        PendingRestore::spawn(&self.node.host().calls, async move {
            let backup = coordinator::within(&node, timeout, BackupReader::open(Arc::clone(&node), dir)).await?;
            Source { node, backup, deadline }.run(Box::new(progress)).await
        })
    }
}

struct Source {
    node: Arc<Node>,
    backup: BackupReader,
    deadline: Time,
}

impl Source {
    async fn run(self, progress: Reporter) -> Result<InitFromBackupReport> {
        let node = &self.node;
        let manifest = self.read(|dir| Ok(dir.read_finished_manifest()?)).await?;
        check_complete(&manifest)?;
        let mut seed = Seed {
            backup: manifest.id,
            manifest: manifest.cluster.clone().ok_or(OnlineRestoreError::NotClusterBackup)?,
            groups: Vec::new(),
        };
        let founding = match node.find_catalog(REQUEST_TIMEOUT).await {
            Ok(catalog) if catalog.record().cluster.is_founded_from(Some(manifest.id)) => Founding::Resumed,
            Ok(_) => return Err(ClusterError::AlreadyFounded(node.rpc().id()).into()),
            Err(_) => {
                self.verify(&manifest, &mut seed, &progress).await?;
                Founding::Verified
            }
        };
        let versions = seed.manifest.versions.clone();
        let options = InitOptions::default().origin(Origin::Backup(Arc::new(seed)));
        let init = init::run(Arc::clone(node), options.timeout(self.remaining().min(INIT_TIMEOUT))).await?;
        if !versions.is_empty() {
            let raised =
                crate::versions::raise_all(node, &node.hosts(), &versions, node.rpc().after(REQUEST_TIMEOUT)).await;
            raised.map_err(|error| OnlineRestoreError::Interrupted(Box::new(error.into())))?;
        }
        let options = OnlineRestoreOptions::default().founding(founding).timeout(self.remaining());
        match coordinator::restore(Arc::clone(node), self.backup.path().to_owned(), options, progress).await {
            Ok(restore) => Ok(InitFromBackupReport { init, restore }),
            // The backup has no group, or a concurrent call has restored them.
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

    /// Checks every export, and adds its record to `seed`.
    async fn verify(&self, manifest: &BackupManifest, seed: &mut Seed, progress: &Reporter) -> Result<()> {
        let total = manifest.groups.len();
        for (done, (&export, described)) in manifest.groups.iter().zip(&seed.manifest.groups).enumerate() {
            progress(OnlineRestoreProgress { phase: OnlineRestorePhase::Verify, done, total });
            let factory = described.factory.clone().ok_or(OnlineRestoreError::Unmanaged(export.group))?;
            let voters = self.read(move |dir| {
                dir.verify(&export)?;
                Ok(dir.open(&export)?.header().meta.membership.voters.len())
            });
            let voters = described.regrows_to.unwrap_or(voters.await?);
            let mut record =
                GroupRecord::live(Some(factory), export.epoch, described.parent, vec![self.node.rpc().id()]);
            record.voters = u8::try_from(voters).unwrap_or(u8::MAX);
            seed.groups.push((export.group, record));
        }
        Ok(())
    }

    /// Runs blocking work on the snapshot pool, until the deadline.
    async fn read<T: Send + 'static>(&self, work: impl FnOnce(&BackupDir) -> Result<T> + Send + 'static) -> Result<T> {
        coordinator::within(&self.node, self.remaining(), self.backup.read(|dir, _| work(dir))).await
    }

    fn remaining(&self) -> Duration {
        self.node.rpc().until(self.deadline)
    }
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
