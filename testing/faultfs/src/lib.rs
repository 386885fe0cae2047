//! A RocksDB file system that simulates power loss and a full disk.
//!
//! Binds RocksDB's `FaultInjectionTestFS`, which drops unsynced file and directory changes. The log store's tests run
//! RocksDB on it and the journal on the simulated disk, so that both lose power together. For tests only.

use rocksdb::Env;
use std::ptr::NonNull;

#[repr(C)]
struct Handle {
    _private: [u8; 0],
}

unsafe extern "C" {
    fn longboat_power_new() -> *mut Handle;
    fn longboat_power_free(power: *mut Handle);
    fn longboat_power_env(power: *mut Handle) -> *mut librocksdb_sys::rocksdb_env_t;
    fn longboat_power_changes(power: *const Handle) -> u64;
    fn longboat_power_stop_after(power: *mut Handle, changes: u64);
    fn longboat_power_off(power: *mut Handle);
    fn longboat_power_is_off(power: *const Handle) -> bool;
    fn longboat_power_fill_after(power: *mut Handle, changes: u64);
    fn longboat_power_fill_in_compaction(power: *mut Handle);
    fn longboat_power_is_full(power: *const Handle) -> bool;
    fn longboat_power_make_room(power: *mut Handle);
    fn longboat_power_restore(power: *mut Handle, seed: u32) -> bool;
}

/// A file system that RocksDB can be opened on and whose power can be cut.
#[derive(Debug)]
pub struct PowerFs {
    handle: NonNull<Handle>,
}

// SAFETY: every call on the handle takes a lock or is atomic in the C++ code.
unsafe impl Send for PowerFs {}
// SAFETY: as above.
unsafe impl Sync for PowerFs {}

impl PowerFs {
    /// The machine's file system, with the power on.
    #[must_use]
    pub fn new() -> Self {
        // SAFETY: the function takes no arguments, and returns a pointer that this value then owns.
        let handle = NonNull::new(unsafe { longboat_power_new() }).expect("`new` of C++ gives no null");
        Self { handle }
    }

    /// Returns the environment that puts a database on this file system.
    #[must_use]
    pub fn env(&self) -> Env {
        // SAFETY: the handle is valid; the environment shares the file system and is freed by its own drop.
        unsafe { Env::from_raw(longboat_power_env(self.handle.as_ptr())) }
    }

    /// The number of calls that changed the disk: creations, renames, removals, writes, and syncs of files and
    /// directories.
    #[must_use]
    pub fn changes(&self) -> u64 {
        // SAFETY: the handle is valid.
        unsafe { longboat_power_changes(self.handle.as_ptr()) }
    }

    /// Cuts the power once the total number of changes reaches `changes`. All later changes fail.
    pub fn stop_after(&self, changes: u64) {
        // SAFETY: the handle is valid.
        unsafe { longboat_power_stop_after(self.handle.as_ptr(), changes) }
    }

    /// Cuts the power now.
    pub fn cut(&self) {
        // SAFETY: the handle is valid.
        unsafe { longboat_power_off(self.handle.as_ptr()) }
    }

    /// Whether the power is off.
    #[must_use]
    pub fn is_off(&self) -> bool {
        // SAFETY: the handle is valid.
        unsafe { longboat_power_is_off(self.handle.as_ptr()) }
    }

    /// Fills the disk once the total number of changes reaches `changes`. All later appends fail.
    pub fn fill_after(&self, changes: u64) {
        // SAFETY: the handle is valid.
        unsafe { longboat_power_fill_after(self.handle.as_ptr(), changes) }
    }

    /// Fills the disk when a compaction next writes.
    pub fn fill_in_compaction(&self) {
        // SAFETY: the handle is valid.
        unsafe { longboat_power_fill_in_compaction(self.handle.as_ptr()) }
    }

    /// Whether an append has found the disk full.
    #[must_use]
    pub fn is_full(&self) -> bool {
        // SAFETY: the handle is valid.
        unsafe { longboat_power_is_full(self.handle.as_ptr()) }
    }

    /// Lets appends succeed again.
    pub fn make_room(&self) {
        // SAFETY: the handle is valid.
        unsafe { longboat_power_make_room(self.handle.as_ptr()) }
    }

    /// Restores the power. Synced data survives, and with a nonzero seed so does a random part of the rest. All
    /// databases must be closed.
    ///
    /// # Panics
    /// If the underlying file system fails.
    pub fn restore(&self, seed: u32) {
        // SAFETY: the handle is valid.
        let restored = unsafe { longboat_power_restore(self.handle.as_ptr(), seed) };
        assert!(restored, "cannot restore power: the underlying file system failed");
    }
}

impl Default for PowerFs {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for PowerFs {
    fn drop(&mut self) {
        // SAFETY: the handle is valid until here; environments that still use the file system share it.
        unsafe { longboat_power_free(self.handle.as_ptr()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rocksdb::{DB, Options, WriteOptions};

    fn open(fs: &PowerFs, dir: &std::path::Path) -> DB {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.set_env(&fs.env());
        DB::open(&options, dir).expect("opens")
    }

    /// Opens a database and syncs one key, which also syncs the log's directory entry.
    fn begun() -> (tempfile::TempDir, PowerFs, DB) {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let fs = PowerFs::new();
        let db = open(&fs, dir.path());
        let mut synced = WriteOptions::default();
        synced.set_sync(true);
        db.put_opt(b"synced", b"1", &synced).expect("written");
        (dir, fs, db)
    }

    #[test]
    fn only_synced_data_survives() {
        let (dir, fs, db) = begun();
        db.put(b"unsynced", b"1").expect("written");
        assert!(fs.changes() > 5);
        fs.cut();
        assert!(fs.is_off());
        drop(db);
        fs.restore(0);
        let db = open(&fs, dir.path());
        assert_eq!(db.get(b"synced").expect("read").as_deref(), Some(&b"1"[..]));
        assert_eq!(db.get(b"unsynced").expect("read"), None);
    }

    /// The write-ahead log may end at any point after its last sync.
    #[test]
    fn with_a_seed_some_unsynced_data_survives() {
        let survivors = |seed: u32| {
            let (dir, fs, db) = begun();
            (0..100_u8).for_each(|n| db.put([n], b"1").expect("written"));
            fs.cut();
            drop(db);
            fs.restore(seed);
            let db = open(&fs, dir.path());
            let there: Vec<bool> = (0..100_u8).map(|n| db.get([n]).expect("read").is_some()).collect();
            assert!(there.is_sorted_by_key(|there| !there), "a later write survived an earlier one: {there:?}");
            there.iter().filter(|there| **there).count()
        };
        assert_eq!(survivors(0), 0);
        let counts: Vec<usize> = (1..=8).map(survivors).collect();
        assert!(counts.iter().any(|n| (1..100).contains(n)), "{counts:?}");
    }

    #[test]
    fn power_loss_fails_all_later_changes() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let fs = PowerFs::new();
        let db = open(&fs, dir.path());
        fs.stop_after(fs.changes());
        assert!(db.put(b"a", b"1").is_err());
        assert!(fs.is_off());
        assert!(db.put(b"a", b"1").is_err());
    }
}
