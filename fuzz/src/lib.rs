//! Memory limits for the fuzz targets, and the bodies of those targets that the ordinary tests replay.
#![allow(dead_code, reason = "the test harnesses have more than the targets use")]

#[path = "../../benches/tests/counting_allocator/mod.rs"]
mod counting_allocator;

#[path = "../../raft/tests/scenarios/anything.rs"]
mod anything;
#[path = "../../raft/tests/scenarios/cluster.rs"]
mod cluster;
#[path = "../../raft/tests/scenarios/fuzzing.rs"]
pub mod fuzzing;
#[path = "../../raft/tests/scenarios/random.rs"]
mod random;

#[path = "../../engine/tests/rounds/count.rs"]
mod count;
#[path = "../../engine/tests/rounds/hostile.rs"]
pub mod hostile;
#[path = "../../engine/tests/rounds/single_host.rs"]
mod single_host;
#[path = "../../engine/tests/rounds/wire.rs"]
mod wire;

/// The memory limit of a group, including its simulated disks and network, for any input of a few kilobytes.
pub const GROUP_BYTES_MAX: usize = 16 << 20;

/// The memory limit of a host, including its simulated disk, for any input of a few kilobytes.
pub const HOST_BYTES_MAX: usize = 32 << 20;

/// Runs `work`, and panics if the heap grew by more than `bytes_max` at any point.
pub fn bounded<T>(bytes_max: usize, work: impl FnOnce() -> T) -> T {
    let (result, peak) = counting_allocator::peak_bytes(work);
    assert!(peak <= bytes_max, "the heap grew by {peak} bytes; the limit is {bytes_max}");
    result
}
