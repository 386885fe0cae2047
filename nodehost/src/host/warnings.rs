//! Checks whether the host could start again with the files that are on disk now, and whether its cursors lag.
//!
//! Invariant: each check has a thread of its own, so a hung volume blocks no caller.

use crate::{NodeHost, StreamOptions};
use longboat_cluster::Node;
use longboat_cluster::stream::Backlogs;
use longboat_cluster::upkeep::REBUILT_FILE;
use longboat_cluster::view::host_warnings::{HostWarning, ListWarnings, OpenDirectory};
use longboat_engine::util::NEVER;
use longboat_engine::{GroupShared, HostShared, Reply};
use longboat_io::SharedDisk;
use longboat_logdb::SharedLogConfig;
use longboat_raft::{GroupId, Index};
use longboat_rsm::Pending;
use longboat_rsm::snapshot::{SnapshotError, SnapshotStore};
use parking_lot::Mutex;
use std::future::poll_fn;
use std::path::{Path, PathBuf};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

/// The maximum number of concurrent checks of one kind (store files or TLS files).
const CHECKS_MAX: usize = 16;
/// The most snapshots that one check opens.
const OPENED_MAX: usize = 256;
/// Files of the data directory that are only ever replaced as a whole. A host does not open if one is empty.
const SMALL_FILES: [&str; 6] = ["cluster", "hosts", "peers", "recovery", "timeline", "versions"];
/// How long a caller on this host waits for a check to read its files.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

type Check = Pending<Vec<HostWarning>>;

/// The checks of one host.
pub(super) struct Checks {
    /// Each running check holds a clone of `files` or `tls`, so their reference counts give the numbers of running
    /// checks.
    files: Arc<StoreFiles>,
    tls: Arc<()>,
    /// The memory that unacknowledged changes of change streams may use before the host warns.
    backlog_share_bytes: u64,
}

/// The files that exist for the whole life of a store. A host that has these files open does not notice their deletion.
struct StoreFiles {
    disk: SharedDisk,
    identity: PathBuf,
    journal: PathBuf,
    directories: [OpenDirectory; 2],
    /// The group whose snapshot was checked last. The next check resumes at this group.
    last_opened: Mutex<GroupId>,
}

impl Checks {
    pub(super) fn new(disk: SharedDisk, log: &SharedLogConfig, streams: &StreamOptions) -> Self {
        let journal = log.journal_dir.clone().unwrap_or_else(|| log.data_dir.join("journal"));
        let directories = [journal.clone(), log.data_dir.join("kv")].map(OpenDirectory::new);
        let files = StoreFiles {
            directories,
            disk,
            identity: log.data_dir.join("store"),
            journal,
            last_opened: Mutex::default(),
        };
        Self { files: Arc::new(files), tls: Arc::default(), backlog_share_bytes: streams.share_bytes() }
    }
}

impl StoreFiles {
    /// Returns a required file or directory that is missing or empty. I/O errors are ignored here, because the host's
    /// health reports a disk that fails or hangs.
    fn missing(&self, host: &HostShared) -> Option<PathBuf> {
        let is_gone = |path: &PathBuf| self.disk.exists(path).is_ok_and(|exists| !exists) || self.is_empty(path);
        let is_emptied = |dir: &PathBuf| self.disk.list(dir).is_ok_and(|files| files.is_empty());
        let placement = || host.factories.catalog()?.written_path().filter(is_gone);
        let missing = Some(&self.identity).filter(|file| is_gone(file));
        missing
            .or_else(|| {
                Some(&self.journal).filter(|dir| self.disk.exists(dir).is_ok_and(|exists| !exists) || is_emptied(dir))
            })
            .cloned()
            .or_else(placement)
            .or_else(|| {
                SMALL_FILES.map(|name| self.identity.with_file_name(name)).into_iter().find(|it| self.is_empty(it))
            })
    }

    fn rebuilt(&self) -> Option<HostWarning> {
        let file = self.identity.with_file_name(REBUILT_FILE);
        self.disk.exists(&file).ok()?.then(|| HostWarning::Rebuilt(file.display().to_string()))
    }

    fn is_empty(&self, path: &Path) -> bool {
        self.disk.open_read(path).and_then(|file| file.len()).is_ok_and(|len| len == 0)
    }

    /// Checks the length, header and footer of the next snapshots. The scan does not advance past a corrupt snapshot,
    /// so every check reports that snapshot.
    fn corrupt_snapshot(&self, host: &HostShared, snapshots: &SnapshotStore) -> Option<HostWarning> {
        let (first, mut replicas) = (*self.last_opened.lock(), host.registry.running());
        replicas.retain(|own| needed_snapshot(own).is_some());
        replicas.sort_unstable_by_key(|own| (own.group < first, own.group));
        replicas.iter().take(OPENED_MAX).find_map(|own| {
            *self.last_opened.lock() = own.group;
            let error = check_snapshot(own, |index| snapshots.open(own.group, own.replica, index).err())?;
            let is_corrupt = error.is_unusable() && !matches!(error, SnapshotError::Io(_));
            is_corrupt.then(|| HostWarning::SnapshotCorrupt(own.group, error.to_string()))
        })
    }
}

