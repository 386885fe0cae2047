//! Fences a restarted peer until it confirms that its store was not rolled back (see `state::peers::incarnations`).
//!
//! Meanwhile the peer's frames are *held* in a buffer instead of dropped. The confirmation is imminent, and Raft
//! tolerates the delay. Unlike a vote or an acknowledgement, a forwarded proposal is never resent, so dropping it would
//! make its client time out.
//!
//! Invariants: held frames are delivered in order, and only after the incarnation that sent them has passed the check.
//! The held frames are bounded per host, and the excess is dropped.

use crate::events::HostEvent;
use crate::mailbox::InFrame;
use crate::net::failure_detector::{FailureDetector, SendToHost, Watch};
use crate::state::peers::incarnations::StorePosition;
use longboat_raft::{HostId, Time, sometimes};
use longboat_transport::Transport;
use longboat_transport::wire::HostMessage;
use std::sync::atomic::Ordering;

/// The retry interval of the check.
const ASK_AGAIN_NANOS: u64 = 50_000_000;
/// The maximum bytes held per peer.
const HELD_BYTES_MAX: usize = 4 << 20;
/// The overhead charged per held frame.
const HELD_FRAME_BYTES: usize = 128;

/// A pending check that a peer's store has reached its last known position.
#[derive(Debug)]
pub(crate) struct RollbackCheck {
    known: StorePosition,
    asked_at: Time,
    /// The peer has failed the check.
    refuted: bool,
    held: Vec<InFrame>,
    held_bytes: usize,
}

impl RollbackCheck {
    fn new(known: StorePosition, now: Time) -> Self {
        Self { known, asked_at: now, refuted: false, held: Vec::new(), held_bytes: 0 }
    }

    /// Restarts the check for the peer's new incarnation. Drops the buffered frames, because the earlier incarnation
    /// that sent them has not passed the check.
    pub(crate) fn for_next_incarnation(self) -> Self {
        Self { held: Vec::new(), held_bytes: 0, refuted: false, ..self }
    }

    /// Buffers a frame. Returns false if the frame was dropped, because the buffer is full or the check has failed.
    fn hold(&mut self, frame: InFrame) -> bool {
        let bytes = self.held_bytes + frame.frame.len() + HELD_FRAME_BYTES;
        let holds = !self.refuted && bytes <= HELD_BYTES_MAX;
        if holds {
            self.held_bytes = bytes;
            self.held.push(frame);
        }
        holds
    }
}

impl FailureDetector {
    /// Handles the incarnation from a handshake or heartbeat. For a new incarnation, starts a check that the peer's
    /// store still has everything that the known incarnation had written.
    pub(crate) fn shown(&mut self, now: Time, from: HostId, incarnation: u64) {
        let known = self.host.stores.shown(from, incarnation);
        let store = self.host.stores.standing(from).map(|standing| standing.store);
        let peers = &self.host.peers;
        let watch = self.watches.entry(from).or_insert_with(|| Watch::new(now, peers.peer(from)));
        let is_of = |rollback_check: &RollbackCheck| Some(rollback_check.known.store) == store;
        match known {
            // Keep a check that began because the position went backwards within one incarnation, even if the peer
            // reconnects.
            None if watch.rollback_check.as_ref().is_some_and(is_of) => {}
            None => watch.rollback_check = None,
            Some(known) if watch.rollback_check.as_ref().is_none_or(|rollback_check| rollback_check.known != known) => {
                self.rollback_check(now, from, known)
            }
            Some(_) => {}
        }
    }

    /// Returns the frame if its sender is trusted. Otherwise holds or drops it.
    pub(crate) fn admit(&mut self, frame: InFrame) -> Option<InFrame> {
        let Some(rollback_check) = self.watches.get_mut(&frame.from).and_then(|watch| watch.rollback_check.as_mut())
        else {
            return Some(frame);
        };
        if !rollback_check.hold(frame) {
            self.host.counters.dropped_doubted.fetch_add(1, Ordering::Relaxed);
        }
        None
    }

