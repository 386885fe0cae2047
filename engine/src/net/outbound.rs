//! The messages of a step worker's round that do not wait for the disk.

use crate::net::failure_detector::{SendToHost, send_gone_to_all};
use crate::net::outbox::{Outbox, unsent};
use longboat_raft::{GroupEpoch, GroupId, HostId, Message, RefusedForward, Time};
use longboat_transport::Transport;
use longboat_transport::wire::{HostMessage, StoppedReplica};
use std::sync::Arc;

/// Collects a round's early messages, and tracks the forwarded proposals that could not be sent.
pub(crate) struct Outbound {
    transport: Arc<dyn Transport>,
    early: Outbox,
    unsent: Vec<(GroupId, RefusedForward)>,
    /// Notices that a replica is not running here.
    gone: Vec<(HostId, StoppedReplica)>,
}

impl Outbound {
    pub(crate) fn new(transport: Arc<dyn Transport>) -> Self {
        Self { transport, early: Outbox::default(), unsent: Vec::new(), gone: Vec::new() }
    }

    /// Queues a message, or drops it if the recipient's host is unknown.
    pub(crate) fn push(&mut self, host: Option<HostId>, group: GroupId, epoch: GroupEpoch, message: &Message) {
        match host {
            Some(host) => self.early.push(host, group, epoch, message),
            None => self.unsent.extend(unsent(message).map(|run| (group, run))),
        }
    }

    pub(crate) fn push_gone(&mut self, host: HostId, gone: StoppedReplica) {
        self.gone.push((host, gone));
    }

    /// Stops delaying commit indexes for a host that is waiting for one.
    pub(crate) fn expedite(&mut self, now: Time, host: HostId) {
        self.early.expedite(now, host);
    }

    /// Sends a host message at once.
    pub(crate) fn send_to_host(&self, host: HostId, message: &HostMessage) {
        message.send(&*self.transport, host);
    }

    /// Sends the queued messages. Returns the forwarded proposals that did not leave this host.
    pub(crate) fn flush(&mut self, now: Time) -> Vec<(GroupId, RefusedForward)> {
        self.unsent.extend(self.early.send(now, &*self.transport));
        std::mem::take(&mut self.unsent)
    }

    /// Sends the queued notices.
    pub(crate) fn flush_gone(&mut self) {
        if !self.gone.is_empty() {
            send_gone_to_all(&*self.transport, std::mem::take(&mut self.gone));
        }
    }

    /// When the delayed commit indexes must be sent.
    pub(crate) fn due(&self) -> Option<Time> {
        self.early.due()
    }

    pub(crate) fn shrink(&mut self) {
        self.early.shrink();
    }
}
