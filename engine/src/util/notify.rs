//! Wakes a worker's thread, once and only if it sleeps.
//!
//! Invariant: a round sees any notification made before it began. A notification made during a round makes the next
//! `park` return immediately.

use crate::util::sync::{AtomicBool, AtomicU64, Mutex, Ordering, Thread, current, park_timeout};
use longboat_raft::plant;
use longboat_transport::Transport;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// Wakes the thread that runs a set of workers.
#[derive(Default)]
pub struct Notifier {
    thread: Mutex<Option<Thread>>,
    /// Set for a thread that waits for sockets instead of parking.
    transport: OnceLock<Arc<dyn Transport>>,
    notified: AtomicBool,
    waiting: AtomicBool,
    /// The number of sleeps that ended before their timeout.
    wakes: AtomicU64,
}

impl std::fmt::Debug for Notifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Notifier").field("notified", &self.notified).finish_non_exhaustive()
    }
}

impl Notifier {
    /// Creates a notifier with no thread attached. The simulator never attaches one.
    pub fn new() -> Arc<Self> {
        Arc::new(Self::default())
    }

    /// Attaches the calling thread, replacing any earlier thread. With a transport, the thread waits on sockets instead
    /// of parking.
    pub fn attach(&self, transport: Option<Arc<dyn Transport>>) {
        *self.thread.lock() = Some(current());
        if let Some(transport) = transport {
            let _ = self.transport.set(transport);
        }
    }

    /// Signals that there is work.
    pub fn notify(&self) {
        if self.notified.swap(true, Ordering::SeqCst) {
            return;
        }
        if self.waiting.load(Ordering::SeqCst) {
            if let Some(transport) = self.transport.get() {
                transport.wake();
            } else if let Some(thread) = &*self.thread.lock() {
                thread.unpark();
            }
        }
    }

    /// Runs `leave` to queue work, then notifies.
    pub fn after<R>(&self, leave: impl FnOnce() -> R) -> R {
        if plant::is("woken-before-it-is-left") {
            self.notify();
            return leave();
        }
        let left = leave();
        self.notify();
        left
    }

    /// How often the attached thread was woken, by other threads or by sockets.
    pub fn wakes(&self) -> u64 {
        self.wakes.load(Ordering::Relaxed)
    }

    /// Takes the notification, before a round.
    pub fn take(&self) -> bool {
        self.notified.load(Ordering::SeqCst) && self.notified.swap(false, Ordering::SeqCst)
    }

    /// Sleeps until notified, or for `timeout`. Only for the attached thread.
    pub fn park(&self, timeout: Duration) {
        let early = plant::is("looked-before-it-sleeps") && !self.notified.load(Ordering::SeqCst);
        // Set before the check, so that a later notifier sees that the thread must be woken.
        self.waiting.store(true, Ordering::SeqCst);
        if early || !self.notified.load(Ordering::SeqCst) {
            let begun = Instant::now();
            match self.transport.get() {
                Some(transport) => transport.wait(timeout),
                None => park_timeout(timeout),
            }
            if begun.elapsed() < timeout {
                self.wakes.fetch_add(1, Ordering::Relaxed);
            }
        }
        self.waiting.store(false, Ordering::SeqCst);
    }
}
