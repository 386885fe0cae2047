//! Admission control: limits each replica's unfinished requests to what it can finish within `backlog_nanos_max`.
//!
//! The limit follows from the replica's own throughput, so it covers any bottleneck (CPU, disk, followers, state
//! machine), and a slow group does not throttle the others. A replica with a backlog is reviewed three times per
//! `backlog_nanos_max`.
//!
//! Invariants:
//! - A short burst is accepted: requests are refused only after the backlog was too long in three reviews, without
//!   being short in between.
//! - A backlog that shrinks is not overload. The replica then has capacity to spare, which its past rate does not show.
//! - An election, a save or a stall is not overload. A period without progress counts only while the replica waits for
//!   the disk or an append window. A pause lowers the measured throughput of at most two other periods: those in which
//!   it begins and ends.
//! - A backup's pause of writes (a *hold*) is not overload. No replica is reviewed during a hold, and all periods begin
//!   anew after it.
//! - A limit is at least one request, and is lifted once the backlog is short and no client was refused for a period.

use crate::config::EngineConfig;
use crate::replica::Replica;
use crate::step::table::ReplicaTable;
use crate::util::SlotRef;
use longboat_raft::{Time, sometimes};
use std::collections::VecDeque;

/// The number of reviews per `backlog_nanos_max`. It is also the number of late reviews after which requests are
/// refused.
const REVIEWS: u8 = 3;
/// A replica is catching up if its backlog shrinks by more than its progress divided by this number. A smaller decrease
/// may be noise.
const SPARE_SHARE: u32 = 8;
/// The most reviews in one round.
const REVIEWS_PER_ROUND: usize = 256;
/// The weight of the last period in the moving average. A throttled group finishes its whole backlog at once when its
/// turn comes, and without averaging that one period would raise its limit.
const PERIOD_WEIGHT: f32 = 0.175;

/// The replicas of a worker that have a backlog.
pub(super) struct Admission {
    /// In the order of their next reviews.
    watched: VecDeque<Watch>,
    /// Zero if admission control is off.
    backlog_nanos_max: u64,
    /// The number of unfinished requests that the watched replicas may have in total, however slow they are.
    requests_min: usize,
}

#[derive(Clone, Copy)]
struct Watch {
    at: SlotRef,
    since: Time,
    /// The replica's finished requests at `since`.
    finished: u32,
    /// The replica's unfinished requests at the last review, or zero.
    unfinished: usize,
    /// The moving average of the requests that the replica finishes per `backlog_nanos_max`.
    capacity: Option<f32>,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// In this many reviews the backlog was too long and had not shrunk.
    Late(u8),
    Limited,
}

impl Admission {
    pub(super) fn new(config: &EngineConfig) -> Self {
        let (backlog_nanos_max, requests_min) = (config.backlog_nanos_max, config.backlog_requests_min);
        Self { watched: VecDeque::new(), backlog_nanos_max, requests_min }
    }

    pub(super) fn shrink(&mut self) {
        self.watched.shrink_to_fit();
    }

    /// When the next review is due.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.watched.front().map(|watch| watch.since.plus_nanos(self.backlog_nanos_max / u64::from(REVIEWS)))
    }

    /// Watches a replica that clients have just used, if it has a backlog.
    pub(super) fn note(&mut self, now: Time, replica: &mut Replica) {
        if self.backlog_nanos_max > 0 && replica.has_backlog() && replica.flow.set_watched(true) {
            let finished = replica.shared.backlog.finished();
            self.watched.push_back(Watch {
                at: replica.at(),
                since: now,
                finished,
                unfinished: 0,
                capacity: None,
                state: State::Late(0),
            });
        }
    }

    /// Restarts every review period, so that the time for which a backup has paused commands is not measured.
    #[cold]
    pub(super) fn restart(&mut self, now: Time, table: &mut ReplicaTable) {
        for watch in &mut self.watched {
            watch.since = now;
            watch.unfinished = 0;
            watch.finished = table.replica_at(watch.at).map_or(0, |replica| replica.shared.backlog.finished());
            if watch.state != State::Limited {
                watch.state = State::Late(0);
            }
        }
    }

    /// Reviews the replicas whose period has ended.
    pub(super) fn review_due(&mut self, now: Time, table: &mut ReplicaTable) {
        for _ in 0..REVIEWS_PER_ROUND {
            if self.deadline().is_none_or(|due| now < due) {
                return;
            }
            let watch = self.watched.pop_front().expect("a review is due");
            let Some(replica) = table.replica_at(watch.at) else { continue };
            let next = self.review(now, watch, replica);
            if next.state == State::Limited || replica.has_backlog() {
                self.watched.push_back(next);
            } else {
                replica.flow.set_watched(false);
            }
        }
    }

    /// Updates the replica's limit, and returns its next period.
    fn review(&self, now: Time, watch: Watch, replica: &mut Replica) -> Watch {
        replica.take_applied();
        let (backlog, unfinished) = (&replica.shared.backlog, replica.unfinished_requests());
        let finished = backlog.finished();
        let progress = finished.wrapping_sub(watch.finished);
        let is_throttled = !replica.awaits_apply() && (replica.flow.is_paused() || replica.is_pacing());
        let is_blocked = progress == 0 && !is_throttled;
        let sample = progress as f32 * self.backlog_nanos_max as f32 / now.nanos_since(watch.since).max(1) as f32;
        let average = watch.capacity.map_or(sample, |capacity| capacity + PERIOD_WEIGHT * (sample - capacity));
        let capacity = if is_blocked { watch.capacity } else { Some(average) };
        let limit = (capacity.unwrap_or(0.0) as usize).max(self.requests_min / (self.watched.len() + 1)).max(1);
        let is_catching_up = watch.unfinished > unfinished + (progress / SPARE_SHARE) as usize;
        let state = match (watch.state, backlog.take_refused()) {
            (State::Limited, true) => State::Limited,
            _ if unfinished <= limit => State::Late(0),
            (State::Late(_), _) if is_catching_up => State::Late(0),
            _ if is_blocked || unfinished < watch.unfinished => watch.state,
            (State::Late(reviews), _) if reviews + 1 < REVIEWS => State::Late(reviews + 1),
            (State::Late(_) | State::Limited, _) => State::Limited,
        };
        sometimes!(state == State::Limited, "backlog-limited");
        backlog.set_limit((state == State::Limited).then_some(limit), unfinished);
        Watch { at: watch.at, since: now, finished, unfinished, capacity, state }
    }
}
