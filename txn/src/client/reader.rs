//! `Reader`: one read of keys or of a span, which may take several queries.
//!
//! Invariant: once [`Reader::confirm`] has succeeded, there was one instant during the read at which all values that
//! the transaction has read were current.

use super::resolve::clear;
use super::scanned::divide;
use super::sender::Sender;
use crate::error::{Error, Result};
use crate::machine::queries::{Answer, Found, Query, Read, Wanted};
use crate::machine::{Date, Head, Obstacles, Stamp, TxnId};
use futures_util::future::join_all;
use longboat_ranges::{Bytes, Span};
use std::time::Duration;

pub(super) struct Reader<'a> {
    sender: &'a Sender,
    /// The stamps of the transaction's earlier reads, followed by the stamps of this read. `None` outside a
    /// transaction.
    stamps: Option<Vec<Stamp>>,
    /// The stamps from this index on were all valid at one moment. That moment came after all the reads that the stamps
    /// before this index describe.
    newest: usize,
    /// The latest wall-clock time that any host has reported in its answer to a query.
    today: Option<Date>,
    /// When a transaction's read began, on the client's clock.
    began: Duration,
}

impl<'a> Reader<'a> {
    /// A reader whose queries are each linearizable, but not atomic together.
    pub(super) fn plain(sender: &'a Sender) -> Self {
        Self { sender, stamps: None, newest: 0, today: None, began: Duration::ZERO }
    }

    /// A reader for a transaction whose earlier reads are described by `stamps`.
    pub(super) fn stamped(sender: &'a Sender, stamps: Vec<Stamp>) -> Self {
        Self { stamps: Some(stamps), began: sender.now(), ..Self::plain(sender) }
    }

    pub(super) fn began(&self) -> Duration {
        self.began
    }

    pub(super) fn today(&self) -> Option<Date> {
        self.today
    }

    /// Reads some of the ascending `keys`, and removes them from the list. Returns the committed state (`Head`) of each
    /// key that exists.
    pub(super) async fn some_keys(&mut self, keys: &mut Vec<Bytes>) -> Result<Vec<(Bytes, Head)>> {
        let parts = self.sender.divide(std::mem::take(keys), |key| Span::key(key)).await?;
        let checked = match &parts[..] {
            [part] if self.has_stamps() => self.stamps_within(&self.sender.range_at(&part[0]).await?),
            _ => Vec::new(),
        };
        let queries = join_all(parts.iter().map(|part| self.ask(Wanted::Keys(part.clone()), checked.clone())));
        let answers = queries.await;
        let is_parallel = parts.len() > 1;
        let mut heads = Vec::new();
        let mut obstacles = Vec::new();
        for (mut part, answer) in parts.into_iter().zip(answers) {
            let Some(found) = answer? else {
                keys.extend(part);
                continue;
            };
            let covered = part.partition_point(|key| found.boundary.as_ref().is_none_or(|boundary| key < boundary));
            keys.extend(part.drain(covered..));
            let exists = |key: &Bytes| found.heads.binary_search_by(|(other, _)| other.cmp(key)).is_ok();
            let stamps = part.into_iter().map(|key| Stamp::Key { exists: exists(&key), at: found.at, key });
            self.note(&found, !checked.is_empty(), stamps);
            heads.extend(found.heads);
            obstacles.push(found.obstacles);
        }
        if is_parallel {
            self.doubt_all();
        }
        self.clear(obstacles).await.map(|()| heads)
    }

    /// Reads up to `rows_max` committed entries from one end of `span`, and shrinks the span to the keys that remain.
    pub(super) async fn page(
        &mut self,
        span: &mut Span,
        is_reverse: bool,
        rows_max: usize,
    ) -> Result<Vec<(Bytes, Head)>> {
        let range = self.sender.first_range(span, is_reverse).await?;
        let part = span.intersection(&range);
        let checked = self.stamps_within(&range);
        let has_checked = !checked.is_empty();
        let wanted = Wanted::Page { span: part.clone(), is_reverse, rows_max };
        let Some(found) = self.ask(wanted, checked).await? else { return Ok(Vec::new()) };
        let (covered, rest) = divide(&part, found.boundary.as_deref(), is_reverse);
        let stamp = Stamp::Span { span: part.intersection(&covered), at: found.at, heads: found.heads.len() };
        self.note(&found, has_checked, Some(stamp).filter(|stamp| !stamp.span().is_empty()));
        self.clear(vec![found.obstacles]).await?;
        *span = span.intersection(&rest);
        Ok(found.heads)
    }

