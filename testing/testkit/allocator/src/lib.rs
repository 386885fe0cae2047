//! The counting global allocator of the allocation tests, the memory test and the fuzz targets.
//!
//! Using this crate installs the allocator for the whole binary, so the crate is separate from `testkit`.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

static ALLOCATIONS: AtomicU64 = AtomicU64::new(0);
static LIVE_BYTES: AtomicUsize = AtomicUsize::new(0);
static PEAK_BYTES: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static THREAD_ALLOCATIONS: Cell<usize> = const { Cell::new(0) };
}

/// Allocations and reallocations by all threads so far.
pub fn process_allocations() -> u64 {
    ALLOCATIONS.load(Relaxed)
}

/// Allocations and reallocations by this thread while `work` runs.
pub fn thread_allocations(work: impl FnOnce()) -> usize {
    let before = THREAD_ALLOCATIONS.get();
    work();
    THREAD_ALLOCATIONS.get() - before
}

/// Bytes currently allocated by the process.
pub fn live_bytes() -> usize {
    LIVE_BYTES.load(Relaxed)
}

/// Runs `work`, and also returns the peak growth of the process's heap meanwhile. Calls must not overlap.
pub fn peak_bytes<T>(work: impl FnOnce() -> T) -> (T, usize) {
    let before = live_bytes();
    PEAK_BYTES.store(before, Relaxed);
    (work(), PEAK_BYTES.load(Relaxed).saturating_sub(before))
}

struct Counting;

#[global_allocator]
static COUNTING: Counting = Counting;

fn count(bytes: usize) {
    ALLOCATIONS.fetch_add(1, Relaxed);
    let _ = THREAD_ALLOCATIONS.try_with(|count| count.set(count.get() + 1));
    PEAK_BYTES.fetch_max(LIVE_BYTES.fetch_add(bytes, Relaxed) + bytes, Relaxed);
}

// SAFETY: every call is forwarded unchanged to the system allocator, and counting does not allocate.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        // SAFETY: the caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size());
        // SAFETY: as above.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        // The old and the new block may both exist for a moment.
        count(bytes);
        LIVE_BYTES.fetch_sub(layout.size(), Relaxed);
        // SAFETY: as above.
        unsafe { System.realloc(at, layout, bytes) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        LIVE_BYTES.fetch_sub(layout.size(), Relaxed);
        // SAFETY: as above.
        unsafe { System.dealloc(at, layout) }
    }
}
