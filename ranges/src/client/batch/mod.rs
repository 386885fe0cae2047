//! Calls with many items. A call divides its items among the ranges, and sends each range's *share* in a separate task.
//!
//! Invariants: items whose spans overlap are in the same share, in their order. An item is reassigned to another
//! range's share only if it was not sent, or its range has reported that it did not run.

mod outcomes;
mod series;
mod share;

pub use outcomes::Outcomes;

use super::Ranges;
use crate::client::call::{Access, Call};
use crate::client::route::Deadline;
use crate::model::codec::{decode_output, try_encode};
use crate::model::error::{Error, ErrorKind, Result};
use crate::model::machine::RangeMachine;
use crate::model::message::{Operation, Proposal, Target};
use crate::model::span::Span;
use longboat::GroupId;
use serde::de::DeserializeOwned;
use share::{Item, Request, Sent, Share};
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

/// The maximum number of items in one call of [`Ranges::write_many`] or [`Ranges::read_many`].
pub const BATCH_ITEMS_MAX: usize = 10_000;
/// The most ranges that a call uses at a time.
const SHARES_MAX: usize = 64;
/// Once a search for a range has timed out, each further search gets the handle's timeout divided by this number.
const LATER_SEARCH_DIVISOR: u32 = 20;

impl<M: RangeMachine> Ranges<M> {
    /// Applies up to [`BATCH_ITEMS_MAX`] commands, at a fraction of the cost of single calls. Ranges work in parallel.
    ///
    /// **The commands are not atomic together, so check the [`Outcomes`].** Each command is applied like a
    /// [`Ranges::write`]: exactly once if it succeeds, and otherwise at most once. Successful commands whose spans
    /// overlap take effect in the given order. After a command times out, the later commands for its range fail without
    /// being sent. Once the outputs exceed 256 MiB, all remaining commands fail without being sent.
    ///
    /// The call works on 64 ranges at a time. So it can take the handle's timeout once for every 64 ranges that do not
    /// answer.
    ///
    /// A range with a [watch](Ranges::watch) logs each command in a separate entry, because each change needs its own
    /// position in the range's change stream.
    pub fn write_many(&self, commands: impl IntoIterator<Item = M::Command>) -> Call<Outcomes<M::Output>> {
        self.write_many_then(commands, |output| output)
    }

    /// Answers up to [`BATCH_ITEMS_MAX`] queries. Each is answered like a [`Ranges::read`], at some moment during the
    /// call.
    ///
    /// Once the answers exceed 256 MiB, the queries that have not been sent fail with [`ErrorKind::TooLarge`].
    pub fn read_many(&self, queries: impl IntoIterator<Item = M::Query>) -> Call<Outcomes<M::Answer>> {
        let requests = queries.into_iter().map(|query| Ok((M::query_span(&query), Request::Read(try_encode(&query)?))));
        self.batch(Access::Read, requests, |answer| answer)
    }

