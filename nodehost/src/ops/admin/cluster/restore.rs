//! The requests `restore` and `init_from`. A restore goes on if its client disconnects. A rollback goes on after a
//! disconnection only if it has begun to stop its groups.

use super::super::request::ExportTimeout;
use super::{Failure, Progress, Reply};
use crate::{
    BackupError, BackupLocation, GroupId, HostId, InitFromBackupReport, NodeHost, OnlineRestoreError,
    OnlineRestoreOptions, OnlineRestorePhase, OnlineRestoreProgress, OnlineRestoreReport,
};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Restore {
    dir: PathBuf,
    groups: Option<Vec<GroupId>>,
    hosts: Option<Vec<HostId>>,
    factory: Option<String>,
    #[serde(default)]
    dry_run: bool,
    #[serde(default)]
    rollback: bool,
    #[serde(default)]
    allow_partial: bool,
    #[serde(default)]
    overwrite_storage: bool,
    timeout_ms: ExportTimeout,
}

impl Restore {
    fn parts(self) -> Result<(PathBuf, OnlineRestoreOptions), Failure> {
        check_absolute(&self.dir)?;
        let options = OnlineRestoreOptions::default().dry_run(self.dry_run).rollback(self.rollback);
        let options = options.allow_partial(self.allow_partial).timeout(self.timeout_ms.millis());
        let options = options.overwrite_storage(self.overwrite_storage);
        let options = self.groups.into_iter().fold(options, OnlineRestoreOptions::groups);
        let options = self.hosts.into_iter().fold(options, OnlineRestoreOptions::hosts);
        Ok((self.dir, self.factory.into_iter().fold(options, OnlineRestoreOptions::factory)))
    }
}

/// Streams the report's list of groups to the client in pages, and returns the rest of the report.
pub(super) fn restore(host: &NodeHost, args: Restore, reply: &mut Reply) -> Result<OnlineRestoreReport, Failure> {
    let (dir, options) = args.parts()?;
    let latest = Arc::new(Mutex::new(None));
    let shown = Arc::clone(&latest);
    let client = Arc::new(());
    let waiting = Arc::downgrade(&client);
    let progress = move |at| *latest.lock() = Some(at);
    let restore = host.cluster().restore_while(dir, options, progress, move || waiting.strong_count() > 0);
    let mut report = reply.wait_with(restore, || shown.lock().map(describe))?;
    reply.rows(&std::mem::take(&mut report.groups))?;
    Ok(report)
}

/// Streams the report's list of groups to the client in pages, and returns the rest of the report.
pub(super) fn init_from(host: &NodeHost, args: Restore, reply: &mut Reply) -> Result<InitFromBackupReport, Failure> {
    let (dir, options) = args.parts()?;
    let latest = Arc::new(Mutex::new(None));
    let shown = Arc::clone(&latest);
    let init = host.cluster().init_from_backup_with(dir, options, move |at| *latest.lock() = Some(at));
    let mut report = reply.wait_with(init, || shown.lock().map(describe))?;
    reply.rows(&std::mem::take(&mut report.restore.groups))?;
    Ok(report)
}

fn check_absolute(dir: &Path) -> Result<(), Failure> {
    let relative = || Failure::invalid(format_args!("the backup directory {dir:?} must be an absolute path"));
    let is_url = BackupLocation::of(dir).map_err(Failure::invalid)? != BackupLocation::Directory;
    if is_url || dir.is_absolute() { Ok(()) } else { Err(relative()) }
}

fn describe(at: OnlineRestoreProgress) -> Progress {
    let phase = match at.phase {
        OnlineRestorePhase::Check => "checking groups",
        OnlineRestorePhase::Verify => "verifying",
        _ => "restoring groups",
    };
    Progress::new(phase, at.done as _, at.total as _)
}

impl From<OnlineRestoreError> for Failure {
    fn from(error: OnlineRestoreError) -> Self {
        use OnlineRestoreError as E;
        let message = error.to_string();
        let (kind, details) = match error {
            E::Backup(error) => match *error {
                BackupError::NoSuchGroup(group) => ("no_such_group", json!({ "group": group })),
                BackupError::Partial(skipped) => {
                    let message = "the backup lacks some groups that are gone; name those that it has with --groups, or add --allow-partial";
                    let groups = Vec::from_iter(skipped.iter().map(|skipped| skipped.group));
                    return Self { details: json!({ "groups": groups }), ..Self::new("partial", message) };
                }
                error => return error.into(),
            },
            E::Cluster(error) => return error.into(),
            E::Closed => ("closed", Value::Null),
            E::NothingToRestore => ("nothing_to_restore", Value::Null),
            E::OnlyDeleted(ref groups) => ("only_deleted", json!({ "groups": groups })),
            E::GroupExists { group, host } => ("group_exists", json!({ "group": group, "host": host })),
            E::LineageMismatch(group) => ("lineage_mismatch", json!({ "group": group })),
            E::ChildNotNamed { group, child } => ("child_not_named", json!({ "group": group, "child": child })),
            E::KeysUnknown(group) => ("keys_unknown", json!({ "group": group })),
            E::StorageNotKept(group) => ("storage_not_kept", json!({ "group": group })),
            E::RangeHasGrown { group, gap } => ("range_has_grown", json!({ "group": group, "gap": gap })),
            E::RangeHasShrunk { group, gap } => ("range_has_shrunk", json!({ "group": group, "gap": gap })),
            E::KeysOwned { group, owner } => ("keys_owned", json!({ "group": group, "owner": owner })),
            E::RelativeUnavailable { group, relative } => {
                ("relative_unavailable", json!({ "group": group, "relative": relative }))
            }
            E::MissingFactory { group, factory, host } => {
                ("missing_factory", json!({ "group": group, "factory": factory, "host": host }))
            }
            E::NoHost(group) => ("no_host", json!({ "group": group })),
            E::NoEpochLeft(group) => ("no_epoch_left", json!({ "group": group })),
            E::InProgress(host) => ("in_progress", json!({ "host": host })),
            E::IncompleteBackup(_) => ("partial", Value::Null),
            E::MissingSinceImport(group) => ("missing_since_import", json!({ "group": group })),
            E::AlreadyRestored => ("already_restored", Value::Null),
            E::RollbackInProgress(group) => ("rollback_in_progress", json!({ "group": group })),
            E::RollbackUnfinished(_) => ("rollback_unfinished", Value::Null),
            E::Interrupted(_) => ("interrupted", Value::Null),
            _ => ("failed", Value::Null),
        };
        Self { kind: kind.to_owned(), message, details }
    }
}
