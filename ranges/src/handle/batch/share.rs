//! Sends the items of a batch that are probably in one range, one message at a time.
//!
//! A range runs the first items of a message, and reports how many. If it refuses the whole message, as one with a watch
//! does, the items go in messages of their own.

use crate::call::{Access, Call};
use crate::codec::{Blob, decode_output};
use crate::error::{Error, ErrorKind, Result};
use crate::handle::Ranges;
use crate::machine::RangeMachine;
use crate::machine::message::{ItemResult, Proposal, Query, Target};
use crate::span::Span;
use longboat::GroupId;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// The limits of a message with several items. Its range takes no other request meanwhile.
const MESSAGE_BYTES_MAX: usize = 256 << 10;
const MESSAGE_ITEMS_MAX: usize = 1_024;
/// The time that a message with several commands should take. A replica cannot stop by the clock, so the sender begins with
/// [`WRITES_MAX`] commands, and sizes each further message by the last.
const MESSAGE_TIME: Duration = Duration::from_millis(500);
/// A message has at most this many times the items of the last, since later items may be slower.
const GROWTH_MAX: usize = 4;
/// The most items that are in flight in messages of their own.
const WRITES_MAX: usize = 64;
const READS_MAX: usize = 8;
/// The size of a call's results beyond which it sends no more items.
const ANSWERED_BYTES_MAX: usize = 256 << 20;

pub(super) struct Item<M: RangeMachine> {
    /// Its place in the batch.
    pub(super) place: usize,
    pub(super) span: Span,
    pub(super) request: Request<M>,
}

pub(super) enum Request<M: RangeMachine> {
    Write(Proposal<M>),
    /// An encoded query.
    Read(Vec<u8>),
}

pub(super) struct Sent<M: RangeMachine, T> {
    /// With the places of their items.
    pub(super) results: Vec<(usize, Result<T>)>,
    /// The items that have not run, and belong to other ranges.
    pub(super) rest: Vec<Item<M>>,
}

pub(super) struct Share<M: RangeMachine> {
    ranges: Ranges<M>,
    access: Access,
    items: VecDeque<Item<M>>,
    /// The most items in the next message.
    items_max: usize,
    answered_bytes: Arc<AtomicUsize>,
    /// The encoded results so far.
    results: Vec<(usize, Result<Vec<u8>>)>,
}

impl<M: RangeMachine> Request<M> {
    fn encoded(&self) -> &[u8] {
        match self {
            Self::Write(proposal) => proposal.encoded(),
            Self::Read(query) => query,
        }
    }

    fn proposal(&self) -> &Proposal<M> {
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
        // This only spares a refusal.
        let is_watched =
            || rpc.local().and_then(|host| host.group(group)?.cursors()).is_some_and(|all| !all.is_empty());
        let items_max = match access {
            Access::Write if is_watched() => 1,
            Access::Write => WRITES_MAX,
            Access::Read => MESSAGE_ITEMS_MAX,
        };
        Self { ranges, access, results: Vec::with_capacity(items.len()), items, items_max, answered_bytes }
    }

    pub(super) async fn send<T>(mut self, decode: impl Fn(&[u8]) -> Result<T>) -> Sent<M, T> {
        if let Err(error) = self.send_items().await {
            let unsent = Error { may_have_applied: false, ..error };
            self.results.extend(self.items.drain(..).map(|item| (item.place, Err(unsent.clone()))));
        }
        let results = self.results.into_iter().map(|(place, result)| (place, result.and_then(|bytes| decode(&bytes))));
        Sent { results: results.collect(), rest: self.items.into() }
    }

