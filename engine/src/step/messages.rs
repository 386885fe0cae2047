//! Delivers the messages in received frames to the Raft cores of a worker's replicas.
//!
//! Invariants: a round steps control frames before bulk frames, and some of each. A message reaches a core only if its
//! group, epoch, origin, recipient and sending host match. A frame counts against the mailbox bound until it is
//! stepped.

use crate::config::ROUND_NANOS_MAX;
use crate::group::GroupShared;
use crate::mailbox::InFrame;
use crate::mailbox::step::WorkerInbox;
use crate::replica::admin::leader_transfer::TransferRequester;
use crate::replica::routes::Rejection;
use crate::step::StepWorker;
use crate::step::table::PREFETCH_AHEAD;

use longboat_raft::{Body, History, HostId, Index, Message, Term, Time, Willingness};
use longboat_transport::{Lane, wire};
use std::collections::VecDeque;
use std::sync::atomic::Ordering;

/// Received frames that have not been stepped yet.
#[derive(Default)]
pub(super) struct Inbound {
    /// Each frame with the time at which it was taken from the mailbox.
    control: VecDeque<(Time, InFrame)>,
    bulk: VecDeque<(Time, InFrame)>,
    /// The buffer that is swapped with the mailbox's buffer.
    taken: Vec<InFrame>,
    /// The places for decoded messages whose replicas are being prefetched. Empty between frames.
    ahead: Option<Box<[Option<wire::Incoming>; PREFETCH_AHEAD]>>,
}

impl Inbound {
    fn refill(&mut self, now: Time, inbox: &WorkerInbox) {
        inbox.take_frames(&mut self.taken);
        for frame in self.taken.drain(..) {
            let queue = if frame.lane == Lane::Control { &mut self.control } else { &mut self.bulk };
            queue.push_back((now, frame));
        }
    }

    fn pop(&mut self, lane: Lane) -> Option<InFrame> {
        let queue = if lane == Lane::Control { &mut self.control } else { &mut self.bulk };
        queue.pop_front().map(|(_, frame)| frame)
    }

    /// How long the oldest frame has waited.
    pub(super) fn backlog_nanos(&self, now: Time) -> u64 {
        let oldest = self.control.front().into_iter().chain(self.bulk.front());
        oldest.map(|&(since, _)| now.nanos_since(since)).max().unwrap_or(0)
    }

    fn is_empty(&self) -> bool {
        self.control.is_empty() && self.bulk.is_empty()
    }

    pub(super) fn shrink(&mut self) {
        self.taken.shrink_to_fit();
    }
}

impl StepWorker {
    /// Steps received frames, those of the control lane first, until the round's time is up. Returns whether some are
    /// left.
    pub(super) fn take_frames(&mut self, now: Time) -> bool {
        self.inbound.refill(now, self.host.mailboxes.step(self.index));
        self.step_lane(now, Lane::Control, ROUND_NANOS_MAX / 2);
        self.step_lane(now, Lane::Bulk, ROUND_NANOS_MAX);
        !self.inbound.is_empty()
    }

    /// Steps a lane's frames until `nanos` after the round began. At least one frame is stepped, so a flood on one lane
    /// slows the other lane down but never stops it.
    fn step_lane(&mut self, now: Time, lane: Lane, nanos: u64) {
        while let Some(frame) = self.inbound.pop(lane) {
            self.inbox().frame_done(&frame);
            self.step_frame(now, frame);
            if self.host.clock.now().nanos_since(now) > nanos {
                return;
            }
        }
    }

    /// Steps a frame's messages in batches, prefetching their replicas.
    fn step_frame(&mut self, now: Time, frame: InFrame) {
        // A frame reaches every worker that it concerns, and each decodes only its own messages.
        let (index, workers) = (self.index, self.host.mailboxes.all_step().len());
        let is_own = |group| workers == 1 || GroupShared::worker_among(workers, group) == index;
        let mut messages = wire::messages_for(frame.frame, is_own);
        let mut ahead = self.inbound.ahead.take().unwrap_or_default();
        let mut slots = [None; PREFETCH_AHEAD];
        loop {
            if messages.read(&mut *ahead).is_err() {
                self.host.counters.bad_frames.fetch_add(1, Ordering::Relaxed);
            }
            let (decoded, mut count) = (ahead.iter().map_while(Option::as_ref), 0);
            // A loop of its own lets the lookups' cache misses overlap.
            for (slot, incoming) in slots.iter_mut().zip(decoded.clone()) {
                (*slot, count) = (self.table.find(incoming.group), count + 1);
            }
            // `u32::MAX` stands for an unknown group, since no replica has that slot.
            self.table.prefetch(slots[..count].iter().map(|slot| slot.unwrap_or(u32::MAX)));
            for (&slot, incoming) in slots.iter().zip(decoded) {
                // Snapshot messages are valid only from the snapshot receiver, once the files are durable.
                if matches!(incoming.message.body, Body::Snapshot(_)) {
                    self.host.counters.bad_frames.fetch_add(1, Ordering::Relaxed);
                    continue;
                }
                // An earlier message may have stopped the replica.
                match slot.filter(|&slot| self.table.get(slot).is_some()) {
                    Some(slot) => {
                        self.guarded(slot, |w| w.deliver(now, slot, incoming.history, frame.from, &incoming.message))
                    }
                    None if slot.is_none() => {
                        self.host.counters.dropped_unknown.fetch_add(1, Ordering::Relaxed);
                        self.on_unknown_group(frame.from, incoming);
                    }
                    None => {}
                }
            }
            ahead[..count].iter_mut().for_each(|place| *place = None);
            if count < PREFETCH_AHEAD {
                break;
            }
        }
        self.inbound.ahead = Some(ahead);
    }

