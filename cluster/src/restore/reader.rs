//! Reads a backup on a host's snapshot pool, which the host's replicas need too.
//!
//! Invariant: a bucket that does not answer blocks only some of the pool's threads, and none once the restores from
//! that bucket have ended.

use super::OnlineRestoreError;
use super::patience::Patience;
use crate::Node;
use crate::backup::{BackupDir, BackupError, BackupGroup, BackupManifest};
use longboat_io::Interceptor;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

/// The jobs of a host that may wait for buckets. The pool has at least four threads by default.
const BUCKET_JOBS_MAX: usize = 2;
const TURN_PAUSE: Duration = Duration::from_millis(20);
/// One job verifies at most this many exports of a bucket, or stops once they have this many bytes.
const JOB_EXPORTS: usize = 128;
const JOB_BYTES: u64 = 256 << 20;

type Result<T> = std::result::Result<T, OnlineRestoreError>;

/// The source of a restore.
pub(crate) struct BackupReader {
    dir: Opened,
    manifest: Arc<BackupManifest>,
    patience: Patience,
}

/// An opened backup. Dropping this value ends the jobs that wait for its bucket.
struct Opened {
    node: Arc<Node>,
    dir: Arc<BackupDir>,
}

/// The number of a host's jobs that read buckets.
#[derive(Default)]
struct BucketJobs(AtomicUsize);

/// A job that `BucketJobs` counts.
struct Turn(Arc<BucketJobs>);

impl BackupReader {
    /// Locates the backup, and reads its manifest. The restore's `timeout` begins here.
    pub(crate) async fn open(node: &Arc<Node>, path: PathBuf, timeout: Duration) -> Result<Self> {
        let patience = Patience::new(node, timeout);
        let opening = async {
            // This runs on the pool, because the client of a bucket reads files as it starts.
            let located =
                node.placement().on_pool(move |_, starter| Ok(BackupDir::locate(starter.export_disk(), &path)));
            let dir = located.await?.map_err(BackupError::from)?.wrapped(|disk| patience.clone().intercept(disk));
            let dir = Opened { node: Arc::clone(node), dir: Arc::new(dir) };
            let manifest = Arc::new(dir.read(|dir| Ok(dir.read_source()?)).await?);
            Ok(Self { dir, manifest, patience: patience.clone() })
        };
        patience.limit(node, opening).await
    }

    /// The restore's timeout, which each read of the backup renews.
    pub(crate) fn patience(&self) -> &Patience {
        &self.patience
    }

    /// The backup's manifest, or a description of the plain exports.
    pub(crate) fn manifest(&self) -> &Arc<BackupManifest> {
        &self.manifest
    }

    pub(super) fn is_bucket(&self) -> bool {
        self.dir.dir.is_bucket()
    }

    /// Runs `verify`, which reads a whole export, on each of `exports`. `report` gets the number that are done.
    pub(crate) async fn verify_each<T: Send + 'static>(
        &self,
        exports: &[BackupGroup],
        verify: fn(&BackupDir, &BackupGroup) -> Result<T>,
        report: impl Fn(usize),
    ) -> Result<Vec<T>> {
        let count_max = if self.is_bucket() { JOB_EXPORTS } else { 1 };
        let mut all = Vec::new();
        while all.len() < exports.len() {
            report(all.len());
            let rest = &exports[all.len()..];
            let batch =
                super::first_batch(&rest[..rest.len().min(count_max)], JOB_BYTES, |export| export.bytes).to_vec();
            all.extend(self.read(move |dir| dir.read_all(&batch, |it| it.bytes, |it| verify(dir, it))).await?);
        }
        Ok(all)
    }

    /// See [`Opened::read`].
    pub(crate) async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&BackupDir) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.dir.read(work).await
    }
}

impl Opened {
    /// Runs `work`, which may block. Fails if the bucket has failed, even if `work` has ignored the failure.
    async fn read<T: Send + 'static>(&self, work: impl FnOnce(&BackupDir) -> Result<T> + Send + 'static) -> Result<T> {
        let (dir, turn) =
            (Arc::clone(&self.dir), if self.dir.is_bucket() { Some(self.take_turn().await?) } else { None });
        let job = self.node.placement().on_pool(move |_, _| {
            let _turn = turn;
            Ok(work(&dir))
        });
        let outcome = job.await?;
        self.dir.check_available()?;
        outcome
    }

    async fn take_turn(&self) -> Result<Turn> {
        let jobs = self.node.extension_state::<BucketJobs>();
        while jobs.0.try_update(Relaxed, Relaxed, |count| (count < BUCKET_JOBS_MAX).then_some(count + 1)).is_err() {
            self.node.sleep(TURN_PAUSE).await?;
        }
        Ok(Turn(jobs))
    }
}

impl Drop for Opened {
    fn drop(&mut self) {
        self.dir.cancel();
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}
