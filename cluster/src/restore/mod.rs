//! Brings groups back into a running cluster, from any backup or from exports.
//!
//! Only the running cluster knows which epochs and keys are in use. A census asks the cluster, and `lineage` and
//! `spans` decide whether a key would have two owners. `plan` and `members` choose the new epochs, and the
//! `coordinator` then
//!
//! 1. sends each export to the hosts of its members (`send`), which verify and keep it (`staging`);
//! 2. in a `rollback`, has all old replicas stopped and copied (`retire`);
//! 3. records the new epochs in the catalog;
//! 4. has the hosts turn their exports into replicas. A host that misses this does so by itself.
//!
//! Invariants:
//! - Nothing changes until every check has passed and every export is verified.
//! - A new epoch is recorded before it serves. Checking and recording it happen under the catalog's lock (see `turn`),
//!   which excludes other restores.
//! - An epoch has one export: its origin names that export and the calling host, and an attempt that finds no replica
//!   takes a new epoch.
//! - No replica is deleted that may have a write which the cluster still wants.

pub(crate) mod coordinator;
mod error;
mod gaps;
pub(crate) mod lineage;
mod members;
mod patience;
mod plan;
pub(crate) mod reader;
mod report;
mod retire;
pub(crate) mod rollback;
mod send;
pub(crate) mod service;
pub mod source;
mod space;
mod spans;
pub(crate) mod staging;
pub(crate) mod turn;
mod work;

pub use error::OnlineRestoreError;
pub use report::{
    KeptState, OnlineRestorePhase, OnlineRestoreProgress, OnlineRestoreReport, ReplacedGroup, RestoreOutcome,
    RestoredGroup,
};
pub(crate) use service::serve;

use crate::Cluster;
use crate::epochs::REQUEST_TIMEOUT;
use crate::pending::pending_task;
use longboat_raft::{GroupId, HostId};
use reader::BackupReader;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

/// The pause before something is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The groups that a host copies at a time. Each can occupy a thread of the snapshot pool, which has at least four.
const GROUPS_AT_ONCE: usize = 3;

/// Runs at most `limit` of the tasks at a time, and returns their results in the order in which they end.
async fn at_a_time<F: Future>(limit: usize, tasks: Vec<F>) -> Vec<F::Output> {
    let (mut waiting, mut running, mut results) = (tasks.into_iter(), Vec::new(), Vec::new());
    std::future::poll_fn(|cx| {
        loop {
            running.extend(waiting.by_ref().take(limit - running.len()).map(Box::pin));
            running.retain_mut(|task| task.as_mut().poll(cx).map(|result| results.push(result)).is_pending());
            if waiting.len() == 0 || running.len() == limit {
                return if running.is_empty() { Poll::Ready(()) } else { Poll::Pending };
            }
        }
    })
    .await;
    results
}

/// The first items, up to and including the item that brings their total size to `bytes_max`.
fn first_batch<T>(items: &[T], bytes_max: u64, bytes: impl Fn(&T) -> u64) -> &[T] {
    let mut total = 0_u64;
    let last = items.iter().position(|item| {
        total = total.saturating_add(bytes(item));
        total >= bytes_max
    });
    last.map_or(items, |last| &items[..=last])
}

/// The options of [`Cluster::restore`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "pass it to `Cluster::restore`"]
pub struct OnlineRestoreOptions {
    pub(crate) groups: Option<BTreeSet<GroupId>>,
    pub(crate) hosts: Option<BTreeSet<HostId>>,
    pub(crate) factory: Option<String>,
    pub(crate) dry_run: bool,
    pub(crate) is_rollback: bool,
    pub(crate) allows_partial: bool,
    overwrites_storage: bool,
    pub(crate) timeout: Duration,
    founding: Option<Founding>,
}

/// Marks the restore that fills a cluster which was founded from the backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Founding {
    /// The caller has just verified every export.
    Verified,
    Resumed,
}

impl Default for OnlineRestoreOptions {
    fn default() -> Self {
        Self {
            groups: None,
            hosts: None,
            factory: None,
            dry_run: false,
            is_rollback: false,
            allows_partial: false,
            overwrites_storage: false,
            timeout: Duration::from_secs(3600),
            founding: None,
        }
    }
}

impl OnlineRestoreOptions {
    /// Restores these groups. The default is every group of the backup that is lost. A deleted group must be named.
    pub fn groups(self, groups: impl IntoIterator<Item = GroupId>) -> Self {
        Self { groups: Some(groups.into_iter().collect()), ..self }
    }

    /// Makes every check and reports the plan, but changes nothing.
    pub fn dry_run(self, dry_run: bool) -> Self {
        Self { dry_run, ..self }
    }

