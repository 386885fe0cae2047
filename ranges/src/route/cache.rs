//! The ranges of a key space that a host knows. They are only hints: a wrong one costs an attempt.
//!
//! Invariant: the cached spans do not overlap.

use crate::machine::message::Target;
use crate::span::{Key, Span};
use longboat::GroupId;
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

/// Routes by their first key.
#[derive(Default)]
pub(super) struct Cache(BTreeMap<Key, Route>);

impl Cache {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn find(&self, target: &Target) -> Option<&Route> {
        let end = match target {
            Target::Key(key) => Bound::Included(&key[..]),
            Target::Before(key) => key.as_deref().map_or(Bound::Unbounded, Bound::Excluded),
        };
        let (_, route) = self.0.range::<[u8], _>((Bound::Unbounded, end)).next_back()?;
        target.is_in(&route.span).then_some(route)
    }

    /// The first key of the first route that begins after `key`.
    pub(super) fn start_after(&self, key: &[u8]) -> Option<&Key> {
        Some(self.0.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded)).next()?.0)
    }

    /// Takes what some replica has reported, unless the cache has later news.
    pub(super) fn suggest(&mut self, route: Route) {
        if self.overlapping(&route.span).all(|known| known.generation < route.generation) {
            self.replace(route);
        }
    }

    /// Takes a route whatever its generation, which a restore may have lowered.
    pub(super) fn replace(&mut self, route: Route) {
        for start in Vec::from_iter(self.overlapping(&route.span).map(|known| known.span.start().to_vec())) {
            self.0.remove(&start[..]);
        }
        if self.0.len() >= ROUTES_MAX {
            self.0.clear();
        }
        self.0.insert(Key::from_slice(route.span.start()), route);
    }

    /// Forgets that `group` has `target`.
    pub(super) fn evict(&mut self, target: &Target, group: GroupId) {
        if let Some(start) =
            self.find(target).filter(|route| route.group == group).map(|route| route.span.start().to_vec())
        {
            self.0.remove(&start[..]);
        }
    }

    fn overlapping(&self, span: &Span) -> impl Iterator<Item = &Route> {
        let before_end = self.0.range::<[u8], _>((Bound::Unbounded, span.bounds().1)).rev();
        before_end.map(|(_, route)| route).take_while(|route| route.span.end().is_none_or(|end| span.start() < end))
    }
}
