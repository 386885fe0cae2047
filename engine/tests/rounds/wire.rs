//! Simulated peers for [`SingleHost`]: the test injects their messages and inspects what the host sends to them.

use crate::single_host::{GROUP, MILLI, SingleHost};
use bytes::Bytes;
use longboat_engine::Worker;
use longboat_io::Clock;
use longboat_raft::{Body, GroupEpoch, HostId, Message, ReplicaId, StoreId, Term};
use longboat_transport::wire::{self, CallRecord, FrameBuilder, HostMessage};
use longboat_transport::{FrameSink, Lane, Sent, Transport, TransportStats};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// A transport that records sent frames and delivers injected ones.
#[derive(Default)]
pub struct Wire {
    sent: Mutex<Vec<(HostId, Bytes)>>,
    arriving: Mutex<VecDeque<(HostId, Lane, Bytes)>>,
    connected: Mutex<Vec<(HostId, StoreId, u64)>>,
    disconnected: Mutex<Vec<HostId>>,
    /// Makes every poll panic.
    pub poll_panics: AtomicBool,
    /// Makes every wait panic.
    pub wait_panics: AtomicBool,
    /// Makes the bulk lane refuse frames.
    pub is_full: AtomicBool,
}

impl Transport for Wire {
    fn send(&self, to: HostId, lane: Lane, parts: &[Bytes]) -> Sent {
        if lane == Lane::Bulk && self.is_full.load(Ordering::Relaxed) {
            return Sent::Full;
        }
        self.sent.lock().push((to, parts.concat().into()));
        Sent::Queued
    }
    fn poll(&self, sink: &mut dyn FrameSink) -> usize {
        assert!(!self.poll_panics.load(Ordering::Relaxed), "told to panic");
        let connected = std::mem::take(&mut *self.connected.lock());
        connected.into_iter().for_each(|(host, store, incarnation)| sink.connected(host, store, incarnation));
        std::mem::take(&mut *self.disconnected.lock()).into_iter().for_each(|host| sink.disconnected(host));
        let arriving = std::mem::take(&mut *self.arriving.lock());
        let count = arriving.len();
        arriving.into_iter().for_each(|(from, lane, frame)| sink.frame(from, lane, frame));
        count
    }
    fn wait(&self, _timeout: Duration) {
        assert!(!self.wait_panics.load(Ordering::Relaxed), "told to panic");
    }
    fn wake(&self) {}
    fn stats(&self) -> TransportStats {
        TransportStats::default()
    }
    fn close(&self) {}
}

impl SingleHost {
    /// Advances the clock without running any worker.
    pub fn sleep(&self, millis: u64) {
        self.clock.0.fetch_add(millis * MILLI, Ordering::Relaxed);
    }

    /// Runs one round of the poller.
    pub fn poll(&mut self) {
        self.host.poller.run_round(self.clock.now());
    }

    /// Like [`SingleHost::pass`], but also polls the network.
    pub fn listen(&mut self, millis: u64) {
        for _ in 0..millis {
            self.poll();
            self.pass(1);
        }
        self.poll();
        self.step();
    }

    /// Connects a peer with this store.
    pub fn connect(&mut self, from: u64, store: StoreId) {
        self.connect_as(from, store, 1);
    }

    /// Disconnects a peer.
    pub fn disconnect(&mut self, from: u64) {
        self.wire.disconnected.lock().push(HostId(from));
        self.poll();
    }

    /// Like [`SingleHost::connect`], with this incarnation.
    pub fn connect_as(&mut self, from: u64, store: StoreId, incarnation: u64) {
        self.wire.connected.lock().push((HostId(from), store, incarnation));
        self.poll();
        self.step();
    }

    /// Injects a frame from host `from`.
    pub fn arrive(&self, from: u64, frame: Bytes) {
        self.arrive_on(from, Lane::Control, frame);
    }

    /// Like [`SingleHost::arrive`], on this lane.
    pub fn arrive_on(&self, from: u64, lane: Lane, frame: Bytes) {
        self.wire.arriving.lock().push_back((HostId(from), lane, frame));
    }

    /// Injects a Raft message to replica 1, sent by `replica` on host `from`.
    pub fn hear(&self, from: u64, epoch: GroupEpoch, replica: u64, term: u64, body: Body) {
        let message = Message { from: ReplicaId(replica), to: ReplicaId(1), term: Term(term), body };
        let mut frame = FrameBuilder::new();
        frame.push(GROUP, longboat_raft::History(epoch.0), &message);
        self.arrive(from, frame.finish().concat().into());
    }

    /// Drains the sent frames, and returns their Raft messages.
    pub fn said(&self) -> Vec<Message> {
        let frames = std::mem::take(&mut *self.wire.sent.lock());
        let of_groups = frames.into_iter().filter(|(_, frame)| !HostMessage::is_one(frame));
        of_groups.flat_map(|(_, frame)| wire::messages(frame)).map(|m| m.expect("well formed").message).collect()
    }

    /// Drains the sent frames, and returns their host messages.
    pub fn said_to_hosts(&self) -> Vec<HostMessage> {
        let frames = std::mem::take(&mut *self.wire.sent.lock());
        let of_hosts = frames.into_iter().filter(|(_, frame)| HostMessage::is_one(frame));
        of_hosts.map(|(_, frame)| HostMessage::decode(&frame).expect("well formed")).collect()
    }

    /// Drains the sent frames, and returns their requests and replies.
    pub fn said_in_calls(&self) -> Vec<CallRecord> {
        let frames = std::mem::take(&mut *self.wire.sent.lock());
        let of_calls = frames.into_iter().filter(|(_, frame)| CallRecord::is_frame(frame));
        of_calls.flat_map(|(_, frame)| CallRecord::decode(&frame).expect("well formed")).collect()
    }

    /// Drains the sent frames, and counts the host heartbeats.
    pub fn host_heartbeats(&self) -> usize {
        self.said_to_hosts().iter().filter(|message| matches!(message, HostMessage::Heartbeat(_))).count()
    }
}
