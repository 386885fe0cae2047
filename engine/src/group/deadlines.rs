//! The deadlines of a chunk's requests.
//!
//! A client that can repeat a request elsewhere gives it a short deadline, and the rest of its time as an *extension*.
//! The request uses the extension only while the replica is working on it. So the client soon gives up on a stalled
//! replica, but does not repeat a request that is merely slow.

use crate::state::metrics::RequestTimes;
use crate::util::NEVER;
use longboat_raft::Time;
use longboat_rsm::{AnyCompletion, RequestError};
use smallvec::SmallVec;
use std::ops::Range;

/// How far a deadline moves before the replica checks the request again.
const EXTENSION_STEP_MS: u32 = 100;

/// The deadlines of a chunk's slots. Slots that arrive together share a deadline, unless they have an extension.
#[derive(Clone, Debug, Default)]
pub struct Deadlines {
    list: SmallVec<Deadline, 2>,
}

/// The deadline of the slots from `first_slot` up to the first slot of the next deadline.
#[derive(Clone, Copy, Debug)]
struct Deadline {
    first_slot: u32,
    extension_ms: u32,
    /// [`NEVER`] once the slots have failed.
    at: Time,
}

impl Deadlines {
    /// Sets the deadline of the slots from `first_slot` on. Must be called in slot order.
    #[inline]
    pub fn note(&mut self, first_slot: u32, times: impl Into<RequestTimes>) {
        let RequestTimes { deadline: at, extension_ms, .. } = times.into();
        if self.list.last().is_none_or(|last| last.at != at || last.extension_ms > 0 || extension_ms > 0) {
            self.list.push(Deadline { first_slot, extension_ms, at });
        }
    }

    /// Removes the deadlines of the slots from `slot` on.
    pub fn forget_from(&mut self, slot: u32) {
        while self.list.last().is_some_and(|last| last.first_slot >= slot) {
            self.list.pop();
        }
    }

    /// The earliest deadline that has not passed; `Time(u64::MAX)` when all have.
    #[inline]
    pub fn earliest(&self) -> Time {
        match self.list[..] {
            [Deadline { at, .. }] => at,
            _ => self.list.iter().map(|deadline| deadline.at).min().unwrap_or(NEVER),
        }
    }

    /// Whether some deadline is later than `now`.
    pub fn reach_beyond(&self, now: Time) -> bool {
        self.list.iter().any(|deadline| deadline.at > now && deadline.at != NEVER)
    }

    /// Moves the deadlines that have passed, as far as their extensions allow.
    pub(crate) fn extend_all(&mut self, now: Time) {
        self.list.iter_mut().for_each(|deadline| deadline.extend(now));
    }

    /// Like [`Deadlines::extend_all`], for the request that includes `slot`.
    pub(crate) fn extend_request(&mut self, now: Time, slot: u32) {
        if let Some(deadline) = self.list.iter_mut().rfind(|deadline| deadline.first_slot <= slot) {
            deadline.extend(now);
        }
    }

    /// Like [`Deadlines::expire`], restricted to `slots`.
    pub fn expire_within(&mut self, now: Time, slots: Range<u32>, results: &dyn AnyCompletion, error: &RequestError) {
        for i in 0..self.list.len() {
            if self.list[i].at <= now {
                let first = self.list[i].first_slot.max(slots.start);
                let end = self.list.get(i + 1).map_or(slots.end, |next| next.first_slot).min(slots.end);
                if first < end {
                    results.fail(first, end - first, error);
                }
                self.list[i].at = NEVER;
            }
        }
    }

    /// Fails each slot whose deadline has passed, at most once. `count` is the total number of slots.
    pub fn expire(&mut self, now: Time, count: u32, results: &dyn AnyCompletion, error: &RequestError) {
        self.expire_within(now, 0..count, results, error);
    }
}

impl Deadline {
    fn extend(&mut self, now: Time) {
        while self.at <= now && self.extension_ms > 0 {
            let step_ms = self.extension_ms.min(EXTENSION_STEP_MS);
            self.extension_ms -= step_ms;
            self.at = self.at.plus_nanos(u64::from(step_ms) * 1_000_000);
        }
    }
}
