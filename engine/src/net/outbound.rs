//! The messages of a step worker's round that do not wait for the disk.

use crate::net::failure_detector::{SendToHost, send_gone_to_all};
use crate::net::origin::send_notices;
use crate::net::outbox::{Outbox, Unsent};
use crate::net::read_checks::ReadChecks;
use crate::state::HostShared;
use crate::state::peers::Peer;
use bytes::Bytes;
use longboat_raft::{GroupId, History, HostId, Index, Message, Time};
use longboat_transport::Transport;
use longboat_transport::wire::{HostMessage, OriginNotice, StoppedReplica};
use std::collections::BTreeMap;
use std::sync::Arc;

/// How often an append queue with waiting groups is polled. Polling is needed because the append window can gain room
/// without an acknowledgement: as time passes, and when a replica is unloaded.
const QUEUE_POLL_NANOS: u64 = 20_000_000;

/// Collects a round's early messages, and tracks the entries that could not be sent.
pub(crate) struct Outbound {
    transport: Arc<dyn Transport>,
    early: Outbox,
    pub(crate) read_checks: ReadChecks,
    unsent: Vec<(GroupId, Unsent)>,
    /// A reusable buffer for taking over the acknowledgements that the log writer has left to the step workers.
    acks: Vec<(HostId, Bytes)>,
    /// The peers whose append queues may have waiting groups.
    watched: Vec<Arc<Peer>>,
    poll_at: Option<Time>,
    /// Notices that a replica is not running here.
    gone: Vec<(HostId, StoppedReplica)>,
    origins: BTreeMap<HostId, Vec<OriginNotice>>,
}

impl Outbound {
    pub(crate) fn new(transport: Arc<dyn Transport>, read_checks: ReadChecks) -> Self {
        Self {
            transport,
            early: Outbox::default(),
            read_checks,
            unsent: Vec::new(),
            acks: Vec::new(),
            watched: Vec::new(),
            poll_at: None,
            gone: Vec::new(),
            origins: BTreeMap::new(),
        }
    }

    /// Queues a message, or drops it if the recipient's host is unknown.
    pub(crate) fn push(&mut self, host: Option<HostId>, group: GroupId, history: History, message: &Message) {
        match host {
            Some(host) => self.early.push(host, group, history, message),
            None => self.unsent.extend(Unsent::of(message).map(|unsent| (group, unsent))),
        }
    }

    /// Finishes the bulk frame for `host` if it has reached `bytes`.
    pub(crate) fn limit_frame(&mut self, host: HostId, bytes: usize) {
        self.early.limit_frame(host, bytes);
    }

    /// Checks the peer's append queue after each round, until it is empty.
    pub(crate) fn watch(&mut self, peer: &Arc<Peer>) {
        if !self.watched.iter().any(|watched| Arc::ptr_eq(watched, peer)) {
            self.watched.push(Arc::clone(peer));
        }
    }

    /// Wakes the groups whose turn in a watched queue has come, on any worker.
    pub(crate) fn wake_queued(&mut self, now: Time, host: &HostShared) {
        self.watched.retain(|peer| peer.appends.lock().wake(now, |worker, at| host.mailboxes.step(worker).ready(at)));
        self.poll_at = (!self.watched.is_empty()).then(|| now.plus_nanos(QUEUE_POLL_NANOS));
    }

    pub(crate) fn push_gone(&mut self, host: HostId, gone: StoppedReplica) {
        self.gone.push((host, gone));
    }

    pub(crate) fn push_origin(&mut self, host: HostId, notice: OriginNotice) {
        self.origins.entry(host).or_default().push(notice);
    }

    /// Stops delaying commit indexes for a host that is waiting for a commit index.
    pub(crate) fn expedite(&mut self, now: Time, host: HostId) {
        self.early.expedite(now, host);
    }

    /// Like `expedite`, but for one group, until the group's commit index has reached `through`.
    pub(crate) fn expedite_group(&mut self, host: HostId, group: GroupId, through: Index) {
        self.early.expedite_group(host, group, through);
    }

    /// Lowers the longest delay of a commit index.
    pub(crate) fn limit_commit_delay(&mut self, nanos: u64) {
        self.early.limit_commit_delay(nanos);
    }

    /// Queues a host message that needs no order, to be written together with the round's frames.
    pub(crate) fn push_host_message(&mut self, host: HostId, message: &HostMessage) {
        self.early.push_frame(host, message.encode());
    }

    /// Sends a host message at once.
    pub(crate) fn send_to_host(&self, host: HostId, message: &HostMessage) {
        message.send(&*self.transport, host);
    }

    /// Sends the queued messages. Returns the entries that did not leave this host.
    ///
    /// Nothing is sent while this host's poller is stalled. The host then receives nothing, and its peers would never
    /// suspect it if it kept sending.
    pub(crate) fn flush(&mut self, now: Time, host: &HostShared) -> Vec<(GroupId, Unsent)> {
        let transport = (!host.has_stalled_poller(now)).then_some(&*self.transport);
        self.read_checks.flush(&mut self.early);
        if transport.is_some() {
            host.mailboxes.acks.take(&mut self.acks);
            self.acks.drain(..).for_each(|(to, frame)| self.early.push_frame(to, frame));
        }
        self.early.send(now, transport, |to| self.watched.iter().any(|peer| peer.host == to), &mut self.unsent);
        std::mem::take(&mut self.unsent)
    }

    /// Sends the queued notices.
    pub(crate) fn flush_gone(&mut self) {
        while let Some((host, notices)) = self.origins.pop_first() {
            send_notices(&*self.transport, host, &notices);
        }
        if !self.gone.is_empty() {
            send_gone_to_all(&*self.transport, std::mem::take(&mut self.gone));
        }
    }

    /// When the delayed commit indexes must be sent, or the append queues checked.
    pub(crate) fn due(&self) -> Option<Time> {
        self.early.due().into_iter().chain(self.poll_at).min()
    }

    pub(crate) fn shrink(&mut self) {
        self.early.shrink();
        self.read_checks.shrink();
    }
}
