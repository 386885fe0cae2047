//! Reads and verifies a backup without changing it.

use super::directory::BackupDir;
use super::progress::Reporter;
use super::{BackupError, BackupGroup, BackupManifest, BackupPhase, BackupProgress};
use longboat_raft::GroupId;
use std::ops::ControlFlow;
use std::path::Path;

/// The result of [`verify_backup`].
#[derive(Debug)]
#[non_exhaustive]
#[must_use = "exports may be corrupt; check `corrupt`"]
pub struct BackupVerification {
    /// The backup's manifest.
    pub manifest: BackupManifest,
    /// The groups whose export is missing, unreadable or corrupt, sorted by ID. Empty if the backup is intact.
    pub corrupt: Vec<(GroupId, BackupError)>,
}

/// Reads the manifest of the backup in `dir`, finished or not, without checking the exports. `dir` may be the URL of a
/// [bucket](super::BackupLocation::Bucket).
///
/// # Errors
/// Fails if the manifest is missing or invalid.
pub fn inspect_backup(dir: impl AsRef<Path>) -> Result<BackupManifest, BackupError> {
    BackupDir::at(dir.as_ref())?.read_manifest()
}

/// Checks every byte of the backup in `dir` against its manifest. Blocks, and needs only read access. `dir` may be
/// the URL of a [bucket](super::BackupLocation::Bucket).
///
/// `progress` is called after each group, and cancels the check by returning `Break`.
///
/// # Errors
/// Fails if the manifest is missing or invalid, the backup is unfinished, or its bucket fails. Bad exports are listed
/// in the result.
pub fn verify_backup(
    dir: impl AsRef<Path>,
    mut progress: impl FnMut(BackupProgress) -> ControlFlow<()>,
) -> Result<BackupVerification, BackupError> {
    let dir = BackupDir::at(dir.as_ref())?;
    let manifest = dir.read_finished_manifest()?;
    let mut reporter = Reporter::new(&mut progress);
    reporter.begin(BackupPhase::Verify, manifest.groups.len())?;
    let mut corrupt = Vec::new();
    let done = |export: &BackupGroup, outcome: Result<(), BackupError>| {
        corrupt.extend(outcome.err().map(|error| (export.group, error)));
        dir.check_available()?;
        reporter.group_done(export.bytes)
    };
    dir.read_each(&manifest.groups, |export| export.bytes, |export| dir.verify(export), done)?;
    Ok(BackupVerification { manifest, corrupt })
}
