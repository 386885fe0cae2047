//! Creates, opens and removes the cursors of a watch.
//!
//! A watch first splits at both ends of its span, and only the ranges inside the span have its cursor. Their children
//! inherit the cursor. Two ranges merge only if both have the cursor or neither has it.
//!
//! Invariant: no range that starts before the span gets the cursor.

use super::{Feed, Watch};
use crate::client::Ranges;
use crate::client::call::{Access, Call};
use crate::model::codec::encode;
use crate::model::descriptor::Descriptor;
use crate::model::error::{Error, ErrorKind, Result};
use crate::model::machine::{RangeMachine, check_boundary};
use crate::model::names::check_name;
use crate::model::span::Span;
use longboat::{Cursor, CursorInfo, CursorOptions, GroupId, StreamError};
use siphasher::sip::SipHasher13;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

/// Whether a walk over the ranges of a span splits the ranges that extend beyond the span.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ends {
    Divide,
    Keep,
}

impl<M: RangeMachine> Ranges<M> {
    /// Opens a watch of the commands that write rows in `span`. The name and the span together identify the watch.
    ///
    /// The first call creates the watch, which yields every command that starts after that call. Until the watch is
    /// [removed](Ranges::unwatch), each range keeps up to 32 MiB of unacknowledged commands. Beyond that limit, the
    /// watch fails with [`ErrorKind::Gap`]. Run one consumer at a time.
    ///
    /// A restore, a recovery, [`Ranges::fill_gaps`] or a failed removal of the watch can leave some ranges without the
    /// watch. If other ranges still have the watch, the call fails with [`ErrorKind::Gap`]. If no range has the watch,
    /// the call creates it. If keys of the span may ever have been restored, recovered or declared lost with
    /// `fill_gaps`, the new watch first yields a change whose `command` is `None`.
    ///
    /// Both ends of the span become boundaries of ranges, so they must not be inside a
    /// [partition](RangeMachine::partition). A range inside the span merges into its neighbour only after its changes
    /// are acknowledged.
    pub fn watch(&self, name: &str, span: impl Into<Span>) -> Call<Watch<M>> {
        let (span, this) = (span.into(), self.clone());
        let name = cursor_name::<M>(name, &span);
        self.call(Access::Write, async move {
            let name = name?;
            this.open_watch(&name, span).await.map_err(|error| match error.kind {
                // The refused watch was removed from all ranges again, so the call has no effect.
                ErrorKind::TooLarge => error,
                _ => error.after_effects(true),
            })
        })
    }

    /// Removes a watch, and the commands that it has not acknowledged. After an error, repeat the call.
    ///
    /// Returns whether the call found a watch with this name and span. [`Ranges::watches`] lists all watches.
    pub fn unwatch(&self, name: &str, span: impl Into<Span>) -> Call<bool> {
        let (span, this) = (span.into(), self.clone());
        let name = cursor_name::<M>(name, &span);
        self.call(Access::Write, async move {
            let name = name?;
            this.remove_watch(&name, &span).await.map_err(|error| error.after_effects(true))
        })
    }

    async fn remove_watch(&self, name: &str, span: &Span) -> Result<bool> {
        // The walk may visit a range again, and a repeated deletion does not say whether the cursor existed.
        let is_found = &AtomicBool::new(false);
        let remove = |cursor: Cursor| async move {
            match cursor.info(self.timeout).await {
                Err(StreamError::UnknownCursor { .. }) => return Ok(()),
                found => found?,
            };
            is_found.store(true, Ordering::Relaxed);
            self.delete_cursor(cursor).await
        };
        self.each_cursor(name, span, Ends::Keep, remove).await?;
        if let Some(end) = span.end() {
            self.remove_beyond(name, end).await?;
        }
        Ok(is_found.load(Ordering::Relaxed))
    }

    async fn delete_cursor(&self, cursor: Cursor) -> Result<(), StreamError> {
        match cursor.delete(self.timeout).await {
            Err(StreamError::UnknownCursor { .. }) => Ok(()),
            deleted => deleted,
        }
    }

    /// Deletes the cursors that the ranges from `start` on have inherited, because a merge raced with the watch's
    /// creation.
    pub(super) async fn remove_beyond(&self, name: &str, start: &[u8]) -> Result<()> {
        // Deleting from the right lets a repeated call find the remaining cursors.
        let mut found = self.cursors_from(name, start).await;
        while let Some((cursor, span)) = found.pop() {
            self.delete_cursor(cursor).await.map_err(Error::of_stream)?;
            // The range may have split before its cursor was deleted.
            let (_, range) = self.describe(span.start()).await?;
            if let Some(child) = range.descriptor.span.end().filter(|end| span.contains(end)) {
                found.extend(self.cursors_from(name, child).await);
            }
        }
        Ok(())
    }

    /// The consecutive ranges from `start` on that have the cursor. These ranges are outside the watch's span, so a
    /// range that does not answer only ends the search.
    async fn cursors_from(&self, name: &str, start: &[u8]) -> Vec<(Cursor, Span)> {
        let (mut found, mut next) = (Vec::new(), Some(start.to_vec()));
        while let Some(key) = next
            && let Ok((group, range)) = self.describe(&key).await
            && let Ok(cursor) = Cursor::at(&self.router.rpc, group, name)
        {
            let span = range.descriptor.span;
            next = span.end().map(<[u8]>::to_vec);
            // Skip a range that starts before `start`, because it owns keys within the watch's span.
            if span.start() >= start {
                let Ok(_) = cursor.info(self.timeout).await else { break };
                found.push((cursor, span));
            }
        }
        found
    }

