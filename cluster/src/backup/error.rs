//! The errors of backup, verification and restore.

use super::{ImportError, SkippedGroup};
use crate::ClusterError;
use crate::identity::ClusterId;
use longboat_raft::{GroupId, HostId};
use longboat_rsm::snapshot::SnapshotError;
use std::path::PathBuf;

/// The most groups or hosts that a message names.
const LISTED_MAX: usize = 100;

/// An error of a whole backup, verification or restore. A group that cannot be backed up is
/// [skipped](super::BackupManifest::skipped) instead.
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
    /// The directory holds a backup of another host, another store, or another epoch or history of a group.
    #[error("cannot resume the backup in {}: {reason}; use a new directory", dir.display())]
    CannotResume {
        /// The backup directory.
        dir: PathBuf,
        /// A description of the difference.
        reason: String,
    },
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
    /// By the exports' descriptors, these keys would have two owners. Or they would have none, and `allow_partial` is not set.
    #[error(
        "in the backup, {0}; restore other groups or another backup, or allow a partial restore if no group owns them"
    )]
    KeyOwnership(String),
    /// These parents would be as they were before a split, beside its child. Each pair is a parent and its child.
    #[error(
        "{}, but the parent would continue from before that, so both would own the same keys; restore both from one \
         backup, or into empty data directories on all hosts, or give up the child",
        list(.0.iter().map(|(parent, child)| format!("group {child} was split off group {parent}")))
    )]
    SplitSinceBackup(Vec<(GroupId, GroupId)>),
    /// This group is a range of the range store, which is restored offline only with its whole cluster.
    #[error(
        "group {0} is a range, and may have taken over other keys since the backup, which only a running cluster can \
         check; use `longboat cluster restore` for it, or restore the whole cluster from a cluster backup"
    )]
    RangeNeedsCluster(GroupId),
    /// The host has a range store, whose ranges start only from a backup of the cluster.
    #[error("this host has a range store, which a host's backup cannot restore; use `longboat cluster backup`")]
    RangeStoreNeedsCluster,
    /// Replicas of these groups have moved to this host since the backup, and the restore would not replace them.
    #[error(
        "replicas of these groups have moved to this host since the backup, and would keep serving beside the restored \
         ones: {}; restore into empty data directories on all hosts",
        list(.0.iter())
    )]
    MovedSinceBackup(Vec<GroupId>),
    /// The data directory has groups that may have been split off a group after its export, and
    /// `allow_unknown_groups` is not set.
    #[error(
        "these groups are not in the backup and may have been split off one that is: {}; restore into empty data \
         directories on all hosts or, if none of them was, allow unknown groups",
        list(.0.iter())
    )]
    UnknownGroups(Vec<GroupId>),
    /// A group to abandon is not among the data directory's unrestored groups.
    #[error("group {0} is not recorded as unrestored in this data directory; check the group and the directory")]
    NotUnrestored(GroupId),
    /// A group that was selected for the restore is not in the backup.
    #[error("group {0} is not in the backup")]
    NoSuchGroup(GroupId),
    /// The host map does not fit the backup.
    #[error("invalid host map: {0}")]
    HostMap(String),
    /// No restored group would have a member on this host.
    #[error(
        "no group of the backup has a member on host {0}, so check the host ID, or give it members with --onto \
         or --hosts; if all groups are restored, it must not start with its old replicas: move its data directory away \
         and keep it"
    )]
    NothingToRestore(HostId),
    /// The data directory holds an interrupted restore of another backup, or with other options. The path is its marker.
    #[error(
        "{0} marks an interrupted restore of another backup or with other options; repeat that restore, or use an \
         empty data directory"
    )]
    RestoreMismatch(PathBuf),
    /// The data directory cannot be opened or written, or it rejects a group.
    #[error("cannot restore to {}: {source}", data_dir.display())]
    Import {
        /// The data directory.
        data_dir: PathBuf,
        /// The underlying error.
        source: Box<ImportError>,
    },
    /// The catalog is missing or unavailable, or an operation holds its lock or took it during the backup.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// The backup to resume or to restore is one of another cluster.
    #[error(
        "the backup is of cluster {backup}, but this host belongs to cluster {found}; use another backup directory, or restore that cluster on hosts of its own"
    )]
    ClusterMismatch {
        /// The cluster in the backup.
        backup: ClusterId,
        /// The host's cluster.
        found: ClusterId,
    },
    /// The hosts of a restore cannot hold a group's members.
    #[error("too few hosts: group {group} needs {needed} and would get {found}; restore onto more hosts")]
    TooFewHosts {
        /// The group's ID.
        group: GroupId,
        /// The hosts that it needs.
        needed: usize,
        /// The hosts that it would get.
        found: usize,
    },
    /// A group would get its former members, of which some are on retired hosts or on hosts that were declared lost.
    #[error("group {group} would have members on these lost or retired hosts: {}; name other hosts", list(hosts.iter()))]
    LostMembers {
        /// The group's ID.
        group: GroupId,
        /// Those hosts.
        hosts: Vec<HostId>,
    },
    /// The data directory has groups that a cluster backup lacks, and `remove_unknown_groups` is not set.
    #[error(
        "these groups are not in the backup: {}; restore into an empty data directory, or have them removed with their data",
        list(.0.iter())
    )]
    NotInBackup(Vec<GroupId>),
    /// Groups to remove descend from groups that a partial backup lacks. Each pair is an ancestor and its descendant.
    #[error(
        "{}, which the backup lacks, so no group would get the keys back; restore single groups or a complete backup, or \
         delete those descendants first to give up their keys",
        list(.0.iter().map(|(ancestor, group)| format!("group {group} descends from group {ancestor}")))
    )]
    SplitOffSkipped(Vec<(GroupId, GroupId)>),
    /// A host's backup has descendants of two incarnations of one group, and both would be in the data directory.
    #[error(
        "groups {} and {} were split off different lives of group {ancestor}, so both may own the same keys; use --groups to \
         restore one of them, into a directory that lacks the other",
        groups[0], groups[1]
    )]
    SplitOffTwoLives {
        /// The group that was restored or recovered between the splits.
        ancestor: GroupId,
        /// A descendant of each incarnation.
        groups: [GroupId; 2],
    },
    /// The backup lacks these keys of a range store, and the data directory has ranges that may have merged since.
    #[error(
        "in the backup, {0}, and the ranges in this directory may have the only copy; restore a complete backup, or restore \
         into empty directories and keep these, or delete single ranges and run `longboat cluster restore`"
    )]
    PartialRanges(String),
    /// The backup lacks these groups, and the data directory has them from another timeline.
    #[error(
        "the backup lacks groups {}, and this directory has them from another timeline; move it away and keep it, and \
         restore into an empty one",
        list(.0.iter())
    )]
    TimelineMismatch(Vec<GroupId>),
    /// The data directory names no cluster, and its replicas of these groups are not those that the backup knows.
    #[error(
        "this data directory was no part of the backup's cluster, and has other groups with these IDs: {}; check the backup \
         and the directory, or restore into an empty one",
        list(.0.iter())
    )]
    ForeignDirectory(Vec<GroupId>),
    /// The host closed or failed during the backup.
    #[error("the host stopped during the backup; restart it and run the backup again to resume")]
    HostStopped,
    /// The progress callback cancelled the operation. Repeat the call to resume.
    #[error("the operation was cancelled; run it again to resume")]
    Cancelled,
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
