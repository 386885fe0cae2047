//! Sends the items of a batch that are probably in one range, in *waves* of messages that are in flight together.
//!
//! A range runs the first items of a message, and reports how many it has run. A range with a watch refuses the whole
//! message. The items then go in separate messages, or in a [series](super::series).
//!
//! Invariant: commands that overlap are in flight together only within one message or series.

use super::series;
use crate::client::Ranges;
use crate::client::call::{Access, Call};
use crate::model::codec::{Blob, decode_output};
use crate::model::error::{Error, ErrorKind, Result};
use crate::model::machine::RangeMachine;
use crate::model::message::{ItemResult, Proposal, Query, Target};
use crate::model::span::Span;
use longboat::GroupId;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// The maximum size of a message with several items. A range handles no other request while it runs the items of a
/// message.
const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// The expected size of a full reply to queries: a megabyte, plus the answer that crosses that limit.
const REPLY_BYTES: usize = 2 << 20;
/// The limits of a wave.
const WAVE_ITEMS_MAX: usize = 1_024;
const WRITE_MESSAGES_MAX: usize = 16;
const READ_MESSAGES_MAX: usize = 8;
/// The time that a wave should take. A replica cannot cut a slow message short, because applying must be deterministic.
/// So the first wave has only [`WRITES_MAX`] commands. The duration of each wave then decides the size of the next
/// wave.
const WAVE_TIME: Duration = Duration::from_millis(500);
/// A wave or message has at most this many times the items of its predecessor, since later items may be slower.
const GROWTH_MAX: usize = 4;
/// The most items that are in flight in separate messages.
const WRITES_MAX: usize = 64;
const READS_MAX: usize = 8;
/// The size of a call's results beyond which it sends no more items.
const ANSWERED_BYTES_MAX: usize = 256 << 20;

pub(super) struct Item<M: RangeMachine> {
    /// The item's position in the batch.
    pub(super) place: usize,
    pub(super) span: Span,
    /// Items of a share that overlap, directly or through other items, have the same number.
    pub(super) chain: usize,
    pub(super) request: Request<M>,
}

pub(super) enum Request<M: RangeMachine> {
    Write(Proposal<M>),
    /// An encoded query.
    Read(Vec<u8>),
}

pub(super) struct Sent<M: RangeMachine, T> {
    /// The results, each with its item's position in the batch.
    pub(super) results: Vec<(usize, Result<T>)>,
    /// The items that have not run, and belong to other ranges.
    pub(super) rest: Vec<Item<M>>,
}

pub(super) struct Share<M: RangeMachine> {
    ranges: Ranges<M>,
    access: Access,
    items: VecDeque<Item<M>>,
    /// The most items in the next wave, and in each of its messages.
    items_max: usize,
    message_items_max: usize,
    answered_bytes: Arc<AtomicUsize>,
    /// The encoded results so far.
    results: Vec<(usize, Result<Vec<u8>>)>,
}

impl<M: RangeMachine> Request<M> {
    pub(super) fn encoded(&self) -> &[u8] {
        match self {
            Self::Write(proposal) => proposal.encoded(),
            Self::Read(query) => query,
        }
    }

    pub(super) fn proposal(&self) -> &Proposal<M> {
        let Self::Write(proposal) = self else { unreachable!("a batch has one kind of request") };
        proposal
    }
}

impl<M: RangeMachine> Share<M> {
    pub(super) fn new(
        ranges: Ranges<M>,
        access: Access,
        group: GroupId,
        items: VecDeque<Item<M>>,
        answered_bytes: Arc<AtomicUsize>,
    ) -> Self {
        let rpc = &ranges.router.rpc;
        // This check is only an optimization: a range with a watch would itself refuse a message of several commands.
        let is_watched =
            || rpc.local().and_then(|host| host.group(group)?.cursors()).is_some_and(|all| !all.is_empty());
        let items_max = match access {
            Access::Write if is_watched() => 1,
            Access::Write => WRITES_MAX,
            Access::Read => WAVE_ITEMS_MAX,
        };
        let (results, message_items_max) = (Vec::with_capacity(items.len()), WAVE_ITEMS_MAX);
        Self { ranges, access, results, items, items_max, message_items_max, answered_bytes }
    }

    pub(super) async fn send<T>(mut self, decode: impl Fn(&[u8]) -> Result<T>) -> Sent<M, T> {
        if let Err(error) = self.send_items().await {
            let unsent = Error { may_have_applied: false, ..error };
            self.results.extend(self.items.drain(..).map(|item| (item.place, Err(unsent.clone()))));
        }
        let results = self.results.into_iter().map(|(place, result)| (place, result.and_then(|bytes| decode(&bytes))));
        Sent { results: results.collect(), rest: self.items.into() }
    }

