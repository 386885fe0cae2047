//! Brings single groups back into a running cluster: from a cluster backup.
//!
//! Only the running cluster knows which epochs and keys are in use. A census asks it, and `lineage` and `spans` decide
//! whether a key would have two owners. `plan` and `coordinator` then restore the groups.
//!
//! The calling host of an online restore stores nothing of its own, so repeating the call resumes it. For each batch it
//!
//! 1. copies the exports, and has all hosts delete what is left of the groups' earlier incarnations;
//! 2. records the new incarnations in the catalog;
//! 3. starts each as the only voter, and adds the others.
//!
//! Invariants:
//! - Nothing changes until every check has passed and every export is verified.
//! - An incarnation is recorded before it serves. Checking and recording it happen in one `turn`, which excludes other
//!   restores.
//! - An epoch has one import: its origin names the importing host, and an attempt that finds no replica takes a new epoch.
//! - No replica is deleted that may have a write which the cluster still wants.

pub(crate) mod coordinator;
mod error;
mod gaps;
mod grow;
pub(crate) mod lineage;
mod plan;
pub(crate) mod reader;
mod report;
pub(crate) mod service;
pub mod source;
mod spans;
pub(crate) mod turn;

pub use error::OnlineRestoreError;
pub use report::{
    OnlineRestorePhase, OnlineRestoreProgress, OnlineRestoreReport, ReplacedGroup, RestoreOutcome, RestoredGroup,
};
pub(crate) use service::serve;

use crate::Cluster;
use crate::epochs::REQUEST_TIMEOUT;
use crate::pending::pending_task;
use longboat_raft::GroupId;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The pause before something is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The options of [`Cluster::restore`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use = "pass it to `Cluster::restore`"]
pub struct OnlineRestoreOptions {
    groups: Option<BTreeSet<GroupId>>,
    dry_run: bool,
    checks_rollback: bool,
    timeout: Duration,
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
            dry_run: false,
            checks_rollback: false,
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

    /// Makes a dry run of the named groups' rollback, and reports [what to delete](OnlineRestoreReport::to_delete) first.
    /// The checks assume those deletions, and cover groups that this backup has restored before.
    pub fn check_rollback(self, checks_rollback: bool) -> Self {
        Self { checks_rollback, ..self }
    }

    /// Limits the whole call. The default is one hour.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Restores only the groups that the catalog lists, and that were never imported or lack voters.
    pub(crate) fn founding(self, founding: Founding) -> Self {
        Self { founding: Some(founding), ..self }
    }
}

impl Cluster {
    /// Brings back gone or deleted groups from the [cluster backup](Self::backup) in `dir` on this host, while all
    /// other groups keep serving. **The restored groups lack the writes that were acknowledged after the backup.**
    ///
    /// Every host must answer, unless it is retired or was declared lost. Each group starts in a new epoch with a voter on
    /// this host, and the call resolves once it has its other voters. If there are too few hosts for that, the report is
    /// not [complete](OnlineRestoreReport::is_complete).
    ///
    /// Nothing changes until all checks have passed. If the call fails later, repeat it at any host that has the backup.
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
        let task = coordinator::restore(Arc::clone(&self.node), dir.as_ref().to_owned(), options, Box::new(progress));
        PendingRestore::spawn(&self.node.host().calls, task)
    }
}

pending_task! {
    /// The result of [`Cluster::restore`]. `.await` it on any executor, or [`wait`](Self::wait).
    PendingRestore, OnlineRestoreError
}
