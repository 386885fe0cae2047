//! Proposals that report their commit before they are applied.

use crate::group::Group;
use longboat_engine::Operation;
use longboat_raft::{Index, ProposeOptions};
use longboat_rsm::retry::{ClientSession, Series};
use longboat_rsm::{Machine, Pending, RequestError};
use std::time::Duration;

/// The two results of a proposal, returned by [`Group::propose_with_commit_notice`]. Either can be dropped.
#[derive(Debug)]
#[must_use = "the proposal may fail; `.await` or `.wait()` for one of its results"]
#[non_exhaustive]
pub struct Proposal<T> {
    /// Resolves to the entry's log index once the entry is committed and in this host's log, without waiting for the
    /// state machine. If the proposal fails earlier, `committed` fails with the same error.
    pub committed: Pending<Index>,
    /// Resolves like [`Group::propose`], and never before `committed`. An error after a commit, such as a timeout, does
    /// not undo the commit.
    pub applied: Pending<T>,
}

impl<S: Machine> Group<S> {
    /// Proposes a command like [`Group::propose_with`], and also reports when it is committed.
    ///
    /// A committed command is durable on a quorum, and every linearizable read that starts afterwards sees it.
    /// `timeout` covers both results.
    ///
    /// If `committed` succeeds, do not retry, even if `applied` then fails. `committed` waits for the state machine
    /// only if the state machine lags so far that the entry has left the log cache.
    ///
    /// # Examples
    /// ```
    /// # use longboat::*;
    /// # async fn f<S: Machine<Command = u64>>(group: Group<S>) -> Result<(), RequestError> {
    /// let timeout = std::time::Duration::from_secs(5);
    /// let proposal = group.propose_with_commit_notice(5, ProposeOptions::default(), timeout)?;
    /// let index = proposal.committed.await?;
    /// let output = proposal.applied.await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// See [`Group::propose`].
    pub fn propose_with_commit_notice(
        &self,
        command: S::Command,
        options: ProposeOptions,
        timeout: Duration,
    ) -> Result<Proposal<S::Output>, RequestError> {
        let enqueue = |times| self.shared.enqueue_with_notice::<S>(command, options, times);
        let ((completion, slots), committed) = self.shared.submit(Operation::Proposal, 1, timeout, enqueue)?;
        Ok(Proposal { committed, applied: Pending::new(completion, slots.start) })
    }

    /// Proposes a command in a session like [`Group::propose_in`], and also reports when this attempt is committed.
    ///
    /// Sessions are checked when the entry is applied, so a committed attempt can still turn out to be a duplicate, or
    /// fail with [`RequestError::SessionExpired`] and have no effect.
    ///
    /// # Errors
    /// See [`Group::propose_in`].
    pub fn propose_in_with_commit_notice(
        &self,
        session: &ClientSession,
        series: Series,
        command: S::Command,
        timeout: Duration,
    ) -> Result<Proposal<S::Output>, RequestError> {
        let Some(call) = session.call(series) else {
            return self.propose_with_commit_notice(command, ProposeOptions::default(), timeout);
        };
        let enqueue = |times| self.shared.enqueue_in_session_with_notice::<S>(call, &command, times);
        let ((completion, slots), committed) = self.shared.submit(Operation::Proposal, 1, timeout, enqueue)?;
        Ok(Proposal { committed, applied: Pending::new(completion, slots.start) })
    }
}
