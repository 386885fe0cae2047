//! Restores backups, which `longboat_cluster::backup` takes. See `docs/reference/backup.md`.
//!
//! Invariants:
//! - A restored directory never holds a split's child beside its parent from before the split.
//! - A restore changes nothing until every check has passed and every export that it needs is verified, and no host
//!   opens a partly restored directory.
//! - The number of open files does not depend on the number of groups.

mod cluster;
mod flags;
mod overlap;
mod placement;
mod restore;
mod unrestored;
mod unrestored_format;

pub use longboat_cluster::backup::{
    BackupError, BackupGroup, BackupLocation, BackupManifest, BackupOptions, BackupPhase, BackupProgress, BackupReport,
    BackupSource, BackupVerification, ClusterGroup, ClusterManifest, PendingBackup, SkipCause, SkippedGroup,
    inspect_backup, verify_backup,
};
pub use placement::RestorePlacement;
pub(crate) use restore::find_restore_marker;
pub use restore::{RestoreOptions, RestoreReport, restore_backup, restore_into, restore_on};
pub use unrestored::abandon_groups;
pub(crate) use unrestored::read as read_unrestored;

use crate::{ImportError, NodeHostConfig};
use longboat_cluster::backup::{BackupDir, Reporter};
use longboat_cluster::envelope;

fn import_failed(config: &NodeHostConfig, error: impl Into<ImportError>) -> BackupError {
    BackupError::Import { data_dir: config.data_dir.clone(), source: Box::new(error.into()) }
}
