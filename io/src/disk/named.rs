//! A disk wrapper that adds the operation and the path to every error.
//!
//! Invariant: the error's kind is kept, and [`os_error`] still finds the system's error number.

use super::SharedDisk;
use super::intercepted::{EXISTS, Interceptor};
use rustix::io::Errno;
use std::path::{Path, PathBuf};
use std::{fmt, io};

/// A disk whose errors name their path, for operations on directories that a user chose.
#[derive(Clone, Debug)]
pub struct NamedDisk;

impl NamedDisk {
    /// Wraps `disk`. Wrapping twice does not repeat the path.
    pub fn wrap(disk: &SharedDisk) -> SharedDisk {
        Self.intercept(disk)
    }
}

impl Interceptor for NamedDisk {
    fn call<T>(&self, action: &'static str, path: &Path, call: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        // The real disk already names the path in the errors of `exists`.
        if action == EXISTS { call() } else { named(action, path, call()) }
    }
}

#[derive(Debug)]
struct PathError {
    action: &'static str,
    path: PathBuf,
    cause: io::Error,
}

impl fmt::Display for PathError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot {} {}: {}", self.action, self.path.display(), self.cause)
    }
}

impl std::error::Error for PathError {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.cause)
    }
}

fn path_error(error: &io::Error) -> Option<&PathError> {
    error.get_ref()?.downcast_ref()
}

/// The system's error number, whether or not a [`NamedDisk`] has added a path.
pub(crate) fn os_error(error: &io::Error) -> Option<Errno> {
    path_error(error).map_or(error, |named| &named.cause).raw_os_error().map(Errno::from_raw_os_error)
}

fn named<T>(action: &'static str, path: &Path, result: io::Result<T>) -> io::Result<T> {
    result.map_err(|cause| match path_error(&cause) {
        Some(_) => cause,
        None => io::Error::new(cause.kind(), PathError { action, path: path.to_owned(), cause }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{RealDisk, is_lost_on_disk};
    use std::sync::Arc;

    #[test]
    fn an_error_names_its_path_once_and_keeps_its_classification() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("missing");
        let disk = NamedDisk::wrap(&NamedDisk::wrap(&(Arc::new(RealDisk) as SharedDisk)));
        let error = disk.open_read(&path).expect_err("it is missing");
        assert_eq!(error.to_string().matches(path.to_str().expect("UTF-8")).count(), 1, "{error}");
        assert_eq!((error.kind(), os_error(&error)), (io::ErrorKind::NotFound, Some(Errno::NOENT)));
        let lost = named::<()>("read", &path, Err(Errno::IO.into())).expect_err("passed in");
        assert!(is_lost_on_disk(&lost) && !is_lost_on_disk(&error));
    }
}
