//! Drives each part (sub-span) of a subscription with two calls: [`Open`] finds a replica for the part, and [`Poll`]
//! follows that replica.
//!
//! Invariants: a part's position in its replica's ring buffer of writes advances only when the notices up to that
//! position are added to the inbox. If a part loses its position, all its keys are reported as changed once it has a
//! new position.

use super::batches::Batches;
use super::part::Part;
use super::protocol::{BARRIER_TIMEOUT, Open, Opened, Place, Poll, Polled, WAIT_MAX};
use crate::client::route::Router;
use crate::model::error::{Error, ErrorKind};
use crate::model::span::Span;
use longboat::{CallError, HostId};
use longboat_engine::calls::nanos;
use longboat_raft::Time;
use std::sync::Arc;
use std::time::Duration;

/// Idle polls end at multiples of this time. So they end together, and their parts can be combined into the next poll.
const POLL_PERIOD: Duration = Duration::from_secs(2);
/// The time that a call may take, in addition to the wait of a poll.
const CALL_TIMEOUT: Duration = BARRIER_TIMEOUT.saturating_add(Duration::from_secs(1));
/// How long a batch gathers parts. It limits the rate of polls for a busy span.
const GATHER: Duration = Duration::from_millis(5);
/// The time that each quiet part adds to `GATHER` after a poll with changes, since sending the part again has a cost.
const GATHER_PER_QUIET_PART: Duration = Duration::from_micros(20);
/// The longest pause between two searches for a replica.
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(500);

/// What the subscriptions to a key space share on their host or connection.
#[derive(Default)]
pub(crate) struct Followers {
    /// The batches of searches, grouped by whether a search has failed already, so that an unavailable range delays no
    /// first search.
    opens: Arc<Batches<bool, ()>>,
    /// The batches of polls, grouped by host and by whether the part has just changed, so that a busy part does not end
    /// the poll of quiet parts.
    polls: Arc<Batches<(HostId, bool), Place>>,
}

/// Schedules a search for replicas, for the parts of subscriptions that currently follow no replica.
pub(super) fn open_soon(router: &Arc<Router>, parts: Vec<Part>, is_retry: bool) {
    let now = router.rpc.now();
    let lost = parts.iter().map(|part| part.time_lost(now)).min().unwrap_or_default();
    let pause = (lost / 4).clamp(GATHER, RETRY_PAUSE_MAX);
    let items = parts.into_iter().map(|part| (part, ())).collect();
    let own = Arc::clone(router);
    router.followers().opens.add(&router.rpc, is_retry, items, pause, move |items| open(Arc::clone(&own), items));
}

fn poll_soon(router: &Arc<Router>, host: HostId, is_busy: bool, parts: Vec<(Part, Place)>, pause: Duration) {
    let own = Arc::clone(router);
    let send = move |parts| poll(Arc::clone(&own), host, parts);
    router.followers().polls.add(&router.rpc, (host, is_busy), parts, pause, send);
}

/// Asks all hosts at once. Each key is then polled at the first host that offers to report its changes.
async fn open(router: Arc<Router>, parts: Vec<(Part, ())>) {
    let rpc = &router.rpc;
    let spans = parts.iter().map(|(part, ())| part.span().clone()).collect();
    let request = Open { space: router.space.clone(), spans };
    // What remains of each span in the request.
    let mut missing = Vec::from_iter(parts.into_iter().map(|(part, ())| vec![part]));
    let hosts = rpc.hosts();
    let mut refusing = Vec::new();
    let mut replies = rpc.call_all(hosts.clone(), &request, CALL_TIMEOUT);
    while let Some((host, reply)) = replies.next().await {
        if matches!(reply, Err(CallError::NoService | CallError::Denied)) {
            refusing.push(host);
        }
        let mut opened = Vec::new();
        for Opened { at, span, place } in reply.unwrap_or_default() {
            let found = missing.get_mut(at).map(|parts| take_within(parts, &span)).unwrap_or_default();
            opened.extend(found.into_iter().map(|part| (part, place)));
        }
        opened.iter_mut().for_each(|(part, _)| part.note_opened());
        poll_soon(&router, host, false, opened, GATHER);
        if missing.iter().all(Vec::is_empty) {
            return;
        }
    }
    let mut missing = Vec::from_iter(missing.into_iter().flatten());
    for part in &mut missing {
        match refusing.first() {
            Some(host) if refusing.len() == hosts.len() => part.fail(Error::new(ErrorKind::Failed, refusal(*host))),
            host => part.fail_if_overdue(rpc.now(), |span| not_found(&router, span, host.copied())),
        }
    }
    open_soon(&router, missing, true);
}

/// Removes the keys of `span` from `parts`, and returns those keys.
fn take_within(parts: &mut Vec<Part>, span: &Span) -> Vec<Part> {
    let overlapping = Vec::from_iter(parts.extract_if(.., |part| !part.span().intersection(span).is_empty()));
    let mut taken = Vec::new();
    for part in overlapping {
        let [before, within, after] = part.divide(span);
        parts.extend(before.into_iter().chain(after));
        taken.extend(within);
    }
    taken
}

async fn poll(router: Arc<Router>, host: HostId, parts: Vec<(Part, Place)>) {
    let rpc = &router.rpc;
    let wait = poll_wait(rpc.now());
    let places = parts.iter().map(|(part, place)| (part.span().clone(), *place)).collect();
    let request = Poll { space: router.space.clone(), wait, parts: places };
    // Not `ask`, whose pings would cost far more than the polls.
    let mut replies = rpc.call(host, &request, wait + CALL_TIMEOUT).await.unwrap_or_default().into_iter();
    let mut busy = Vec::new();
    let mut quiet = Vec::new();
    let mut lost = Vec::new();
    for (mut part, place) in parts {
        match replies.next().flatten() {
            Some(Polled { next, changed }) if changed.is_empty() => quiet.push((part, Place { next, ..place })),
            Some(Polled { next, changed }) => {
                part.notify(changed);
                busy.push((part, Place { next, ..place }));
            }
            None => {
                part.note_lost(rpc.now());
                lost.push(part);
            }
        }
    }
    let resent = if busy.is_empty() { 0 } else { quiet.len() as u32 };
    poll_soon(&router, host, true, busy, GATHER);
    poll_soon(&router, host, false, quiet, GATHER + GATHER_PER_QUIET_PART * resent);
    open_soon(&router, lost, false);
}

/// The time until the last multiple of [`POLL_PERIOD`] for which a host would wait.
fn poll_wait(now: Time) -> Duration {
    let latest = now.plus_nanos(nanos(WAIT_MAX));
    WAIT_MAX.saturating_sub(Duration::from_nanos(latest.0 % nanos(POLL_PERIOD)))
}

fn refusal(host: HostId) -> String {
    format!("host {host} serves no subscriptions; upgrade the host if it runs release 0.1.4")
}

fn not_found(router: &Router, span: &Span, refusing: Option<HostId>) -> Error {
    let cause = router.rpc.isolation().or_else(|| refusing.map(refusal));
    let cause = cause.unwrap_or_else(|| format!("see `longboat cluster health`{}", router.rpc.unreached()));
    let space = &router.space;
    Error::new(ErrorKind::Timeout, format_args!("no replica reports the changes of {span} in {space:?}; {cause}"))
}
