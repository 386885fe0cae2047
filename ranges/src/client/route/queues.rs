//! The queues in which requests wait together for a route, or for the end of a range's pause.

use super::Deadline;
use crate::model::error::{Error, Result};
use crate::model::span::Span;
use longboat::GroupId;
use longboat_cluster::client::{Exit, Place, Retries, Ticket};
use longboat_raft::Time;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// What requests wait for.
#[derive(PartialEq, Eq, Hash)]
pub(super) enum Obstacle {
    /// No route is known for these keys. A search for one key also finds the routes of the neighbouring ranges.
    Unknown(Span),
    /// The group is frozen for a merge, or is checking that it still owns its keys.
    Paused(GroupId),
}

#[derive(Default)]
pub(super) struct Queues {
    budget: Arc<Retries>,
    by_obstacle: Mutex<HashMap<Obstacle, Weak<Retries>>>,
}

impl Queues {
    pub(super) fn join(&self, obstacle: Obstacle) -> Turn {
        let mut queues = self.by_obstacle.lock();
        let retries = queues.get(&obstacle).and_then(Weak::upgrade).unwrap_or_else(|| {
            // Each pruning leaves half of the table free, so its cost per insertion is constant.
            if queues.len() == queues.capacity() {
                queues.retain(|_, retries| retries.strong_count() > 0);
                let live = queues.len();
                queues.reserve(live);
            }
            let retries = Retries::within(&self.budget);
            queues.insert(obstacle, Arc::downgrade(&retries));
            retries
        });
        Turn { retries, place: None }
    }
}

/// A request's membership in a queue.
pub(super) struct Turn {
    retries: Arc<Retries>,
    place: Option<Place>,
}

impl Turn {
    /// Whether the request is among the few requests that keep trying. If not, it becomes one of them if a retry slot
    /// is free.
    pub(super) fn has_place(&mut self) -> bool {
        self.place = self.place.take().or_else(|| self.retries.place());
        self.place.is_some()
    }

    /// Queues the request.
    pub(super) async fn wait(&self, deadline: &Deadline<'_>) -> Result<Exit> {
        let Deadline { rpc, began, at, .. } = *deadline;
        let ticket = Ticket::until(began, at);
        self.retries.queue(rpc.calls(), ticket).await.map_err(|_| Error::closed())
    }

    /// Releases further requests, since the obstacle has gone or changed.
    pub(super) fn pass_on(self, now: Time) {
        self.retries.answered(now, Duration::ZERO);
    }
}
