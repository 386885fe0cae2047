//! Lists the ranges of a key space, and splits them on request.

use super::Ranges;
use crate::call::{Access, Call};
use crate::descriptor::RangeInfo;
use crate::error::{Error, ErrorKind, Result};
use crate::machine::message::{Description, Operation, Query, Target};
use crate::machine::{RangeMachine, check_boundary};
use crate::route::Deadline;
use crate::span::Span;
use longboat::GroupId;

impl<M: RangeMachine> Ranges<M> {
    /// Makes `key` a *fixed boundary*: a range starts there, whatever its size. Repeating the call is harmless.
    ///
    /// Use it to spread a load before the data has grown. It fails with [`ErrorKind::Invalid`] inside a
    /// [partition](RangeMachine::partition).
    pub fn split_at(&self, key: impl Into<Vec<u8>>) -> Call<()> {
        let (key, this) = (key.into(), self.clone());
        let checked = check_boundary::<M>(&key).map_err(|problem| Error::new(ErrorKind::Invalid, problem));
        self.call(Access::Write, async move {
            checked?;
            let deadline = &mut this.deadline();
            if !this.divide_at(&key, deadline).await?.descriptor.is_fixed {
                let fixed = this.propose(&key, Operation::FixStart(key.clone()), deadline).await;
                fixed.map_err(|error| error.after_effects(true))?;
            }
            Ok(())
        })
    }

    /// Lists the ranges that have keys of `span`, in order. Each range confirms its own entry, so all need a quorum.
    pub fn list(&self, span: impl Into<Span>) -> Call<Vec<RangeInfo>> {
        let (mut rest, this) = (Some(span.into()).filter(|span| !span.is_empty()), self.clone());
        self.call(Access::Read, async move {
            let mut ranges = Vec::new();
            while let Some(span) = rest {
                let (group, Description { descriptor, bytes }) = this.describe(span.start()).await?;
                rest = span.beyond(&descriptor.span);
                ranges.push(RangeInfo { group, span: descriptor.span, is_fixed: descriptor.is_fixed, bytes });
            }
            Ok(ranges)
        })
    }

    /// The range of `key`, read linearizably.
    pub(crate) async fn describe(&self, key: &[u8]) -> Result<(GroupId, Description)> {
        self.describe_until(key, &mut self.deadline()).await
    }

    pub(super) async fn describe_until(
        &self,
        key: &[u8],
        deadline: &mut Deadline<'_>,
    ) -> Result<(GroupId, Description)> {
        self.ask(&Target::Key(key.to_vec()), Query::Describe(key.to_vec()), None, deadline).await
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
            let split =
                crate::split::split(&self.router.node, &self.router.space, group, key, deadline.remaining()).await;
            may_have_split |= split.as_ref().map_or_else(|error| error.may_have_applied, |()| true);
            if let Err(error) = split {
                deadline.retry(error.after_effects(may_have_split)).await?;
            }
        }
    }
}
