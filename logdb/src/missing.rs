//! Finds files that were deleted under an open store, which goes on using their descriptors.

use longboat_io::Disk;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// Returns a needed file that is missing or shorter than `bytes_min`. The file must be in `needed` both before and
/// after the check.
///
/// The store deletes a file only once it is not needed, and reuses no name. So a file that the store itself deleted is
/// absent from the second `needed` set, and is never reported.
pub(crate) fn find(disk: &dyn Disk, bytes_min: u64, needed: impl Fn() -> BTreeSet<PathBuf>) -> Option<PathBuf> {
    let mut gone = needed();
    let is_short = |path: &PathBuf| disk.open_read(path).and_then(|file| file.len()).is_ok_and(|len| len < bytes_min);
    gone.retain(|path| disk.exists(path).is_ok_and(|exists| !exists) || (bytes_min > 0 && is_short(path)));
    gone.intersection(&needed()).next().cloned()
}
