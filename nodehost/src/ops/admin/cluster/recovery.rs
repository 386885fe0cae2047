//! The `recover` request.

use super::super::request::ExportTimeout;
use super::{Failure, Progress, Reply};
use crate::{HostId, NodeHost, RecoverOptions, RecoveryPhase, RecoveryProgress, RecoveryReport};
use parking_lot::Mutex;
use serde::Deserialize;
use std::sync::Arc;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Recover {
    lost: Vec<HostId>,
    dry_run: bool,
    #[serde(default)]
    accept_overlap: bool,
    timeout_ms: ExportTimeout,
}

/// Runs the recovery. Streams the report's list of groups to the client in pages, and returns the rest of the report.
pub(super) fn recover(host: &NodeHost, args: Recover, reply: &mut Reply) -> Result<RecoveryReport, Failure> {
    let options = RecoverOptions::new(args.lost)
        .dry_run(args.dry_run)
        .accept_overlap(args.accept_overlap)
        .timeout(args.timeout_ms.millis());
    let latest = Arc::new(Mutex::new(None));
    let shown = Arc::clone(&latest);
    let recovery = host.cluster().recover_with_progress(options, move |progress| *latest.lock() = Some(progress));
    let mut report = reply.wait_with(recovery, || shown.lock().map(describe))?;
    reply.rows(&std::mem::take(&mut report.groups))?;
    Ok(report)
}

fn describe(at: RecoveryProgress) -> Progress {
    let phase = match at.phase {
        RecoveryPhase::Check => "checking hosts",
        RecoveryPhase::Inspect => "inspecting groups",
        _ => "recovering groups",
    };
    Progress::new(phase, at.done as _, at.total as _)
}
