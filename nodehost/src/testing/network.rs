//! The in-memory network of a test cluster.
//!
//! Invariant: a frame is delivered under the lock, so no frame enters a link once the call that cuts the link has
//! returned.

use crate::{CustomTransport, DeliverError, NodeHostBuilder, SendError, TrafficClass, TransportInbox};
use bytes::Bytes;
use longboat_raft::HostId;
use parking_lot::RwLock;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

/// The links between hosts 1 to `hosts`.
#[derive(Clone)]
pub(super) struct Network {
    hosts: u64,
    links: Arc<RwLock<Links>>,
}

#[derive(Default)]
struct Links {
    inboxes: BTreeMap<HostId, TransportInbox>,
    /// Both directions of each link that is cut.
    cut: BTreeSet<(HostId, HostId)>,
}

impl Network {
    pub(super) fn new(hosts: u64) -> Self {
        Self { hosts, links: Arc::default() }
    }

    pub(super) fn plug(&self, host: HostId, builder: NodeHostBuilder) -> NodeHostBuilder {
        builder.transport(Arc::new(Port { host, network: self.clone() }))
    }

    /// Stops all traffic from and to `host` until it is opened again.
    pub(super) fn unplug(&self, host: HostId) {
        let mut links = self.links.write();
        if links.inboxes.remove(&host).is_some() {
            links.inboxes.values().for_each(|inbox| inbox.disconnected(host));
        }
    }

    pub(super) fn cut(&self, one: HostId, other: HostId) {
        let mut links = self.links.write();
        for (from, to) in [(one, other), (other, one)] {
            links.cut.insert((from, to));
            if let Some(inbox) = links.inboxes.get(&to) {
                inbox.disconnected(from);
            }
        }
    }

    pub(super) fn heal(&self) {
        self.links.write().cut.clear();
    }
}

struct Port {
    host: HostId,
    network: Network,
}

impl CustomTransport for Port {
    fn start(&self, inbox: TransportInbox) -> io::Result<()> {
        self.network.links.write().inboxes.insert(self.host, inbox);
        Ok(())
    }

    fn send(&self, to: HostId, _class: TrafficClass, frame: Bytes) -> Result<(), SendError> {
        let links = self.network.links.read();
        let is_open = links.inboxes.contains_key(&self.host) && !links.cut.contains(&(self.host, to));
        match links.inboxes.get(&to).filter(|_| is_open).map(|inbox| inbox.deliver(self.host, frame)) {
            Some(Ok(())) => Ok(()),
            Some(Err(DeliverError::Full)) => Err(SendError::Full),
            _ => Err(SendError::Unreachable),
        }
    }

    fn knows(&self, host: HostId) -> bool {
        (1..=self.network.hosts).contains(&host.0)
    }

    fn close(&self) {
        self.network.unplug(self.host);
    }
}
