//! The errors of backup, verification and restore.

use super::SkippedGroup;
use crate::ClusterError;
use crate::identity::ClusterId;
use longboat_raft::{GroupId, HostId};
use longboat_rsm::snapshot::SnapshotError;
use std::path::PathBuf;
use std::time::Duration;

/// The most groups or hosts that a message names.
const LISTED_MAX: usize = 100;

/// An error of a whole backup, verification or restore. A backup with `allow_inconsistent` does not fail for a single
/// group, but [skips](super::BackupManifest::skipped) a group that it cannot export.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// A file operation failed. The message names the path.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The parent of the backup directory does not exist. It is never created, so a mistyped path cannot fill a disk.
    #[error("cannot create the backup directory: {0} does not exist; create it first")]
    NoParent(PathBuf),
    /// The directory holds files but no backup.
    #[error("{0} is not empty and holds no backup; use a new or empty directory")]
    NotEmpty(PathBuf),
    /// Another backup is writing to the directory.
    #[error("another backup is writing to {0}; wait for it or use another directory")]
    InUse(PathBuf),
    /// The directory holds a backup to which nothing can be added. A backup is never overwritten.
    #[error("{0} already holds a finished backup; use a new directory for a new backup")]
    AlreadyFinished(PathBuf),
    /// The directory holds the backup of a single host, or another epoch or history of a group.
    #[error("cannot resume the backup in {}: {reason}; use a new directory", dir.display())]
    CannotResume {
        /// The backup directory.
        dir: PathBuf,
        /// A description of the difference.
        reason: String,
    },
    /// The backup cannot capture all its groups at the same moment. Repeat the call once the cause is gone, or set
    /// [`allow_inconsistent`](super::BackupOptions::allow_inconsistent).
    #[error(
        "the backup cannot be one moment: {0}; or accept a backup that is not one moment, with --allow-inconsistent \
         (`BackupOptions::allow_inconsistent`)"
    )]
    NotOneMoment(#[from] MomentObstacle),
    /// The manifest is corrupt, too large or of an unsupported version.
    #[error("invalid manifest {}: {reason}", path.display())]
    Manifest {
        /// The manifest file.
        path: PathBuf,
        /// A description of the problem.
        reason: String,
    },
    /// The backup is running or was interrupted.
    #[error("the backup in {0} is unfinished; run the backup again with the same directory to finish it")]
    Unfinished(PathBuf),
    /// A group's export is missing, corrupt, or not the one that the manifest lists.
    #[error("group {group}: cannot use {}: {source}", dir.display())]
    Export {
        /// The group's ID.
        group: GroupId,
        /// The export's directory.
        dir: PathBuf,
        /// The underlying error.
        source: SnapshotError,
    },
    /// The backup lacks some groups, and `allow_partial` is not set.
    #[error(
        "the backup lacks these groups: {}{}; allow a partial restore to continue without them",
        list(.0.iter().map(|skipped| skipped.group)), first(.0)
    )]
    Partial(Vec<SkippedGroup>),
    /// The backup [may lack](super::BackupManifest::unreachable) groups of these hosts, and
    /// `allow_partial` is not set.
    #[error(
        "the backup may lack groups of these hosts, which did not answer: {}; allow a partial restore to continue",
        list(.0.iter())
    )]
    Unreachable(Vec<HostId>),
    /// According to the exports' descriptors, these keys would have two owners. The error also occurs if the keys would
    /// have no owner and `allow_partial` is not set.
    #[error(
        "in the backup, {0}; restore other groups or another backup, or allow a partial restore if no group owns them"
    )]
    KeyOwnership(String),
    /// A group that was selected for the restore is not in the backup.
    #[error("group {0} is not in the backup")]
    NoSuchGroup(GroupId),
    /// The catalog is missing or unavailable, or another operation holds the catalog's lock or took it during the
    /// backup.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// The backup to resume or to restore belongs to another cluster.
    #[error(
        "the backup is of cluster {backup}, but this host belongs to cluster {found}; use another backup directory, or restore that cluster on hosts of its own"
    )]
    ClusterMismatch {
        /// The cluster in the backup.
        backup: ClusterId,
        /// The host's cluster.
        found: ClusterId,
    },
    /// The host closed or failed during the backup.
    #[error("the host stopped during the backup; restart it and run the backup again to resume")]
    HostStopped,
    /// The progress callback cancelled the operation. Repeat the call to resume.
    #[error("the operation was cancelled; run it again to resume")]
    Cancelled,
}

