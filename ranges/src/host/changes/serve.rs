//! Answers [`Open`] and [`Poll`]. The answers need no disk, and wake no group.
//!
//! Invariant: a replica is reported as quiet only if it has recently passed a read barrier. So a replica that is cut
//! off, stalled or replaced cannot hide the writes of its range.

use super::Recorders;
use super::recorder::{Reader, Recorder};
use super::waiters::Signal;
use crate::client::subscription::protocol::{
    BARRIER_TIMEOUT, MESSAGE_BYTES_MAX, Open, Opened, Poll, Polled, WAIT_MAX, weight,
};
use crate::host::machine::Space;
use crate::model::span::Span;
use longboat::GroupId;
use longboat_cluster::Node;
use longboat_engine::calls::nanos;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// How long all polls of a replica share one read barrier. Reusing a barrier can delay an error or a notice, but cannot
/// lose one.
const BARRIER_REUSE: Duration = Duration::from_millis(500);
/// How many serving ranges before a span are examined. The nearest one may be a lagging replica that no longer owns the
/// keys.
const PRECEDING_MAX: usize = 4;
/// The name of the metrics event that counts `Open` and `Poll` calls.
const CALLS: &str = "subscription_calls";

/// The parts of a poll at one replica.
#[derive(Default)]
struct Share {
    /// The indexes of the readers in the request.
    indexes: Vec<usize>,
    readers: Vec<Reader>,
}

/// The node outlives its host, so it must not keep the key spaces open.
pub(crate) fn serve(node: &Node, recorders: &Arc<Recorders>, spaces: Vec<Weak<Space>>) {
    let find = move |name: &str| {
        let space = spaces.iter().filter_map(Weak::upgrade).find(|space| space.name == name)?;
        space.events.add(CALLS, 1);
        Some(space)
    };
    let own = Arc::clone(recorders);
    let find_own = find.clone();
    node.serve(move |node, Open { space, spans }, _| {
        let space = find_own(&space).filter(|_| fits(spans.iter()));
        let candidates = space.map(|space| candidates(&space, &spans)).unwrap_or_default();
        open(node, Arc::clone(&own), spans, candidates)
    });
    let own = Arc::clone(recorders);
    node.serve(move |node, mut request: Poll, _| {
        if find(&request.space).is_none() || !fits(request.parts.iter().map(|(span, _)| span)) {
            request.parts.clear();
        }
        poll(node, Arc::clone(&own), request)
    });
}

fn fits<'a>(spans: impl Iterator<Item = &'a Span>) -> bool {
    spans.map(weight).sum::<usize>() <= MESSAGE_BYTES_MAX
}

/// The local ranges that seem to serve keys of each span, as far as they fit in a reply.
fn candidates(space: &Space, spans: &[Span]) -> Vec<(usize, GroupId)> {
    let directory = space.storage.directory();
    let mut found = Vec::new();
    let mut bytes = 0;
    for (at, span) in spans.iter().enumerate() {
        let place = (space.name.clone(), span.start().to_vec(), GroupId::ZERO);
        let preceding = directory.range(..&place).rev().take_while(|((name, ..), _)| *name == space.name);
        let preceding = preceding.filter(|(_, descriptor)| descriptor.state().claims()).take(PRECEDING_MAX);
        let within =
            directory.range(&place..).take_while(|((name, start, _), _)| *name == space.name && span.contains(start));
        for ((.., group), descriptor) in preceding.chain(within) {
            let common = descriptor.span.intersection(span);
            if common.is_empty() || !descriptor.state().published().serves() || space.replica(*group).is_none() {
                continue;
            }
            bytes += weight(&common);
            if bytes > MESSAGE_BYTES_MAX {
                return found;
            }
            found.push((at, *group));
        }
    }
    found
}

async fn open(
    node: Arc<Node>,
    recorders: Arc<Recorders>,
    spans: Vec<Span>,
    candidates: Vec<(usize, GroupId)>,
) -> Vec<Opened> {
    let began = node.rpc().now();
    let failed = pass_barriers(&node, candidates.iter().map(|(_, group)| *group).collect()).await;
    let open = |(at, group): (usize, GroupId)| {
        let (served, place) = recorders.open(group, began)?;
        Some(Opened { at, span: served.intersection(&spans[at]), place })
    };
    candidates.into_iter().filter(|(_, group)| !failed.contains(group)).filter_map(open).collect()
}

