//! The simulated disk: a seeded in-memory file system with the three faults that matter to a log.
//!
//! - *Process kill*: handles become invalid and the page cache survives, possibly with part of the write in flight.
//! - *Power loss*: any subset of unsynced sectors and unsynced directory changes survives.
//! - *Failed sync*: reported once. The pages stay readable and look clean, later syncs skip them, and a power loss
//!   drops them unless they are rewritten.
//!
//! Submitted writes complete in simulated time: see [`SimDisk::set_now`] and [`SimDisk::next_completion`]. Blocking
//! calls take no time. Each simulated host has one disk. The disk uses no real clock or randomness, so equal seeds and
//! calls give equal results.

use crate::disk::SharedDisk;
use longboat_raft::{Rng, Time};
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

mod content;
mod pages;
mod process;
mod sectors;
mod stopping;
mod tree;

pub use stopping::StoppingDisk;

use content::Content;
use process::SimProcess;
use tree::Tree;

/// How a simulated disk behaves.
#[derive(Clone, Copy, Debug)]
pub struct SimDiskConfig {
    /// The unit of atomicity on power loss: 512 or 4,096 bytes.
    pub sector_bytes: usize,
    /// The minimum latency of a submitted write, in nanoseconds.
    pub latency_nanos: u64,
    /// The maximum random latency added to each write, in nanoseconds.
    pub jitter_nanos: u64,
    /// The total capacity, in bytes.
    pub capacity_bytes: u64,
}

impl Default for SimDiskConfig {
    fn default() -> Self {
        Self { sector_bytes: 512, latency_nanos: 80_000, jitter_nanos: 120_000, capacity_bytes: u64::MAX }
    }
}

/// The calls that a fault can be injected into.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SimOp {
    /// Reading from a file.
    Read,
    /// Writing to a file, with a blocking call or asynchronously with `submit_write_sync`. A failed write leaves the
    /// file unchanged.
    Write,
    /// Syncing a file, with a blocking call or asynchronously with `submit_write_sync`. A failed sync marks the dirty
    /// sectors clean without writing them.
    Sync,
    /// Creating, allocating, renaming or removing files and directories, or syncing a directory.
    Metadata,
}

/// The simulator's handle to a host's disk. Clones refer to the same disk.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
}

#[derive(Clone, Debug)]
struct State {
    config: SimDiskConfig,
    rng: Rng,
    now: Time,
    stalled_until: Time,
    tree: Tree,
    files: BTreeMap<u64, Content>,
    next_file: u64,
    /// The current process. Handles of earlier processes are invalid.
    process: u64,
    locked: Vec<PathBuf>,
    /// Whether a file name was removed or a file's last handle was closed, so that some files may now be unreachable.
    is_loose: bool,
    faults: Vec<Fault>,
    /// The number of injected faults that fired, plus calls refused by a limit.
    faults_fired: u64,
    /// The number of mutating calls so far.
    changes: u64,
    /// After this many mutating calls, the machine stops partway through the next call.
    stop_after: Option<u64>,
    /// The limit on open files.
    handles_max: usize,
    is_read_only: bool,
    /// The files torn by the last power loss.
    torn: Vec<PathBuf>,
}

#[derive(Clone, Copy, Debug)]
struct Fault {
    op: SimOp,
    skip: u64,
    error: Injected,
}

/// An error to inject.
#[derive(Clone, Copy, Debug)]
enum Injected {
    Kind(io::ErrorKind),
    /// An operating system error code.
    Code(i32),
}

impl Injected {
    fn error(self) -> io::Error {
        match self {
            Self::Kind(kind) => kind.into(),
            Self::Code(code) => io::Error::from_raw_os_error(code),
        }
    }
}

