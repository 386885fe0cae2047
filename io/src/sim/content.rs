//! A simulated file's contents, in the page cache and on the disk.
//!
//! Invariant: up to the length on disk, the page cache and the disk agree except in `dirty` and `lost` sectors.

use super::pages::{PAGE_BYTES, Pages};
use super::sectors::Sectors;
use super::{Injected, chance};
use longboat_raft::{Rng, Time};
use std::io;
use std::ops::Range;

#[derive(Clone, Debug)]
pub(super) struct Content {
    sector_bytes: usize,
    seen: Pages,
    disk: Pages,
    /// Sectors that the page cache must still write.
    dirty: Sectors,
    /// Sectors that look clean but are not on the disk, because their sync failed.
    lost: Sectors,
    /// Bad sectors, which cannot be read from the disk.
    bad: Sectors,
    in_flight: Option<InFlight>,
    /// The number of handles that the current process has open.
    pub(super) handles: usize,
}

/// A submitted write.
#[derive(Clone, Debug)]
struct InFlight {
    offset: usize,
    /// The contents of the written pages before the write.
    before: Pages,
    length: usize,
    completes_at: Time,
    /// The error that the write will complete with, if any.
    fails: Option<Injected>,
}

impl Content {
    pub(super) fn new(sector_bytes: usize) -> Self {
        Self {
            sector_bytes,
            seen: Pages::default(),
            disk: Pages::default(),
            dirty: Sectors::default(),
            lost: Sectors::default(),
            bad: Sectors::default(),
            in_flight: None,
            handles: 0,
        }
    }

    pub(super) fn seen(&self) -> &Pages {
        &self.seen
    }

    /// Whether every sector of the range is either good, or was rewritten and is still in the page cache.
    pub(super) fn is_readable(&self, bytes: Range<usize>) -> bool {
        let is_lost = |sector| self.bad.has(sector) && !self.dirty.has(sector) && !self.lost.has(sector);
        self.bad.is_empty() || !self.sectors(bytes).any(is_lost)
    }

    pub(super) fn wear_out(&mut self, bytes: Range<usize>) {
        self.bad.insert(self.sectors(bytes));
    }

    fn sectors(&self, bytes: Range<usize>) -> Range<usize> {
        bytes.start / self.sector_bytes..bytes.end.div_ceil(self.sector_bytes)
    }

    pub(super) fn grow(&mut self, len: usize) {
        self.seen.grow(len);
    }

    pub(super) fn write(&mut self, offset: usize, bytes: &[u8]) {
        self.seen.write(offset, bytes);
        self.written(offset..offset + bytes.len());
    }

    pub(super) fn clear(&mut self, bytes: Range<usize>) {
        self.seen.clear(bytes.clone());
        self.written(bytes);
    }

    fn written(&mut self, bytes: Range<usize>) {
        if !bytes.is_empty() {
            let sectors = self.sectors(bytes);
            self.lost.remove(sectors.clone());
            self.dirty.insert(sectors);
        }
    }

    pub(super) fn sync(&mut self) {
        self.disk.grow(self.seen.len());
        let mut sectors = self.dirty.take().peekable();
        while let Some(first) = sectors.next() {
            let mut end = first + 1;
            while sectors.next_if_eq(&end).is_some() {
                end += 1;
            }
            self.persist(first..end);
        }
        if let Some(w) = &mut self.in_flight {
            w.completes_at = Time::ZERO;
        }
    }

    /// Fails a sync: dirty sectors stay readable but will never be written back.
    pub(super) fn fail_sync(&mut self) {
        let dirty = self.dirty.take();
        self.lost.extend(dirty);
    }

    fn persist(&mut self, sectors: Range<usize>) {
        self.disk.take_over(&self.seen, sectors.start * self.sector_bytes..sectors.end * self.sector_bytes);
        // A disk remaps a bad sector when it is written.
        self.bad.remove(sectors);
    }

