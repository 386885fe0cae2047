//! Overlaps the round trips of reads and deletions in a bucket, within the memory of one large download.
//!
//! Invariant: a directory is read in order and on the caller's thread, so the simulator stays deterministic.

use super::BackupDir;
use std::collections::VecDeque;
use std::thread::{self, ScopedJoinHandle};

/// The most memory that one download uses.
const MEMORY_BYTES: u64 = 20 << 20;
const READS_MAX: u64 = 32;
/// The memory that a reader uses in addition to the downloaded bytes: a block of the snapshot, and buffers.
const READER_BYTES: u64 = 384 << 10;

impl BackupDir {
    /// Calls `read` for each item, and then `done` with the outcome, in order and until `done` fails. `bytes` says how
    /// much of an export `read` needs. Zero stands for the header alone.
    pub fn read_each<I: Sync, T: Send, E>(
        &self,
        items: &[I],
        bytes: impl Fn(&I) -> u64,
        read: impl Fn(&I) -> T + Sync,
        mut done: impl FnMut(&I, T) -> Result<(), E>,
    ) -> Result<(), E> {
        if !self.is_bucket() {
            return items.iter().try_for_each(|item| done(item, read(item)));
        }
        let cost = |item| bytes(item).saturating_add(READER_BYTES).clamp(MEMORY_BYTES / READS_MAX, MEMORY_BYTES);
        let read = &read;
        thread::scope(|scope| {
            let mut waiting = items.iter().peekable();
            let mut running = VecDeque::<Option<ScopedJoinHandle<'_, T>>>::new();
            let mut free = MEMORY_BYTES;
            for item in items {
                while let Some(next) = waiting.next_if(|next| cost(next) <= free) {
                    free -= cost(next);
                    let thread = thread::Builder::new().name("lb-download".to_owned());
                    running.push_back(thread.spawn_scoped(scope, move || read(next)).ok());
                }
                let outcome = match running.pop_front().expect("any one item fits") {
                    Some(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
                    // The process has no thread to spare.
                    None => read(item),
                };
                done(item, outcome)?;
                free += cost(item);
            }
            Ok(())
        })
    }

    /// Like [`Self::read_each`], but returns all outcomes, or the first error.
    pub fn read_all<I: Sync, T: Send, E: Send>(
        &self,
        items: &[I],
        bytes: impl Fn(&I) -> u64,
        read: impl Fn(&I) -> Result<T, E> + Sync,
    ) -> Result<Vec<T>, E> {
        let mut all = Vec::with_capacity(items.len());
        self.read_each(items, bytes, read, |_, outcome| outcome.map(|value| all.push(value)))?;
        Ok(all)
    }
}
