//! The transport as the engine sees it. The gate tags ("seals") each outgoing frame with the host's timeline ID, and
//! drops the frames that are addressed to hosts on other timelines.

use crate::state::peers::timeline::Timeline;
use crate::status::timeline::TimelineId;
use bytes::Bytes;
use longboat_raft::HostId;
use longboat_transport::wire::timeline::seal;
use longboat_transport::{Finalizer, FrameSink, Lane, LinkFault, Sent, Transport, TransportStats, UpgradeError};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The sending half of the gate. The [`Gatekeeper`](super::Gatekeeper) polls it, and is the receiving half.
pub(crate) struct Gate {
    /// The underlying transport. Only timeline statements may bypass the gate and be sent through it directly.
    pub(super) link: Arc<dyn Transport>,
    timeline: Arc<Timeline>,
}

impl Gate {
    pub(crate) fn new(link: Arc<dyn Transport>, timeline: Arc<Timeline>) -> Self {
        Self { link, timeline }
    }

    fn refuse(&self, to: HostId) -> Sent {
        if self.timeline.want(to) {
            self.link.wake();
        }
        Sent::Unreachable
    }
}

impl Transport for Gate {
    fn send(&self, to: HostId, lane: Lane, parts: &[Bytes]) -> Sent {
        match self.timeline.route(to) {
            Some(TimelineId::ZERO) => self.link.send(to, lane, parts),
            Some(id) => self.link.send(to, lane, &seal(id.0, parts)),
            None => self.refuse(to),
        }
    }

    fn send_after(&self, to: HostId, lane: Lane, before: &[Bytes], parts: &[Bytes]) -> Sent {
        match self.timeline.route(to) {
            Some(TimelineId::ZERO) => self.link.send_after(to, lane, before, parts),
            Some(id) => {
                let sealed = |frame| Bytes::from(seal(id.0, std::slice::from_ref(frame)).concat());
                self.link.send_after(to, lane, &Vec::from_iter(before.iter().map(sealed)), &seal(id.0, parts))
            }
            None => self.refuse(to),
        }
    }

    fn is_bulk_clear(&self, to: HostId) -> bool {
        self.link.is_bulk_clear(to)
    }

    fn knows(&self, host: HostId) -> bool {
        self.link.knows(host)
    }

    fn peer_level(&self, host: HostId) -> Option<u32> {
        self.link.peer_level(host)
    }

    fn link_fault(&self, host: HostId) -> Option<LinkFault> {
        self.link.link_fault(host)
    }

    fn connect(&self, host: HostId) {
        self.link.connect(host);
    }

    fn poll(&self, sink: &mut dyn FrameSink) -> usize {
        self.link.poll(sink)
    }

    fn wait(&self, timeout: Duration) {
        self.link.wait(timeout);
    }

    fn wake(&self) {
        self.link.wake();
    }

    fn check_connections(&self) {
        self.link.check_connections();
    }

    fn shrink(&self) {
        self.link.shrink();
    }

    fn finalize_level(
        &self,
        level: u32,
        by: Finalizer,
        members: &[HostId],
        lost: &BTreeSet<HostId>,
    ) -> Result<(), UpgradeError> {
        self.link.finalize_level(level, by, members, lost)
    }

    fn finalized_level(&self) -> u32 {
        self.link.finalized_level()
    }

    fn stats(&self) -> TransportStats {
        self.link.stats()
    }

    fn close(&self) {
        self.link.close();
    }
}
