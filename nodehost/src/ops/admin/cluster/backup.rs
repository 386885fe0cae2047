//! `cluster backup`. The backup is cancelled when its client disconnects.

use super::{Failure, Progress, Reply};
use crate::{BackupError, BackupLocation, BackupOptions, BackupProgress, GroupId, NodeHost};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Backup {
    dir: PathBuf,
    timeout_ms: u32,
    export_timeout_ms: u32,
    allow_stale: bool,
    #[serde(default)]
    allow_inconsistent: bool,
    pause_max_ms: Option<u32>,
    groups: Option<BTreeSet<GroupId>>,
}

pub(super) fn backup(host: &NodeHost, args: Backup, reply: &mut Reply) -> Result<Value, Failure> {
    let location = BackupLocation::of(&args.dir).map_err(Failure::invalid)?;
    if location == BackupLocation::Directory {
        reply.check_backup_dir(&args.dir).map_err(Failure::invalid)?;
    }
    let mut options = BackupOptions::default();
    options.barrier_timeout = Duration::from_millis(args.timeout_ms.into());
    options.export_timeout = Duration::from_millis(args.export_timeout_ms.into());
    options.allow_stale = args.allow_stale;
    options.allow_inconsistent = args.allow_inconsistent;
    options.pause_max = args.pause_max_ms.map_or(options.pause_max, |ms| Duration::from_millis(ms.into()));
    options.groups = args.groups;
    let latest = Arc::new(Mutex::new(None));
    let shown = Arc::clone(&latest);
    let backup = host.cluster().backup(&args.dir, options, move |progress| {
        *latest.lock() = Some(progress);
        ControlFlow::Continue(())
    });
    let progress =
        || shown.lock().filter(|at| at.groups_total > 0 || at.stalled_ms > 0).map(|at| describe(at, location));
    let report = reply.wait_with(backup, progress)?;
    Ok(json!({
        "manifest": report.manifest,
        "consistent": report.consistent,
        "groups_reused": report.groups_reused,
        "unreachable": report.unreachable,
    }))
}

fn describe(at: BackupProgress, location: BackupLocation) -> Progress {
    let phase = match at.phase {
        crate::BackupPhase::Verify => "verifying",
        crate::BackupPhase::Barrier => "barrier",
        _ => "exporting",
    };
    let note = match at.stalled_ms {
        0 => format!("{} MiB", at.bytes_done >> 20),
        ms if location == BackupLocation::Bucket && at.groups_total == 0 => {
            format!(
                "stalled for {} s: the bucket does not respond, or an earlier backup's lock has yet to expire",
                ms / 1000
            )
        }
        ms => format!("stalled: the backup directory has not responded for {} s", ms / 1000),
    };
    // Report a total of at least 1, because the client does not display a progress line whose total is 0.
    Progress::new(phase, at.groups_done as _, at.groups_total.max(1) as _).note(note)
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        let kind = match error {
            BackupError::Cluster(error) => return error.into(),
            BackupError::Io(error) => return error.into(),
            BackupError::NoParent(_) => "no_parent",
            BackupError::NotEmpty(_) => "not_empty",
            BackupError::InUse(_) => "in_use",
            BackupError::AlreadyFinished(_) => "already_finished",
            BackupError::CannotResume { .. } => "cannot_resume",
            BackupError::ClusterMismatch { .. } => "other_cluster",
            BackupError::NotOneMoment(_) => "not_one_moment",
            BackupError::HostStopped => "closed",
            _ => "backup",
        };
        Self::new(kind, error.to_string())
    }
}
