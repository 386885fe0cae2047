//! The endpoint of one incarnation of a host.

use super::links::SimLinks;
use crate::env::clock::SimClock;
use crate::env::host::Incarnation;
use longboat::driven::{Identity, serve_listing};
use longboat_cluster::Node;
use longboat_engine::calls::ExternalCalls;
use longboat_raft::{HostId, Time};
use std::sync::{Arc, Weak};
use std::time::Duration;

const REQUEST_BYTES_MAX: usize = 1 << 20;

pub(super) struct Endpoint {
    /// This reference is dead once the host's process has ended.
    life: Weak<()>,
    node: Arc<Node>,
    links: Arc<SimLinks>,
    calls: ExternalCalls<SimLinks>,
    is_suspended: bool,
    /// The number of the last connection.
    last_caller: u64,
}

impl Endpoint {
    pub(super) fn start(incarnation: &Incarnation, clock: &Arc<SimClock>) -> Self {
        let (life, node, links) =
            (Arc::downgrade(&incarnation.life), Arc::clone(&incarnation.node), SimLinks::new(clock));
        serve_listing(&node, || None, None, None);
        let calls = ExternalCalls::of_endpoint(&node.host().calls, Arc::clone(&links), REQUEST_BYTES_MAX);
        Self { life, node, links, calls, is_suspended: false, last_caller: 0 }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.life.strong_count() == 0
    }

    /// Runs one round of the endpoint's thread, unless the whole process is paused.
    pub(super) fn run(&mut self, is_suspended: bool) {
        self.is_suspended = is_suspended;
        if !is_suspended {
            self.calls.run(Duration::ZERO);
        }
    }

    /// The cluster identity that the endpoint presents in a handshake. `None` if the endpoint refuses clients or does
    /// not answer.
    pub(super) fn welcome(&self) -> Option<Identity> {
        Identity::of(&self.node).filter(|_| !self.is_suspended)
    }

    pub(super) fn accept(&mut self, client: &SimLinks) {
        self.last_caller += 1;
        client.connect(HostId(self.last_caller), &self.links, self.node.rpc().id());
    }

    /// No front end hears from the endpoint before `until`.
    pub(super) fn stall(&self, until: Time) {
        self.links.peers().into_iter().for_each(|peer| self.links.stall(peer, until));
    }
}
