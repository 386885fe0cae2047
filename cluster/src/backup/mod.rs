//! Takes and verifies backups: directories, or prefixes in a bucket, with one export per group and a manifest. See
//! `docs/reference/backup.md`.
//!
//! Invariants:
//! - A finished manifest lists every group that a host or an export names, as exported or as skipped. It lists only
//!   exports that are durable and were verified, and it is replaced atomically.
//! - A manifest says `consistent` only if a [moment] was proven for the state of every export.
//! - A backup never contains both the child of a split and an export of its parent from before that split.
//! - The number of open files does not depend on the number of groups.

mod barrier;
#[cfg(feature = "s3")]
mod bucket;
mod contents;
mod continuity;
mod create;
mod directory;
mod error;
mod exports;
mod handle;
mod inventory;
mod lease;
mod location;
mod manifest;
mod moment;
mod overlap;
mod plain;
mod progress;
mod remote;
mod scope;
mod service;
mod supervise;
mod transfer;
mod turns;
mod verify;
mod wait;

pub use create::{BackupOptions, BackupReport, BackupSource};
pub use directory::{BackupDir, ExportName};
pub use error::{BackupError, MomentObstacle};
pub use handle::PendingBackup;
pub use location::BackupLocation;
pub use manifest::{BackupGroup, BackupManifest, ClusterGroup, ClusterManifest, SkipCause, SkippedGroup};
pub use moment::PinStats;
pub use progress::{BackupPhase, BackupProgress};
pub(crate) use scope::check_cluster;
pub(crate) use service::FILES;
pub use service::serve;
use supervise::supervise;
pub use verify::{BackupVerification, inspect_backup, verify_backup};

/// The directory, within a data directory, of the exports that are in transit.
pub const SPOOL_DIR: &str = "exports";
