//! The file system calls in progress for snapshots and exports, so that `net::health` and a backup can tell if a call
//! hangs.

use longboat_io::{Interceptor, SharedDisk};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The calls of one host, numbered in the order in which they began.
#[derive(Debug, Default)]
pub(crate) struct DiskCalls(Arc<Mutex<Numbers>>);

#[derive(Debug, Default)]
struct Numbers {
    last: u64,
    /// Each call with its path, unless the path is in the snapshot directory.
    open: BTreeMap<u64, Option<PathBuf>>,
}

impl DiskCalls {
    /// Wraps `disk` to register its calls. `root` is the snapshot directory, if the disk holds that directory.
    pub(crate) fn watch(&self, disk: &SharedDisk, root: Option<&Path>) -> SharedDisk {
        Watch { numbers: Arc::clone(&self.0), root: root.map(Arc::from) }.intercept(disk)
    }

    /// The number of the oldest call in the snapshot directory that has not returned. Exports are ignored: they write
    /// to other directories, whose stalls say nothing about this host's health.
    pub(crate) fn oldest(&self) -> Option<u64> {
        self.0.lock().open.iter().find(|(_, path)| path.is_none()).map(|(number, _)| *number)
    }

    /// Like `oldest`, but for calls in another directory, `dir`, and in its ancestors.
    pub(crate) fn oldest_at(&self, dir: &Path) -> Option<u64> {
        let is_at = |path: &PathBuf| path.starts_with(dir) || dir.starts_with(path);
        self.0.lock().open.iter().find(|(_, path)| path.as_ref().is_some_and(is_at)).map(|(number, _)| *number)
    }
}

#[derive(Clone, Debug)]
struct Watch {
    numbers: Arc<Mutex<Numbers>>,
    root: Option<Arc<Path>>,
}

impl Interceptor for Watch {
    fn call<T>(&self, _: &'static str, path: &Path, call: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let is_in_root = self.root.as_ref().is_some_and(|root| path.starts_with(root));
        let _open = OpenCall::begin(&self.numbers, (!is_in_root).then(|| path.to_owned()));
        call()
    }
}

/// Ends a call when dropped, since a custom file system may panic.
struct OpenCall<'a>(&'a Mutex<Numbers>, u64);

impl<'a> OpenCall<'a> {
    fn begin(numbers: &'a Mutex<Numbers>, path: Option<PathBuf>) -> Self {
        let Numbers { last, open } = &mut *numbers.lock();
        *last += 1;
        open.insert(*last, path);
        Self(numbers, *last)
    }
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        self.0.lock().open.remove(&self.1);
    }
}
