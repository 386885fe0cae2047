//! Shrinks RocksDB's files as its disk fills up.
//!
//! A compaction deletes its inputs only once it has written all its outputs, and a compaction of level 0 cannot be
//! divided. With RocksDB's default sizes, a compaction can need twice the default disk reserve. No deletion would then
//! ever free space.
//!
//! Invariant: the next compaction needs about a quarter of the free space, unless the application has set the sizes.

use super::rocks::Db;
use super::tuning::Tuning;

/// The bounds of a file's size. The upper bound is RocksDB's default.
const FILE_BYTES_MIN: u64 = 1 << 20;
pub(super) const FILE_BYTES_MAX: u64 = 64 << 20;
/// The number of files in one compaction. A compaction of level 0 takes four files from each of two levels.
pub(super) const COMPACTION_FILES: u64 = 8;
const FREE_BYTES_PER_FILE_BYTE: u64 = 4 * COMPACTION_FILES;

pub(super) struct FileSizes {
    file_bytes: u64,
    tuning: Tuning,
}

impl FileSizes {
    pub(super) fn new(tuning: Tuning) -> Self {
        Self { file_bytes: FILE_BYTES_MAX, tuning }
    }

    /// Measures the free space, and changes the options of `db` if needed.
    pub(super) fn adapt(&mut self, db: &Db) {
        // Some file systems report zeros.
        let Some(volume) = rustix::fs::statvfs(db.path()).ok().filter(|volume| volume.f_blocks > 0) else { return };
        let file_bytes = next_size(self.file_bytes, volume.f_bavail.saturating_mul(volume.f_frsize));
        if file_bytes == std::mem::replace(&mut self.file_bytes, file_bytes) {
            return;
        }
        let sizes = [
            ("write_buffer_size", file_bytes.min(self.tuning.memtable_bytes())),
            ("target_file_size_base", file_bytes),
            ("max_bytes_for_level_base", file_bytes * COMPACTION_FILES / 2),
            ("max_compaction_bytes", file_bytes * COMPACTION_FILES),
        ];
        let ours = sizes.into_iter().filter(|(name, _)| !self.tuning.overrides(name));
        let texts = Vec::from_iter(ours.map(|(name, bytes)| (name, bytes.to_string())));
        let options = Vec::from_iter(texts.iter().map(|(name, bytes)| (*name, bytes.as_str())));
        if !options.is_empty()
            && let Err(error) = db.set_options(&options)
        {
            tracing::warn!(%error, file_bytes, "cannot fit the files of the ranges to the free disk space");
        }
    }
}

/// The size grows only at twice the free space at which it shrinks, because compactions make the free space fluctuate.
fn next_size(file_bytes: u64, free_bytes: u64) -> u64 {
    let fitting = |free: u64| 1 << (free / FREE_BYTES_PER_FILE_BYTE).clamp(FILE_BYTES_MIN, FILE_BYTES_MAX).ilog2();
    file_bytes.clamp(fitting(free_bytes / 2), fitting(free_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_shrink_with_the_free_space_and_grow_with_a_margin() {
        let mut file_bytes = FILE_BYTES_MAX;
        for (free_mib, file_mib) in [(2048, 64), (2047, 32), (256, 8), (255, 4), (511, 4), (512, 8), (0, 1), (4096, 64)]
        {
            file_bytes = next_size(file_bytes, free_mib << 20);
            assert_eq!(file_bytes >> 20, file_mib, "with {free_mib} MiB free");
        }
    }
}
