//! Writes the files of the gate on a pool, so that the poller never waits for the disk.

use crate::state::peers::fencing::PeerFile;
use longboat_io::{Job, JobState, Spawner};
use longboat_transport::Transport;
use std::sync::{Arc, OnceLock, Weak};

/// A write that has been started.
pub(super) struct Write(Arc<OnceLock<bool>>);

impl Write {
    /// Starts the write, and wakes `poller` when the write ends.
    pub(super) fn start(
        pool: &dyn Spawner,
        file: PeerFile,
        (name, bytes): (&'static str, Vec<u8>),
        poller: Weak<dyn Transport>,
    ) -> Self {
        let outcome = Arc::default();
        pool.spawn(Box::new(WriteJob { file, name, bytes, outcome: Arc::clone(&outcome), poller }));
        Self(outcome)
    }

    /// Whether the file is durable, once the write has ended.
    pub(super) fn outcome(&self) -> Option<bool> {
        self.0.get().copied()
    }
}

struct WriteJob {
    file: PeerFile,
    name: &'static str,
    bytes: Vec<u8>,
    outcome: Arc<OnceLock<bool>>,
    poller: Weak<dyn Transport>,
}

impl Job for WriteJob {
    fn step(&mut self, _budget: usize) -> JobState {
        let written = self.file.write(self.name, &self.bytes);
        if let Err(error) = &written {
            tracing::warn!(path = %self.file.path(self.name).display(), %error, "cannot record the timeline; retrying");
        }
        self.outcome.get_or_init(|| written.is_ok());
        if let Some(poller) = self.poller.upgrade() {
            poller.wake();
        }
        JobState::Done
    }
}
