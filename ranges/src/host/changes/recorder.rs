//! `Recorder`: one replica's ring buffer of written keys and its waiting polls. Both exist only while a subscriber
//! polls the replica.
//!
//! Invariant: during the life of a ring, the replica serves the same keys, and only recorded writes change its rows.

use super::ring::{Budget, Ring, Written};
use super::waiters::{Signal, WaiterId, Waiters};
use crate::client::subscription::protocol::{Place, Polled, weight};
use crate::model::span::Span;
use crate::model::store::{Batch, Mutation, Prefix};
use longboat_raft::Time;
use parking_lot::Mutex;
use std::sync::Arc;

#[derive(Default)]
pub(crate) struct Recorder(Mutex<State>);

#[derive(Default)]
struct State {
    /// The replica's keys, if it serves them.
    served: Option<Span>,
    recording: Option<Box<Recording>>,
}

struct Recording {
    id: u64,
    ring: Ring,
    waiters: Waiters,
    /// When the last successful read barrier began.
    confirmed_at: Time,
    /// The end of the ring at the last sweep.
    swept: u64,
    /// Whether a call has used the ring since the last sweep.
    is_used: bool,
}

/// One part of a poll, while the host works on the poll.
pub(super) struct Reader {
    span: Span,
    place: Place,
    changed: Vec<Span>,
    waiter: Option<WaiterId>,
    is_lost: bool,
}

impl Recorder {
    /// Records the rows that a committed command writes. The rows need not be stored yet, because a linearizable read
    /// waits for every committed command.
    pub(crate) fn record(&self, prefix: Prefix, batch: &Batch) {
        let mut state = self.0.lock();
        let Some(recording) = &mut state.recording else { return };
        for mutation in batch.iter() {
            let written = match mutation {
                Mutation::Put(key, _) | Mutation::Delete(key) => Written::Key(Prefix::user_key(key).into()),
                Mutation::DeleteSpan(start, end) => Written::Span(Box::new(prefix.user_span(start, end))),
            };
            recording.waiters.wake(&written, recording.ring.end());
            recording.ring.push(written);
        }
    }

    /// Discards the ring buffer, which invalidates every subscriber's position in it.
    pub(super) fn reset(&self, served: Option<Span>) {
        *self.0.lock() = State { served, recording: None };
    }

    /// Returns the served keys, the ring's ID and the ring's end. A ring that has to be created gets `new_id`.
    pub(super) fn open(&self, new_id: u64, budget: &Arc<Budget>, confirmed_at: Time) -> Option<(Span, u64, u64)> {
        let mut state = self.0.lock();
        let served = state.served.clone()?;
        let recording = state.recording.get_or_insert_with(|| {
            let ring = Ring::new(budget);
            Box::new(Recording { id: new_id, ring, waiters: Waiters::default(), confirmed_at, swept: 0, is_used: true })
        });
        recording.is_used = true;
        Some((served, recording.id, recording.ring.end()))
    }

    /// When the last successful read barrier began, if the replica has a ring.
    pub(super) fn confirmed_at(&self) -> Option<Time> {
        self.0.lock().recording.as_ref().map(|recording| recording.confirmed_at)
    }

    pub(super) fn confirm(&self, began: Time) {
        if let Some(recording) = &mut self.0.lock().recording {
            recording.confirmed_at = recording.confirmed_at.max(began);
        }
    }

    /// Advances the readers to the end of the ring, and ends their waits. Each change that is reported individually is
    /// deducted from `room_bytes`, the space left in the reply. If no reader has news, they then wait with `signal`, if
    /// that is given.
    pub(super) fn read(&self, readers: &mut [Reader], room_bytes: &mut usize, signal: Option<&Signal>) {
        let mut state = self.0.lock();
        let id = state.recording.as_ref().map(|recording| recording.id);
        readers.iter_mut().for_each(|reader| reader.is_lost |= id != Some(reader.place.ring));
        let Some(recording) = &mut state.recording else { return };
        recording.is_used = true;
        recording.advance(readers.iter_mut().filter(|reader| !reader.is_lost).collect(), room_bytes);
        if let Some(signal) = signal.filter(|_| !readers.iter().any(Reader::has_news)) {
            readers.iter_mut().for_each(|reader| reader.waiter = Some(recording.waiters.add(&reader.span, signal)));
        }
    }

    /// Forgets the writes before the last sweep, or the ring if it was not used since. Returns whether a ring remains.
    pub(super) fn sweep(&self) -> bool {
        let mut state = self.0.lock();
        state.recording.take_if(|recording| !recording.is_used);
        let Some(recording) = &mut state.recording else { return false };
        recording.ring.forget_before(recording.swept);
        recording.swept = recording.ring.end();
        recording.is_used = false;
        true
    }
}

impl Recording {
    fn advance(&mut self, mut readers: Vec<&mut Reader>, room_bytes: &mut usize) {
        let end = self.ring.end();
        for reader in &mut readers {
            // The waiter skips the writes of other keys, so those writes may overflow the ring during a wait.
            if let Some(waiter) = reader.waiter.take() {
                reader.place.next = self.waiters.remove(&reader.span, waiter).unwrap_or(end);
            }
        }
        readers.retain(|reader| reader.place.next != end);
        let spans = readers.iter().map(|reader| reader.span.clone());
        let Some(hull) = spans.reduce(|hull, span| hull.hull(&span)) else { return };
        let oldest = readers.iter().map(|reader| reader.place.next).fold(end, u64::min);
        let excerpt = self.ring.excerpt(oldest, &hull);
        for reader in readers {
            let mut fit = |span: Span| {
                *room_bytes = room_bytes.checked_sub(weight(&span))?;
                Some(span)
            };
            let changes = excerpt.changes(reader.place.next, &reader.span);
            match changes.and_then(|changes| changes.map(&mut fit).collect::<Option<Vec<_>>>()) {
                Some(exact) => reader.changed.extend(exact),
                None => reader.changed = vec![reader.span.clone()],
            }
            reader.place.next = end;
        }
    }
}

impl Reader {
    pub(super) fn new(span: Span, place: Place) -> Self {
        Self { span, place, changed: Vec::new(), waiter: None, is_lost: false }
    }

    pub(super) fn has_news(&self) -> bool {
        self.is_lost || !self.changed.is_empty()
    }

    pub(super) fn finish(self) -> Option<Polled> {
        (!self.is_lost).then_some(Polled { next: self.place.next, changed: self.changed })
    }
}