/// The snapshot that a running replica would restart from. A replica that has lost its state reports the loss itself.
fn needed_snapshot(replica: &GroupShared) -> Option<Index> {
    replica.published.snapshot_file().filter(|_| !replica.is_closed() && !replica.published.needs_snapshot())
}

/// Returns what `check` finds in the snapshot that the replica would restart from, unless the replica has replaced that
/// snapshot or was removed meanwhile.
fn check_snapshot<T>(replica: &GroupShared, check: impl FnOnce(Index) -> Option<T>) -> Option<T> {
    let index = needed_snapshot(replica)?;
    check(index).filter(|_| needed_snapshot(replica) == Some(index))
}

fn missing_snapshot(host: &HostShared, snapshots: &SnapshotStore) -> Option<PathBuf> {
    let running = host.registry.running();
    running.iter().find_map(|own| check_snapshot(own, |index| snapshots.missing_file(own.group, own.replica, index)))
}

impl NodeHost {
    /// What would keep this host from starting again, now or soon. Blocks while the files are read.
    pub(crate) fn warnings(&self) -> Vec<HostWarning> {
        joined(self.start_checks().map(|check| check.wait_timeout(READ_TIMEOUT).ok().and_then(Result::ok)))
    }

    /// Answers the other hosts' health checks.
    pub(super) fn serve_warnings(&self) {
        let local = self.weak_handle();
        self.inner.node.serve(move |node, ListWarnings, call| {
            let checks = local().map(|host| host.start_checks());
            async move {
                let Some([files, tls]) = checks else { return Vec::new() };
                // Wait for only three quarters of the call's remaining time and leave the rest for the reply, so that a
                // check which hangs does not hide the result of the other check.
                let end = node.rpc().after(node.rpc().until(call.deadline) * 3 / 4);
                let left = || node.rpc().until(end);
                let mut warnings = joined([within(&node, files, left()).await, within(&node, tls, left()).await]);
                let level = node.host().peer_level(call.from).unwrap_or(crate::FEATURE_LEVEL);
                warnings.retain(|warning| warning.level() <= level);
                warnings
            }
        });
    }

    fn start_checks(&self) -> [Check; 2] {
        let (checks, tls) = (&self.inner.checks, Arc::clone(&self.inner.tls));
        let client = self.inner.external_clients.lock().as_ref().and_then(|clients| clients.first_to_expire());
        let tls = match self.tls_status() {
            Some(status) => {
                self.start_check(&checks.tls, move |_| tls.check(&status).into_iter().chain(client).collect())
            }
            None => {
                let (warnings, mut reply) = Reply::new(NEVER);
                reply.resolve(Ok(Vec::new()));
                warnings
            }
        };
        let (host, snapshots, starter) = (Arc::clone(&self.inner.shared), self.inner.snapshots.clone(), self.starter());
        let (added, backlog_share_bytes) = (self.inner.node.file_checks(), checks.backlog_share_bytes);
        let files = self.start_check(&checks.files, move |files| {
            // Drop `starter` before checking the snapshots, because closing the host waits until every reference to the
            // starter is gone.
            let in_log = starter.and_then(|starter| starter.missing_log_file());
            let missing = files.missing(&host).or(in_log).or_else(|| missing_snapshot(&host, &snapshots));
            let missing = missing.map(|path| HostWarning::FilesMissing(path.display().to_string()));
            let missing = missing.or_else(|| files.directories.iter().find_map(OpenDirectory::check));
            let corrupt = files.corrupt_snapshot(&host, &snapshots);
            let lag = HostWarning::of_backlogs(&Backlogs::of(&host), backlog_share_bytes);
            missing
                .into_iter()
                .chain(corrupt)
                .chain(lag)
                .chain(files.rebuilt())
                .chain(added.iter().filter_map(|check| check()))
                .collect()
        });
        [files, tls]
    }

    /// Runs `check` on a new thread. If too many checks are running or the thread cannot be spawned, the returned
    /// `Check` resolves to an error.
    fn start_check<T: Send + Sync + 'static>(
        &self,
        permit: &Arc<T>,
        check: impl FnOnce(&T) -> Vec<HostWarning> + Send + 'static,
    ) -> Check {
        let (permit, (warnings, mut reply)) = (Arc::clone(permit), Reply::new(NEVER));
        if Arc::strong_count(&permit) <= CHECKS_MAX + 1 {
            let thread = std::thread::Builder::new().name(format!("lb{}-check", self.id()));
            drop(thread.spawn(move || reply.resolve(Ok(check(&permit)))));
        }
        warnings
    }
}

async fn within(node: &Node, mut check: Check, timeout: Duration) -> Option<Vec<HostWarning>> {
    let mut timer = pin!(node.sleep(timeout));
    poll_fn(|cx| match Pin::new(&mut check).poll(cx) {
        Poll::Ready(warnings) => Poll::Ready(warnings.ok()),
        Poll::Pending => timer.as_mut().poll(cx).map(|_| None),
    })
    .await
}

/// An element of `checks` is `None` if its check has not finished.
fn joined(checks: [Option<Vec<HostWarning>>; 2]) -> Vec<HostWarning> {
    let unchecked = checks.contains(&None).then_some(HostWarning::Unchecked);
    checks.into_iter().flatten().flatten().chain(unchecked).collect()
}
