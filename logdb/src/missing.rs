//! Finds files that were deleted under an open store, which goes on using their descriptors.

use longboat_io::Disk;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// Returns a file that is `needed` both before and after it is found to be gone.
///
/// The store deletes a file only once it is not needed, and reuses no name, so its own deletions are never reported.
pub(crate) fn find(disk: &dyn Disk, needed: impl Fn() -> BTreeSet<PathBuf>) -> Option<PathBuf> {
    let mut gone = needed();
    gone.retain(|path| disk.exists(path).is_ok_and(|exists| !exists));
    gone.intersection(&needed()).next().cloned()
}
