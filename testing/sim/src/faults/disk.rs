//! Disk faults, and how a simulated host responds to them.

use crate::env::host::{Incarnation, SimHost};
use longboat_io::sim::{SimDisk, SimOp};
use longboat_raft::Time;
use std::io;
use std::sync::atomic::Ordering;

/// How long a process retries an operation that lacks file descriptors, in nanoseconds. After that, the operation is
/// left to the next start.
const RETRY_TIMEOUT_NANOS: u64 = 1_000_000_000;
/// The OS error code for a device I/O error.
pub(crate) const EIO: i32 = 5;

impl SimHost {
    /// Moves the host's directory to another disk, which has no faults.
    pub(crate) fn replace_disk(&mut self, disk: SimDisk) {
        self.disk = disk;
        (self.disk_fails, self.is_worn, self.tight, self.limited) = (false, false, false, None);
    }

    /// Clears the injected disk errors.
    pub fn clear_faults(&mut self) {
        self.disk.clear_faults();
        (self.disk_fails, self.is_worn) = (false, false);
    }

    /// Fills the disk so that `left_bytes` remain free.
    pub fn fill_disk(&mut self, left_bytes: u64) {
        self.tight = true;
        self.disk.fill_to(left_bytes);
    }

    /// Lets the process open only `more` additional files.
    pub(crate) fn limit_handles(&mut self, more: usize, now: Time) {
        self.limit(now.plus_nanos(RETRY_TIMEOUT_NANOS));
        self.disk.set_handles_max(self.disk.handles() + more);
    }

    /// Makes the disk read-only.
    pub(crate) fn make_read_only(&mut self, now: Time) {
        self.limit(now);
        self.disk.set_read_only(true);
    }

    fn limit(&mut self, gives_up: Time) {
        self.limited = Some(self.limited.map_or(gives_up, |known| known.min(gives_up)));
        self.disk_fails = true;
    }

    /// Lifts the space and access limits of the disk.
    pub fn lift_disk_limits(&mut self) {
        (self.tight, self.limited) = (false, None);
        self.disk.lift_limits();
    }

    /// Makes the next sync fail.
    pub fn fail_sync(&mut self) {
        self.fail(SimOp::Sync);
    }

    /// Makes the next operation of this kind fail. A read error is transient.
    pub(crate) fn fail(&mut self, op: SimOp) {
        self.disk_fails = true;
        match op {
            SimOp::Read => self.disk.inject(op, 0, io::ErrorKind::Other),
            SimOp::Write | SimOp::Sync | SimOp::Metadata => self.disk.inject_code(op, 0, EIO),
        }
    }

    /// Makes a read fail permanently after `skip` successful ones, so that its data counts as lost.
    pub(crate) fn lose_read(&mut self, skip: u64) {
        self.is_worn = true;
        self.disk.inject_code(SimOp::Read, skip, EIO);
    }

    /// Whether an injected disk fault may prevent opening the store or reading the log.
    pub(crate) fn may_not_read(&self) -> bool {
        self.disk_fails || self.is_worn
    }

    /// Whether the process must be restarted: its log store has failed, or a state machine could not read its snapshot.
    pub fn has_failed(&self) -> bool {
        let machines = |l: &Incarnation| {
            let failures = l.host.shared.counters.machine_failures.load(Ordering::Relaxed);
            failures.saturating_sub(self.around.oracle.planned.struck(self.id))
        };
        let failed =
            |l: &Incarnation| l.host.shared.lifecycle.failure().is_some() || (self.disk_fails && machines(l) > 0);
        self.incarnation.as_deref().is_some_and(failed)
    }
}
