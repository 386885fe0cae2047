//! The `backup` request. The backup is cancelled when its client disconnects.

use super::commands::Outcome;
use super::server::Reply;
use crate::{BackupOptions, NodeHost, after};
use serde_json::json;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::{Duration, Instant};

/// The shortest time between two progress lines of a phase.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

pub(super) fn run(host: &NodeHost, dir: &Path, options: BackupOptions, reply: &mut Reply) -> Outcome {
    reply.check_backup_dir(dir)?;
    let mut due = Instant::now();
    let report = host.backup(dir, options, |progress| {
        if Instant::now() >= due || progress.groups_done == progress.groups_total {
            due = after(PROGRESS_INTERVAL);
            if reply.progress(&progress).is_err() {
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    })?;
    Ok(json!({ "manifest": report.manifest, "groups_reused": report.groups_reused, "unreachable": report.unreachable }))
}
