//! The requests that list and remove the range store's watches. A watch consists of one cursor in each range that it
//! spans, all with the same name.

use super::super::request::Timeout;
use super::{Failure, Reply};
use crate::{GroupId, HostId, NodeHost, RangeDescriptor, RangeState, RangeView, StreamError};
use longboat_cluster::stream::watch_name;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

const RANGES_AT_ONCE: usize = 256;
/// The most passes in which a removal looks for cursors that split children have inherited meanwhile, and the pause
/// between passes.
const PASSES_MAX: usize = 20;
const PASS_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Selection {
    space: Option<String>,
    timeout_ms: Timeout,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Removal {
    /// The watches to remove, each given by its ID or its name.
    watches: Vec<String>,
    space: Option<String>,
    timeout_ms: Timeout,
}

/// A key space, and the name of a watch's cursors.
type WatchId = (String, String);

#[derive(Clone, Default)]
struct Watch {
    start: Vec<u8>,
    end: Option<Vec<u8>>,
    /// The watch's ranges, in key order.
    groups: Vec<GroupId>,
    lag_bytes: u64,
    is_expired: bool,
}

#[derive(Default)]
struct Listing {
    watches: BTreeMap<WatchId, Watch>,
    /// The ranges that have answered, by key space and key.
    answered: Vec<RangeDescriptor>,
    unanswered: Vec<GroupId>,
    /// The hosts that did not answer. Ranges that only they have are unknown.
    unreachable: Vec<HostId>,
}

pub(super) fn watches(host: &NodeHost, args: Selection, reply: &mut Reply) -> Result<Value, Failure> {
    let listing = reply.wait(Listing::of(host, args.space.as_deref(), args.timeout_ms.millis()))?;
    reply.rows(&Vec::from_iter(listing.watches.iter().map(row)))?;
    Ok(listing.omissions())
}

pub(super) fn unwatch(host: &NodeHost, args: Removal, reply: &mut Reply) -> Result<Value, Failure> {
    let (space, timeout) = (args.space.as_deref(), args.timeout_ms.millis());
    let listing = reply.wait(Listing::of(host, space, timeout))?;
    let chosen = args.watches.iter().map(|name| listing.find(name)).collect::<Result<BTreeMap<_, _>, _>>()?;
    let last = reply.wait(remove(host, &chosen, listing, space, timeout))?;
    reply.rows(&Vec::from_iter(chosen.iter().map(row)))?;
    Ok(last.omissions())
}

/// Deletes the cursors of the chosen watches, until a new listing of the watches shows none of them. Returns that
/// listing.
async fn remove(
    host: &NodeHost,
    chosen: &BTreeMap<WatchId, Watch>,
    mut listing: Listing,
    space: Option<&str>,
    timeout: Duration,
) -> Result<Listing, Failure> {
    let unfinished = |why: String| Failure::new("unfinished", format_args!("{why}; repeat the command"));
    for _ in 0..PASSES_MAX {
        for ((_, cursor), watch) in listing.watches.iter().filter(|(id, _)| chosen.contains_key(id)) {
            // Delete in key order, so that a consumer sees an interrupted removal as a gap, and not as a watch that is
            // being created.
            for group in &watch.groups {
                match async { host.cursor(*group, cursor)?.delete(timeout).await }.await {
                    // The cursor or its group may be gone already, because the range may have merged into another
                    // range.
                    Ok(()) | Err(StreamError::UnknownCursor { .. } | StreamError::UnknownGroup(_)) => {}
                    Err(error) => return Err(unfinished(format!("cannot remove the watch {cursor}: {error}"))),
                }
            }
        }
        listing = Listing::of(host, space, timeout).await?;
        let is_gone = |(id, watch): (&WatchId, &Watch)| {
            !listing.watches.contains_key(id) && (listing.covers(&id.0, watch) || !listing.unanswered.is_empty())
        };
        if chosen.iter().all(is_gone) {
            return Ok(listing);
        }
        // Ignore an error: if the host is closing, the next pass fails anyway.
        let _ = host.cluster().node().host().calls.sleep(PASS_INTERVAL).await;
    }
    Err(unfinished("a consumer creates a watch again, or `longboat cluster ranges` shows a gap in its keys".to_owned()))
}

impl Listing {
    /// `timeout` is how long each host and each range may take to answer.
    async fn of(host: &NodeHost, space: Option<&str>, timeout: Duration) -> Result<Self, Failure> {
        let mut map = host.cluster().ranges(timeout).await?;
        map.ranges.retain(|RangeView { descriptor, .. }| {
            descriptor.state != RangeState::Retired && space.is_none_or(|space| space == descriptor.space)
        });
        if let Some(space) = space.filter(|_| map.ranges.is_empty() && map.stopped.is_empty()) {
            let problem = format!("no host that answers has the key space {space:?}; see `longboat cluster ranges`");
            return Err(Failure::new("unknown_key_space", problem));
        }
        let mut listing = Self { unanswered: map.stopped, unreachable: map.unreachable, ..Self::default() };
        for ranges in map.ranges.chunks(RANGES_AT_ONCE) {
            let calls = Vec::from_iter(ranges.iter().map(|range| host.cursors(range.group, timeout)));
            for (RangeView { group, descriptor: range, .. }, call) in ranges.iter().zip(calls) {
                let Ok(cursors) = call.await else {
                    listing.unanswered.push(*group);
                    continue;
                };
                for cursor in cursors.into_iter().filter(|cursor| watch_name(&cursor.name).is_some()) {
                    let new = || Watch { start: range.start.clone(), ..Watch::default() };
                    let watch = listing.watches.entry((range.space.clone(), cursor.name)).or_insert_with(new);
                    watch.end.clone_from(&range.end);
                    watch.groups.push(*group);
                    watch.lag_bytes += cursor.lag_bytes;
                    watch.is_expired |= cursor.expired;
                }
                listing.answered.push(range.clone());
            }
        }
        Ok(listing)
    }

    fn omissions(&self) -> Value {
        json!({ "unanswered": self.unanswered, "unreachable": self.unreachable })
    }

    /// Finds the only watch with this ID or name.
    fn find(&self, name: &str) -> Result<(WatchId, Watch), Failure> {
        let matches = |((_, cursor), _): &(&WatchId, &Watch)| cursor == name || watch_name(cursor) == Some(name);
        let (kind, problem) = match Vec::from_iter(self.watches.iter().filter(matches))[..] {
            [(id, watch)] => return Ok((id.clone(), watch.clone())),
            [] => ("unknown_watch", format!("no range that answers has a watch {name:?}")),
            _ => {
                ("ambiguous_watch", format!("several watches are named {name:?}; give an ID, and --space if necessary"))
            }
        };
        Err(Failure::new(kind, format_args!("{problem}; nothing was removed; see `longboat cluster watches`")))
    }

    /// Whether the ranges that have answered together span all keys of the watch. The child of a split is listed only
    /// once it has started.
    fn covers(&self, space: &str, watch: &Watch) -> bool {
        let mut next = &watch.start;
        for range in self.answered.iter().filter(|range| range.space == space) {
            match &range.end {
                _ if range.start > *next => break,
                Some(end) => next = next.max(end),
                None => return true,
            }
        }
        watch.end.as_ref().is_some_and(|end| next >= end)
    }
}

/// Describes a watch as JSON. Keys are shown as ASCII with other bytes escaped, as in the list of ranges.
fn row(((space, cursor), watch): (&WatchId, &Watch)) -> Value {
    let text = |key: &Vec<u8>| key.escape_ascii().to_string();
    json!({
        "space": space, "name": watch_name(cursor), "id": cursor, "start": text(&watch.start),
        "end": watch.end.as_ref().map(text), "ranges": watch.groups.len(), "lag_bytes": watch.lag_bytes,
        "expired": watch.is_expired,
    })
}
