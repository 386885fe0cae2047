//! The state of the connections to each peer, for diagnoses and connection events. Failure detection does not use it.
//!
//! Invariant: an event reports a change, so neither a peer's other lanes nor repeated attempts cause further events.

use crate::events::HostEvent;
use crate::state::HostShared;
use longboat_raft::{HostId, Time};
use longboat_transport::LinkFault;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// How long a statement from a host on another timeline is taken as proof that this host is running. Such a host
/// repeats its statement several times a second.
const STATEMENT_LIFE_NANOS: u64 = 3_000_000_000;

/// What is known about the connections to one peer.
#[derive(Clone, Debug, Default)]
pub(crate) struct Link {
    state: State,
    /// The peer's incarnation in its last handshake.
    incarnation: u64,
    /// When the peer's last heartbeat arrived, and from which incarnation.
    heartbeat: Option<(Time, u64)>,
    /// When the peer last stated that it belongs to this cluster, but not to this timeline.
    stated_apart_at: Option<Time>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Disconnected,
    Connected,
    Failed(Arc<str>),
}

impl Link {
    pub(crate) fn is_connected(&self) -> bool {
        self.state == State::Connected
    }

    /// Whether the peer is connected and has sent no heartbeat since it opened, as when it runs no replicas.
    pub(crate) fn is_idle(&self) -> bool {
        self.is_connected() && self.heartbeat.is_none_or(|(_, incarnation)| incarnation != self.incarnation)
    }

    /// Why the last attempt to connect failed, unless the peer has connected since.
    pub(crate) fn failure(&self) -> Option<&str> {
        if let State::Failed(reason) = &self.state { Some(reason) } else { None }
    }

    pub(crate) fn last_heartbeat(&self) -> Option<Time> {
        self.heartbeat.map(|(at, _)| at)
    }
}

/// The links to the peers that the transport has reported. Written by the poller.
#[derive(Debug, Default)]
pub(crate) struct Links(Mutex<BTreeMap<HostId, Link>>);

impl Links {
    pub(crate) fn get(&self, host: HostId) -> Link {
        self.0.lock().get(&host).cloned().unwrap_or_default()
    }

    pub(crate) fn heartbeat(&self, now: Time, host: HostId, incarnation: u64) {
        self.0.lock().entry(host).or_default().heartbeat = Some((now, incarnation));
    }

    pub(crate) fn stated_apart(&self, now: Time, host: HostId) {
        self.0.lock().entry(host).or_default().stated_apart_at = Some(now);
    }

    pub(crate) fn disconnected(&self, host: HostId) {
        if let Some(link) = self.0.lock().get_mut(&host).filter(|link| link.is_connected()) {
            link.state = State::Disconnected;
        }
    }

    /// Returns whether the state changed.
    fn set(&self, host: HostId, state: State, incarnation: Option<u64>) -> bool {
        let mut links = self.0.lock();
        let link = links.entry(host).or_default();
        link.incarnation = incarnation.unwrap_or(link.incarnation);
        std::mem::replace(&mut link.state, state) != link.state
    }
}

impl HostShared {
    /// Why there is no working connection to `host`, if it responds. Such a host is not lost.
    pub fn link_fault(&self, host: HostId) -> Option<LinkFault> {
        self.transport.upgrade()?.link_fault(host)
    }

    /// Whether `host` is evidently running although no call reaches it, so that it may still be serving together with
    /// other hosts. This is so if it is on another timeline, or has a link fault. A link fault is ignored if the
    /// answering process has another store ID, since that process is a replacement or an unrelated host.
    pub fn responds_despite_fault(&self, host: HostId) -> bool {
        let stated_at = self.links.get(host).stated_apart_at;
        if stated_at.is_some_and(|at| self.clock.now() < at.plus_nanos(STATEMENT_LIFE_NANOS)) {
            return true;
        }
        let known = self.last_store_of(host);
        self.link_fault(host).is_some_and(|fault| match fault {
            LinkFault::WrongAddress(_, store) | LinkFault::Refused(_, store) => {
                store == known || store.is_zero() || known.is_zero()
            }
            LinkFault::Tls(_) | LinkFault::NoDialBack => true,
        })
    }

    /// Why the last attempt to connect to `host` failed, unless it has connected since.
    pub fn link_failure(&self, host: HostId) -> Option<String> {
        self.links.get(host).failure().map(str::to_owned)
    }

    pub(crate) fn link_established(&self, host: HostId, incarnation: u64) {
        if self.links.set(host, State::Connected, Some(incarnation)) {
            self.events.emit(HostEvent::ConnectionEstablished { host });
        }
    }

    pub(crate) fn link_failed(&self, host: HostId, reason: &str) {
        if self.links.set(host, State::Failed(reason.into()), None) {
            self.events.emit(HostEvent::ConnectionFailed { host, reason: reason.to_owned() });
        }
    }

    /// Logs why nothing arrives from a peer that has just become suspected.
    pub(crate) fn log_suspicion(&self, host: HostId, has_address: bool) {
        let link = self.links.get(host);
        if !has_address {
            tracing::warn!(%host, "peer has no address; add it to the `peers` setting, or check the seeds");
        } else if link.is_idle() {
            tracing::warn!(%host, "peer is connected but runs no replicas; start its members");
        } else {
            let connect_error = link.failure();
            tracing::warn!(%host, connect_error, "peer is suspected: nothing received for an election timeout");
        }
    }
}
