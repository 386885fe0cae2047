//! The ranges of a key space that a host knows. They are only hints: a wrong one costs an attempt.
//!
//! Invariant: the cached spans do not overlap.

use crate::machine::message::Target;
use crate::span::{Key, Span};
use longboat::GroupId;
use longboat_raft::Time;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Bound;

/// The most cached routes. One more empties the cache.
const ROUTES_MAX: usize = 256 << 10;

/// A group, and the keys that it had at some time.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Route {
    pub(crate) group: GroupId,
    pub(crate) span: Span,
    pub(super) generation: u64,
}

/// Routes by their first key, each with the time at which it was learned.
#[derive(Default)]
pub(super) struct Cache(BTreeMap<Key, (Route, Time)>);

impl Cache {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn find(&self, target: &Target) -> Option<&Route> {
        self.preceding(target).map(|(route, _)| route).filter(|route| target.is_in(&route.span))
    }

    /// When the route of `target` was learned.
    pub(super) fn learned_at(&self, target: &Target) -> Option<Time> {
        self.preceding(target).filter(|(route, _)| target.is_in(&route.span)).map(|(_, at)| *at)
    }

    /// The last route that begins at or before `target`.
    fn preceding(&self, target: &Target) -> Option<&(Route, Time)> {
        let end = match target {
            Target::Key(key) => Bound::Included(&key[..]),
            Target::Before(key) => key.as_deref().map_or(Bound::Unbounded, Bound::Excluded),
        };
        Some(self.0.range::<[u8], _>((Bound::Unbounded, end)).next_back()?.1)
    }

    /// The span of the route of `target`, or else the gap between its neighbours.
    pub(super) fn area(&self, target: &Target) -> Span {
        let start = match self.preceding(target) {
            Some((route, _)) if target.is_in(&route.span) => return route.span.clone(),
            Some((route, _)) => route.span.end().unwrap_or_default(),
            None => &[],
        };
        let next = self.0.range::<[u8], _>((Bound::Included(start), Bound::Unbounded)).next();
        Span::new(start.to_vec(), next.map(|(key, _)| key.to_vec()))
    }

    /// The first key of the first route that begins after `key`.
    pub(super) fn start_after(&self, key: &[u8]) -> Option<&Key> {
        Some(self.0.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded)).next()?.0)
    }

    /// Takes what some replica has reported, unless the cache has later news.
    pub(super) fn suggest(&mut self, route: Route, now: Time) {
        if self.overlapping(&route.span).all(|known| known.generation < route.generation) {
            self.replace(route, now);
        }
    }

    /// Takes a route whatever its generation, which a restore may have lowered.
    pub(super) fn replace(&mut self, route: Route, now: Time) {
        for start in Vec::from_iter(self.overlapping(&route.span).map(|known| known.span.start().to_vec())) {
            self.0.remove(&start[..]);
        }
        if self.0.len() >= ROUTES_MAX {
            self.0.clear();
        }
        self.0.insert(Key::from_slice(route.span.start()), (route, now));
    }

    /// Forgets that `group` has `target`, unless that was learned after `doubted_at`.
    pub(super) fn evict(&mut self, target: &Target, group: GroupId, doubted_at: Time) {
        let is_doubted = |(route, learned_at): &&(Route, Time)| {
            route.group == group && target.is_in(&route.span) && *learned_at <= doubted_at
        };
        if let Some(start) = self.preceding(target).filter(is_doubted).map(|(route, _)| route.span.start().to_vec()) {
            self.0.remove(&start[..]);
        }
    }

    fn overlapping(&self, span: &Span) -> impl Iterator<Item = &Route> {
        let before_end = self.0.range::<[u8], _>((Bound::Unbounded, span.bounds().1)).rev();
        before_end
            .map(|(_, (route, _))| route)
            .take_while(|route| route.span.end().is_none_or(|end| span.start() < end))
    }
}
