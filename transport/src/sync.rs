//! The waker's primitives, which the engine's `tests/interleavings` replaces with model-checked ones.

pub(crate) use std::sync::atomic::{AtomicBool, Ordering};

/// Ends the current or the next poll.
#[derive(Debug)]
pub(crate) struct Bell(pub(crate) mio::Waker);

impl Bell {
    pub(crate) fn ring(&self) {
        if let Err(error) = self.0.wake() {
            tracing::error!(%error, "cannot wake the polling thread");
        }
    }
}
