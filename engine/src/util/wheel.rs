//! A timing wheel with at most one effective deadline per active group.
//!
//! Deadlines are postponed far more often than they fire (by every heartbeat), so an entry stays in place and is
//! moved or dropped when due, without touching the replica. A wheel is private to its worker; other threads use ready
//! flags.
//!
//! Invariant: `expire` yields a slot once, within a tick of the time that it was last scheduled for.

use crate::util::NEVER;
use longboat_raft::Time;

/// Nanoseconds of one bucket: far below any timeout, coarse enough that an idle wheel is cheap to turn.
const TICK_NANOS: u64 = 1_000_000;
/// Buckets in the wheel: one lap is 4 s, longer than most deadlines; later deadlines stay for another lap.
const BUCKETS: usize = 4096;
/// The capacity that an emptied bucket keeps. With more, the wheel would stay at its peak size after groups quiesce.
const CAPACITY_KEPT: usize = 4;
/// The capacity that the emptied list of due entries keeps.
const DUE_KEPT: usize = 1024;

#[derive(Clone, Copy, Debug)]
struct Entry {
    slot: u32,
    at: Time,
}

/// The state of one slot. `NEVER` stands for none.
#[derive(Clone, Copy, Debug)]
struct Deadline {
    /// When the slot is to be yielded.
    wanted: Time,
    /// The time of the slot's earliest entry, which is no later than `wanted`.
    earliest: Time,
}

/// The wheel of one worker.
#[derive(Debug)]
pub struct TimingWheel {
    buckets: Vec<Vec<Entry>>,
    occupied: [u64; BUCKETS / 64],
    /// The tick up to which buckets were emptied.
    tick: u64,
    slots: Vec<Deadline>,
    due: Vec<Entry>,
}

impl Deadline {
    const NONE: Self = Self { wanted: NEVER, earliest: NEVER };
}

impl TimingWheel {
    /// An empty wheel that starts at `now`.
    pub fn new(now: Time) -> Self {
        Self {
            buckets: (0..BUCKETS).map(|_| Vec::new()).collect(),
            occupied: [0; BUCKETS / 64],
            tick: now.0 / TICK_NANOS,
            slots: Vec::new(),
            due: Vec::new(),
        }
    }

    /// Prefetches what [`TimingWheel::schedule`] reads.
    pub(crate) fn prefetch(&self, slot: u32) {
        self.slots.get(slot as usize).into_iter().for_each(longboat_raft::prefetch::prefetch);
    }

    /// Replaces the slot's deadline. `NEVER` cancels it.
    #[inline]
    pub fn schedule(&mut self, slot: u32, at: Time) {
        match self.slots.get_mut(slot as usize) {
            Some(deadline) if deadline.earliest <= at => deadline.wanted = at,
            _ => self.add_entry(slot, at),
        }
    }

    /// Schedules a slot that is new, or has no entry early enough.
    #[inline(never)]
    fn add_entry(&mut self, slot: u32, at: Time) {
        let index = slot as usize;
        if self.slots.len() <= index {
            self.slots.resize(index + 1, Deadline::NONE);
        }
        self.slots[index] = Deadline { wanted: at, earliest: at };
        if at != NEVER {
            // A deadline inside the current tick waits for the next tick: at most a tick late, never lost.
            let tick = at.0.div_ceil(TICK_NANOS).max(self.tick + 1);
            self.insert(tick, Entry { slot, at });
        }
    }

    fn insert(&mut self, tick: u64, entry: Entry) {
        let bucket = (tick % BUCKETS as u64) as usize;
        self.buckets[bucket].push(entry);
        self.occupied[bucket / 64] |= 1 << (bucket % 64);
    }

    /// Appends to `out` the slots whose time has come by `now`.
    pub fn expire(&mut self, now: Time, out: &mut Vec<u32>) {
        let target = now.0 / TICK_NANOS;
        let laps = (target.saturating_sub(self.tick)).min(BUCKETS as u64);
        let first = target - laps + 1;
        if laps == 0 {
            return;
        }
        for tick in first..=target {
            let bucket = (tick % BUCKETS as u64) as usize;
            if self.occupied[bucket / 64] & (1 << (bucket % 64)) == 0 {
                continue;
            }
            self.occupied[bucket / 64] &= !(1 << (bucket % 64));
            let emptied = &mut self.buckets[bucket];
            self.due.append(emptied);
            if emptied.capacity() > CAPACITY_KEPT {
                *emptied = Vec::new();
            }
        }
        self.tick = target;
        let mut due = std::mem::take(&mut self.due);
        for entry in due.drain(..) {
            let tick = entry.at.0.div_ceil(TICK_NANOS);
            if tick > target {
                self.insert(tick, entry);
            } else if self.slots[entry.slot as usize].earliest == entry.at {
                let Deadline { wanted, .. } = std::mem::replace(&mut self.slots[entry.slot as usize], Deadline::NONE);
                if wanted <= now { out.push(entry.slot) } else { self.schedule(entry.slot, wanted) }
            }
        }
        due.shrink_to(DUE_KEPT);
        self.due = due;
    }