impl SimDisk {
    /// An empty disk.
    pub fn new(seed: u64, config: SimDiskConfig) -> Self {
        assert!(
            matches!(config.sector_bytes, 512 | 4096),
            "sector size must be 512 or 4096 bytes, got {}",
            config.sector_bytes
        );
        let state = State {
            config,
            rng: Rng::new(seed),
            now: Time::ZERO,
            stalled_until: Time::ZERO,
            tree: Tree::default(),
            files: BTreeMap::new(),
            next_file: 0,
            process: 0,
            locked: Vec::new(),
            is_loose: false,
            faults: Vec::new(),
            faults_fired: 0,
            changes: 0,
            stop_after: None,
            handles_max: usize::MAX,
            is_read_only: false,
            torn: Vec::new(),
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// Returns the current process's view of the disk. A kill or power loss invalidates the view, and the next process
    /// needs a new view.
    pub fn process(&self) -> SharedDisk {
        let process = self.state.lock().process;
        Arc::new(SimProcess { state: Arc::clone(&self.state), process })
    }

    /// Returns an independent copy, for a kill or power loss. Handles stay with the original, and a write in flight
    /// cannot be polled on the copy.
    pub fn fork(&self) -> Self {
        let mut state = self.state.lock().clone();
        state.process += 1;
        state.is_loose = true;
        for file in state.files.values_mut() {
            file.handles = 0;
        }
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// Reseeds the random choices, so that forks of one disk diverge.
    pub fn reseed(&self, seed: u64) {
        self.state.lock().rng = Rng::new(seed);
    }

    /// The current simulated time.
    pub fn now(&self) -> Time {
        self.state.lock().now
    }

    /// Advances the simulated time.
    pub fn set_now(&self, now: Time) {
        let mut state = self.state.lock();
        assert!(now >= state.now, "time went back from {:?} to {now:?}", state.now);
        state.now = now;
    }

    /// The earliest completion time of the submitted writes whose results have not been polled.
    pub fn next_completion(&self) -> Option<Time> {
        self.state.lock().files.values().filter_map(Content::completes_at).min()
    }

    /// The earliest time after `now` at which a submitted write completes.
    pub fn next_completion_after(&self, now: Time) -> Option<Time> {
        self.state.lock().files.values().filter_map(Content::completes_at).filter(|at| *at > now).min()
    }

    /// Delays all submitted writes, including those in flight, until this time.
    pub fn stall_until(&self, until: Time) {
        let mut state = self.state.lock();
        state.stalled_until = state.stalled_until.max(until);
        for file in state.files.values_mut() {
            file.delay_until(until);
        }
    }

    /// Fails one `op` call with `kind`, after `skip` successful calls.
    pub fn inject(&self, op: SimOp, skip: u64, kind: io::ErrorKind) {
        self.state.lock().faults.push(Fault { op, skip, error: Injected::Kind(kind) });
    }

    /// Like [`SimDisk::inject`], with an operating system error code: 5 is EIO, 24 is EMFILE.
    pub fn inject_code(&self, op: SimOp, skip: u64, code: i32) {
        self.state.lock().faults.push(Fault { op, skip, error: Injected::Code(code) });
    }

    /// Whether an injected fault has fired, or a limit has refused a call.
    pub fn has_faulted(&self) -> bool {
        self.state.lock().faults_fired > 0
    }

    /// Cancels pending faults and a pending stop.
    pub fn clear_faults(&self) {
        let mut state = self.state.lock();
        state.faults.clear();
        if !state.is_stopped() {
            state.stop_after = None;
        }
    }

    /// Frees all files, even if handles remain. The disk must not be used afterwards.
    pub fn discard(&self) {
        let mut state = self.state.lock();
        state.end_process();
        state.files.clear();
        state.tree = Tree::default();
    }

    /// Sets the latency and jitter of later submitted writes, in nanoseconds.
    pub fn set_delays(&self, latency_nanos: u64, jitter_nanos: u64) {
        let mut state = self.state.lock();
        (state.config.latency_nanos, state.config.jitter_nanos) = (latency_nanos, jitter_nanos);
    }

    /// Sets the total capacity, in bytes.
    pub fn set_capacity(&self, bytes: u64) {
        self.state.lock().config.capacity_bytes = bytes;
    }

    /// Sets the capacity so that `left` bytes are free.
    pub fn fill_to(&self, left: u64) {
        let mut state = self.state.lock();
        state.config.capacity_bytes = state.used_bytes() + left;
    }

    /// Limits the number of open files. At the limit, opening or creating a file, and locking, listing or syncing a
    /// directory, fail with EMFILE.
    pub fn set_handles_max(&self, handles: usize) {
        self.state.lock().handles_max = handles;
    }

    /// While set, changes and opens for writing fail with EROFS. Writes already submitted still complete.
    pub fn set_read_only(&self, is_read_only: bool) {
        self.state.lock().is_read_only = is_read_only;
    }

    /// Removes the capacity and open file limits, and makes the disk writable.
    pub fn lift_limits(&self) {
        let mut state = self.state.lock();
        (state.config.capacity_bytes, state.handles_max, state.is_read_only) = (u64::MAX, usize::MAX, false);
    }

    /// The number of mutating calls so far.
    pub fn changes(&self) -> u64 {
        self.state.lock().changes
    }

    /// Allows `changes` more mutating calls. The next call fails partway, and all later calls fail until a kill or
    /// power loss.
    pub fn stop_after(&self, changes: u64) {
        let mut state = self.state.lock();
        state.stop_after = Some(state.changes + changes);
    }

    /// Whether the machine has stopped.
    pub fn is_stopped(&self) -> bool {
        self.state.lock().is_stopped()
    }

    /// Kills the process: invalidates its handles and releases its locks. The page cache survives.
    pub fn kill(&self) {
        let mut state = self.state.lock();
        let State { files, rng, .. } = &mut *state;
        for file in files.values_mut() {
            file.interrupt(rng);
        }
        state.end_process();
    }

    /// Cuts the power. A random part of the unsynced data survives.
    pub fn power_loss(&self) {
        let mut state = self.state.lock();
        let State { files, rng, tree, torn, .. } = &mut *state;
        // Vary the survival rate between power losses, from none of the unsynced data to all of it.
        let survives = 64 * (rng.next() % 5);
        let mut in_part = Vec::new();
        for (id, file) in files {
            if file.power_loss(rng, survives) {
                in_part.push(*id);
            }
        }
        tree.power_loss(rng, survives);
        torn.clear();
        if !in_part.is_empty() {
            let is_torn = |path: &PathBuf| tree.file(path).is_ok_and(|id| in_part.contains(&id));
            torn.extend(tree.file_names().into_iter().filter(is_torn));
        }
        state.end_process();
        state.drop_unreachable();
    }

    /// The files in which an in-flight write partly survived the last power loss.
    pub fn torn_files(&self) -> Vec<PathBuf> {
        self.state.lock().torn.clone()
    }

    /// All files, sorted by name.
    pub fn files(&self) -> Vec<PathBuf> {
        self.state.lock().tree.file_names()
    }

    /// The number of open file handles.
    pub fn handles(&self) -> usize {
        self.state.lock().handles()
    }

    /// The bytes of a file, as a process would read them.
    ///
    /// # Errors
    /// `NotFound` when there is no such file.
    pub fn contents(&self, path: &Path) -> io::Result<Vec<u8>> {
        let state = self.state.lock();
        Ok(state.files[&state.tree.file(path)?].seen().to_vec())
    }

    /// A file's contents after a power loss that drops all unsynced data.
    ///
    /// # Errors
    /// `NotFound` when there is no such file.
    pub fn durable_contents(&self, path: &Path) -> io::Result<Vec<u8>> {
        let state = self.state.lock();
        let id = state.tree.file(path)?;
        Ok(state.files[&id].durable().to_vec())
    }

    /// Silently changes a file's bytes, to simulate corruption or a restored older copy.
    ///
    /// # Errors
    /// `NotFound` when there is no such file.
    pub fn damage(&self, path: &Path, change: impl FnOnce(&mut [u8])) -> io::Result<()> {
        let mut state = self.state.lock();
        let id = state.tree.file(path)?;
        state.files.get_mut(&id).expect("a named file exists").damage(change);
        Ok(())
    }

    /// Makes the sectors of this range fail with EIO until they are rewritten. The sectors are assumed not to be
    /// cached.
    ///
    /// # Errors
    /// `NotFound` when there is no such file.
    pub fn wear_out(&self, path: &Path, bytes: Range<usize>) -> io::Result<()> {
        let mut state = self.state.lock();
        let id = state.tree.file(path)?;
        state.files.get_mut(&id).expect("a named file exists").wear_out(bytes);
        Ok(())
    }

    /// A deterministic hash of all file names and contents.
    pub fn digest(&self) -> u64 {
        let state = self.state.lock();
        let mut hash = 0xcbf2_9ce4_8422_2325;
        for path in state.tree.file_names() {
            let id = state.tree.file(&path).expect("the file was just listed");
            for bytes in [path.as_os_str().as_encoded_bytes(), &state.files[&id].seen().to_vec()] {
                hash = bytes.iter().fold(hash, |h: u64, b| (h ^ u64::from(*b)).wrapping_mul(0x100_0000_01b3));
            }
        }
        hash
    }
}

impl fmt::Debug for SimDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = self.state.lock();
        f.debug_struct("SimDisk").field("now", &state.now).field("files", &state.files.len()).finish_non_exhaustive()
    }
}

impl State {
    fn end_process(&mut self) {
        self.process += 1;
        self.is_loose = true;
        self.locked.clear();
        self.stop_after = None;
        for file in self.files.values_mut() {
            file.end_process();
        }
    }

