//! Measures the free disk space that decides whether a host drops its pins.

use longboat_io::Disk;
use std::path::Path;

/// The prefix of the spool's directories that hold saved pins. Every other directory holds an export that is being
/// transferred.
pub(super) const SAVES_PREFIX: &str = "moment-";

/// The free space of the data directory, plus the size of the exports in `spool` that are being transferred. Those
/// exports are deleted soon, and dropping a pin would not free their space.
pub(super) fn free_bytes_after_transfers(disk: &dyn Disk, spool: &Path) -> Option<u64> {
    let exported_bytes = || {
        let names = disk.list(spool).unwrap_or_default();
        let exports = names.iter().filter(|name| !name.to_string_lossy().starts_with(SAVES_PREFIX));
        exports.map(|name| tree_bytes(disk, &spool.join(name))).sum::<u64>()
    };
    // An export may grow or be deleted while the free space is measured.
    let before = exported_bytes();
    let free_bytes = disk.free_bytes(spool.parent()?).ok()?;
    Some(free_bytes.saturating_add(before.max(exported_bytes())))
}

fn tree_bytes(disk: &dyn Disk, path: &Path) -> u64 {
    match disk.list(path) {
        Ok(names) => names.iter().map(|name| tree_bytes(disk, &path.join(name))).sum(),
        Err(_) => disk.open_read(path).and_then(|file| file.len()).unwrap_or(0),
    }
}
