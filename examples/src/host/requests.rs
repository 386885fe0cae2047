//! Sends the batches of clients to a group.

use super::cluster::Cluster;
use crate::kv::{Answer, Command, Output, Query, Reshard, Stamped};
use crate::server::{Failure, Results};
use crate::slot_map::MAP_GROUP;
use crate::slots::SLOTS;
use longboat::{ClientError, ClientErrorKind, GroupEpoch, GroupId};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// This many values of the largest size fit in one reply from another host.
const LARGE_READS: usize = 8;
/// The least time to check where a result comes from.
const CHECK_TIMEOUT_MIN: Duration = Duration::from_millis(500);

/// What held before a batch was sent.
struct Sent {
    group: GroupId,
    begun: Instant,
    timeout: Duration,
    /// The latest epoch whose results count, or `None` if those of any do.
    admitted: Option<GroupEpoch>,
}

impl Sent {
    fn now(cluster: &Cluster, group: GroupId, timeout: Duration) -> Self {
        Self { group, begun: Instant::now(), timeout, admitted: Some(cluster.lives.admitted(group)) }
    }

    fn left(&self) -> Duration {
        self.timeout.saturating_sub(self.begun.elapsed())
    }
}

pub(super) fn propose(
    cluster: Arc<Cluster>,
    group: GroupId,
    commands: &[Command],
    timeout: Duration,
) -> Results<Output> {
    // Only a group that has never been assigned slots carries this out.
    let fence =
        outgrown_slots(&cluster, group).map(|slots| Command::Reshard { operation: 1, step: Reshard::Assign(slots) });
    let fenced: Option<Vec<_>> = fence.map(|fence| [fence].into_iter().chain(commands.iter().cloned()).collect());
    let (sent, added) = (Sent::now(&cluster, group, timeout), usize::from(fenced.is_some()));
    let pending = cluster.propose(group, fenced.as_deref().unwrap_or(commands), timeout);
    Box::pin(async move {
        let mut results = pending.await;
        results.drain(..added);
        let results = classify(&cluster, group, sent.begun, results).await;
        check_origin(&cluster, &sent, results, |reason| Failure::Final(format!("UNKNOWN {reason}"))).await
    })
}

pub(super) fn read(cluster: Arc<Cluster>, group: GroupId, queries: Vec<Query>, timeout: Duration) -> Results<Answer> {
    let mut sent = Sent::now(&cluster, group, timeout);
    // The groups of a count check each other.
    sent.admitted = sent.admitted.filter(|_| !matches!(queries[..], [Query::CountIn(_)]));
    let first = read_fenced(&cluster, group, &queries, timeout);
    Box::pin(async move {
        let mut results = first.await;
        if results.iter().any(|result| result.as_ref().is_err_and(|e| e.kind == ClientErrorKind::TooLarge)) {
            results.clear();
            for queries in queries.chunks(LARGE_READS) {
                results.extend(read_fenced(&cluster, group, queries, sent.left()).await);
            }
        }
        let results = classify(&cluster, group, sent.begun, results).await;
        check_origin(&cluster, &sent, results, Failure::Transient).await
    })
}

/// Removes the stamps, and replaces the results that may come from an incarnation of the group that was not admitted.
async fn check_origin<T: Stamped>(
    cluster: &Cluster,
    sent: &Sent,
    results: Vec<Result<T, Failure>>,
    failure: fn(String) -> Failure,
) -> Vec<Result<T, Failure>> {
    let (mut checked, mut last, mut verdict) = (Vec::with_capacity(results.len()), None, Ok(()));
    for result in results {
        let result = result.map(T::unstamp);
        let origin = result.as_ref().ok().filter(|(_, value)| *value != T::MOVED).map(|(stamp, _)| *stamp);
        let (Some(stamp), Some(admitted)) = (origin, sent.admitted) else {
            checked.push(result.map(|(_, value)| value));
            continue;
        };
        if last.replace(stamp) != Some(stamp) {
            verdict = cluster.check_stamp(sent.group, stamp, admitted, sent.left().max(CHECK_TIMEOUT_MIN)).await;
            if verdict.is_err() {
                cluster.lives.note(sent.group, sent.begun, false);
            }
        }
        checked.push(verdict.clone().map_err(failure).and(result).map(|(_, value)| value));
    }
    checked
}

/// Reads a batch, which has one index, and rejects the answers of a group that lacks the merge by which it has grown.
fn read_fenced(
    cluster: &Cluster,
    group: GroupId,
    queries: &[Query],
    timeout: Duration,
) -> impl Future<Output = Vec<Result<Answer, ClientError>>> + use<> {
    let fenced = outgrown_slots(cluster, group).map(|_| [queries, &[Query::Describe]].concat());
    let (is_fenced, pending) = (fenced.is_some(), cluster.read(group, fenced.as_deref().unwrap_or(queries), timeout));
    async move {
        let mut results = pending.await;
        if let Some(Ok(Answer::Shard(shard))) = results.pop_if(|_| is_fenced)
            && shard.assigned().is_none()
        {
            results.fill_with(|| Ok(Answer::Moved));
        }
        results
    }
}

/// The initial slots of a group, if the slot map has since given it more. A restore can bring it back from before its
/// first split or merge, when it accepted every key, and can do so while a request is on its way.
fn outgrown_slots(cluster: &Cluster, group: GroupId) -> Option<Range<u16>> {
    let initial = (group < MAP_GROUP).then(|| cluster.initial_slots(group))?;
    (initial.end < SLOTS && cluster.slot_map().owner(initial.end) == group).then_some(initial)
}

/// Sorts the errors of the library's client by what the server may do about them.
async fn classify<T>(
    cluster: &Cluster,
    group: GroupId,
    begun: Instant,
    results: Vec<Result<T, ClientError>>,
) -> Vec<Result<T, Failure>> {
    use ClientErrorKind::{Interrupted, Timeout, UnknownGroup};
    cluster.lives.note(group, begun, results.iter().all(Result::is_ok));
    let unknown = results.iter().find_map(|result| result.as_ref().err().filter(|error| error.kind == UnknownGroup));
    let missing = match unknown.map(ToString::to_string) {
        Some(error) => Some(Box::pin(cluster.missing(group, &error)).await),
        None => None,
    };
    let failure = |error: ClientError| match (&error.kind, &missing) {
        _ if error.may_have_applied => Failure::Final(format!("UNKNOWN {error}")),
        (UnknownGroup, Some(missing)) => missing.clone(),
        (Interrupted | Timeout, _) => Failure::Transient(error.to_string()),
        _ => Failure::Final(format!("TRYAGAIN {error}")),
    };
    results.into_iter().map(|result| result.map_err(failure)).collect()
}