async fn poll(node: Arc<Node>, recorders: Arc<Recorders>, request: Poll) -> Vec<Option<Polled>> {
    let end = node.rpc().after(request.wait.min(WAIT_MAX));
    let mut replies = Vec::from_iter(request.parts.iter().map(|_| None));
    let mut shares = BTreeMap::<GroupId, Share>::new();
    for (at, (span, place)) in request.parts.into_iter().enumerate() {
        let share = shares.entry(place.group).or_default();
        share.indexes.push(at);
        share.readers.push(Reader::new(span, place));
    }
    let current = current_recorders(&node, &recorders, shares.keys().copied().collect()).await;
    let mut has_news = current.is_empty() || current.len() < shares.len();
    let mut shares =
        Vec::from_iter(current.into_iter().filter_map(|(group, recorder)| Some((recorder, shares.remove(&group)?))));

    let signal = Signal::default();
    let mut room_bytes = MESSAGE_BYTES_MAX;
    for (recorder, share) in &mut shares {
        recorder.read(&mut share.readers, &mut room_bytes, (!has_news).then_some(&signal));
        has_news |= share.readers.iter().any(Reader::has_news);
    }
    if !has_news {
        let mut woken = pin!(signal.wait());
        let mut timer = pin!(node.sleep(node.rpc().until(end)));
        poll_fn(|cx| if timer.as_mut().poll(cx).is_ready() { ().into() } else { woken.as_mut().poll(cx) }).await;
    }
    for (recorder, mut share) in shares {
        recorder.read(&mut share.readers, &mut room_bytes, None);
        share.indexes.into_iter().zip(share.readers).for_each(|(at, reader)| replies[at] = reader.finish());
    }
    replies
}

/// The recorders of those groups that have a ring, and that pass a read barrier or have just passed a barrier.
async fn current_recorders(
    node: &Node,
    recorders: &Recorders,
    groups: Vec<GroupId>,
) -> BTreeMap<GroupId, Arc<Recorder>> {
    let began = node.rpc().now();
    let mut current = BTreeMap::new();
    let mut due = BTreeSet::new();
    for group in groups {
        let Some(recorder) = recorders.of(group) else { continue };
        let Some(confirmed_at) = recorder.confirmed_at() else { continue };
        if began.nanos_since(confirmed_at) >= nanos(BARRIER_REUSE) {
            due.insert(group);
        }
        current.insert(group, recorder);
    }
    let failed = pass_barriers(node, due.clone()).await;
    due.difference(&failed).for_each(|group| current[group].confirm(began));
    current.retain(|group, _| !failed.contains(group));
    current
}

/// Waits until each local replica has applied all that its group has committed. Returns the groups that have failed.
async fn pass_barriers(node: &Node, groups: BTreeSet<GroupId>) -> BTreeSet<GroupId> {
    let deadline = node.rpc().after(BARRIER_TIMEOUT);
    let begin = |group| node.host().group(group)?.enqueue_read_index(deadline).ok();
    let barriers = Vec::from_iter(groups.into_iter().map(|group| (group, begin(group))));
    let mut failed = BTreeSet::new();
    for (group, barrier) in barriers {
        let has_passed = match barrier {
            Some(barrier) => barrier.await.is_ok(),
            None => false,
        };
        if !has_passed {
            failed.insert(group);
        }
    }
    failed
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use crate::{ErrorKind, Kv, Ranges, Span};
    use testkit::{Hosts, TIMEOUT, assert_has};

    /// A host without a range store refuses the calls as release 0.1.4 does.
    #[test]
    fn hosts_that_lack_the_calls_give_a_clear_error() {
        let hosts = Hosts::start(1, |_| {});
        let kv = Ranges::<Kv>::new(&hosts[1], "kv").unwrap().with_timeout(TIMEOUT);
        let error = kv.spawn(kv.clone().follow(Span::ALL)).wait().unwrap().unwrap_err();
        assert_eq!(error.kind, ErrorKind::Failed);
        assert_has(&error.detail, "host 1 serves no subscriptions; upgrade the host");
    }
}
