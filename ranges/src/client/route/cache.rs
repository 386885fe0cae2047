//! The ranges of a key space that a host knows. Routes are only hints: a wrong route costs one attempt.
//!
//! Invariant: the cached spans do not overlap.

use crate::model::message::Target;
use crate::model::span::{Key, Span};
use longboat::GroupId;
use longboat_raft::Time;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Bound;

/// The most cached routes. Adding a route beyond this limit clears the whole cache.
const ROUTES_MAX: usize = 256 << 10;

/// A group, and the keys that it had at some time.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Route {
    pub(crate) group: GroupId,
    pub(crate) span: Span,
    pub(super) generation: u64,
}

struct Entry {
    route: Route,
    learned_at: Time,
    /// Whether the route's group has failed to answer since the route was learned.
    is_doubted: bool,
}

/// Routes by their first key.
#[derive(Default)]
pub(super) struct Cache(BTreeMap<Key, Entry>);

impl Cache {
    /// Whether the cache has no routes, or only doubted routes.
    pub(super) fn is_empty(&self) -> bool {
        self.0.values().all(|entry| entry.is_doubted)
    }

    /// The route of `target`, unless it is doubted.
    pub(super) fn find(&self, target: &Target) -> Option<&Route> {
        self.entry(target).filter(|entry| !entry.is_doubted).map(|entry| &entry.route)
    }

    /// The route of `target`, if it is doubted.
    pub(super) fn doubted(&self, target: &Target) -> Option<&Route> {
        self.entry(target).filter(|entry| entry.is_doubted).map(|entry| &entry.route)
    }

    /// When the route of `target` was learned.
    pub(super) fn learned_at(&self, target: &Target) -> Option<Time> {
        self.entry(target).map(|entry| entry.learned_at)
    }

    fn entry(&self, target: &Target) -> Option<&Entry> {
        self.preceding(target).filter(|entry| target.is_in(&entry.route.span))
    }

    /// The last route that begins at or before `target`.
    fn preceding(&self, target: &Target) -> Option<&Entry> {
        let end = match target {
            Target::Key(key) => Bound::Included(&key[..]),
            Target::Before(key) => key.as_deref().map_or(Bound::Unbounded, Bound::Excluded),
        };
        Some(self.0.range::<[u8], _>((Bound::Unbounded, end)).next_back()?.1)
    }

    /// The span of the route of `target`, or else the gap between its neighbours.
    pub(super) fn area(&self, target: &Target) -> Span {
        let start = match self.preceding(target).map(|entry| &entry.route) {
            Some(route) if target.is_in(&route.span) => return route.span.clone(),
            Some(route) => route.span.end().unwrap_or_default(),
            None => &[],
        };
        let next = self.0.range::<[u8], _>((Bound::Included(start), Bound::Unbounded)).next();
        Span::new(start.to_vec(), next.map(|(key, _)| key.to_vec()))
    }

    /// The first key of the first route that begins after `key`.
    pub(super) fn start_after(&self, key: &[u8]) -> Option<&Key> {
        Some(self.0.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded)).next()?.0)
    }

    /// Stores a route that some replica has reported, unless the cache has a later route.
    pub(super) fn suggest(&mut self, route: Route, now: Time) {
        if self.overlapping(&route.span).all(|known| known.is_doubted || known.route.generation < route.generation) {
            self.replace(route, now);
        }
    }

    /// Stores a route whatever its generation, because a restore may have lowered the generation.
    pub(super) fn replace(&mut self, route: Route, now: Time) {
        for start in Vec::from_iter(self.overlapping(&route.span).map(|known| known.route.span.start().to_vec())) {
            self.0.remove(&start[..]);
        }
        if self.0.len() >= ROUTES_MAX {
            self.0.clear();
        }
        self.0.insert(Key::from(route.span.start()), Entry { route, learned_at: now, is_doubted: false });
    }

    /// Forgets that `group` has `target`, unless that route was learned after `asked_at`.
    pub(super) fn evict(&mut self, target: &Target, group: GroupId, asked_at: Time) {
        if let Some(start) = self.start_of(target, group, asked_at) {
            self.0.remove(&start);
        }
    }

    /// Marks the route from `target` to `group` as possibly outdated, unless that route was learned after `asked_at`.
    pub(super) fn doubt(&mut self, target: &Target, group: GroupId, asked_at: Time) {
        if let Some(entry) = self.start_of(target, group, asked_at).and_then(|start| self.0.get_mut(&start)) {
            entry.is_doubted = true;
        }
    }

    /// The first key of the route of `target`, if it leads to `group` and was known at `time`.
    fn start_of(&self, target: &Target, group: GroupId, time: Time) -> Option<Key> {
        let entry = self.entry(target).filter(|entry| entry.route.group == group && entry.learned_at <= time)?;
        Some(Key::from(entry.route.span.start()))
    }

    fn overlapping(&self, span: &Span) -> impl Iterator<Item = &Entry> {
        let before_end = self.0.range::<[u8], _>((Bound::Unbounded, span.bounds().1)).rev();
        before_end
            .map(|(_, entry)| entry)
            .take_while(|entry| entry.route.span.end().is_none_or(|end| span.start() < end))
    }
}
