//! The file system calls in progress in the snapshot directory, so that `net::health` can tell if one hangs.

use longboat_io::{Interceptor, SharedDisk};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The calls of one host, numbered in the order in which they began.
#[derive(Debug, Default)]
pub(crate) struct DiskCalls(Arc<Mutex<Numbers>>);

#[derive(Debug, Default)]
struct Numbers {
    last: u64,
    open: BTreeSet<u64>,
}

impl DiskCalls {
    /// Wraps `disk` to register its calls under `root`. Exports go elsewhere, and say nothing about this host.
    pub(crate) fn watch(&self, disk: &SharedDisk, root: &Path) -> SharedDisk {
        Watch { numbers: Arc::clone(&self.0), root: root.into() }.intercept(disk)
    }

    /// The number of the oldest call that has not returned.
    pub(crate) fn oldest(&self) -> Option<u64> {
        self.0.lock().open.first().copied()
    }
}

#[derive(Clone, Debug)]
struct Watch {
    numbers: Arc<Mutex<Numbers>>,
    root: Arc<Path>,
}

impl Interceptor for Watch {
    fn call<T>(&self, _: &'static str, path: &Path, call: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let _open = path.starts_with(&self.root).then(|| OpenCall::begin(&self.numbers));
        call()
    }
}

/// Ends a call when dropped, since a custom file system may panic.
struct OpenCall<'a>(&'a Mutex<Numbers>, u64);

impl<'a> OpenCall<'a> {
    fn begin(numbers: &'a Mutex<Numbers>) -> Self {
        let Numbers { last, open } = &mut *numbers.lock();
        *last += 1;
        open.insert(*last);
        Self(numbers, *last)
    }
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        self.0.lock().open.remove(&self.1);
    }
}
