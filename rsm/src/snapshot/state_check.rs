//! Verifies that a state machine really saves its state, before the engine relies on a snapshot that the application
//! did not request.
//!
//! A program that takes no snapshots may have a stub for `save`, which fails or writes nothing.

use super::error::SnapshotError;
use crate::files::SnapshotFiles;
use crate::machine::{MachineError, SavePart, SaveView, StopSignal};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Whether a state machine has been seen to write state. If so, its `save` is not a stub, and an empty snapshot means
/// an empty state.
#[derive(Clone, Debug, Default)]
pub struct StateProof(Arc<AtomicBool>);

impl StateProof {
    /// Whether any save of the state machine has written state.
    pub fn is_given(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Records whether a save has written state so far. Fails if the save has ended and no state has ever been seen.
    pub(super) fn note(&self, has_state: bool, part: SavePart) -> Result<(), SnapshotError> {
        self.0.fetch_or(has_state, Ordering::Relaxed);
        if part == SavePart::Done && !self.is_given() {
            return Err(SnapshotError::NoState("it has written nothing".to_owned()));
        }
        Ok(())
    }
}

/// A writer that notes whether it got any bytes.
pub(super) struct Noting<W> {
    inner: W,
    has_bytes: bool,
}

impl<W> Noting<W> {
    pub(super) fn new(inner: W) -> Self {
        Self { inner, has_bytes: false }
    }

    /// Whether the state machine has written bytes, or has listed `files`.
    pub(super) fn has_state(&self, files: &SnapshotFiles) -> bool {
        self.has_bytes || !files.is_empty()
    }
}

impl<W: io::Write> io::Write for Noting<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.has_bytes |= !bytes.is_empty();
        self.inner.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// Writes and discards the view of an on-disk state machine, up to its first part that has state. Returns whether
/// there is such a part.
pub(super) fn probe(mut view: Box<dyn SaveView>, stop: &StopSignal) -> Result<bool, MachineError> {
    let mut out = Noting::new(io::sink());
    let mut files = SnapshotFiles::default();
    while !out.has_state(&files) && !stop.is_set() {
        if view.write_part_until(&mut out, stop)? == SavePart::Done {
            view.files(&mut files)?;
            break;
        }
    }
    Ok(out.has_state(&files))
}
