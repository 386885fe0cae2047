//! The replicas of a step worker whose commands are paused by a backup's [hold](crate::state::flow::holds).
//!
//! Invariant: the client queue of such a replica is drained again in the first round after the host's holds have
//! changed or ended.

use crate::util::SlotRef;
use longboat_raft::Time;
use std::collections::{BTreeMap, VecDeque};

#[derive(Default)]
pub(super) struct Held {
    /// When the host's holds end, if the host has any.
    until: Option<Time>,
    replicas: BTreeMap<u32, SlotRef>,
}

impl Held {
    pub(super) fn until(&self) -> Option<Time> {
        self.until
    }

    pub(super) fn add(&mut self, at: SlotRef) {
        self.replicas.insert(at.slot, at);
    }

    /// Moves the replicas to `ready` if the end of the host's holds has changed or passed. Returns whether the last
    /// hold has just ended.
    #[inline]
    pub(super) fn update(&mut self, now: Time, until: Time, ready: &mut VecDeque<SlotRef>) -> bool {
        let until = (now < until).then_some(until);
        if std::mem::replace(&mut self.until, until) == until {
            return false;
        }
        ready.extend(std::mem::take(&mut self.replicas).into_values());
        until.is_none()
    }
}