    /// Starts a write that completes at `completes_at`.
    pub(super) fn submit(&mut self, offset: usize, parts: &[&[u8]], completes_at: Time, fails: Option<Injected>) {
        let length: usize = parts.iter().map(|p| p.len()).sum();
        let before = self.seen.share(offset..offset + length);
        let mut at = offset;
        for part in parts {
            self.write(at, part);
            at += part.len();
        }
        self.in_flight = Some(InFlight { offset, before, length, completes_at, fails });
    }

    /// Abandons a submitted write that can no longer be polled. Its data stays in the page cache.
    pub(super) fn forget_submitted(&mut self) {
        self.in_flight = None;
    }

    pub(super) fn completes_at(&self) -> Option<Time> {
        self.in_flight.as_ref().map(|w| w.completes_at)
    }

    pub(super) fn delay_until(&mut self, until: Time) {
        if let Some(w) = &mut self.in_flight {
            w.completes_at = w.completes_at.max(until);
        }
    }

    /// The result of the submitted write, once it is due.
    pub(super) fn poll(&mut self, now: Time) -> Option<io::Result<()>> {
        let done = self.in_flight.take_if(|w| w.completes_at <= now)?;
        match done.fails {
            Some(injected) => {
                self.fail_sync();
                Some(Err(injected.error()))
            }
            None => {
                self.sync();
                Some(Ok(()))
            }
        }
    }

    /// Simulates a process kill: only a prefix of an in-flight write may have reached the page cache.
    pub(super) fn interrupt(&mut self, rng: &mut Rng) {
        let Some(w) = self.in_flight.take() else { return };
        if chance(rng, 128) {
            return;
        }
        // An interrupted write ends after a whole number of pages.
        let pages = w.length.div_ceil(PAGE_BYTES);
        let kept = (rng.next() % pages.max(1) as u64) as usize * PAGE_BYTES;
        if kept < w.length {
            let first = w.offset % PAGE_BYTES;
            self.write(w.offset + kept, &w.before.range(first + kept..first + w.length));
        }
    }

    /// Drops the process's handles and its in-flight write.
    pub(super) fn end_process(&mut self) {
        self.in_flight = None;
        self.handles = 0;
    }

    /// Simulates a power loss: each unsynced sector survives with a probability of `survives` in 256. Returns whether
    /// an in-flight write was torn.
    pub(super) fn power_loss(&mut self, rng: &mut Rng, survives: u64) -> bool {
        let written = self.in_flight.take().map(|w| w.offset..w.offset + w.length);
        let before = written.as_ref().map(|range| self.disk.range(range.clone()));
        let grew = self.seen.len() > self.disk.len() && chance(rng, survives);
        let durable = self.disk.len();
        let as_it_was = self.dirty.is_empty() && self.lost.is_empty() && self.seen.len() == durable;
        for sector in self.dirty.take() {
            let inside = grew || (sector + 1) * self.sector_bytes <= durable;
            if chance(rng, survives) && inside {
                self.persist(sector..sector + 1);
            }
        }
        if grew {
            self.disk.grow(self.seen.len());
        }
        self.lost = Sectors::default();
        let is_torn = written.zip(before).is_some_and(|(range, before)| {
            let after = self.disk.range(range.clone());
            after != before && after != self.seen.range(range)
        });
        if !as_it_was {
            self.seen.clone_from(&self.disk);
        }
        is_torn
    }

    /// The contents after a power loss that drops all unsynced data.
    pub(super) fn durable(&self) -> &Pages {
        &self.disk
    }

    pub(super) fn damage(&mut self, change: impl FnOnce(&mut [u8])) {
        let before = self.seen.to_vec();
        let mut after = before.clone();
        change(&mut after);
        for (i, (old, new)) in before.iter().zip(&after).enumerate() {
            if old != new {
                self.seen.write(i, &[*new]);
                if i < self.disk.len() {
                    self.disk.write(i, &[*new]);
                }
            }
        }
    }
}
