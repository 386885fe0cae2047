//! Shows that a state machine writes its state, before a snapshot that it did not ask for replaces its log.
//!
//! A program that takes no snapshots may have a stub for `save`, which fails or writes nothing.

use super::error::SnapshotError;
use crate::files::SnapshotFiles;
use crate::machine::{MachineError, SavePart, SaveView, StopSignal};
use std::io;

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

pub(super) fn wrote_nothing() -> SnapshotError {
    SnapshotError::NoState("it has written nothing".to_owned())
}
