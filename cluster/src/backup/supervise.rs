//! Runs a backup on a thread of its own, because any call on its directory may hang. The calling thread reports the
//! progress and such a stall, and can give up during a stall.

use super::wait::{TICK, check_running};
use super::{BackupError, BackupLocation, BackupProgress, BackupReport};
use longboat_engine::HostShared;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

/// A call on the backup directory that has taken this long is reported.
const STALL: Duration = Duration::from_secs(2);
/// Like `STALL`, for a bucket, where one call may send several megabytes.
const BUCKET_STALL: Duration = Duration::from_secs(10);

/// A progress callback.
type Callback<'a> = &'a mut dyn FnMut(BackupProgress) -> ControlFlow<()>;

/// Runs `backup`, whose disk must be [watched](HostShared::watch_disk), and calls `progress` on this thread.
///
/// # Errors
/// Returns the errors of `backup`. If the backup is cancelled or the host stops during a stall, this function returns
/// at once. The backup then ends when its directory responds.
pub(super) fn supervise(
    host: &HostShared,
    dir: &Path,
    progress: Callback<'_>,
    backup: impl FnOnce(Callback<'_>) -> Result<BackupReport, BackupError> + Send + 'static,
) -> Result<BackupReport, BackupError> {
    let ((report, reports), (answer, answers)) = (channel(), channel());
    let relay = move |at| report.send(at).ok().and_then(|()| answers.recv().ok()).unwrap_or(ControlFlow::Break(()));
    let thread = thread::Builder::new().name("lb-backup".to_owned()).spawn(move || backup(&mut { relay }))?;
    let (dir, limit) = match BackupLocation::of(dir) {
        Ok(BackupLocation::Bucket) => (dir.to_owned(), BUCKET_STALL),
        _ => (std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned()), STALL),
    };
    let mut stall = Stall { dir, limit, call: None, is_told: false };
    let (mut latest, mut flow) = (BackupProgress::START, ControlFlow::Continue(()));
    loop {
        let reported = match reports.recv_timeout(TICK) {
            Ok(at) => Some(at),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => break,
        };
        latest = BackupProgress { stalled_ms: stall.check(host), ..reported.unwrap_or(latest) };
        if flow.is_continue() && (reported.is_some() || latest.stalled_ms > 0) {
            flow = progress(latest);
        }
        if reported.is_some() {
            let _ = answer.send(flow);
        } else if latest.stalled_ms > 0 {
            check_running(host)?;
            flow.continue_value().ok_or(BackupError::Cancelled)?;
        }
    }
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

struct Stall {
    dir: PathBuf,
    limit: Duration,
    /// The oldest call in progress, and when it was first seen.
    call: Option<(u64, Instant)>,
    is_told: bool,
}

impl Stall {
    /// Returns for how many milliseconds the directory has been stalled, and logs the start and end of a stall.
    fn check(&mut self, host: &HostShared) -> u64 {
        let since = |call| self.call.filter(|(seen, _)| *seen == call).unwrap_or_else(|| (call, Instant::now()));
        self.call = host.oldest_disk_call(&self.dir).map(since);
        let stalled = self.call.map(|(_, since)| since.elapsed()).filter(|elapsed| *elapsed >= self.limit);
        let dir = self.dir.display();
        match (std::mem::replace(&mut self.is_told, stalled.is_some()), stalled) {
            (false, Some(_)) => tracing::warn!(%dir, "the backup is stalled: its directory does not respond"),
            (true, None) => tracing::info!(%dir, "the backup directory responds again"),
            _ => {}
        }
        stalled.map_or(0, |elapsed| elapsed.as_millis() as u64)
    }
}
