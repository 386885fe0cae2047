//! A leader's side of a snapshot transfer: choosing what a follower is sent, and taking a send permit for it.
//!
//! A follower that cannot be served now asks again with its next heartbeat response.

use crate::events::ReplicaEvent;
use crate::group::snapshot::SnapshotRequest;
use crate::mailbox::ApplyItem;
use crate::replica::Replica;
use crate::replica::context::{Deferred, StepContext};
use crate::snapshot::SnapshotIo;
use crate::state::metrics::Counted;
use crate::state::snapshots::send_permits::SendTicket;
use longboat_raft::{Guard, HostId, Index, LogPos, Output, Progress, ReplicaId, SnapshotMeta};
use longboat_rsm::MachineKind;
use std::sync::Arc;

impl Replica {
    /// Starts the transfers that the core has asked for, and those that waited for a permit. An on-disk state machine
    /// is streamed after the applies queued so far.
    #[inline]
    pub(crate) fn serve_snapshots(&mut self, cx: &mut StepContext, out: &mut Output) {
        let turn = self.sending.take_turn();
        if turn.is_some() || !out.snapshots_wanted.is_empty() {
            self.start_transfers(cx, out, turn);
        }
    }

    #[cold]
    #[inline(never)]
    fn start_transfers(&mut self, cx: &mut StepContext, out: &mut Output, turn: Option<Vec<ReplicaId>>) {
        let mut missing = false;
        for to in out.snapshots_wanted.drain(..).chain(turn.iter().flatten().copied()) {
            // A follower that waited for a permit may have been removed or become unreachable.
            let is_active = self.core.progress(to).is_some_and(Progress::is_active);
            let is_hung = self.host_of(to).is_some_and(|host| cx.io.has_hung_disk(host));
            if !is_active || is_hung || cx.io.is_backing_off(self.config.group, to) {
                self.core.snapshot_finished(to, false);
            } else if self.shared.machine.kind() == MachineKind::OnDisk {
                self.stream_state(cx, to);
            } else {
                missing |= !self.send_newest(&cx.io, to);
            }
        }
        if turn.is_some() {
            cx.io.send_permits.wake_queued();
        }
        if missing {
            cx.defer(self.at, Deferred::Request(SnapshotRequest::for_member(&self.shared)));
        }
    }

    /// Sends the newest snapshot file. Returns false if there is none that includes the follower and the entries that
    /// it lacks.
    fn send_newest(&mut self, io: &Arc<SnapshotIo>, to: ReplicaId) -> bool {
        let floor = self.core.snapshot_floor(to);
        let newest = self.snapshots.intact().filter(|s| s.meta.membership.contains(to) && s.meta.pos.index >= floor);
        let (Some(newest), Some(host)) = (newest, self.host_of(to)) else {
            self.core.snapshot_finished(to, false);
            return newest.is_some();
        };
        if let Some(ticket) = self.begin_transfer(io, to, host, (newest.meta.clone(), Some(newest.bytes))) {
            io.send_file(ticket);
        }
        true
    }

    /// Streams the state machine as of the last entry handed to apply, without a local file.
    fn stream_state(&mut self, cx: &mut StepContext, to: ReplicaId) {
        let io = &*cx.io;
        let index = self.core.handed();
        let is_useful =
            self.core.membership().contains(to) && index >= self.core.snapshot_floor(to) && !index.is_zero();
        // A state machine has at most one streamed view at a time.
        if is_useful && self.sending.is_under_way() {
            io.sends.note_waiter(self.config.group, to);
        }
        let is_ready =
            self.cold.installing.is_none() && self.core.guard() == Guard::None && !self.sending.is_under_way();
        let is_ready = is_ready && !self.has_unsettled_split();
        let target = self.host_of(to).zip(self.core.term_at(index)).filter(|_| is_useful && is_ready);
        let Some((host, term)) = target else { return self.core.snapshot_finished(to, false) };
        let meta = SnapshotMeta { pos: LogPos::new(term, index), membership: self.core.membership().clone() };
        if let Some(ticket) = self.begin_transfer(io, to, host, (meta, None)) {
            cx.apply(&self.shared, ApplyItem::Stream(Box::new(ticket)));
        }
    }

    /// Takes a send permit, or queues the follower for one.
    fn begin_transfer(
        &mut self,
        io: &SnapshotIo,
        to: ReplicaId,
        host: HostId,
        snapshot: (SnapshotMeta, Option<u64>),
    ) -> Option<SendTicket> {
        let ticket = SendTicket::take(&io.send_permits, Arc::clone(&self.shared), self.core.term(), to, host, snapshot);
        if let Some(ticket) = &ticket {
            self.core.snapshot_sending(to, ticket.meta.pos);
            self.sending.begins(to, ticket.meta.pos.index, ticket.number, Arc::clone(&ticket.received));
            self.shared.emit(|| ReplicaEvent::SnapshotSendStarted { to, index: ticket.meta.pos.index });
        } else if self.sending.wait(to) {
            io.send_permits.enqueue(&self.shared);
            // A permit may have been released just before the group was queued.
            io.send_permits.wake_queued();
        }
        ticket
    }

    /// Handles the end of transfer `number` to a follower.
    pub(crate) fn snapshot_sent(&mut self, to: ReplicaId, number: u64, ok: bool) {
        self.shared.host.metrics.count(if ok { Counted::SnapshotSent } else { Counted::SnapshotSendFailed });
        if self.sending.ended(to, number, ok, self.core.last().index) {
            self.core.snapshot_finished(to, ok);
        }
        self.shared.emit(|| ReplicaEvent::SnapshotSent { to, ok });
    }

    /// Replaces the newest snapshot if a transfer found it corrupt. Otherwise the follower would ask for it forever.
    pub(crate) fn snapshot_corrupt(&mut self, cx: &mut StepContext, index: Index) {
        if self.snapshots.mark_corrupt(index) {
            tracing::error!(group = %self.config.group, replica = %self.config.replica, %index, "newest snapshot is corrupt; saving a replacement");
            self.shared.emit(|| ReplicaEvent::SnapshotLost { index });
            cx.defer(self.at, Deferred::Request(SnapshotRequest::periodic(&self.shared)));
        }
    }

    /// Aborts the transfers for which too much log is being retained.
    pub(super) fn abort_lagging_transfers(&mut self, io: &SnapshotIo) {
        for to in self.sending.settle(self.core.last().index, |to| self.core.progress(to).map(Progress::matched)) {
            io.sends.abort(self.config.group, to);
        }
    }
}
