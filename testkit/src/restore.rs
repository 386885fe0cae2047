//! Restores for tests that lose groups by deleting them.

use longboat::{NodeHost, OnlineRestoreError, OnlineRestoreOptions, OnlineRestoreReport};
use std::path::Path;

/// Restores the groups of a backup that are lost or deleted. Like an operator, it names the deleted groups that a
/// restore without names has listed.
pub fn restore_with_deleted(host: &NodeHost, dir: impl AsRef<Path>) -> Result<OnlineRestoreReport, OnlineRestoreError> {
    let (restore, all) = (|options| host.cluster().restore(&dir, options).wait(), OnlineRestoreOptions::default);
    match restore(all().dry_run(true)) {
        Err(OnlineRestoreError::OnlyDeleted(deleted)) => restore(all().groups(deleted)),
        Ok(plan) if !plan.deleted.is_empty() => {
            restore(all().groups(plan.groups.iter().map(|lost| lost.group).chain(plan.deleted)))
        }
        _ => restore(all()),
    }
}