    /// Frees unused capacity.
    pub(crate) fn shrink(&mut self) {
        self.slots.shrink_to_fit();
        self.buckets.iter_mut().for_each(Vec::shrink_to_fit);
    }

    /// A time at or before the next deadline, if there is one.
    pub fn next(&self) -> Option<Time> {
        let start = (self.tick + 1) % BUCKETS as u64;
        for step in 0..=(BUCKETS / 64) as u64 {
            let word = ((start / 64 + step) % (BUCKETS as u64 / 64)) as usize;
            let mut bits = self.occupied[word];
            if step == 0 {
                bits &= !0 << (start % 64);
            } else if step == BUCKETS as u64 / 64 {
                bits &= !(!0 << (start % 64));
            }
            if bits != 0 {
                let bucket = word as u64 * 64 + u64::from(bits.trailing_zeros());
                let ahead = (bucket + BUCKETS as u64 - start) % BUCKETS as u64;
                return Some(Time((self.tick + 1 + ahead) * TICK_NANOS));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(n: u64) -> Time {
        Time(n * TICK_NANOS)
    }

    #[test]
    fn a_slot_is_yielded_when_its_time_has_come_and_not_before() {
        let mut wheel = TimingWheel::new(ms(1000));
        wheel.schedule(3, ms(1010));
        let mut out = Vec::new();
        wheel.expire(ms(1009), &mut out);
        assert!(out.is_empty());
        assert_eq!(wheel.next(), Some(ms(1010)));
        wheel.expire(ms(1010), &mut out);
        assert_eq!(out, [3]);
        assert_eq!(wheel.next(), None);
    }

    #[test]
    fn deadlines_beyond_a_lap_wait_for_their_lap() {
        let mut wheel = TimingWheel::new(ms(0));
        wheel.schedule(1, ms(10_000));
        let mut out = Vec::new();
        for t in 0..10_000 {
            wheel.expire(ms(t), &mut out);
            assert!(out.is_empty(), "yielded at {t}");
        }
        wheel.expire(ms(10_000), &mut out);
        assert_eq!(out, [1]);
    }

    #[test]
    fn long_pause_loses_no_timer() {
        let mut wheel = TimingWheel::new(ms(0));
        for slot in 0..100 {
            wheel.schedule(slot, ms(u64::from(slot) * 100 + 1));
        }
        let mut out = Vec::new();
        wheel.expire(ms(60_000), &mut out);
        out.sort_unstable();
        assert_eq!(out, (0..100).collect::<Vec<_>>());
    }

    #[test]
    fn an_earlier_deadline_counts() {
        let mut wheel = TimingWheel::new(ms(0));
        wheel.schedule(1, ms(500));
        wheel.schedule(1, ms(20));
        let mut out = Vec::new();
        wheel.expire(ms(20), &mut out);
        assert_eq!(out, [1]);
        wheel.schedule(1, ms(400));
        out.clear();
        wheel.expire(ms(450), &mut out);
        assert_eq!(out, [1], "superseded entries are ignored");
    }

    #[test]
    fn a_deadline_can_be_postponed_and_cancelled() {
        let (mut wheel, mut out) = (TimingWheel::new(ms(0)), Vec::new());
        for (slot, later) in [(1, ms(300)), (2, NEVER)] {
            wheel.schedule(slot, ms(20));
            wheel.schedule(slot, later);
        }
        wheel.expire(ms(299), &mut out);
        assert!(out.is_empty());
        wheel.expire(ms(300), &mut out);
        assert_eq!((out, wheel.next()), (vec![1], None));
    }

    #[test]
    fn next_deadline_scans_the_whole_wheel() {
        for start in [0u64, 1, 63, 64, 4000, 4095, 5000] {
            for ahead in [1u64, 2, 63, 64, 65, 4000, 4095] {
                let mut wheel = TimingWheel::new(ms(start));
                wheel.schedule(0, ms(start + ahead));
                assert_eq!(wheel.next(), Some(ms(start + ahead)), "start {start}, ahead {ahead}");
            }
        }
    }
}
