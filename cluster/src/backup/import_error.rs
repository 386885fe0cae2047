//! The errors of imports, of which a restore consists.

use longboat_engine::config::ConfigError;
use longboat_logdb::LogError;
use longboat_raft::{GroupEpoch, GroupId, HostId, ReplicaId};
use longboat_rsm::snapshot::SnapshotError;
use std::path::PathBuf;

/// The error returned by `import_snapshots`. See [`Interrupted`](Self::Interrupted) for partial imports.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// The host configuration is invalid.
    #[error("invalid configuration: {0}")]
    Config(#[from] ConfigError),
    /// The data directory could not be opened, for example because its host is running.
    #[error(transparent)]
    Log(#[from] longboat_logdb::OpenError),
    /// An export is corrupt, has an unsupported version, contains no state, or could not be copied.
    #[error("cannot import {}: {source}", dir.display())]
    Snapshot {
        /// The export's directory.
        dir: PathBuf,
        /// The underlying error.
        source: SnapshotError,
    },
    /// The member list does not place the replica on this host.
    #[error("group {group}: the member list does not include replica {replica} on host {host}")]
    NotAMember {
        /// The group's ID.
        group: GroupId,
        /// The replica being imported.
        replica: ReplicaId,
        /// This host's ID.
        host: HostId,
    },
    /// The member list is invalid or conflicts with the membership in the export.
    #[error("group {group}: {why}")]
    Members {
        /// The group's ID.
        group: GroupId,
        /// A description of the problem.
        why: String,
    },
    /// The replica was removed from its group, or its data was deleted from this host. Its ID cannot be reused.
    #[error("replica {replica} of group {group} was removed; use a new replica ID")]
    Removed {
        /// The group's ID.
        group: GroupId,
        /// The removed replica.
        replica: ReplicaId,
    },
    /// The group has already reached the requested epoch.
    ///
    /// If the group has been running since an earlier import, omit it. Importing it again in a later epoch loses all
    /// writes acknowledged since then.
    #[error(
        "group {group} cannot be imported in epoch {asked}: it has already reached epoch {found}; \
         to replace it and lose its writes since, use a later epoch on every host{}",
        also(others)
    )]
    EpochTaken {
        /// The group's ID.
        group: GroupId,
        /// The epoch that the group has reached.
        found: GroupEpoch,
        /// The requested epoch.
        asked: GroupEpoch,
        /// Other groups in the call that have the same problem.
        others: Vec<GroupId>,
    },
    /// The epoch is above `Import::EPOCH_MAX`.
    #[error("group {group} cannot be imported in epoch {asked}: the maximum is {}", longboat_engine::EPOCH_MAX)]
    EpochTooHigh {
        /// The group's ID.
        group: GroupId,
        /// The requested epoch.
        asked: GroupEpoch,
    },
    /// The local replica is quarantined because its durable state is corrupt. Open the host, call
    /// `remove_data`, then import the group under a new replica ID.
    #[error("group {0} is quarantined on this host; remove its data, then import it under a new replica ID")]
    Quarantined(GroupId),
    /// The local replica is a range of the range store, and may have keys that its export lacks.
    #[error(
        "group {0} is a range, and may have taken over other keys since the export, which only a running cluster can \
         check; use `longboat cluster restore` or `longboat cluster recover` for it"
    )]
    RangeNeedsCluster(GroupId),
    /// Two exports belong to the same group.
    #[error("group {0} appears in more than one export; import only one of them")]
    Twice(GroupId),
    /// Writing to the log store failed.
    #[error(transparent)]
    Write(#[from] LogError),
    /// A write failure interrupted the import after all exports were verified. Each group may be imported, unchanged or
    /// empty. Repeat the same call before opening the host.
    #[error("import interrupted: {0}; repeat the same import before opening the host")]
    Interrupted(#[source] Box<ImportError>),
    /// The data directory is that of a strict host.
    #[error(
        "the directory is that of a strict host; restore groups with `longboat cluster restore`, or a whole cluster with \
         `longboat cluster init --new --from` on empty directories"
    )]
    Strict,
}

fn also(others: &[GroupId]) -> String {
    if others.is_empty() { String::new() } else { format!(" (other groups affected: {})", others.len()) }
}
