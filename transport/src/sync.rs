//! The waker's primitives, which the engine's `tests/interleavings` replaces with model-checked ones.

pub(crate) use std::sync::atomic::{AtomicBool, Ordering};

/// Wakes the polling thread from its current poll of the sockets, or else from its next poll.
#[derive(Debug)]
pub(crate) struct Bell(pub(crate) mio::Waker);

impl Bell {
    pub(crate) fn ring(&self) {
        if let Err(error) = self.0.wake() {
            tracing::error!(%error, "cannot wake the polling thread");
        }
    }
}
