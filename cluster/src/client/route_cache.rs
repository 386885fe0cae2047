//! The routes of a host's clients, by group. Every request looks up a route, so the routes are spread over several
//! locks.

use super::route::SharedRoute;
use ahash::AHashMap;
use longboat_engine::group::GroupShared;
use longboat_raft::GroupId;
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;

/// The most cached routes. When there are more, those without a request in flight are dropped.
const ROUTES_MAX: usize = 256 << 10;
/// The number of routes at which a stripe (one lock's part of the cache) first drops the routes of deleted groups. The
/// next sweep is due at twice the size that remains.
const SWEEP_ROUTES_MIN: usize = 128;

pub(super) struct RouteCache(Box<[Mutex<Stripe>]>);

/// Aligned, so that two locks share no cache line.
#[repr(align(64))]
struct Stripe {
    routes: AHashMap<GroupId, SharedRoute>,
    /// The number of routes at which adding a route triggers a sweep.
    sweep_at: usize,
}

impl RouteCache {
    pub(super) fn new(stripes: usize) -> Self {
        Self((0..stripes).map(|_| Mutex::new(Stripe { routes: AHashMap::new(), sweep_at: SWEEP_ROUTES_MIN })).collect())
    }

    fn stripe(&self, group: GroupId) -> MutexGuard<'_, Stripe> {
        self.0[GroupShared::worker_among(self.0.len(), group)].lock()
    }

    pub(super) fn get(&self, group: GroupId) -> Option<SharedRoute> {
        self.stripe(group).routes.get(&group).cloned()
    }

    pub(super) fn groups(&self) -> Vec<GroupId> {
        self.0.iter().flat_map(|stripe| Vec::from_iter(stripe.lock().routes.keys().copied())).collect()
    }

    /// Gets or creates a route. `is_deleted` says which of the cached routes may be dropped before the cache is full.
    pub(super) fn get_or_add(&self, group: GroupId, is_deleted: impl Fn(GroupId, &SharedRoute) -> bool) -> SharedRoute {
        let Stripe { routes, sweep_at } = &mut *self.stripe(group);
        if routes.len() >= *sweep_at && !routes.contains_key(&group) {
            let routes_max = (ROUTES_MAX / self.0.len()).max(SWEEP_ROUTES_MIN);
            let is_full = routes.len() >= routes_max;
            routes.retain(|group, route| Arc::strong_count(route) > 1 || !(is_full || is_deleted(*group, route)));
            *sweep_at = (2 * routes.len()).clamp(SWEEP_ROUTES_MIN, routes_max);
        }
        Arc::clone(routes.entry(group).or_default())
    }
}