    /// Delivers a snapshot message from the snapshot receiver.
    pub(super) fn deliver_snapshot(&mut self, now: Time, slot: u32, history: History, from: HostId, message: Message) {
        if let Body::Snapshot(meta) = &message.body
            && !self.table.replica(slot).admit_snapshot(&self.cx.io, meta.pos.index)
        {
            return;
        }
        self.deliver(now, slot, history, from, &message);
    }

    #[inline(always)]
    fn deliver(&mut self, now: Time, slot: u32, history: History, from: HostId, message: &Message) {
        let replica = self.table.replica(slot);
        if history != replica.history && !self.on_other_history(now, slot, history, from, message) {
            self.host.counters.dropped_epoch.fetch_add(1, Ordering::Relaxed);
            return;
        }
        let replica = self.table.replica(slot);
        if let Err(rejection) = replica.admit_message(&self.host.stores, from, message) {
            let dropped = match rejection {
                Rejection::Misdirected => &self.host.counters.dropped_unknown,
                Rejection::Fenced => &self.host.counters.dropped_fenced,
            };
            dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        if history == replica.history {
            replica.clear_mismatch(message.from, from);
        }
        let group = replica.config.group;
        match &message.body {
            Body::Forward(run) if !replica.holds_forwards() => {
                self.cx.outbound.expedite_group(from, group, Index(replica.core.last().index.0 + run.count() as u64));
            }
            Body::Forward(_) | Body::CloseForwards { .. } => self.cx.outbound.expedite(now, from),
            _ => {}
        }
        match message.body {
            // The candidate may have noticed the leader's failure before this replica was told of that failure.
            Body::RequestVote { .. } => replica.sync_suspicions(now, &self.host.peers),
            Body::Forward(ref run)
                if run.has_config()
                    || run.is_control()
                    || replica.holds_forwards()
                    || replica.core.is_leaving(message.from) =>
            {
                replica.take_forward(now, message.clone());
                return self.table.activate(slot);
            }
            Body::HeartbeatResponse { .. }
                if replica.core.is_absent(message.from) && replica.ignores_stalled_disk(&self.host.peers, from) =>
            {
                return;
            }
            // Decline the leader transfer if this replica cannot reach a quorum, since its campaign would only depose
            // the leader. The leader cannot know which hosts this host reaches.
            Body::TimeoutNow if !replica.could_be_elected(&self.host.peers) => {
                replica.core.set_willingness(Willingness::Unwilling);
                let stepped = replica.core.step(now, message);
                replica.core.set_willingness(self.handover.willingness());
                return self.after_step(slot, stepped);
            }
            // Only members may request a leader transfer.
            Body::Transfer { to, question } if replica.core.membership().contains(message.from) => {
                replica.asked_to_transfer(now, TransferRequester { replica: message.from, question, to });
                return self.table.activate(slot);
            }
            Body::TransferAnswer { to, question, answer } => {
                replica.transfer_answered(
                    now,
                    message.from,
                    TransferRequester { replica: message.to, question, to },
                    answer,
                );
                return self.table.activate(slot);
            }
            Body::ReadIndex { context } if replica.answer_read(&mut self.cx, message.from, context) => return,
            Body::ReadIndexResponse { context, index } if replica.on_leader_response(now, context, index) => {
                return self.serve_reads(now, slot);
            }
            Body::Check { index } => {
                let body = Body::CheckAnswer { index, answer: replica.shared.check_at(index) };
                let answer = Message { from: message.to, to: message.from, term: Term::ZERO, body };
                return self.cx.outbound.push(Some(from), group, replica.history, &answer);
            }
            Body::CheckAnswer { index, answer } => {
                replica.check_answered(message.from, index, answer);
                replica.take_applied();
                replica.core.target_answered(now, message.from, index, answer, self.host.willingness_of(from));
                return self.table.activate(slot);
            }
            _ => {}
        }
        // Most acknowledgements arrive after the quorum was reached, and need no ready handling.
        let may_pass = matches!(message.body, Body::AppendAccepted { .. });
        let stepped = replica.core.step(now, message);
        // The quorum may now depend on this host's own pending write.
        let awaits_disk = may_pass && replica.core.awaits_disk();
        let passes = may_pass && stepped.is_ok() && !replica.has_ready() && !replica.is_pacing();
        self.cx.pipeline.wake_when_durable(awaits_disk);
        if passes {
            return self.settle(now, slot);
        }
        self.after_step(slot, stepped);
    }
}
