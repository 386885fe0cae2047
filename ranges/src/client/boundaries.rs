//! Lists the ranges of a key space, and splits and merges them on request.
//!
//! Invariant: once a call has succeeded, none of its attempts can still take effect. The commands that fix and release
//! a boundary use a client session, which filters out duplicates. A split is conditional on the generation of its
//! range, and a merge on the ID of the group that it removes.

use super::Ranges;
use super::call::{Access, Call};
use super::delegate::{Task, may_have_old_hosts};
use super::route::Deadline;
use crate::model::descriptor::RangeInfo;
use crate::model::error::{Error, ErrorKind, Result};
use crate::model::machine::{RangeMachine, check_boundary};
use crate::model::message::{Description, Operation, Proposal, Query, Target};
use crate::model::span::Span;
use longboat::GroupId;

impl<M: RangeMachine> Ranges<M> {
    /// Makes `key` a *fixed boundary*: a range starts at `key`, however small the ranges are. Repeating the call is
    /// harmless.
    ///
    /// Use fixed boundaries to spread a load before the data has grown. The call fails with [`ErrorKind::Invalid`] if
    /// `key` is inside a [partition](RangeMachine::partition).
    pub fn split_at(&self, key: impl Into<Vec<u8>>) -> Call<()> {
        let (key, this) = (key.into(), self.clone());
        if may_have_old_hosts(&self.router) {
            return self.administer(Task::SplitAt(key));
        }
        let checked = check_boundary::<M>(&key).map_err(|problem| Error::new(ErrorKind::Invalid, problem));
        self.call(Access::Write, async move {
            checked?;
            let deadline = &mut this.deadline();
            while !this.divide_at(&key, deadline).await?.descriptor.is_fixed {
                let proposal = Proposal::new(Operation::FixStart(key.clone()))?;
                match this.propose(&Target::Key(key[..].into()), proposal, deadline).await {
                    // A merge has removed the boundary.
                    Err(error) if error.kind == ErrorKind::CrossesRanges => {}
                    fixed => return fixed.map(drop).map_err(|error| error.after_effects(true)),
                }
            }
            Ok(())
        })
    }

    /// Turns a fixed boundary into an ordinary boundary, which a merge may remove. It does nothing if `key` is not a
    /// fixed boundary.
    pub fn release_boundary(&self, key: impl Into<Vec<u8>>) -> Call<()> {
        let (key, this) = (key.into(), self.clone());
        if may_have_old_hosts(&self.router) {
            return self.administer(Task::ReleaseBoundary(key));
        }
        self.call(Access::Write, async move {
            check_inner(&key)?;
            let proposal = Proposal::new(Operation::ReleaseStart(key.clone()))?;
            match this.propose(&Target::Key(key[..].into()), proposal, &mut this.deadline()).await {
                Err(error) if error.kind == ErrorKind::CrossesRanges => Ok(()),
                released => released.map(drop),
            }
        })
    }

    /// Merges the range that starts at `key` into its left neighbour, however busy the two ranges are. The call does
    /// nothing if no range starts at `key`. Requests for the right range's keys wait for a few round trips.
    ///
    /// The call fails with [`ErrorKind::TooLarge`] if the two ranges together exceed
    /// [`MERGE_BYTES_MAX`](crate::MERGE_BYTES_MAX). It fails with [`ErrorKind::Invalid`] in each of these cases:
    ///
    /// - `key` is a [fixed](Ranges::release_boundary) boundary.
    /// - `key` is the start or the end of a watch's span.
    /// - The left range has fewer replicas than the right range.
    ///
    /// The merge waits for a running backup. It also waits until every watch has acknowledged the right range's
    /// changes, which requires a pause in the writes to that range.
    pub fn merge_at(&self, key: impl Into<Vec<u8>>) -> Call<()> {
        let (key, this) = (key.into(), self.clone());
        if may_have_old_hosts(&self.router) {
            return self.administer(Task::MergeAt(key));
        }
        self.call(Access::Write, async move {
            check_inner(&key)?;
            let deadline = &mut this.deadline();
            let (source, range) = this.describe_until(&key, deadline).await?;
            if range.descriptor.span.start() != key {
                return Ok(());
            }
            this.router.run(Task::Merge { key, source }, deadline).await
        })
    }

    /// Lists the ranges that overlap `span`, in order. The call reads each range's span and size from the range
    /// itself, so every listed range needs a quorum.
    pub fn list(&self, span: impl Into<Span>) -> Call<Vec<RangeInfo>> {
        let (span, this) = (span.into(), self.clone());
        self.call(Access::Read, async move {
            let mut ranges = Vec::<RangeInfo>::new();
            while let Some(rest) = span.rest_after(ranges.last().map(|last| &last.span)) {
                let (group, Description { descriptor, bytes, .. }) = this.describe(rest.start()).await?;
                // After a merge, the previous entry is out of date.
                if ranges.pop_if(|_| descriptor.span.start() != rest.start()).is_none() {
                    ranges.push(RangeInfo { group, span: descriptor.span, is_fixed: descriptor.is_fixed, bytes });
                }
            }
            Ok(ranges)
        })
    }

    /// The range of `key`, read linearizably.
    pub(crate) async fn describe(&self, key: &[u8]) -> Result<(GroupId, Description)> {
        self.describe_until(key, &mut self.deadline()).await
    }

    pub(crate) async fn describe_until(
        &self,
        key: &[u8],
        deadline: &mut Deadline<'_>,
    ) -> Result<(GroupId, Description)> {
        let target = Target::Key(key.into());
        self.ask(&target, Query::Describe(target.clone()), None, deadline).await
    }

    /// The range of the keys just before `key`.
    pub(crate) async fn describe_before(
        &self,
        key: &[u8],
        deadline: &mut Deadline<'_>,
    ) -> Result<(GroupId, Description)> {
        let target = Target::Before(Some(key.to_vec()));
        self.ask(&target, Query::Describe(target.clone()), None, deadline).await
    }

    /// Splits at a valid boundary unless a range starts there, and returns that range.
    pub(crate) async fn divide_at(&self, key: &[u8], deadline: &mut Deadline<'_>) -> Result<Description> {
        let mut may_have_split = false;
        loop {
            let described = self.describe_until(key, deadline).await;
            let (group, range) = described.map_err(|error| error.after_effects(may_have_split))?;
            if range.descriptor.span.start() == key {
                return Ok(range);
            }
            let generation = range.descriptor.generation;
            let split = if !range.descriptor.is_idle() {
                Err(Error::new(ErrorKind::Timeout, format_args!("group {group} is in a merge")))
            } else if may_have_old_hosts(&self.router) {
                self.router.run(Task::Divide(key.to_vec()), deadline).await
            } else {
                self.router.run(Task::Split { key: key.to_vec(), group, generation }, deadline).await
            };
            may_have_split |= split.as_ref().map_or_else(|error| error.may_have_applied, |()| true);
            if let Err(error) = split {
                deadline.retry(error.after_effects(may_have_split)).await?;
            }
        }
    }
}

fn check_inner(key: &[u8]) -> Result<()> {
    if key.is_empty() { Err(Error::new(ErrorKind::Invalid, "no range precedes the empty key")) } else { Ok(()) }
}