    /// Takes the held frames of peers that have passed the check.
    pub(crate) fn released(&mut self) -> Vec<InFrame> {
        std::mem::take(&mut self.released)
    }

    pub(crate) fn rollback_check(&mut self, now: Time, host: HostId, known: StorePosition) {
        sometimes!("restarted-host-is-asked-what-it-has");
        let watch = self.watches.get_mut(&host).expect("the peer is watched");
        watch.rollback_check = Some(RollbackCheck::new(known, now));
        ask(&*self.transport, host, known);
    }

    pub(crate) fn ask_again(&mut self, now: Time) {
        if self.host.lifecycle.has_failed() {
            // A failed host sends nothing, since peers would take any frame as proof that it is alive.
            return;
        }
        for (host, watch) in &mut self.watches {
            // A peer that has failed the check is not asked again, since the same incarnation would give the same
            // answer.
            let is_due = |d: &&mut RollbackCheck| !d.refuted && now.nanos_since(d.asked_at) >= ASK_AGAIN_NANOS;
            if let Some(rollback_check) = watch.rollback_check.as_mut().filter(is_due) {
                rollback_check.asked_at = now;
                ask(&*self.transport, *host, rollback_check.known);
            }
        }
    }

    /// Answers a peer's rollback check of this store.
    pub(crate) fn on_asked(&mut self, from: HostId, heard: StorePosition) {
        let (incarnations, incarnation) = (&self.host.incarnations, self.host.incarnations.incarnation());
        let Some(follows) = incarnations.follows(heard) else { return };
        let StorePosition { incarnation: asked, place, .. } = heard;
        HostMessage::RollbackReply { asked, place, incarnation, follows }.send(&*self.transport, from);
        if !follows && !self.host.lifecycle.has_failed() {
            self.host.events.emit(HostEvent::RolledBack { reported_by: from });
            self.host.fail(
                "a peer has seen a later state of this store: the data directory is an older copy, or the host has \
                 run on one; move it away and keep it, and replace its replicas",
            );
            if let Err(error) = incarnations.mark() {
                tracing::error!(%error, "cannot mark the data directory as rolled back; peers will detect it again");
            }
        }
    }

    pub(crate) fn on_answered(&mut self, from: HostId, about: (u64, u64), incarnation: u64, follows: bool) {
        let Some(watch) = self.watches.get_mut(&from) else { return };
        let is_meant =
            |rollback_check: &RollbackCheck| (rollback_check.known.incarnation, rollback_check.known.place) == about;
        if incarnation < watch.incarnation || !watch.rollback_check.as_ref().is_some_and(is_meant) {
            return;
        }
        let Some(rollback_check) = watch.rollback_check.as_mut() else { return };
        if follows {
            let held = std::mem::take(&mut rollback_check.held);
            watch.rollback_check = None;
            self.host.stores.proven(from, incarnation);
            // Persist the new incarnation at once. It lets this host detect, even after a restart, a copy of the peer's
            // directory that was made before that incarnation.
            (self.positions_dirty, self.persisted_at) = (true, None);
            self.released.extend(held);
            return;
        }
        let held = std::mem::take(&mut rollback_check.held).len() as u64;
        self.host.counters.dropped_doubted.fetch_add(held, Ordering::Relaxed);
        if !std::mem::replace(&mut rollback_check.refuted, true) {
            tracing::error!(host = %from, "peer's store was rolled back to an older copy; the peer is fenced");
            self.host.events.emit(HostEvent::StoreRolledBack { host: from });
        }
    }
}

/// Asks a peer whether its store has reached the `known` position.
fn ask(transport: &dyn Transport, host: HostId, known: StorePosition) {
    let StorePosition { store, incarnation, place } = known;
    HostMessage::RollbackCheck { store, incarnation, place }.send(transport, host);
}