/// Why a backup cannot capture all its groups at the same moment.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MomentObstacle {
    /// These hosts run a release that cannot pause writes. The backup failed before it paused any write.
    #[error("these hosts run release 0.1.4: {}; upgrade them", list(.0.iter()))]
    OlderBuild(Vec<HostId>),
    /// These hosts do not answer, and could have a group that no other host knows. The backup failed before it paused
    /// any write.
    #[error("these hosts do not answer, and may have unknown groups: {}; start or retire them", list(.0.iter()))]
    Unreachable(Vec<HostId>),
    /// No replica of these groups has passed a read barrier, as when a group has no quorum.
    #[error(
        "these groups are unavailable: {}{}; follow `longboat cluster health`",
        list(.0.iter().map(|skipped| skipped.group)), first(.0)
    )]
    Unavailable(Vec<SkippedGroup>),
    /// These groups were still changing when the backup's last pause of writes ended.
    #[error(
        "these groups were still changing after writes had paused for {pause_max:?}: {}; check that this host reaches \
         all others, or raise --pause-max",
        list(groups.iter())
    )]
    Changing {
        /// The groups.
        groups: Vec<GroupId>,
        /// The longest time for which writes were allowed to pause.
        pause_max: Duration,
    },
    /// These groups kept changing while the backup paused writes, and these hosts did not pause theirs. The backup does
    /// not try another pause.
    #[error(
        "these hosts do not answer this host, so their writes did not pause: {}; these groups kept changing: {}; \
         reconnect or stop those hosts, or take the backup at a host that reaches them",
        list(hosts.iter()), list(groups.iter())
    )]
    NotPaused {
        /// The hosts.
        hosts: Vec<HostId>,
        /// The groups.
        groups: Vec<GroupId>,
    },
    /// These groups were created or deleted during the backup's last pause of writes.
    #[error("these groups were being created or deleted: {}; repeat the backup", list(.0.iter()))]
    Unlisted(Vec<GroupId>),
    /// The catalog did not list its groups during the backup's last pause of writes, for this reason.
    #[error("the catalog did not list its groups ({0}); repeat the backup")]
    Catalog(String),
    /// No replica could export these groups, even after the backup paused writes again to capture a later state.
    #[error(
        "these groups could not be exported: {}{}; fix that and repeat the backup",
        list(.0.iter().map(|skipped| skipped.group)), first(.0)
    )]
    NotExported(Vec<SkippedGroup>),
}

impl MomentObstacle {
    /// Why `groups` were still changing at the end of a pause, which the `silent` hosts have missed.
    pub(super) fn of_changes(groups: Vec<GroupId>, silent: Vec<HostId>, pause_max: Duration) -> Self {
        if silent.is_empty() { Self::Changing { groups, pause_max } } else { Self::NotPaused { hosts: silent, groups } }
    }

    /// Whether the obstacle would persist through another pause of writes, so that a retry is pointless.
    pub(super) fn outlasts_pauses(&self) -> bool {
        matches!(self, Self::NotPaused { .. })
    }
}

fn first(skipped: &[SkippedGroup]) -> String {
    skipped.first().map_or_else(String::new, |g| format!(" (group {}: {})", g.group, g.reason))
}

/// Joins the first items with commas, and counts the others.
pub(super) fn list(items: impl ExactSizeIterator<Item: ToString>) -> String {
    let more = items.len().saturating_sub(LISTED_MAX);
    let text = items.take(LISTED_MAX).map(|item| item.to_string()).collect::<Vec<_>>().join(", ");
    if more == 0 { text } else { format!("{text} and {more} more") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_that_has_missed_a_failed_pause_is_named_and_ends_the_pauses() {
        let obstacle = |silent| MomentObstacle::of_changes(vec![GroupId(7)], silent, Duration::from_secs(5));
        assert!(!obstacle(Vec::new()).outlasts_pauses());
        let missed = obstacle(vec![HostId(3)]);
        assert!(missed.outlasts_pauses() && missed.to_string().contains("did not pause: 3;"), "{missed}");
    }
}