    /// Stops at an item of another range. An error applies to all remaining items, which were not sent.
    async fn send_items(&mut self) -> Result<()> {
        while !self.items.is_empty() {
            if self.answered_bytes.load(Ordering::Relaxed) > ANSWERED_BYTES_MAX {
                let detail = format!("the results of the batch exceed {ANSWERED_BYTES_MAX} bytes; divide it");
                return Err(Error::new(ErrorKind::TooLarge, detail));
            }
            let counts = self.plan_wave();
            if counts.first().is_some_and(|count| *count > 1) {
                if !self.send_wave(counts).await? {
                    break;
                }
            } else if self.access == Access::Read || !self.send_series().await? {
                self.send_singly().await?;
            }
        }
        Ok(())
    }

    /// The number of items in each message of the next wave.
    fn plan_wave(&self) -> Vec<usize> {
        let is_write = self.access == Access::Write;
        let room = ANSWERED_BYTES_MAX.saturating_sub(self.answered_bytes.load(Ordering::Relaxed));
        let messages_max = if is_write { WRITE_MESSAGES_MAX } else { (room / REPLY_BYTES).clamp(1, READ_MESSAGES_MAX) };
        let (mut counts, mut earlier, mut taken) = (Vec::new(), BTreeSet::new(), 0);
        while counts.len() < messages_max {
            let mut bytes = 0;
            let fits = |item: &&Item<M>| {
                bytes += item.request.encoded().len();
                bytes <= MESSAGE_BYTES_MAX && !earlier.contains(&item.chain)
            };
            let items = self.items.range(taken..).take(self.message_items_max.min(self.items_max - taken));
            let count = items.clone().take_while(fits).count();
            if count == 0 {
                break;
            }
            counts.push(count);
            taken += count;
            if is_write && taken < self.items.len().min(self.items_max) {
                earlier.extend(items.take(count).map(|item| item.chain));
            }
        }
        counts
    }

    /// Sends the first items in messages of these sizes. Returns whether the next item may be in the same range.
    async fn send_wave(&mut self, counts: Vec<usize>) -> Result<bool> {
        let sent_at = self.ranges.router.rpc.now();
        let messages = Vec::from_iter(counts.into_iter().map(|count| {
            let items = Vec::from_iter(self.items.drain(..count));
            (self.send_together(&items), items)
        }));
        let (mut outcome, mut unrun, mut is_refused) = (Ok(true), Vec::new(), false);
        let (mut ran, mut stopped_after) = (0, None);
        for (call, items) in messages {
            let mut items = items.into_iter();
            match call.await {
                Ok((group, results)) => {
                    let count = results.len();
                    for (result, item) in results.into_iter().zip(items.by_ref()) {
                        let result = result.map(|Blob(bytes)| bytes).map_err(|(kind, detail)| Error::new(kind, detail));
                        self.record(item.place, result);
                    }
                    ran += count;
                    if let Some(next) = items.as_slice().first() {
                        stopped_after = stopped_after.max(Some(count));
                        let is_same = self.ranges.router.cached_group(&Target::of(&next.span, false)) == Some(group);
                        outcome = outcome.map(|stays| stays && is_same);
                    }
                }
                Err(error) if ends_share(&error) => {
                    self.results.extend(items.by_ref().map(|item| (item.place, Err(error.clone()))));
                    outcome = Err(error);
                }
                Err(_) => is_refused = true,
            }
            unrun.extend(items);
        }
        unrun.into_iter().rev().for_each(|item| self.items.push_front(item));
        let elapsed = Duration::from_nanos(self.ranges.router.rpc.now().nanos_since(sent_at));
        self.items_max = if is_refused { 1 } else { next_items_max(ran, elapsed) };
        // Without this limit, large results would cause the later items to be sent again and again.
        let grown = WAVE_ITEMS_MAX.min(GROWTH_MAX * self.message_items_max);
        self.message_items_max = stopped_after.map_or(grown, |count| 2 * count);
        outcome
    }

