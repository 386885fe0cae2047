//! The reasons why an online restore fails.

use crate::ClusterError;
use crate::backup::BackupError;
use crate::error::PlacementError;
use crate::ownership::OwnershipFault;
use longboat_raft::{GroupId, HostId};

/// The error of [`Cluster::restore`](crate::Cluster::restore). Most errors mean that nothing was changed. The
/// exceptions are [`Interrupted`](Self::Interrupted), [`RollbackUnfinished`](Self::RollbackUnfinished),
/// [`Closed`](Self::Closed), and any error that says that a rollback has replaced its groups.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OnlineRestoreError {
    /// The backup is unreadable, corrupt, unfinished or another cluster's, or lacks a group.
    #[error(transparent)]
    Backup(Box<BackupError>),
    /// The catalog is missing or unavailable, a host does not answer, or a backup is running.
    #[error(transparent)]
    Cluster(ClusterError),
    /// The calling host has closed or failed.
    #[error("this host is closed; repeat the restore at any host")]
    Closed,
    /// The options name no groups, and nothing needs restoring. Each group of the backup either still exists, or is a
    /// range whose keys now belong to other ranges.
    #[error(
        "every group of the backup exists, or other ranges own its keys, so there is nothing to restore; if some have \
         lost their quorum, run `longboat cluster recover`; if a merged range is gone, delete it; if health \
         reports a gap, this backup lacks those keys too, so use an older one; and to replace a \
         group by the backup, name it with --groups and add --rollback"
    )]
    NothingToRestore,
    /// The options name no groups, and every group of the backup that no longer exists was deleted rather than lost. A
    /// deleted group is restored only if you name it.
    #[error(
        "no group of the backup is lost, and a deleted group returns only if you name it; to bring these back, add \
         --groups {}",
        Vec::from_iter(.0.iter().take(100).map(ToString::to_string)).join(",")
    )]
    OnlyDeleted(Vec<GroupId>),
    /// A named group still has a replica with its state.
    #[error(
        "group {group} still exists, on host {host}; if it has lost its quorum, run `longboat cluster recover`, and to \
         replace it by the backup, repeat this with --rollback"
    )]
    GroupExists {
        /// The group.
        group: GroupId,
        /// A host that has such a replica.
        host: HostId,
    },
    /// The group to roll back has the same ID as a group in the backup, but the two were not created by the same split,
    /// so they may have different keys.
    #[error(
        "group {0} comes from another split than the backup's group with that ID, so it may have other keys, which a \
         rollback would lose; use a backup that has it as it is now, or copy all of its keys that you need, delete \
         it, and repeat this"
    )]
    LineageMismatch(GroupId),
    /// A group to roll back now has keys that belonged to one of its descendants at the time of the backup. The options
    /// do not name that descendant.
    #[error(
        "group {group} or its children have keys that group {child} had in the backup, as after an earlier rollback, so \
         this one would leave those without an owner; name group {child} too, or use another backup if this one lacks it"
    )]
    ChildNotNamed {
        /// The group to roll back.
        group: GroupId,
        /// The descendant that had the keys in the backup.
        child: GroupId,
    },
    /// A range that a rollback replaces has no replica that can report the range's keys.
    #[error(
        "range {0} still exists and may have taken over other keys since the backup, but cannot tell while it does not \
         run; start it, and repeat this; if it cannot start, copy `ranges.directory` of a stopped host and add \
         --overwrite-storage, which gives up whatever keys it has"
    )]
    KeysUnknown(GroupId),
    /// A rollback could not keep the old state of an on-disk state machine, because no replica runs with that state.
    #[error(
        "no replica of group {0} runs with its state, so a rollback could not keep what its storage holds; start a \
         replica, or copy that storage yourself and add --overwrite-storage"
    )]
    StorageNotKept(GroupId),
    /// A range that the rollback would replace now has keys that are in none of the exports to restore. Those keys
    /// would be left without an owner.
    #[error(
        "range {group} has other keys than those to roll back, as after a merge or an earlier rollback, so after \
         this rollback {gap}; to keep those, split it there with `split_at`, and to roll them back too, \
         also name the ranges that had them in the backup"
    )]
    RangeHasGrown {
        /// The range.
        group: GroupId,
        /// The first span that would have no owner.
        gap: Box<OwnershipFault>,
    },
    /// The options name no groups, and some keys have no owner. At the time of the backup, those keys belonged to a
    /// range that still exists, so only a rollback of that range restores them.
    #[error(
        "{gap}, and the backup has them in range {group}, which still exists but does not serve them; if `longboat \
         cluster ranges` keeps showing that gap, only a rollback of that range brings them back, and its later writes \
         are then lost; run it with `--groups {group} --rollback`"
    )]
    RangeHasShrunk {
        /// The range.
        group: GroupId,
        /// The first span without an owner that overlaps the range's export.
        gap: Box<OwnershipFault>,
    },
    /// Some keys of a group to restore belong, or may belong, to another group.
    #[error(
        "group {group} may own keys that group {owner} owns too, as after a split or a merge since the backup; use \
         a backup that has both as they are now, or leave group {group} out with --groups, which loses nothing if it \
         was merged into another; before you delete either, see `keys_owned` in docs/operate/backup.md, or for ranges \
         in docs/guide/ranges.md"
    )]
    KeysOwned {
        /// The group to restore.
        group: GroupId,
        /// The other group.
        owner: GroupId,
    },
    /// Another group may own keys of a group to restore. The restore cannot check this, because that other group is not
    /// serving requests now.
    #[error(
        "group {relative} may own keys of group {group}, and cannot tell while it does not serve; start or recover it \
         first, restore it too if it is gone, wait if it is being created or split off, or give up its data and \
         delete it"
    )]
    RelativeUnavailable {
        /// The group to restore.
        group: GroupId,
        /// The group that is not serving requests. It is either related by splits to the group to restore, or is
        /// another range.
        relative: GroupId,
    },
    /// A host that is needed for a voter lacks the group's factory.
    #[error("host {host} lacks the factory {factory:?} of group {group}; register it there")]
    MissingFactory {
        /// The group.
        group: GroupId,
        /// The name of the group's factory.
        factory: String,
        /// The host.
        host: HostId,
    },
    /// No host can take a replica of the group.
    #[error(
        "no host can take group {0}: each is leaving, has a quarantined replica of it, or is not among those named \
         with --onto"
    )]
    NoHost(GroupId),
    /// The group's epoch number is at its maximum, so the restore cannot start a new epoch.
    #[error("group {0} has used its last epoch")]
    NoEpochLeft(GroupId),
    /// Another restore is running.
    #[error("another restore is running at host {0}; wait for it to finish")]
    InProgress(HostId),
    /// An earlier rollback, of this group and perhaps of others, has not finished.
    #[error(
        "an earlier rollback of group {0} has not finished, so this call has changed nothing; see `longboat cluster \
         health`, and wait until that no longer reports `rolling_back`"
    )]
    RollbackInProgress(GroupId),
    /// A rollback has begun to stop its groups, and has not finished on every host. The cluster continues the rollback
    /// by itself.
    #[error(
        "a rollback has begun, and the cluster finishes it by itself, so do not repeat it unless this says so: {0}"
    )]
    RollbackUnfinished(#[source] Box<OnlineRestoreError>),
    /// The restore began, and did not finish. Some groups may serve already.
    #[error("the restore was interrupted: {0}; repeat it at any host to continue")]
    Interrupted(#[source] Box<OnlineRestoreError>),
    /// The cluster was founded from this backup, and has restored all its groups.
    #[error(
        "this cluster was founded from that backup, and its restore is complete; it keeps the writes since then, so \
         to go back to the backup, found another cluster on empty directories"
    )]
    AlreadyRestored,
    /// The cluster was founded from this backup. The catalog has recorded the import of this group, but no host has the
    /// group.
    #[error(
        "no host has group {0}, although its import was recorded; check that all volumes are mounted; if they are, run \
         `longboat cluster restore` with the newest backup, which restores all missing groups"
    )]
    MissingSinceImport(GroupId),
    /// The backup lacks groups or keys, and [that was not allowed](super::OnlineRestoreOptions::allow_partial). The
    /// text names the first thing that the backup lacks.
    #[error("the backup is incomplete: {0}; use a complete backup, or add --allow-partial")]
    IncompleteBackup(String),
}

impl From<BackupError> for OnlineRestoreError {
    fn from(error: BackupError) -> Self {
        Self::Backup(Box::new(error))
    }
}

impl From<ClusterError> for OnlineRestoreError {
    fn from(error: ClusterError) -> Self {
        if error == ClusterError::Closed { Self::Closed } else { Self::Cluster(error) }
    }
}

impl From<PlacementError> for OnlineRestoreError {
    fn from(error: PlacementError) -> Self {
        ClusterError::from(error).into()
    }
}
