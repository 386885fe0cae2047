//! Measures a directory's synced writes, made as the journal makes them: aligned overwrites of a zero-filled file.

use longboat_io::{Disk, DiskFile, RealDisk};
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

/// The size of the scratch file: a default journal segment.
const FILE_BYTES: u64 = 64 << 20;
/// The free space that the check requires, so that it does not fill a disk that a host is using.
const FREE_BYTES_MIN: u64 = 4 * FILE_BYTES;
/// The smallest journal record, and the alignment of direct writes.
const SMALL_BYTES: usize = 4096;
/// The size of a journal record under heavy load.
const LARGE_BYTES: usize = 4 << 20;
/// Writes per phase, which bounds the memory for their latencies.
const WRITES_MAX: usize = 1 << 20;

/// The result of [`check_disk`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskReport {
    /// The number of synced 4 KiB writes that were timed.
    pub syncs: u64,
    /// The median latency of the synced writes.
    pub sync_p50: Duration,
    /// The 99th percentile of the latency of the synced writes.
    pub sync_p99: Duration,
    /// The latency of the slowest synced write.
    pub sync_max: Duration,
    /// The throughput of synced 4 MiB writes.
    pub bytes_per_s: u64,
    /// The free space before the check, if the file system reports it.
    pub free_bytes: Option<u64>,
}

/// Measures the sync latency and throughput of the disk that holds `dir`, each for half of `duration`. Blocks.
///
/// The check uses a 64 MiB scratch file, which is unlinked before it grows. The check slows any host on the same disk.
///
/// # Errors
/// Fails if `dir` does not exist, is not writable or has less than 256 MiB free, or if a write fails.
pub fn check_disk(dir: &Path, duration: Duration) -> io::Result<DiskReport> {
    measure(dir, duration).map_err(|e| io::Error::new(e.kind(), format!("cannot check {}: {e}", dir.display())))
}

fn measure(dir: &Path, duration: Duration) -> io::Result<DiskReport> {
    let free_bytes = RealDisk.free_bytes(dir).ok();
    if let Some(free) = free_bytes.filter(|free| *free < FREE_BYTES_MIN) {
        let why = format!("the check needs {FREE_BYTES_MIN} free bytes, but {free} are free");
        return Err(io::Error::new(io::ErrorKind::StorageFull, why));
    }
    // The file's name starts with a dot, so that a host that creates its store in this directory ignores the file.
    let name = tempfile::Builder::new().prefix(".longboat-checkdisk").tempfile_in(dir)?.into_temp_path();
    // Turn off copy-on-write, as for a journal segment. Where that fails, the journal's writes are copy-on-write too.
    let _ = RealDisk.overwrite_in_place(&name);
    let mut file = RealDisk.open(&name)?;
    // Write once before the file is unlinked, because the first direct I/O write reopens the file by its name.
    file.write_zeros(0, SMALL_BYTES as u64)?;
    name.close()?;
    file.allocate(FILE_BYTES)?;
    file.write_zeros(0, FILE_BYTES)?;
    file.sync_data()?;

    // Write incompressible data, because some file systems and disks store zeros for free.
    let mut rng = longboat_raft::Rng::new(u64::from_le_bytes(longboat_io::random()?));
    let memory: Vec<u8> = (0..(LARGE_BYTES + SMALL_BYTES) / 8).flat_map(|_| rng.next().to_le_bytes()).collect();
    let aligned = &memory[memory.as_ptr().align_offset(SMALL_BYTES)..];
    let mut small = time_writes(&mut *file, &aligned[..SMALL_BYTES], duration / 2)?;
    let large = time_writes(&mut *file, &aligned[..LARGE_BYTES], duration / 2)?;
    small.sort_unstable();
    let percentile = |percent: usize| small[(small.len() * percent).div_ceil(100) - 1];
    Ok(DiskReport {
        syncs: small.len() as u64,
        sync_p50: percentile(50),
        sync_p99: percentile(99),
        sync_max: percentile(100),
        bytes_per_s: (large.len() as f64 * LARGE_BYTES as f64 / large.iter().sum::<Duration>().as_secs_f64()) as u64,
        free_bytes,
    })
}

/// Writes and syncs `bytes` sequentially, at least once, and returns the latencies.
fn time_writes(file: &mut dyn DiskFile, bytes: &[u8], duration: Duration) -> io::Result<Vec<Duration>> {
    let (until, mut latencies) = (crate::after(duration), Vec::new());
    for offset in (0..FILE_BYTES).step_by(bytes.len()).cycle().take(WRITES_MAX) {
        let start = Instant::now();
        file.submit_write_sync(offset, &[bytes]);
        file.poll_write_sync().expect("a real file completes the write when it is submitted")?;
        latencies.push(start.elapsed());
        if Instant::now() >= until {
            break;
        }
    }
    Ok(latencies)
}
