//! Wakes the polling thread. Makes a system call only if that thread is parked and has not been notified yet.

use crate::sync::{AtomicBool, Bell, Ordering::SeqCst};
use longboat_raft::plant;

#[derive(Debug)]
pub(super) struct Waker {
    bell: Bell,
    /// The polling thread waits, or is about to.
    parked: AtomicBool,
    /// The wait under way, or the next one, is to end.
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

    /// Before the wait. Returns whether it may block: a wake from here on rings the bell.
    pub(super) fn park(&self) -> bool {
        let looked_too_early = plant::is("looked-before-it-sleeps") && !self.notified.load(SeqCst);
        self.parked.store(true, SeqCst);
        looked_too_early || !self.notified.load(SeqCst)
    }

    /// After the wait. A wake that comes in between has ended the wait that is just over.
    pub(super) fn unpark(&self) {
        self.parked.store(false, SeqCst);
        self.notified.store(false, SeqCst);
    }
}
