//! The `verify` request. It ends when its client disconnects.

use super::super::request::Timeout;
use super::{Failure, Progress, Reply};
use crate::{GroupId, NodeHost, VerifyOptions, VerifyProgress, VerifyReport};
use parking_lot::Mutex;
use serde::Deserialize;
use std::ops::ControlFlow;
use std::sync::Arc;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Verify {
    groups: Option<Vec<GroupId>>,
    timeout_ms: Timeout,
}

/// Streams the list of unverified groups to the client in pages, and returns the rest of the report.
pub(super) fn verify(host: &NodeHost, args: Verify, reply: &mut Reply) -> Result<VerifyReport, Failure> {
    let options = VerifyOptions::default().timeout(args.timeout_ms.millis());
    let options = args.groups.into_iter().fold(options, VerifyOptions::groups);
    let latest = Arc::new(Mutex::new(None));
    let shown = Arc::downgrade(&latest);
    let verifying = host.cluster().verify_with_progress(options, move |at| {
        let Some(shown) = shown.upgrade() else { return ControlFlow::Break(()) };
        *shown.lock() = Some(at);
        ControlFlow::Continue(())
    });
    let describe = |at: VerifyProgress| Progress::new("comparing groups", at.done, at.total);
    let mut report = reply.wait_with(verifying, || latest.lock().map(describe))?;
    reply.rows(&std::mem::take(&mut report.groups))?;
    Ok(report)
}