    /// Frees the files that have no open handle and no name, current or durable.
    fn drop_unreachable(&mut self) {
        if !std::mem::take(&mut self.is_loose) {
            return;
        }
        let reachable = self.tree.files();
        self.files.retain(|id, file| file.handles > 0 || reachable.contains(id));
    }

    fn is_stopped(&self) -> bool {
        self.stop_after.is_some_and(|n| self.changes > n)
    }

    /// Returns the injected fault that fires on this call, if any.
    fn strikes(&mut self, op: SimOp) -> Option<Injected> {
        let at = self.faults.iter().position(|f| f.op == op)?;
        if self.faults[at].skip > 0 {
            self.faults[at].skip -= 1;
            return None;
        }
        self.faults_fired += 1;
        Some(self.faults.remove(at).error)
    }

    fn fault(&mut self, op: SimOp) -> io::Result<()> {
        self.strikes(op).map_or(Ok(()), |injected| Err(injected.error()))
    }

    /// Counts a mutating call. An error means that the machine stops partway through it.
    fn change(&mut self) -> io::Result<()> {
        self.changes += 1;
        if self.is_stopped() { Err(stopped()) } else { Ok(()) }
    }

    fn handles(&self) -> usize {
        self.files.values().map(|f| f.handles).sum()
    }

