//! Backup and restore of a whole host: a directory with one export per group and a manifest. See `docs/backup.md`.
//!
//! Invariants:
//! - A finished manifest lists every group of the host, as exported or as skipped. It lists only exports that are
//!   durable and were read back, and it is replaced atomically.
//! - A restore changes nothing until every export that it needs is verified, and no host opens a partly restored
//!   directory.
//! - The number of open files does not depend on the number of groups.

mod barrier;
mod create;
mod directory;
mod error;
mod exports;
mod manifest;
mod placement;
mod progress;
mod restore;
mod verify;

pub use create::{BackupOptions, BackupReport, backup_on};
pub use error::BackupError;
pub use manifest::{BackupGroup, BackupManifest, SkipCause, SkippedGroup};
pub use placement::RestorePlacement;
pub use progress::{BackupPhase, BackupProgress};
pub(crate) use restore::find_restore_marker;
pub use restore::{RestoreOptions, RestoreReport, restore_backup, restore_on};
pub use verify::{BackupVerification, inspect_backup, verify_backup};
