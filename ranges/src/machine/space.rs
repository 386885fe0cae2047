//! What the replicas of one key space share on a host.

use crate::store::Storage;
use longboat::{GroupId, Index, SnapshotOptions};
use longboat_engine::HostShared;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

/// The longest name of a key space or a watch. The engine's names have 64 bytes, and get a prefix or suffix.
const NAME_BYTES_MAX: usize = 48;
/// How long a snapshot may wait for its turn.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) split_bytes: u64,
    pub(crate) log_bytes: u64,
}

pub(crate) struct Space {
    pub(crate) name: String,
    pub(crate) limits: Limits,
    pub(crate) storage: Arc<Storage>,
    host: Weak<HostShared>,
    /// The replicas whose storage is open.
    open: Mutex<BTreeSet<GroupId>>,
    /// The replicas whose size may have changed, and the task that measures them.
    resized: Mutex<(BTreeSet<GroupId>, Option<Waker>)>,
}

/// Returns the constraint that the name of a key space or a watch violates.
pub(crate) fn check_name(name: &str) -> Result<(), String> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    if is_plain && (1..=NAME_BYTES_MAX).contains(&name.len()) {
        return Ok(());
    }
    Err(format!("must have 1 to {NAME_BYTES_MAX} ASCII letters, digits, '.', '-' and '_'"))
}

/// The name of a key space's factory, and the one under which its groups are served.
pub(crate) fn engine_name(space: &str) -> String {
    format!("ranges.{space}")
}

impl Space {
    pub(crate) fn new(name: &str, limits: Limits, storage: Arc<Storage>, host: Weak<HostShared>) -> Self {
        Self { name: name.to_owned(), limits, storage, host, open: Mutex::default(), resized: Mutex::default() }
    }

    pub(crate) fn is_open(&self, group: GroupId) -> bool {
        self.open.lock().contains(&group)
    }

    pub(super) fn set_open(&self, group: GroupId, is_open: bool) {
        let _ = if is_open { self.open.lock().insert(group) } else { self.open.lock().remove(&group) };
    }

    pub(crate) fn note_resized(&self, group: GroupId) {
        let mut resized = self.resized.lock();
        resized.0.insert(group);
        let waker = resized.1.take();
        drop(resized);
        waker.into_iter().for_each(Waker::wake);
    }

    /// Waits until some replicas have been noted, and takes them.
    pub(crate) async fn take_resized(&self) -> BTreeSet<GroupId> {
        std::future::poll_fn(|cx| {
            let (groups, waker) = &mut *self.resized.lock();
            if groups.is_empty() {
                *waker = Some(cx.waker().clone());
                return Poll::Pending;
            }
            Poll::Ready(std::mem::take(groups))
        })
        .await
    }

    /// Asks for a snapshot that compacts the log through this index. Returns whether the request was accepted.
    pub(super) fn compact_log(&self, group: GroupId, through: Index) -> bool {
        let Some(replica) = self.host.upgrade().and_then(|host| host.group(group)) else { return false };
        let options = SnapshotOptions::default().with_compaction_index(through);
        replica.enqueue_snapshot(options, replica.deadline_after(SNAPSHOT_TIMEOUT)).is_ok()
    }
}
