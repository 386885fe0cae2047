//! `Group`: the typed handle for proposals and reads.

pub(crate) mod commit_notice;
mod log;
pub(crate) mod members;
mod members_serde;
pub(crate) mod replica;
pub(crate) mod retrying;
pub(crate) mod session;
mod split;

use crate::group::replica::Replica;
use longboat_engine::{GroupShared, Operation};
use longboat_raft::{Index, ProposeOptions};
use longboat_rsm::{AnyReads, Machine, Pending, PendingBatch, Reads, RequestError};
use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

/// A handle for proposing to and reading from a group whose state machine is `S`.
///
/// The handle is cheap to clone and can be shared between threads. It dereferences to [`Replica`], which has the
/// operations that do not depend on `S`.
///
/// # Examples
/// ```
/// # use longboat::*;
/// # async fn f<S: Machine<Command = u64, Query = ()>>(group: Group<S>) -> Result<(), RequestError> {
/// let timeout = std::time::Duration::from_secs(5);
/// let output = group.propose(5, timeout)?.await?;
/// let answer = group.read((), timeout)?.await?;
/// # Ok(()) }
/// ```
pub struct Group<S: Machine> {
    replica: Replica,
    machine: PhantomData<fn() -> S>,
}

impl<S: Machine> Clone for Group<S> {
    fn clone(&self) -> Self {
        Self { replica: self.replica.clone(), machine: PhantomData }
    }
}

impl<S: Machine> std::fmt::Debug for Group<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Group").field("group", &self.id()).finish_non_exhaustive()
    }
}

impl<S: Machine> Deref for Group<S> {
    type Target = Replica;

    fn deref(&self) -> &Replica {
        &self.replica
    }
}

impl<S: Machine> Group<S> {
    pub(crate) fn new(shared: Arc<GroupShared>) -> Self {
        Self { replica: Replica { shared }, machine: PhantomData }
    }

    /// Proposes a command. A follower forwards it to the leader.
    ///
    /// Resolves to the local state machine's output once the command is durable on a quorum and applied locally. A
    /// command that times out may still be applied; see [`Client`](crate::Client) for safe retries.
    ///
    /// # Errors
    /// Returns [`RequestError::Busy`] if the group's queue is full. Also fails if the replica is not accepting
    /// requests.
    pub fn propose(&self, command: S::Command, timeout: Duration) -> Result<Pending<S::Output>, RequestError> {
        self.propose_with(command, ProposeOptions::default(), timeout)
    }

    /// Proposes a command with preconditions, for databases that evaluate commands on the leader.
    ///
    /// Depending on `options`, the proposal fails with [`RequestError::NotLeader`] instead of being forwarded, or with
    /// [`RequestError::TermChanged`] instead of being appended in a different term. In both cases it is never applied.
    ///
    /// # Errors
    /// See [`Group::propose`].
    pub fn propose_with(
        &self,
        command: S::Command,
        options: ProposeOptions,
        timeout: Duration,
    ) -> Result<Pending<S::Output>, RequestError> {
        let enqueue = |times| self.shared.enqueue::<S>(std::iter::once(command), options, times);
        let mut parts = self.shared.submit(Operation::Proposal, 1, timeout, enqueue)?;
        let (completion, slots) = parts.pop().expect("one command, one part");
        Ok(Pending::new(completion, slots.start))
    }

    /// Proposes a command that frees space, such as a deletion.
    ///
    /// Unlike [`Group::propose`], this method may use the upper half of
    /// [`disk_reserve_bytes`](crate::NodeHostConfig::disk_reserve_bytes). An application can therefore shrink its state
    /// while other proposals fail with [`RequestError::DiskFull`].
    ///
    /// # Errors
    /// Returns [`RequestError::DiskFull`] if less than half of the reserve is free. See also [`Group::propose`].
    pub fn propose_deletion(&self, command: S::Command, timeout: Duration) -> Result<Pending<S::Output>, RequestError> {
        let enqueue = |times| self.shared.enqueue_deletions::<S>(std::iter::once(command), times);
        let mut parts = self.shared.submit(Operation::Proposal, 1, timeout, enqueue)?;
        let (completion, slots) = parts.pop().expect("one command, one part");
        Ok(Pending::new(completion, slots.start))
    }

    /// Proposes several commands in order, with a single pending result. Either all are enqueued or none is.
    ///
    /// # Errors
    /// Returns [`RequestError::TooMany`] if the batch exceeds the queue's capacity. See also [`Group::propose`].
    pub fn propose_batch<I>(&self, commands: I, timeout: Duration) -> Result<PendingBatch<S::Output>, RequestError>
    where
        I: IntoIterator<Item = S::Command>,
        I::IntoIter: ExactSizeIterator,
    {
        self.propose_batch_with(commands, ProposeOptions::default(), timeout)
    }

