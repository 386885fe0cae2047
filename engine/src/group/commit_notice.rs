//! Commit notices: a second result of a proposal, resolved when its entry is handed to apply.
//!
//! Invariant: a notice succeeds only for a committed entry. Otherwise it fails with its proposal, because both are
//! failed through one completion.

use crate::group::queue::{Chunk, Inbox};
use longboat_raft::Index;
use longboat_rsm::measure::Measured;
use longboat_rsm::{AnyCompletion, Completion, Pending, RequestError};
use std::any::Any;
use std::sync::Arc;

/// Wraps a chunk's completion, and downcasts to the wrapped completion.
#[derive(Debug)]
struct WithCommits {
    results: Arc<dyn AnyCompletion>,
    commits: Arc<Completion<Index>>,
}

impl AnyCompletion for WithCommits {
    fn fail(&self, first: u32, count: u32, error: &RequestError) {
        self.commits.fail(first, count, error);
        self.results.fail(first, count, error);
    }

    fn measurement(&self) -> Option<&Measured> {
        self.results.measurement()
    }

    fn commits(&self) -> Option<&Arc<Completion<Index>>> {
        Some(&self.commits)
    }

    fn as_any(&self) -> &dyn Any {
        self.results.as_any()
    }

    fn into_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync> {
        Arc::clone(&self.results).into_any()
    }
}

impl Inbox {
    /// Requests a commit notice for the command that was just added, without unlocking the queue in between.
    pub(crate) fn notice_of_last(&mut self) -> Pending<Index> {
        let Chunk { builder, completion, notifies, .. } = self.chunks.last_mut().expect("a command was just added");
        if !std::mem::replace(notifies, true) {
            *completion = Arc::new(WithCommits { results: Arc::clone(completion), commits: Completion::new() });
        }
        let commits = completion.commits().expect("the completion was just wrapped");
        Pending::new(Arc::clone(commits), builder.count() as u32 - 1)
    }
}
