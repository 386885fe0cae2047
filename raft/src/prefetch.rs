//! Hints that bring memory into the CPU cache.
//!
//! With many groups, a replica's state leaves the cache between two of its messages. The resulting cache misses
//! dominate the cost of a request. Prefetching a batch of replicas, one level of pointers at a time, lets those misses
//! overlap.

const LINE_BYTES: usize = 64;

/// Prefetches all of `value`, but nothing that it points to.
#[inline(always)]
pub fn prefetch<T: ?Sized>(value: &T) {
    prefetch_range(std::ptr::from_ref(value).addr(), size_of_val(value));
}

/// Prefetches `bytes` bytes starting at `address`. The address need not be valid. A constant length costs one
/// instruction per cache line, because the loop does not depend on the address.
#[inline(always)]
pub fn prefetch_range(address: usize, bytes: usize) {
    for line in 0..bytes.div_ceil(LINE_BYTES) {
        prefetch_line(address.wrapping_add(line * LINE_BYTES));
    }
    if bytes > 1 {
        prefetch_line(address.wrapping_add(bytes - 1));
    }
}

#[cfg(target_arch = "x86_64")]
#[inline(always)]
fn prefetch_line(address: usize) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    // SAFETY: every x86-64 processor has the instruction, and it accesses no memory, so any address is allowed.
    unsafe { _mm_prefetch::<_MM_HINT_T0>(std::ptr::without_provenance(address)) };
}

#[cfg(target_arch = "aarch64")]
#[inline(always)]
fn prefetch_line(address: usize) {
    // SAFETY: the instruction is a hint that cannot fault, so any address is allowed.
    unsafe { std::arch::asm!("prfm pldl1keep, [{}]", in(reg) address, options(nostack, preserves_flags, readonly)) };
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
fn prefetch_line(_address: usize) {}