    /// Proposes a batch, applying `options` to each command as [`Group::propose_with`] does.
    ///
    /// # Errors
    /// See [`Group::propose_batch`].
    pub fn propose_batch_with<I>(
        &self,
        commands: I,
        options: ProposeOptions,
        timeout: Duration,
    ) -> Result<PendingBatch<S::Output>, RequestError>
    where
        I: IntoIterator<Item = S::Command>,
        I::IntoIter: ExactSizeIterator,
    {
        let commands = commands.into_iter();
        let count = commands.len();
        let enqueue = |times| self.shared.enqueue::<S>(commands, options, times);
        Ok(PendingBatch::new(self.shared.submit(Operation::Proposal, count, timeout, enqueue)?.into_vec()))
    }

    /// Performs a linearizable read on any replica. The answer reflects every proposal that completed before this call.
    ///
    /// # Errors
    /// Returns [`RequestError::Busy`] if the read queue is full. Also fails if the replica is not accepting requests.
    pub fn read(&self, query: S::Query, timeout: Duration) -> Result<Pending<S::Answer>, RequestError> {
        let enqueue = |times| self.shared.enqueue_reads::<S>(std::iter::once(query), times);
        let (completion, slots) = self.shared.submit(Operation::Read, 1, timeout, enqueue)?;
        Ok(Pending::new(completion, slots.start))
    }

    /// Like [`Group::read`], but may run the lookup on the calling thread. Use this method only for quick queries.
    ///
    /// The result is ready on return if this replica holds a [lease](crate::NodeHostBuilder::read_leases) and has
    /// applied every committed entry. Otherwise the read is queued: the call never waits for an apply, a save or
    /// another host.
    ///
    /// # Errors
    /// See [`Group::read`].
    pub fn read_inline(&self, query: S::Query, timeout: Duration) -> Result<Pending<S::Answer>, RequestError> {
        self.shared.submit(Operation::Read, 1, timeout, |times| self.shared.read_inline::<S>(query, times))
    }

    /// Performs several linearizable reads at the same applied index, with a single pending result.
    ///
    /// # Errors
    /// Returns [`RequestError::TooMany`] if the batch exceeds the queue's capacity. See also [`Group::read`].
    pub fn read_batch<I>(&self, queries: I, timeout: Duration) -> Result<PendingBatch<S::Answer>, RequestError>
    where
        I: IntoIterator<Item = S::Query>,
        I::IntoIter: ExactSizeIterator,
    {
        let queries = queries.into_iter();
        let count = queries.len();
        let enqueue = |times| self.shared.enqueue_reads::<S>(queries, times);
        Ok(PendingBatch::new(vec![self.shared.submit(Operation::Read, count, timeout, enqueue)?]))
    }

    /// Performs a read whose answer reflects every proposal that completed `staleness_max` or longer before this call.
    ///
    /// The read needs no other host if this replica has confirmed its state with a quorum within `staleness_max`. Calls
    /// of this method renew that quorum confirmation in the background. Without a recent confirmation, the call works
    /// like [`Group::read`]. The staleness is measured on this host's monotonic clock.
    ///
    /// # Errors
    /// See [`Group::read`].
    pub fn bounded_read(
        &self,
        query: S::Query,
        staleness_max: Duration,
        timeout: Duration,
    ) -> Result<Pending<S::Answer>, RequestError> {
        let enqueue = |times| self.shared.enqueue_bounded_reads::<S>(std::iter::once(query), staleness_max, times);
        let (completion, slots) = self.shared.submit(Operation::Read, 1, timeout, enqueue)?;
        Ok(Pending::new(completion, slots.start))
    }

    /// Queries the local state machine, provided that it has applied the log through `at`.
    ///
    /// Pass an index from [`Replica::read_index`], or the index of a write that has completed on this replica. The
    /// query
    /// runs on the calling thread and may block like [`Group::stale_read`].
    ///
    /// # Errors
    /// Returns [`RequestError::NotApplied`] if `at` has not been applied yet. See also [`Group::stale_read`].
    pub fn local_read(&self, at: Index, query: S::Query) -> Result<S::Answer, RequestError> {
        self.shared.check_open()?;
        if self.shared.published.is_origin_disputed() {
            return Err(RequestError::NoLeader);
        }
        let mut reads = Reads::<S>::new();
        let pending = reads.add(query);
        self.shared.lookup_at(None, at, Box::new(reads) as Box<dyn AnyReads>);
        pending.wait()
    }

    /// Queries the local state machine on the calling thread. The answer may be arbitrarily stale.
    ///
    /// With a [`StateMachine`](crate::StateMachine), this blocks without a timeout while commands are applied or a
    /// snapshot is saved or recovered, which can take a long time. [`Concurrent`](crate::Concurrent) and
    /// [`OnDisk`](crate::OnDisk) state machines answer concurrently.
    ///
    /// # Errors
    /// Fails if the lookup fails or the replica is not accepting requests. A new replica that has reported an
    /// [`OriginMismatch`](crate::ReplicaEvent::OriginMismatch) returns [`RequestError::NoLeader`] until it has its
    /// first leader.
    pub fn stale_read(&self, query: S::Query) -> Result<S::Answer, RequestError> {
        self.local_read(Index::ZERO, query)
    }
}
