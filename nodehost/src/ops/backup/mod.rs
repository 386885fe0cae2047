//! Backup and restore of a whole host: a directory with one export per group and a manifest.
//! See `docs/operate/backup.md`.
//!
//! Invariants:
//! - A finished manifest lists every group that a host or an export names, as exported or as skipped. It lists only
//!   exports that are durable and were read back, and it is replaced atomically.
//! - Neither a backup nor a restored directory holds a split's child beside its parent from before the split.
//! - A restore changes nothing until every export that it needs is verified, and no host opens a partly restored
//!   directory.
//! - The number of open files does not depend on the number of groups.

mod barrier;
mod contents;
mod create;
mod directory;
mod envelope;
mod error;
mod exports;
mod manifest;
mod overlap;
mod placement;
mod progress;
mod restore;
mod survey;
mod unrestored;
mod unrestored_format;
mod verify;
mod wait;

pub use create::{BackupOptions, BackupReport, BackupSource};
pub use error::BackupError;
pub use manifest::{BackupGroup, BackupManifest, SkipCause, SkippedGroup};
pub use placement::RestorePlacement;
pub use progress::{BackupPhase, BackupProgress};
pub(crate) use restore::find_restore_marker;
pub use restore::{RestoreOptions, RestoreReport, restore_backup, restore_into, restore_on};
pub use unrestored::abandon_groups;
pub(crate) use unrestored::read as read_unrestored;
pub use verify::{BackupVerification, inspect_backup, verify_backup};

/// The feature level from which snapshots name the parent and the children of splits.
const LINEAGE_LEVEL: u32 = 2;
