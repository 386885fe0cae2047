//! Backups and restores, for tests that only need their outcome.

use crate::{Hosts, TIMEOUT, temp_dir, until};
use longboat::{
    BackupOptions, GroupId, HostId, InitOptions, NodeHost, OnlineRestoreError, OnlineRestoreOptions,
    OnlineRestoreReport,
};
use std::ops::ControlFlow;
use std::path::Path;
use tempfile::TempDir;

/// Gives the host's cluster a catalog, unless it has one.
#[track_caller]
pub fn with_a_catalog(host: &NodeHost) -> longboat::Cluster {
    if host.cluster().record().is_none() {
        until("the catalog", || host.cluster().init(InitOptions::default()).wait().ok());
    }
    host.cluster()
}

/// Takes a complete backup of the host's cluster.
#[track_caller]
pub fn complete_backup(host: &NodeHost) -> TempDir {
    let (dir, mut options) = (temp_dir(), BackupOptions::default());
    options.barrier_timeout = TIMEOUT;
    let report = with_a_catalog(host).backup(&dir, options, |_| ControlFlow::Continue(())).wait().unwrap();
    assert!(report.manifest.is_complete(), "{report:?}");
    dir
}

impl Hosts {
    /// Aborts all hosts, opens those with these IDs on empty directories, and founds a cluster on them from `source`.
    pub fn try_found_from(
        &mut self,
        ids: &[u64],
        source: impl AsRef<Path>,
        options: OnlineRestoreOptions,
    ) -> Result<OnlineRestoreReport, OnlineRestoreError> {
        self.ids().into_iter().for_each(|id| self.abort(id));
        for &id in ids {
            self.wipe(id);
            self.open_with(id, |setup| setup.options.cluster.strict = true);
        }
        self.connected();
        let founding = self[ids[0]].cluster().init_from_backup_with(&source, options.timeout(TIMEOUT), |_| {});
        founding.wait().map(|report| report.restore)
    }

    /// Like [`Hosts::try_found_from`], with the default options.
    #[track_caller]
    pub fn found_from(&mut self, ids: &[u64], source: impl AsRef<Path>) {
        let _ = self.try_found_from(ids, source, OnlineRestoreOptions::default()).unwrap();
    }

    /// Rolls a group back to `source`, onto these hosts.
    #[track_caller]
    pub fn roll_back(&self, group: GroupId, source: impl AsRef<Path>, onto: &[u64]) {
        self.connected();
        self.finalized();
        let options = OnlineRestoreOptions::default().groups([group]).rollback(true).timeout(TIMEOUT);
        let options = options.overwrite_storage(true).hosts(onto.iter().copied().map(HostId));
        let cluster = with_a_catalog(&self[onto[0]]);
        let _ = until("the rollback", || match cluster.restore(&source, options.clone()).wait() {
            Err(OnlineRestoreError::RelativeUnavailable { .. }) => None,
            // A host that gets no CPU for a second misses its pings, and counts as unreachable. The refused rollback
            // has changed nothing, so retry it.
            Err(OnlineRestoreError::Cluster(longboat::ClusterError::HostsUnreachable { .. })) => None,
            outcome => Some(outcome.unwrap()),
        });
    }

    /// Like [`Hosts::roll_back`], but host `absent` runs on a wrong directory meanwhile. Its real directory therefore
    /// keeps the old replica. Leaves that host closed.
    #[track_caller]
    pub fn roll_back_without(&mut self, absent: u64, group: GroupId, source: impl AsRef<Path>, onto: &[u64]) {
        let wrong = temp_dir();
        self.close(absent);
        self.open_with(absent, |setup| setup.config.data_dir = wrong.path().into());
        self.roll_back(group, source, onto);
        self.abort(absent);
    }
}

/// Restores the groups of a backup that are lost or deleted. Like an operator, first runs a restore without naming any
/// group, and then names the deleted groups that the first restore listed.
pub fn restore_with_deleted(host: &NodeHost, dir: impl AsRef<Path>) -> Result<OnlineRestoreReport, OnlineRestoreError> {
    let (restore, all) = (|options| host.cluster().restore(&dir, options).wait(), OnlineRestoreOptions::default);
    match restore(all().dry_run(true)) {
        Err(OnlineRestoreError::OnlyDeleted(deleted)) => restore(all().groups(deleted)),
        Ok(plan) if !plan.deleted.is_empty() => {
            restore(all().groups(plan.groups.iter().map(|lost| lost.group).chain(plan.deleted)))
        }
        _ => restore(all()),
    }
}