    async fn open_watch(&self, name: &str, span: Span) -> Result<Watch<M>> {
        let (timeout, mut watch) = (self.timeout, Watch::new(self.clone(), span.clone()));
        let mut visited = self.existing_cursors(name, &span).await?;
        if visited.is_empty() {
            let open = |cursor: Cursor| async move {
                match cursor.info(timeout).await {
                    Err(StreamError::UnknownCursor { .. }) => cursor.create(CursorOptions::default(), timeout).await,
                    found => found,
                }
            };
            visited = match self.each_cursor(name, &span, Ends::Divide, open).await {
                // A range has too many watches. The ranges before that range would keep their commands for no consumer.
                Err(refusal) if refusal.kind == ErrorKind::TooLarge => {
                    self.remove_watch(name, &span).await?;
                    return Err(refusal);
                }
                created => created?,
            };
            let restored = visited.iter().find(|(_, range, _)| range.has_checked_keys());
            watch.notice = restored.map(|(cursor, _, info)| (cursor.group(), info.position));
        }
        let mut positions = BTreeMap::<GroupId, _>::new();
        // A parent precedes its children. A parent that has merged had already acknowledged their splits.
        for (cursor, descriptor, info) in visited {
            positions.insert(cursor.group(), info.position);
            let feed = Feed::new(cursor, descriptor.span.start(), info.position, timeout);
            match descriptor.origin().filter(|(parent, split)| positions.get(parent).is_some_and(|at| at < split)) {
                Some((parent, split)) => watch.waiting.entry(parent).or_default().push((split, feed)),
                None => watch.feeds.push(feed),
            }
        }
        Ok(watch)
    }

    /// The cursors of all ranges in `span`. The list is empty if the watch has yet to be created in some range.
    async fn existing_cursors(&self, name: &str, span: &Span) -> Result<Vec<(Cursor, Descriptor, CursorInfo)>> {
        let timeout = self.timeout;
        let find = |cursor: Cursor| async move {
            match cursor.info(timeout).await {
                Err(StreamError::UnknownCursor { .. }) => Ok(None),
                found => found.map(Some),
            }
        };
        loop {
            let visited = self.each_cursor(name, span, Ends::Divide, find).await?;
            let Some(last_found) = visited.iter().rposition(|(.., info)| info.is_some()) else { return Ok(Vec::new()) };
            // An interrupted creation leaves the cursor only in the first ranges. Lost cursors can look the same, but
            // only a restore, a recovery or a filled gap loses cursors, and `has_checked_keys` is then set.
            let mut missing = visited.iter().enumerate().filter(|(_, (.., info))| info.is_none());
            let Some((_, (_, lost, _))) =
                missing.find(|(at, (_, range, _))| *at < last_found || range.has_checked_keys())
            else {
                let found = visited.into_iter().map(|(cursor, range, info)| Some((cursor, range, info?)));
                return Ok(found.collect::<Option<_>>().unwrap_or_default());
            };
            // A concurrent creation may have overtaken the walk.
            let again = self.each_cursor(name, &lost.span.intersection(span), Ends::Keep, find).await?;
            if let Some((cursor, ..)) = again.iter().find(|(.., info)| info.is_none()) {
                let (group, name) = (cursor.group(), name.to_owned());
                return Err(Error::of_stream(StreamError::UnknownCursor { group, name }));
            }
        }
    }

    /// Visits the cursor of each range in `span`, in order. Ranges that split or merge meanwhile are visited again.
    async fn each_cursor<T, F: Future<Output = Result<T, StreamError>>>(
        &self,
        name: &str,
        span: &Span,
        ends: Ends,
        visit: impl Fn(Cursor) -> F,
    ) -> Result<Vec<(Cursor, Descriptor, T)>> {
        let mut visited = Vec::<(Cursor, Descriptor, T)>::new();
        while let Some(rest) = span.rest_after(visited.last().map(|(_, last, _)| &last.span)) {
            let (group, range) = self.describe(rest.start()).await?;
            if ends == Ends::Divide && !span.covers(&range.descriptor.span) {
                for key in std::iter::once(span.start()).chain(span.end()) {
                    self.divide_at(key, &mut self.deadline()).await?;
                }
                continue;
            }
            let cursor = Cursor::at(&self.router.rpc, group, name).map_err(Error::of_stream)?;
            let result = visit(cursor.clone()).await;
            // The range is read again after the visit. Only later splits inherit what the visit did, and only later
            // merges take the visit into account.
            let (owner, range) = self.describe(rest.start()).await?;
            if owner != group {
                continue;
            }
            let result = result.map_err(Error::of_stream)?;
            // The left neighbour must be unchanged. Otherwise keys could pass from this range to a range that was split
            // off behind the walk.
            if let Some((left, version)) = visited.last().map(|(cursor, last, _)| (cursor.group(), last.version())) {
                let status = self.describe_before(rest.start(), &mut self.deadline()).await?;
                if (status.0, status.1.descriptor.version()) != (left, version) {
                    visited.pop();
                    continue;
                }
            }
            visited.push((cursor, range.descriptor, result));
        }
        Ok(visited)
    }
}

/// Validates a watch, and returns the name of its cursors. All releases must compute the same name.
fn cursor_name<M: RangeMachine>(name: &str, span: &Span) -> Result<String> {
    let invalid = |problem| Error::new(ErrorKind::Invalid, problem);
    check_name(name).map_err(|limit| invalid(format!("the name of a watch {limit}")))?;
    if span.is_empty() {
        return Err(invalid(format!("the span {span} is empty")));
    }
    std::iter::once(span.start()).chain(span.end()).try_for_each(check_boundary::<M>).map_err(invalid)?;
    Ok(format!("{name}.{:015x}", SipHasher13::new().hash(&encode(span)) >> 4))
}
