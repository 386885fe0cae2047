//! Memory hints to the operating system: huge pages and heap trimming. Also the process's use of its memory limit.
//!
//! Callers decide when to give the hints; this module must not know who uses the memory.

pub use crate::platform::{prefer_huge_pages, trim_heap as trim};

/// The size and alignment of a huge page on supported machines.
pub const HUGE_PAGE_BYTES: usize = 2 << 20;

static LIMIT_BYTES: std::sync::OnceLock<u64> = std::sync::OnceLock::new();

/// Records the memory limit of the process. Calls after the first have no effect.
pub fn set_limit(bytes: u64) {
    LIMIT_BYTES.get_or_init(|| bytes);
}

/// The process's resident memory and its limit, in bytes. `None` if there is no limit, or the system reports no usage.
pub fn usage() -> Option<(u64, u64)> {
    let limit = *LIMIT_BYTES.get()?;
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB"))?;
    Some((resident.trim().parse::<u64>().ok()? << 10, limit))
}

#[cfg(all(test, target_os = "linux", target_env = "gnu", not(feature = "portable")))]
mod tests {
    use super::*;

    /// Resident memory in pages, by proc(5).
    fn resident_pages() -> usize {
        let statm = std::fs::read_to_string("/proc/self/statm").expect("there is a proc");
        statm.split(' ').nth(1).and_then(|pages| pages.parse().ok()).expect("the second number")
    }

    #[test]
    fn huge_page_advice_preserves_contents() {
        let mut bytes: Vec<u8> = Vec::with_capacity(3 * HUGE_PAGE_BYTES);
        prefer_huge_pages(bytes.spare_capacity_mut());
        prefer_huge_pages(&bytes.spare_capacity_mut()[5..6]);
        prefer_huge_pages::<u8>(&[]);
        prefer_huge_pages(&[(), ()]);
        // Uses little memory, because another test in this module counts resident pages.
        bytes.extend((0..50_000).map(|i| i as u8));
        assert!(bytes.iter().enumerate().all(|(i, b)| *b == i as u8));
    }

    #[test]
    fn free_memory_below_used_memory_is_returned() {
        const BLOCK: usize = 8 << 10;
        let mut blocks: Vec<_> = (0..8 << 10).map(|i| vec![i as u8; BLOCK]).collect();
        // The allocator trims the top of a heap and empty heaps by itself, so keep some blocks allocated throughout the
        // heap.
        let mut number = 0;
        blocks.retain(|_| {
            number += 1;
            number % 64 == 0
        });
        let before = resident_pages();
        trim();
        let after = resident_pages();
        assert!(after + (4 << 10) < before, "{before} pages were resident, {after} are");
        drop(blocks);
    }
}