    /// Verifies that all of the transaction's reads were current at one common instant, and returns their stamps.
    pub(super) async fn confirm(self) -> Result<Vec<Stamp>> {
        let mut stamps = self.stamps.unwrap_or_default();
        confirm(self.sender, &mut stamps, self.newest, None).await.map(|()| stamps)
    }

    /// Makes [`confirm`](Self::confirm) validate every stamp, including those of the latest query, which it would
    /// otherwise skip.
    pub(super) fn doubt_all(&mut self) {
        self.newest = self.stamps.as_ref().map_or(0, Vec::len);
    }

    fn has_stamps(&self) -> bool {
        self.stamps.as_ref().is_some_and(|stamps| !stamps.is_empty())
    }

    /// Returns all stamps if they are all in `range`, so that the next query can validate them atomically with its own
    /// read. Otherwise returns no stamps.
    fn stamps_within(&self, range: &Span) -> Vec<Stamp> {
        let stamps = self.stamps.as_ref().filter(|stamps| stamps.iter().all(|stamp| range.covers(&stamp.span())));
        stamps.cloned().unwrap_or_default()
    }

    fn ask(&self, wanted: Wanted, stamps: Vec<Stamp>) -> impl Future<Output = Result<Option<Found>>> + use<'a> {
        ask(self.sender, Read { wanted, stamps, own: None, is_stamped: self.stamps.is_some() })
    }

    fn note(&mut self, found: &Found, has_checked: bool, new: impl IntoIterator<Item = Stamp>) {
        self.today = self.today.max(Some(found.today));
        let Some(stamps) = &mut self.stamps else { return };
        if has_checked {
            stamps.iter_mut().for_each(|stamp| stamp.refresh(found.at));
        }
        self.newest = if has_checked { 0 } else { stamps.len() };
        stamps.extend(new);
    }

    async fn clear(&self, mut obstacles: Vec<Obstacles>) -> Result<()> {
        obstacles.retain(|obstacles| !obstacles.is_empty());
        if obstacles.is_empty() {
            return Ok(());
        }
        let cleared = join_all(obstacles.into_iter().map(|obstacles| clear(self.sender, obstacles)));
        cleared.await.into_iter().collect()
    }
}

/// Verifies that all reads that `stamps` describe were current at one common instant, or fails with a conflict. The
/// stamps from index `newest` on were valid together at a moment after all the other reads, so the first round of
/// validation skips them.
///
/// Ranges answer at different moments. A stamp that stayed valid from its read until its validation was also valid when
/// the round began. If a key may have been inserted and deleted in between (`is_unsure`), that argument fails. All
/// stamps are then validated again, from the log positions of their last validation.
pub(super) async fn confirm(
    sender: &Sender,
    stamps: &mut [Stamp],
    mut newest: usize,
    own: Option<&TxnId>,
) -> Result<()> {
    while newest > 0 {
        let mut tested = Vec::from_iter(stamps[..newest].iter().map(Stamp::span).enumerate());
        tested.sort_by(|(_, one), (_, other)| one.start().cmp(other.start()));
        let test = |part: &[(usize, Span)]| {
            let stamps = part.iter().map(|(index, _)| stamps[*index].clone()).collect();
            ask(sender, Read { wanted: Wanted::Keys(Vec::new()), stamps, own: own.cloned(), is_stamped: true })
        };
        let answers = sender.scatter(tested, |(_, span)| span.clone(), test).await?;
        for (part, found) in &answers {
            part.iter().for_each(|(index, _)| stamps[*index].refresh(found.at));
        }
        let is_one_moment = answers.len() == 1 && newest == stamps.len();
        if is_one_moment || answers.iter().all(|(_, found)| !found.is_unsure) {
            break;
        }
        newest = stamps.len();
    }
    Ok(())
}

/// Returns `None` if the range has split.
async fn ask(sender: &Sender, read: Read) -> Result<Option<Found>> {
    match sender.read(Query::Read(read)).await? {
        Some(Answer::Found(found)) => Ok(Some(found)),
        Some(Answer::Changed) => Err(Error::conflict()),
        Some(_) => Err(Error::unexpected_reply().without_effect()),
        None => Ok(None),
    }
}
