//! Memory limits and input files for the fuzz targets, and the bodies of those targets that the ordinary tests replay.
#![allow(dead_code, reason = "the test harnesses have more than the targets use")]

#[path = "../../../raft/tests/scenarios/anything.rs"]
mod anything;
#[path = "../../../raft/tests/scenarios/cluster.rs"]
mod cluster;
#[path = "../../../raft/tests/scenarios/fuzzing.rs"]
pub mod fuzzing;
#[path = "../../../raft/tests/scenarios/random.rs"]
mod random;

#[path = "../../../engine/tests/rounds/count.rs"]
mod count;
#[path = "../../../engine/tests/rounds/hostile.rs"]
pub mod hostile;
#[path = "../../../engine/tests/rounds/single_host.rs"]
mod single_host;
#[path = "../../../engine/tests/rounds/wire.rs"]
mod wire;

use longboat_engine::PeerFile;
use longboat_io::sim::{SimDisk, SimDiskConfig};

/// The memory limit of reading and writing a metadata file of a few kilobytes, including its simulated disk.
pub const FILE_BYTES_MAX: usize = 4 << 20;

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

/// A simulated data directory with one file. Unless `data` starts with `L`, the file holds `magic`, a checksum and then
/// `data`.
pub fn with_file(name: &str, magic: &[u8; 8], data: &[u8]) -> PeerFile {
    let crc = longboat_raft::crc::crc32c(0, data).to_le_bytes();
    let bytes = if data.starts_with(b"L") { data.to_vec() } else { [magic.as_slice(), &crc, data].concat() };
    with_bytes(name, &bytes)
}

/// A simulated data directory with one file, which holds exactly `bytes`.
pub fn with_bytes(name: &str, bytes: &[u8]) -> PeerFile {
    let disk = SimDisk::new(1, SimDiskConfig::default()).process();
    disk.create_dir_all("/data".as_ref()).expect("the disk works");
    let file = PeerFile::new(disk, "/data");
    file.write(name, bytes).expect("the disk works");
    file
}
