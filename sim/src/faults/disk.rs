//! Disk faults, and how a simulated host responds to them.

use crate::env::host::{Life, SimHost};
use longboat_io::sim::{SimDisk, SimOp};
use longboat_raft::Time;
use std::io;
use std::sync::atomic::Ordering;

/// What a process could not do for so long for want of file handles it gives up, in nanoseconds: the next one does that as it starts.
const PATIENCE_NANOS: u64 = 1_000_000_000;
/// What the operating system says of a device that does not do what it is asked to.
pub(crate) const EIO: i32 = 5;

impl SimHost {
    /// Its directory is on another disk from here on, one that does what it is asked to.
    pub(crate) fn replace_disk(&mut self, disk: SimDisk) {
        self.disk = disk;
        (self.disk_fails, self.is_worn, self.tight, self.limited) = (false, false, false, None);
    }

    /// Nothing fails any more.
    pub fn clear_faults(&mut self) {
        self.disk.clear_faults();
        (self.disk_fails, self.is_worn) = (false, false);
    }

    /// Its disk holds no more than it does now and this much.
    pub fn fill_disk(&mut self, left_bytes: u64) {
        self.tight = true;
        self.disk.fill_to(left_bytes);
    }

    /// Its process can open so many more files than it has open, and no more than that.
    pub(crate) fn limit_handles(&mut self, more: usize, now: Time) {
        self.limit(now.plus_nanos(PATIENCE_NANOS));
        self.disk.set_handles_max(self.disk.handles() + more);
    }

    /// Nothing on its disk can be changed any more.
    pub(crate) fn make_read_only(&mut self, now: Time) {
        self.limit(now);
        self.disk.set_read_only(true);
    }

    fn limit(&mut self, gives_up: Time) {
        self.limited = Some(self.limited.map_or(gives_up, |known| known.min(gives_up)));
        self.disk_fails = true;
    }

    /// Lifts the space and access limits of the disk.
    pub fn make_room(&mut self) {
        (self.tight, self.limited) = (false, None);
        self.disk.lift_limits();
    }

    /// The next sync fails.
    pub fn fail_sync(&mut self) {
        self.fail(SimOp::Sync);
    }

    /// The next call of this kind fails. What can't be read may well be a little later.
    pub(crate) fn fail(&mut self, op: SimOp) {
        self.disk_fails = true;
        match op {
            SimOp::Read => self.disk.inject(op, 0, io::ErrorKind::Other),
            SimOp::Write | SimOp::Sync | SimOp::Metadata => self.disk.inject_code(op, 0, EIO),
        }
    }

    /// After `skip` more reads one fails for good: what was there is lost, as far as anybody can tell.
    pub(crate) fn lose_read(&mut self, skip: u64) {
        self.is_worn = true;
        self.disk.inject_code(SimOp::Read, skip, EIO);
    }

    /// Whether its store may fail to open, and its log to be read, by what was made of its disk.
    pub(crate) fn may_not_read(&self) -> bool {
        self.disk_fails || self.is_worn
    }

    /// Whether the log store has failed, so that the process must be started again.
    ///
    /// So it must when a state machine could not read what it was to recover from.
    pub fn has_failed(&self) -> bool {
        let machines = |l: &Life| {
            let failures = l.host.shared.counters.machine_failures.load(Ordering::Relaxed);
            failures.saturating_sub(self.around.oracle.planned.struck(self.id))
        };
        let failed = |l: &Life| l.host.shared.health.has_failed() || (self.disk_fails && machines(l) > 0);
        self.life.as_deref().is_some_and(failed)
    }
}