    /// Stops at an item of another range. An error is that of all remaining items, which were not sent.
    async fn send_items(&mut self) -> Result<()> {
        while !self.items.is_empty() {
            if self.answered_bytes.load(Ordering::Relaxed) > ANSWERED_BYTES_MAX {
                let detail = format!("the results of the batch exceed {ANSWERED_BYTES_MAX} bytes; divide it");
                return Err(Error::new(ErrorKind::TooLarge, detail));
            }
            let count = self.fitting();
            if count <= 1 {
                self.send_singly().await?;
                continue;
            }
            let sent_at = self.ranges.router.rpc.now();
            match self.send_together(count).await {
                Ok((group, results)) => {
                    let has_stopped = results.len() < count;
                    let elapsed = Duration::from_nanos(self.ranges.router.rpc.now().nanos_since(sent_at));
                    self.items_max = next_items_max(count, results.len(), elapsed);
                    for result in results {
                        let item = self.items.pop_front().expect("no more items have run than were sent");
                        let result = result.map(|Blob(bytes)| bytes).map_err(|(kind, detail)| Error::new(kind, detail));
                        self.record(item.place, result);
                    }
                    if has_stopped && self.ranges.router.cached_group(&self.target()) != Some(group) {
                        break;
                    }
                }
                Err(error) if error.may_have_applied || concerns_all(&error) => {
                    self.results.extend(self.items.drain(..count).map(|item| (item.place, Err(error.clone()))));
                    return Err(error);
                }
                Err(_) => self.items_max = 1,
            }
        }
        Ok(())
    }

    fn target(&self) -> Target {
        Target::of(&self.items[0].span, false)
    }

    /// How many of the first items fit into one message.
    fn fitting(&self) -> usize {
        let mut bytes = 0;
        let fits = |item: &&Item<M>| {
            bytes += item.request.encoded().len();
            bytes <= MESSAGE_BYTES_MAX
        };
        self.items.iter().take(self.items_max).take_while(fits).count()
    }

    /// Returns the group that has run the first of `count` items, and the results of those that it has run.
    async fn send_together(&mut self, count: usize) -> Result<(GroupId, Vec<ItemResult>)> {
        let (ranges, target) = (&self.ranges, self.target());
        let (group, results) = match self.access {
            Access::Write => {
                let proposal = Proposal::of_many(self.items.range(..count).map(|item| item.request.proposal()))?;
                ranges.propose(&target, proposal, &mut ranges.deadline()).await?
            }
            Access::Read => {
                let queries = self.items.range(..count).map(|item| Blob(item.request.encoded().to_vec())).collect();
                ranges
                    .ask_encoded(&target, Query::LookupMany(queries), ranges.staleness_max, &mut ranges.deadline())
                    .await?
            }
        };
        let results = decode_output::<Vec<ItemResult>>(&results).ok().filter(|it| (1..=count).contains(&it.len()));
        let malformed = || Error::new(ErrorKind::Failed, format_args!("group {group} has sent a malformed reply"));
        Ok((group, results.ok_or_else(|| malformed().after_effects(self.access == Access::Write))?))
    }

    /// Sends the first items at the same time, as far as their order does not matter.
    async fn send_singly(&mut self) -> Result<()> {
        let (access, mut running) = (self.access, Vec::<(usize, Span, Call<Vec<u8>>)>::new());
        let count_max = if access == Access::Write { WRITES_MAX } else { READS_MAX };
        while let Some(item) = self.items.front().filter(|_| running.len() < count_max) {
            if access == Access::Write && running.iter().any(|(_, span, _)| !span.intersection(&item.span).is_empty()) {
                break;
            }
            let Item { place, span, request } = self.items.pop_front().expect("it was just seen");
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
            if let Some(error) = result.as_ref().err().filter(|error| error.may_have_applied || concerns_all(error)) {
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

/// The most items in the next message, after `ran` of the `sent` ones have run in `elapsed`.
fn next_items_max(sent: usize, ran: usize, elapsed: Duration) -> usize {
    let in_time = ((ran as f64 * MESSAGE_TIME.div_duration_f64(elapsed)) as usize).clamp(WRITES_MAX, MESSAGE_ITEMS_MAX);
    // Large results would otherwise have the later items sent again and again.
    in_time.min(ran * if ran < sent { 2 } else { GROWTH_MAX })
}

/// Whether the other items would only fail in the same way.
fn concerns_all(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::Timeout | ErrorKind::Closed | ErrorKind::UnknownKeySpace)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_grow_only_while_their_items_are_quick_and_all_run() {
        let next = |(sent, ran, millis)| next_items_max(sent, ran, Duration::from_millis(millis));
        let rounds = [(64, 64, 0), (512, 512, 5), (64, 64, 250), (64, 64, 960), (1_024, 3, 5)];
        assert_eq!(rounds.map(next), [256, 1_024, 128, 64, 6]);
    }
}