    /// Fails with EMFILE if the process cannot open another file.
    fn handle(&mut self) -> io::Result<()> {
        let is_free = self.handles_max == usize::MAX || self.handles() < self.handles_max;
        if is_free { Ok(()) } else { Err(self.refuse(io::Error::from_raw_os_error(Errno::MFILE.raw_os_error()))) }
    }

    /// Fails with EROFS if the file system is read-only.
    fn writable(&mut self) -> io::Result<()> {
        if !self.is_read_only {
            return Ok(());
        }
        Err(self.refuse(io::Error::from_raw_os_error(Errno::ROFS.raw_os_error())))
    }

    fn refuse(&mut self, error: io::Error) -> io::Error {
        self.faults_fired += 1;
        error
    }

    fn used_bytes(&self) -> u64 {
        self.files.values().map(|f| f.seen().len() as u64).sum()
    }

    /// Fails if growing the file to `len` would exceed the capacity.
    fn room(&mut self, id: u64, len: u64) -> io::Result<()> {
        let more = len.saturating_sub(self.files[&id].seen().len() as u64);
        if more > 0 && self.used_bytes() + more > self.config.capacity_bytes {
            return Err(self.refuse(io::ErrorKind::StorageFull.into()));
        }
        Ok(())
    }

    /// Fails with EIO if the range includes a bad sector.
    fn readable(&mut self, id: u64, bytes: Range<usize>) -> io::Result<()> {
        if self.files[&id].is_readable(bytes) {
            return Ok(());
        }
        Err(self.refuse(io::Error::from_raw_os_error(Errno::IO.raw_os_error())))
    }

    /// Draws the completion time of a write submitted now.
    fn completion(&mut self) -> Time {
        let jitter = if self.config.jitter_nanos == 0 { 0 } else { self.rng.next() % self.config.jitter_nanos };
        self.now.plus_nanos(self.config.latency_nanos + jitter).max(self.stalled_until)
    }
}

fn stopped() -> io::Error {
    io::Error::other("the simulated machine has stopped")
}

/// Returns true with a probability of `of_256` in 256.
fn chance(rng: &mut Rng, of_256: u64) -> bool {
    rng.next() % 256 < of_256
}

#[cfg(test)]
mod tests;
