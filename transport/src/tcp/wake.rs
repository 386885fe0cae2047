//! Wakes the polling thread. Makes a system call only if that thread is parked and has not been notified yet.

use crate::sync::{AtomicBool, Bell, Ordering::SeqCst};
use longboat_raft::plant;

#[derive(Debug)]
pub(super) struct Waker {
    bell: Bell,
    /// The polling thread waits, or is about to.
    parked: AtomicBool,
    /// Whether the current wait, or else the next wait, must end.
    notified: AtomicBool,
}

impl Waker {
    pub(super) fn new(bell: Bell) -> Self {
        Self { bell, parked: AtomicBool::new(false), notified: AtomicBool::new(false) }
    }

    pub(super) fn wake(&self) {
        if !self.notified.swap(true, SeqCst) && self.parked.load(SeqCst) {
            self.bell.ring();
        }
    }

    /// Call before a wait. Returns whether the wait may block. From now on, a wake-up makes a system call.
    pub(super) fn park(&self) -> bool {
        let looked_too_early = plant::is("looked-before-it-sleeps") && !self.notified.load(SeqCst);
        self.parked.store(true, SeqCst);
        looked_too_early || !self.notified.load(SeqCst)
    }

    /// Call after a wait. A wake-up that arrives before this call is treated as having ended that wait, and does not
    /// end the next wait.
    pub(super) fn unpark(&self) {
        self.parked.store(false, SeqCst);
        self.notified.store(false, SeqCst);
    }
}
