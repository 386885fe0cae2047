//! Log pins, and the progress of compaction.
//!
//! Invariants: pinned entries stay readable until the lease ends or a leader's snapshot replaces the log. A pin is
//! never granted for an entry whose compaction has begun.

use crate::util::NEVER;
use longboat_raft::{Core, Index, Time};
use longboat_rsm::RequestError;
use std::time::Duration;

/// The most pins that one replica holds.
const PINS_MAX: usize = 1024;

/// Which part of a replica's log is retained.
#[derive(Debug, Default)]
pub(super) struct LogRetention {
    /// The last index whose compaction is durable or being written.
    compacted: Index,
    holds: Option<Box<Holds>>,
}

#[derive(Debug, Default)]
struct Holds {
    pins: Vec<Pin>,
    last_number: u64,
    /// The target index of a compaction that was postponed because its entries were still needed.
    postponed: Option<Index>,
    /// The compaction was postponed because a lagging follower needs the entries.
    awaits_follower: bool,
}

#[derive(Debug)]
struct Pin {
    number: u64,
    index: Index,
    until: Time,
}

impl LogRetention {
    pub(super) fn compacted(&self) -> Index {
        self.compacted
    }

    /// Begins a compaction through `to`. Returns false if an earlier compaction covers `to`.
    pub(super) fn advance(&mut self, to: Index) -> bool {
        let is_new = to > self.compacted;
        self.compacted = self.compacted.max(to);
        is_new
    }

    pub(super) fn postpone(&mut self, wanted: Index, awaits_follower: bool) {
        let holds = self.holds.get_or_insert_default();
        (holds.postponed, holds.awaits_follower) = (holds.postponed.max(Some(wanted)), awaits_follower);
    }

    /// The target of a compaction that waits for a follower.
    pub(super) fn postponed_for_follower(&self) -> Option<Index> {
        self.holds.as_ref().filter(|holds| holds.awaits_follower)?.postponed
    }

    pub(super) fn has_postponed(&self) -> bool {
        self.holds.as_ref().is_some_and(|holds| holds.postponed.is_some())
    }

    pub(super) fn take_postponed(&mut self) -> Option<Index> {
        self.holds.as_mut()?.postponed.take()
    }

    fn pins(&self) -> impl Iterator<Item = &Pin> {
        self.holds.iter().flat_map(|holds| &holds.pins)
    }

    /// The first pinned entry of a log that begins after `start`.
    pub(super) fn first_pinned(&self, start: Index) -> Option<Index> {
        self.pins().map(|pin| pin.index).filter(|&index| index > start).min()
    }

    /// The index and the remaining lease of each pin.
    pub(super) fn leases(&self, now: Time) -> Vec<(Index, Duration)> {
        self.pins().map(|pin| (pin.index, Duration::from_nanos(pin.until.nanos_since(now)))).collect()
    }

    /// When the next lease ends, if a compaction is waiting.
    pub(super) fn deadline(&self) -> Time {
        if self.has_postponed() { self.pins().map(|pin| pin.until).min().unwrap_or(NEVER) } else { NEVER }
    }

    /// Drops the pins whose lease has ended. Returns whether that may unblock a compaction.
    pub(super) fn expire(&mut self, now: Time) -> bool {
        let Some(holds) = &mut self.holds else { return false };
        holds.pins.extract_if(.., |pin| pin.until <= now).count() > 0 && holds.postponed.is_some()
    }

    /// Pins the log of `core` from `index` on, and returns the pin's number.
    pub(super) fn pin(&mut self, core: &Core, now: Time, index: Index, until: Time) -> Result<u64, RequestError> {
        self.expire(now);
        let (first, last) = (core.start().index.max(self.compacted).next(), core.last().index);
        if index < first {
            return Err(RequestError::LogRange { first, last });
        }
        let holds = self.holds.get_or_insert_default();
        if holds.pins.len() >= PINS_MAX {
            return Err(RequestError::Busy);
        }
        holds.last_number += 1;
        holds.pins.push(Pin { number: holds.last_number, index, until });
        Ok(holds.last_number)
    }

    pub(super) fn renew(&mut self, now: Time, number: u64, until: Time) -> Result<(), RequestError> {
        let mut pins = self.holds.iter_mut().flat_map(|holds| &mut holds.pins);
        pins.find(|pin| pin.number == number && pin.until > now).ok_or(RequestError::PinExpired)?.until = until;
        Ok(())
    }

    pub(super) fn release(&mut self, number: u64) {
        if let Some(holds) = &mut self.holds {
            holds.pins.retain(|pin| pin.number != number);
        }
    }
}