    /// Sends `items` in one message. Resolves to the group that ran the first items, and to the results of those items.
    fn send_together(&self, items: &[Item<M>]) -> Call<(GroupId, Vec<ItemResult>)> {
        let (ranges, access, count) = (self.ranges.clone(), self.access, items.len());
        let (target, requests) = (Target::of(&items[0].span, false), items.iter().map(|item| &item.request));
        let proposal = (access == Access::Write).then(|| Proposal::of_many(requests.clone().map(Request::proposal)));
        let queries = requests.filter(|_| access == Access::Read).map(|it| Blob(it.encoded().to_vec())).collect();
        let group = ranges.router.cached_group(&target);
        Call::spawn(&self.ranges.router.rpc, group, access, move || async move {
            let deadline = &mut ranges.deadline();
            let (group, results) = match proposal {
                Some(proposal) => ranges.propose(&target, proposal?, deadline).await?,
                None => ranges.ask_encoded(&target, Query::LookupMany(queries), ranges.staleness_max, deadline).await?,
            };
            let results = decode_output::<Vec<ItemResult>>(&results).ok().filter(|it| (1..=count).contains(&it.len()));
            let malformed = || Error::new(ErrorKind::Failed, format_args!("group {group} has sent a malformed reply"));
            Ok((group, results.ok_or_else(|| malformed().after_effects(access == Access::Write))?))
        })
    }

    /// Sends the first commands as a series, if a series is quicker. Returns whether each command that was sent has its
    /// result.
    async fn send_series(&mut self) -> Result<bool> {
        let Some(results) = series::send(&self.ranges, &self.items) else { return Ok(false) };
        let (mut outcome, mut unrun) = (Ok(true), Vec::new());
        for result in results.await {
            let item = self.items.pop_front().expect("no more items have run than were sent");
            let Some(result) = result else {
                unrun.push(item);
                continue;
            };
            if let Some(error) = result.as_ref().err().filter(|error| ends_share(error)) {
                outcome = Err(error.clone());
            }
            self.record(item.place, result);
        }
        let has_all = unrun.is_empty();
        unrun.into_iter().rev().for_each(|item| self.items.push_front(item));
        outcome.map(|_| has_all)
    }

    /// Sends the first items at the same time, as far as their order does not matter.
    async fn send_singly(&mut self) -> Result<()> {
        let (access, mut running) = (self.access, Vec::<(usize, Span, Call<Vec<u8>>)>::new());
        let count_max = if access == Access::Write { WRITES_MAX } else { READS_MAX };
        while let Some(item) = self.items.front().filter(|_| running.len() < count_max) {
            if access == Access::Write && running.iter().any(|(_, span, _)| !span.intersection(&item.span).is_empty()) {
                break;
            }
            let Item { place, span, request, .. } = self.items.pop_front().expect("it was just seen");
            let (ranges, target) = (self.ranges.clone(), Target::of(&span, false));
            let group = ranges.router.cached_group(&target);
            let task = move || async move {
                let deadline = &mut ranges.deadline();
                let result = match request {
                    Request::Write(proposal) => ranges.propose(&target, proposal, deadline).await,
                    Request::Read(query) => {
                        ranges.ask_encoded(&target, Query::Lookup(Blob(query)), ranges.staleness_max, deadline).await
                    }
                };
                result.map(|(_, bytes)| bytes)
            };
            running.push((place, span, Call::spawn(&self.ranges.router.rpc, group, access, task)));
        }
        let mut outcome = Ok(());
        for (place, _, call) in running {
            let result = call.await;
            if let Some(error) = result.as_ref().err().filter(|error| ends_share(error)) {
                outcome = Err(error.clone());
            }
            self.record(place, result);
        }
        outcome
    }

    fn record(&mut self, place: usize, result: Result<Vec<u8>>) {
        self.answered_bytes.fetch_add(result.as_ref().map_or(0, Vec::len), Ordering::Relaxed);
        self.results.push((place, result));
    }
}

/// The most items in the next wave, after `ran` items have run in `elapsed`.
fn next_items_max(ran: usize, elapsed: Duration) -> usize {
    let in_time = ((ran as f64 * WAVE_TIME.div_duration_f64(elapsed)) as usize).clamp(WRITES_MAX, WAVE_ITEMS_MAX);
    in_time.min(ran * GROWTH_MAX)
}

/// Whether the error must end the share: later items could overtake the failed command, or would fail in the same way.
fn ends_share(error: &Error) -> bool {
    error.may_have_applied || matches!(error.kind, ErrorKind::Timeout | ErrorKind::Closed | ErrorKind::UnknownKeySpace)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waves_grow_only_while_their_items_are_quick() {
        let next = |(ran, millis)| next_items_max(ran, Duration::from_millis(millis));
        assert_eq!([(64, 0), (512, 5), (64, 250), (64, 960), (3, 5)].map(next), [256, 1_024, 128, 64, 12]);
    }
}