    /// Replaces the [named groups](Self::groups) although they exist. **Their writes since the backup are lost**,
    /// except in [a copy](OnlineRestoreReport::replaced) that their hosts keep. A range is rolled back with all keys
    /// that it had in the backup, whichever ranges have those keys now.
    ///
    /// The groups keep serving until their exports have been copied to their hosts. A failure before that point leaves
    /// the groups as they are. After that point, the catalog's leader finishes the rollback. A rollback needs the
    /// cluster's upgrade to be finalized, and replaces at most 10,000 groups.
    pub fn rollback(self, is_rollback: bool) -> Self {
        Self { is_rollback, ..self }
    }

    /// Lets a rollback continue even if it cannot save a copy of a group's current state, so **copy the groups' storage
    /// first**. The rollback then replaces an on-disk state machine or a range that runs on no host. A repeated
    /// rollback also finishes if copying the old state fails.
    pub fn overwrite_storage(self, overwrites_storage: bool) -> Self {
        Self { overwrites_storage, ..self }
    }

    /// Places the replicas only on these hosts. By default any host may get a replica. A group returns to its former
    /// hosts, as far as that keeps it spread over the zones.
    pub fn hosts(self, hosts: impl IntoIterator<Item = HostId>) -> Self {
        Self { hosts: Some(hosts.into_iter().collect()), ..self }
    }

    /// Sets the factory of the groups for which neither the backup nor the catalog names a factory. Exports and host
    /// backups name no factory.
    pub fn factory(self, name: impl Into<String>) -> Self {
        Self { factory: Some(name.into()), ..self }
    }

    /// Accepts a backup that lacks groups. Those groups stay missing until you restore them from exports or delete
    /// them.
    pub fn allow_partial(self, allows_partial: bool) -> Self {
        Self { allows_partial, ..self }
    }

    /// Sets how long the call may go without progress. The default is one hour. Each read of the backup is progress,
    /// and so is each batch of groups that the hosts have stored or started.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Restores only the groups that the catalog lists, and that were never imported or lack voters.
    pub(crate) fn founding(self, founding: Founding) -> Self {
        Self { founding: Some(founding), ..self }
    }
}

impl Cluster {
    /// Brings back lost or deleted groups, or [rolls groups back](OnlineRestoreOptions::rollback), while all other
    /// groups keep serving. **The restored groups lack the writes that were acknowledged after the backup.**
    ///
    /// `dir` is on this host. It holds a [backup](Self::backup) of any release, an export, or one export for each of
    /// several groups. This host sends each export to the hosts of the group's new members, so this host needs no extra
    /// disk space for the exports.
    ///
    /// Every host must answer, unless it is retired or was declared lost. Each group starts in a new epoch, and keeps
    /// its witnesses and non-voting members. If there are too few hosts for its voters, the report is not
    /// [complete](OnlineRestoreReport::is_complete). The call resolves once the groups with a factory serve. The other
    /// groups are only [stored](RestoredGroup::stored), for the application to start.
    ///
    /// Nothing changes until all checks have passed. If the call fails later, repeat it at any host that has the
    /// backup.
    ///
    /// `dir` may be the URL of a [bucket](crate::backup::BackupLocation::Bucket), which this host alone reads.
    pub fn restore(&self, dir: impl AsRef<Path>, options: OnlineRestoreOptions) -> PendingRestore<OnlineRestoreReport> {
        self.restore_with_progress(dir, options, |_| {})
    }

    /// Like [`restore`](Self::restore). `progress` is called on one of the host's threads, and must not block.
    pub fn restore_with_progress(
        &self,
        dir: impl AsRef<Path>,
        options: OnlineRestoreOptions,
        progress: impl Fn(OnlineRestoreProgress) + Send + Sync + 'static,
    ) -> PendingRestore<OnlineRestoreReport> {
        self.restore_while(dir, options, progress, || true)
    }

    /// Like [`restore_with_progress`](Self::restore_with_progress), but a rollback stops no replica unless `is_wanted`
    /// holds once its exports are staged.
    #[doc(hidden)]
    pub fn restore_while(
        &self,
        dir: impl AsRef<Path>,
        options: OnlineRestoreOptions,
        progress: impl Fn(OnlineRestoreProgress) + Send + Sync + 'static,
        is_wanted: impl Fn() -> bool + Send + Sync + 'static,
    ) -> PendingRestore<OnlineRestoreReport> {
        let (node, dir) = (Arc::clone(&self.node), dir.as_ref().to_owned());
        PendingRestore::spawn(&self.node.host().calls, async move {
            let backup = BackupReader::open(&node, dir, options.timeout).await?;
            coordinator::restore(node, backup, options, Box::new(progress), Box::new(is_wanted)).await
        })
    }
}

pending_task! {
    /// The result of [`Cluster::restore`]. `.await` it on any executor, or [`wait`](Self::wait).
    PendingRestore, OnlineRestoreError
}
