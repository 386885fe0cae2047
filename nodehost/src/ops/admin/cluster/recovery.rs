//! The `recover` request.

use super::super::request::ExportTimeout;
use super::{Failure, Reply};
use crate::{HostId, NodeHost, RecoverOptions, RecoveryReport};
use serde::Deserialize;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Recover {
    lost: Vec<HostId>,
    dry_run: bool,
    timeout_ms: ExportTimeout,
}

/// Sends the groups as rows, and returns the rest of the report.
pub(super) fn recover(host: &NodeHost, args: Recover, reply: &mut Reply) -> Result<RecoveryReport, Failure> {
    let options = RecoverOptions::new(args.lost).dry_run(args.dry_run).timeout(args.timeout_ms.millis());
    let mut report = reply.wait(host.cluster().recover(options))?;
    reply.rows(&std::mem::take(&mut report.groups))?;
    Ok(report)
}
