//! The transport poller: reads sockets and hands each frame to the workers that it concerns.

use crate::group::GroupShared;
use crate::mailbox::InFrame;
use crate::net::failure_detector::FailureDetector;
use crate::net::timeline::{Gate, Gatekeeper};
use crate::net::upgrade::finalize_new_cluster;
use crate::snapshot::SnapshotIo;
use crate::state::HostShared;
use crate::util::{Work, Worker};
use bytes::Bytes;
use longboat_raft::{HostId, StoreId, Time};
use longboat_transport::wire::{CallRecord, HostMessage};
use longboat_transport::{FrameSink, Lane, Transport, wire};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Polls the transport of one host.
pub struct Poller {
    transport: Arc<dyn Transport>,
    keeper: Gatekeeper,
    sink: Sink,
    shrink_seen: u64,
    /// When to check next whether this is a new cluster.
    finalize_at: Option<Time>,
    /// The next deadline of a call or timer.
    calls_at: Time,
}

struct Sink {
    host: Arc<HostShared>,
    snapshots: Arc<SnapshotIo>,
    /// The workers that received frames in this round, to be woken once each.
    touched: Vec<bool>,
    detector: FailureDetector,
    now: Time,
}

impl Poller {
    /// The poller of a host.
    pub(crate) fn new(host: Arc<HostShared>, gate: Arc<Gate>, snapshots: Arc<SnapshotIo>) -> Self {
        let transport = Arc::clone(&gate) as Arc<dyn Transport>;
        let keeper = Gatekeeper::new(Arc::clone(&host), gate, Arc::clone(&snapshots.housekeeping));
        let touched = vec![false; host.mailboxes.all_step().len()];
        let detector = FailureDetector::new(Arc::clone(&host), Arc::clone(&transport));
        let now = host.clock.now();
        Self {
            transport,
            keeper,
            sink: Sink { host, snapshots, touched, detector, now },
            shrink_seen: 0,
            finalize_at: Some(now),
            calls_at: now,
        }
    }
}

impl Sink {
    fn give(&mut self, worker: usize, frame: InFrame) {
        if self.host.mailboxes.step(worker).frame(frame) {
            self.touched[worker] = true;
        } else {
            self.host.counters.dropped_full.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn hand_over(&mut self, mut frame: InFrame) {
        if frame.lane == Lane::Snapshot {
            self.snapshots.frame(frame.from, frame.frame);
            return;
        }
        if CallRecord::is_frame(&frame.frame) {
            if self.host.calls.receive(self.now, frame.from, &frame.frame).is_err() {
                self.host.counters.bad_frames.fetch_add(1, Ordering::Relaxed);
            }
            return;
        }
        if wire::is_control(&frame.frame) {
            frame.lane = Lane::Control;
        }
        if self.touched.len() == 1 {
            self.give(0, frame);
            return;
        }
        for (worker, concerned) in self.concerned(&frame.frame).into_iter().enumerate() {
            if concerned {
                self.give(worker, frame.clone());
            }
        }
    }

    /// For each step worker, whether the frame has a message for that worker. A worker also answers the messages for
    /// unknown groups.
    fn concerned(&self, frame: &Bytes) -> Vec<bool> {
        let workers = self.touched.len();
        let mut concerned = vec![false; workers];
        if wire::for_each_group(frame, |group| concerned[GroupShared::worker_among(workers, group)] = true).is_err() {
            self.host.counters.bad_frames.fetch_add(1, Ordering::Relaxed);
            concerned.fill(false);
        }
        concerned
    }
}

impl FrameSink for Sink {
    fn frame(&mut self, from: HostId, lane: Lane, frame: Bytes) {
        // Calls and leadership status messages do not count as signs of life: a host with a hung disk still sends them,
        // and its groups must still elect other leaders.
        if !CallRecord::is_frame(&frame) && !HostMessage::is_leadership_status(&frame) {
            self.detector.heard(self.now, from);
        }
        if HostMessage::is_one(&frame) {
            self.detector.message(self.now, from, &frame);
            self.detector.released().into_iter().for_each(|frame| self.hand_over(frame));
        } else if self.host.is_banned(from) {
            // The banned peer's host messages still pass, so that it finishes its rollback check and learns of the ban.
            self.host.counters.dropped_fenced.fetch_add(1, Ordering::Relaxed);
        } else if let Some(frame) = self.detector.admit(InFrame { from, lane, frame }) {
            self.hand_over(frame);
        }
    }

    fn disconnected(&mut self, host: HostId) {
        tracing::debug!(%host, "peer disconnected");
        self.host.stores.disconnected(host);
        self.host.links.disconnected(host);
        self.host.calls.disconnected(host);
        self.host.leadership.set_connected(host, false);
    }

    fn connect_failed(&mut self, host: HostId, reason: &str) {
        self.host.link_failed(host, reason);
    }

    fn connected(&mut self, host: HostId, store: StoreId, incarnation: u64) {
        self.host.link_established(host, incarnation);
        self.host.leadership.set_connected(host, true);
        self.host.calls.connected(host);
        let job = self.host.store_seen(host, store);
        self.detector.store(self.now, host, store);
        self.detector.shown(self.now, host, incarnation);
        if let Some(job) = job {
            self.snapshots.housekeeping.spawn(job);
        }
        self.detector.incarnation(self.now, host, incarnation);
    }
}

impl Worker for Poller {
    fn run_round(&mut self, now: Time) -> Work {
        self.sink.now = now;
        let frames = self.keeper.poll(now, &mut self.sink);
        for (worker, touched) in self.sink.touched.iter_mut().enumerate() {
            if std::mem::take(touched) {
                self.sink.host.mailboxes.step(worker).notifier.notify();
            }
        }
        // After delivery, so that a peer whose frames just arrived is not suspected.
        let next = self.sink.detector.round(now);
        if self.finalize_at.is_some_and(|at| at <= now) {
            self.finalize_at = finalize_new_cluster(&self.sink.host, &*self.transport, now);
        }
        if self.sink.host.shrink.is_new(&mut self.shrink_seen) {
            self.transport.shrink();
        }
        if self.sink.detector.needs_persist(now) | self.sink.host.stores.needs_persist() {
            self.sink.snapshots.housekeeping.spawn(self.sink.host.persist_stores());
        }
        let calls = &self.sink.host.calls;
        if calls.has_work() || self.calls_at <= now {
            let host = &self.sink.host;
            // Do not report idle peers as suspected, because a host that runs no replicas sends no heartbeats.
            let suspected = || host.peers.suspected().into_iter().filter(|id| !host.links.get(*id).is_idle()).collect();
            self.calls_at = calls.round(now, &*self.transport, suspected);
        }
        self.sink.host.vitals.expect_poll(next.max(self.sink.host.clock.now()));
        let next = [Some(next), Some(self.calls_at), self.keeper.deadline()].into_iter().flatten().min();
        Work { did: frames > 0, again: calls.has_work(), next }
    }
}

impl Drop for Poller {
    /// Nothing else would resolve the calls in flight.
    fn drop(&mut self) {
        self.sink.host.calls.close();
    }
}

impl std::fmt::Debug for Poller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Poller").finish_non_exhaustive()
    }
}
