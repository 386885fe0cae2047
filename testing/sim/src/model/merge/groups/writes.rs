//! Tracks which writes each key must have. Only the invariants use this bookkeeping, and the protocol never does.

use super::{Ranges, State};
use crate::model::merge::range::{KEYS, Range, State as RangeState};

impl State {
    /// Each range reads and then writes the keys that it did not serve `before`.
    pub(super) fn use_new_keys(&mut self, before: &Ranges, has_admission: bool) -> Result<(), &'static str> {
        for (range, before) in self.ranges.iter_mut().zip(before) {
            let Some(range) = range else { continue };
            for key in range.keys() {
                if !range.serves(key) || before.is_some_and(|before| before.serves(key)) {
                    continue;
                }
                let key = usize::from(key);
                if range.rows[key] < self.required[key] {
                    return Err("an acknowledged write is lost");
                }
                if range.rows[key] < self.written[key] && self.may_be_old & (1 << key) == 0 {
                    return Err("old rows return, although no group has gone back");
                }
                if has_admission && range.rows[key] > 0 {
                    self.undone[key] |= (2 << self.written[key]) - (2 << range.rows[key]);
                }
                self.written[key] += 1;
                (range.rows[key], self.required[key]) = (self.written[key], self.written[key]);
            }
        }
        if !self.any(RangeState::Checking) && self.filler.is_none() {
            self.may_be_old &= (0..KEYS as u8).map(|key| u8::from(self.servers(key) == 0) << key).sum::<u8>();
        }
        Ok(())
    }

    /// Lowers each key's requirement to the newest copy that is left. A range that must yield a key cannot keep the
    /// keys after it.
    pub(super) fn accept_losses(&mut self) {
        let is_active = |range: &Range| range.claims() && range.state != RangeState::Checking;
        let must_yield = |range: &Range, key| {
            let mut rivals = self.ranges.iter().flatten().filter(|it| it.state != RangeState::Sealed && it.has(key));
            !is_active(range) && rivals.any(|other| is_active(other) || other.tenure_of(key) > range.tenure_of(key))
        };
        // A range that returns during `fill_gaps` may have no higher tenure than the empty range.
        let given_up = if self.is_filling() { self.given_up } else { 0 };
        let is_given_up =
            |range: &Range, key: u8| given_up & (1 << key) != 0 && !is_active(range) && range.tenure_of(key) == 0;
        for key in 0..KEYS {
            let is_cut_off = |range: &Range| {
                (range.start..key as u8).any(|earlier| must_yield(range, earlier))
                    || (range.start..=key as u8).any(|key| is_given_up(range, key))
            };
            let copies = self.ranges.iter().flatten().filter(|it| it.state != RangeState::Sealed && !is_cut_off(it));
            self.required[key] = copies.map(|range| range.rows[key]).max().unwrap_or(0).min(self.required[key]);
        }
    }

    /// Lowers the write that is required of each of these keys to the one that `range` has.
    pub(super) fn accept_rows(&mut self, range: &Range, keys: impl Iterator<Item = u8>) {
        for key in keys.map(usize::from) {
            self.required[key] = self.required[key].min(range.rows[key]);
        }
    }

    pub(super) fn has_last_writes(&self, range: &Range) -> bool {
        range.keys().map(usize::from).all(|key| range.rows[key] == self.written[key])
    }

    /// Whether some key of `range` is now served by a copy that lacks the write which `range` has for it.
    pub(super) fn has_older_owner(&self, range: &Range) -> bool {
        let is_undone = |key: u8| self.undone[usize::from(key)] & (1 << range.rows[usize::from(key)]) != 0;
        range.keys().any(|key| self.servers(key) > 0 && is_undone(key))
    }
}
