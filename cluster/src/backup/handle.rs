//! [`Cluster::backup`]. It returns at once, so a thread supervises the backup.

use super::{BackupError, BackupOptions, BackupProgress, BackupReport, BackupSource, supervise};
use crate::Cluster;
use crate::blocking::block_on;
use longboat_engine::Reply;
use longboat_engine::util::NEVER;
use longboat_io::{RealDisk, SharedDisk};
use longboat_rsm::Pending;
use std::ops::ControlFlow;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::thread;
use std::time::{SystemTime, UNIX_EPOCH};

impl Cluster {
    /// Backs up every group of the cluster, and its catalog, to `dir` on this host.
    ///
    /// The backup captures all groups at the same moment, some time after the call begins. Writes pause briefly while
    /// each replica preserves its current state. Writes, splits and moves then continue while the preserved states are
    /// exported and verified. The call fails with [`BackupError::NotOneMoment`] if a group is unavailable, unless
    /// [`BackupOptions::allow_inconsistent`] is set. Check [`is_complete`](super::BackupManifest::is_complete) in
    /// either case. To back up only some groups, set [`BackupOptions::groups`]. The groups need no factory.
    ///
    /// `dir` must be new or empty, and its parent must exist. If it holds an interrupted or incomplete backup of this
    /// cluster, that backup is resumed, whichever host began it.
    ///
    /// `dir` may also be the URL of a [bucket](super::BackupLocation::Bucket), to which this host alone writes. If the
    /// bucket fails, so does the call.
    ///
    /// `progress` is called on another thread, after each group and while waiting. Returning `Break` cancels the
    /// backup, and so does dropping the result.
    pub fn backup(
        &self,
        dir: impl AsRef<Path>,
        options: BackupOptions,
        mut progress: impl FnMut(BackupProgress) -> ControlFlow<()> + Send + 'static,
    ) -> PendingBackup {
        let (node, dir, wanted) = (Arc::clone(&self.node), dir.as_ref().to_owned(), Arc::new(()));
        let ((result, mut reply), caller) = (Reply::new(NEVER), Arc::downgrade(&wanted));
        let run = move || {
            let mut progress = |at| if caller.strong_count() == 0 { ControlFlow::Break(()) } else { progress(at) };
            let (id, disk): (_, SharedDisk) = (u64::from_le_bytes(longboat_io::random()?), Arc::new(RealDisk));
            let (host, path) = (Arc::clone(node.host()), dir.clone());
            supervise(&host, &dir, &mut progress, move |progress| {
                let source = BackupSource { disk: node.host().watch_disk(&disk), node, new_id: id, unix_s };
                block_on(source.back_up(&path, &options, progress))
            })
        };
        let thread = thread::Builder::new().name("lb-backup".to_owned());
        let failure = thread.spawn(move || reply.resolve(Ok(run().map_err(Box::new)))).err();
        PendingBackup { result, failure, _wanted: wanted }
    }
}

/// A running [cluster backup](Cluster::backup). `.await` it on any executor, or [`wait`](Self::wait).
///
/// The backup runs without being polled. Dropping this handle cancels the backup, which can be resumed.
#[derive(Debug)]
#[must_use = "dropping it cancels the backup"]
pub struct PendingBackup {
    result: Pending<Result<BackupReport, Box<BackupError>>>,
    /// Why the thread did not start.
    failure: Option<std::io::Error>,
    _wanted: Arc<()>,
}

impl PendingBackup {
    /// Blocks until the backup ends. Never call this inside a state machine or a factory.
    ///
    /// # Errors
    /// Fails if the directory cannot be used, or if the groups cannot all be captured at the same moment. Fails if the
    /// catalog is missing, unavailable or locked by another operation. Also fails if the host stops or the backup is
    /// cancelled. Repeat the call to resume.
    pub fn wait(self) -> Result<BackupReport, BackupError> {
        block_on(self)
    }
}

impl Future for PendingBackup {
    type Output = Result<BackupReport, BackupError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(error) = self.failure.take() {
            return Poll::Ready(Err(error.into()));
        }
        let outcome = std::task::ready!(Pin::new(&mut self.result).poll(cx));
        Poll::Ready(outcome.map_or(Err(BackupError::HostStopped), |result| result.map_err(|error| *error)))
    }
}

fn unix_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}
