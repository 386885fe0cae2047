//! Whether a host still serves. Failure and closing are both permanent.
//!
//! A host that must record why it fails is *halted* meanwhile. It serves nothing, but withholds the reason: an
//! application that saw it might exit at once, and the next start would serve again.

use longboat_rsm::StopSignal;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

/// The failure and shutdown state of a host.
#[derive(Debug, Default)]
pub struct Lifecycle {
    reason: OnceLock<String>,
    /// Set after `reason`.
    failed: AtomicBool,
    announced: AtomicBool,
    closing: Arc<AtomicBool>,
}

impl Lifecycle {
    /// Records a failure. Keeps the first reason if the host had already failed.
    pub(super) fn fail(&self, reason: &str) {
        self.reason.get_or_init(|| reason.to_owned());
        self.failed.store(true, Ordering::SeqCst);
    }

    /// Returns the reason for the failure to the first caller only, who must then tell the application.
    pub(super) fn announce(&self) -> Option<String> {
        self.reason.get().cloned().filter(|_| !self.announced.swap(true, Ordering::SeqCst))
    }

    /// Whether the host has failed, or is halted.
    pub fn has_failed(&self) -> bool {
        self.failed.load(Ordering::SeqCst)
    }

    /// Why the host has failed, if it has. `None` while the host is halted, unless the host is closing.
    pub fn failure(&self) -> Option<String> {
        self.reason.get().filter(|_| self.announced.load(Ordering::SeqCst) || self.is_closing()).cloned()
    }

    /// Refuses new requests and replicas from now on.
    pub fn begin_closing(&self) {
        self.closing.store(true, Ordering::SeqCst);
    }

    /// Whether the host is closing or closed.
    pub fn is_closing(&self) -> bool {
        self.closing.load(Ordering::SeqCst)
    }

    /// A signal that is raised when the host begins to close.
    pub(crate) fn closing_signal(&self) -> StopSignal {
        StopSignal::new(Arc::clone(&self.closing))
    }
}