    pub(crate) fn write_many_then<T: Send + 'static>(
        &self,
        commands: impl IntoIterator<Item = M::Command>,
        finish: fn(M::Output) -> T,
    ) -> Call<Outcomes<T>> {
        let request =
            |command| Ok((M::command_span(&command), Request::Write(Proposal::new(Operation::Write(command))?)));
        self.batch(Access::Write, commands.into_iter().map(request), finish)
    }

    /// Encodes and sorts the items on the caller's thread.
    fn batch<R: DeserializeOwned + 'static, T: Send + 'static>(
        &self,
        access: Access,
        requests: impl Iterator<Item = Result<(Span, Request<M>)>>,
        finish: fn(R) -> T,
    ) -> Call<Outcomes<T>> {
        let (mut items, mut results) = (Vec::new(), Vec::new());
        for (place, request) in requests.take(BATCH_ITEMS_MAX + 1).enumerate() {
            match request {
                Ok((span, request)) => items.push(Item { place, span, chain: 0, request }),
                Err(error) => results.push((place, Err(error))),
            }
        }
        sort_by_key(&mut items);
        let this = self.clone();
        self.call(access, async move {
            if items.len() + results.len() > BATCH_ITEMS_MAX {
                let detail = format!("a batch may have {BATCH_ITEMS_MAX} items; divide it");
                return Err(Error::new(ErrorKind::TooLarge, detail));
            }
            let decode = move |bytes: &[u8]| {
                decode_output(bytes).map(finish).map_err(|error| error.after_effects(access == Access::Write))
            };
            let mut sent = Sent { results, rest: items };
            this.send_all(access, &mut sent, decode).await?;
            sent.results.sort_by_key(|(place, _)| *place);
            Ok(Outcomes::new(sent.results.into_iter().map(|(_, result)| result).collect(), access))
        })
    }

    /// Returns once every item has a result. In each pass, at least one item of each share gets a result.
    async fn send_all<T: Send + 'static>(
        &self,
        access: Access,
        sent: &mut Sent<M, T>,
        decode: impl Fn(&[u8]) -> Result<T> + Copy + Send + 'static,
    ) -> Result<()> {
        let (answered_bytes, mut search_timeout) = (Arc::default(), self.timeout);
        while !sent.rest.is_empty() {
            let (mut items, mut running) = (VecDeque::from(std::mem::take(&mut sent.rest)), Vec::new());
            while !(items.is_empty() && running.is_empty()) {
                if !items.is_empty() && running.len() < SHARES_MAX {
                    match self.take_share(&mut items, search_timeout).await {
                        Ok((group, items)) => {
                            let share = Share::new(self.clone(), access, group, items, Arc::clone(&answered_bytes));
                            let task = move || async move { Ok(share.send(decode).await) };
                            running.push(Call::spawn(&self.router.rpc, Some(group), access, task));
                        }
                        Err(error) => {
                            let mut failed = 1;
                            if error.kind != ErrorKind::TooLarge {
                                // The failed search has cached the next ranges that exist on any host. A search for a
                                // key before those ranges would fail too, so all such items fail now.
                                let next = self.router.cached_start_after(items[0].span.start());
                                failed = items.partition_point(|item| {
                                    next.as_ref().is_none_or(|next| item.span.start() < &next[..])
                                });
                                search_timeout = self.timeout / LATER_SEARCH_DIVISOR;
                            }
                            sent.results.extend(items.drain(..failed).map(|item| (item.place, Err(error.clone()))));
                        }
                    }
                } else {
                    let Sent { results, rest } = first_to_end(&mut running).await?;
                    sent.results.extend(results);
                    sent.rest.extend(rest);
                }
            }
            sort_by_key(&mut sent.rest);
        }
        Ok(())
    }

    /// Takes the first of the sorted `items`, the other items in its range, and the items that overlap any of these.
    async fn take_share(
        &self,
        items: &mut VecDeque<Item<M>>,
        timeout: Duration,
    ) -> Result<(GroupId, VecDeque<Item<M>>)> {
        let deadline = &mut Deadline::after(&self.router.rpc, timeout);
        let route = self.router.locate(&Target::of(&items[0].span, false), deadline).await?;
        let (mut span, mut share) = (route.span, Vec::new());
        let (mut chain, mut chain_span) = (0, items[0].span.clone());
        while items.front().is_some_and(|item| share.is_empty() || span.contains(item.span.start())) {
            let mut item = items.pop_front().expect("it was just seen");
            if !chain_span.contains(item.span.start()) {
                (chain, chain_span) = (chain + 1, item.span.clone());
            } else if !chain_span.covers(&item.span) {
                chain_span = chain_span.hull(&item.span);
            }
            item.chain = chain;
            if !span.covers(&item.span) {
                span = span.hull(&item.span);
            }
            share.push(item);
        }
        share.sort_unstable_by_key(|item| item.place);
        Ok((route.group, share.into()))
    }
}

/// Waits until any of `calls` ends, and removes that call.
async fn first_to_end<T: Send + 'static>(calls: &mut Vec<Call<T>>) -> Result<T> {
    std::future::poll_fn(|cx| {
        for at in 0..calls.len() {
            if let Poll::Ready(result) = Pin::new(&mut calls[at]).poll(cx) {
                drop(calls.swap_remove(at));
                return Poll::Ready(result);
            }
        }
        Poll::Pending
    })
    .await
}

fn sort_by_key<M: RangeMachine>(items: &mut [Item<M>]) {
    items.sort_unstable_by(|one, other| one.span.start().cmp(other.span.start()));
}
