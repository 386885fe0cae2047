//! An in-memory network.

use longboat::bytes::Bytes;
use longboat::{CustomTransport, HostId, SendError, TrafficClass, TransportInbox};
use std::collections::BTreeMap;
use std::sync::{Arc, RwLock};

type Interceptor = Box<dyn Fn(u64, u64, &Bytes) -> bool + Send + Sync>;

/// The links between the hosts of [`Hosts::in_memory`](crate::Hosts::in_memory).
#[derive(Default)]
pub struct Network(RwLock<Links>);

#[derive(Default)]
struct Links {
    inboxes: BTreeMap<u64, TransportInbox>,
    /// One side of the partition.
    side: Vec<u64>,
    interceptor: Option<Interceptor>,
}

impl Network {
    /// Passes each frame's sender, receiver and bytes to `takes`. If `takes` returns true, the frame is dropped without
    /// an error.
    pub fn intercept(&self, takes: impl Fn(u64, u64, &Bytes) -> bool + Send + Sync + 'static) {
        self.0.write().unwrap().interceptor = Some(Box::new(takes));
    }

    /// Delivers a frame that was intercepted.
    pub fn deliver(&self, from: u64, to: u64, frame: Bytes) {
        self.0.read().unwrap().inboxes[&to].deliver(HostId(from), frame).unwrap();
    }

    pub(crate) fn partition(&self, side: &[u64]) {
        self.0.write().unwrap().side = side.to_vec();
    }
}

/// One host's transport.
pub(crate) struct Port(pub(crate) u64, pub(crate) Arc<Network>);

impl CustomTransport for Port {
    fn start(&self, inbox: TransportInbox) -> std::io::Result<()> {
        self.1.0.write().unwrap().inboxes.insert(self.0, inbox);
        Ok(())
    }

    fn send(&self, HostId(to): HostId, _: TrafficClass, frame: Bytes) -> Result<(), SendError> {
        let (from, links) = (self.0, self.1.0.read().unwrap());
        if links.interceptor.as_ref().is_some_and(|takes| takes(from, to, &frame)) {
            return Ok(());
        }
        let inbox = links.inboxes.get(&to).filter(|_| links.side.contains(&from) == links.side.contains(&to));
        inbox.ok_or(SendError::Unreachable)?.deliver(HostId(from), frame).map_err(|_| SendError::Full)
    }

    fn knows(&self, _: HostId) -> bool {
        true
    }

    fn close(&self) {
        self.1.0.write().unwrap().inboxes.remove(&self.0);
    }
}
