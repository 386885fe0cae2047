//! A sync request, which an on-disk state machine completes once its commands are durable.
//!
//! Invariant: a request has exactly one outcome, and a dropped request has failed.

use super::MachineError;
use crate::completion::{Completion, Pending};
use crate::error::RequestError;
use std::sync::Arc;

/// A request to make a group's applied commands durable. See
/// [`DiskMachine::request_sync`](super::DiskMachine::request_sync).
///
/// You can complete the request on any thread. A request that is dropped fails.
#[derive(Debug)]
#[must_use = "dropping the request stops its replica"]
pub struct SyncRequest {
    outcome: Arc<Completion<()>>,
    is_awaited: bool,
}

impl SyncRequest {
    /// Returns a request and its outcome, to test a state machine.
    pub fn new(is_awaited: bool) -> (Self, Pending<()>) {
        let (pending, outcome) = Pending::single();
        (Self { outcome, is_awaited }, pending)
    }

    /// Whether the sync should begin soon. That is so in any of these cases:
    ///
    /// - A caller or a follower is waiting for the sync.
    /// - The disk is short of space.
    /// - The group has 64 snapshots that are waiting for a sync.
    /// - The group's log is overdue for compaction by 128 MiB or 50,000 entries.
    ///
    /// Otherwise a late sync delays only the compaction of the log.
    pub fn is_awaited(&self) -> bool {
        self.is_awaited
    }

    /// Reports that every command which was applied before the request is durable. An error stops the replica.
    pub fn complete(self, result: Result<(), MachineError>) {
        self.resolve(result);
    }

    fn resolve(&self, result: Result<(), MachineError>) {
        self.outcome.complete(0, std::iter::once(result.map_err(|error| RequestError::Snapshot(error.to_string()))));
    }
}

impl Drop for SyncRequest {
    /// Fails the request. This does nothing after `complete`, because a completion keeps its first outcome.
    fn drop(&mut self) {
        self.resolve(Err(MachineError::user("the sync request was dropped")));
    }
}
