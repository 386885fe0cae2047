//! Distinguishes a peer that is down from a peer that responds but has no working connection.
//!
//! Invariant: a fault is reported only while the peer has recently attempted or answered a handshake, so it disappears
//! soon after the peer stops. Faults are used only as diagnostics and to refuse a recovery from a lost quorum, because
//! some faults come from handshakes that were not authenticated.

use super::TcpTransport;
use super::hello::HelloError;
use super::outbound::Peer;
use super::tls::Refusal;
use crate::Lane;
use crate::affiliation::Foreign;
use longboat_raft::{HostId, StoreId};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::{Duration, Instant};

/// How long a peer that has accepted this host's connection may take to open its own connection to this host.
const DIAL_BACK: Duration = Duration::from_secs(2);

/// Why this host and a peer that responds have no working connection.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LinkFault {
    /// TLS fails, for this reason.
    Tls(String),
    /// This host or the peer refuses the other's handshake, for this reason. The peer has presented this store.
    Refused(String, StoreId),
    /// The peer dials this host, but dialling its address fails for this reason. It has presented this store.
    WrongAddress(String, StoreId),
    /// The peer accepts this host's connections, but has not opened a connection to this host.
    NoDialBack,
}

impl LinkFault {
    /// Whether the peer belongs to another cluster, or to a restored copy of this one.
    pub fn is_foreign(&self) -> bool {
        matches!(self, Self::Refused(why, _) if Foreign::is_described_by(why))
    }

    /// What an operator can do about the fault.
    pub fn remedy(&self) -> &'static str {
        match self {
            _ if self.is_foreign() => {
                "check `data_dir`, the peers and the seeds on both sides, and keep all directories; restart a host that \
                 has the wrong directory on its right one, and stop one that belongs elsewhere"
            }
            Self::Tls(_) => {
                "give both hosts the same CA file, valid certificates and the same TLS mode, and run `longboat cert \
                 reload` where the files changed"
            }
            Self::Refused(..) => "correct what the refusal names, and restart the host whose settings changed",
            Self::WrongAddress(..) => {
                "correct its discovery.advertised_address or its entry in peers, or check the firewall; if it is a new \
                 machine, run `longboat cluster replace HOST --address ADDRESS`; if it exits while it starts, see its log"
            }
            Self::NoDialBack => {
                "correct this host's discovery.advertised_address or its entry in the others' peers, or check the firewall"
            }
        }
    }
}

/// Formats the fault as the rest of a sentence that begins with the peer's name.
impl fmt::Display for LinkFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tls(why) => write!(f, "responds, but TLS fails: {why}"),
            Self::Refused(why, _) => write!(f, "responds, but the handshake fails: {why}"),
            Self::WrongAddress(why, _) => write!(f, "runs, but cannot be reached at its address: {why}"),
            Self::NoDialBack => f.write_str("responds, but cannot reach this host at its address"),
        }
    }
}

/// What the last failed attempt to connect has shown.
#[derive(Clone, Debug)]
pub(super) enum Failure {
    /// The peer has responded.
    Fault(LinkFault),
    /// Nothing has responded, or the response did not come from the peer.
    Unanswered(String),
}

impl Failure {
    pub(super) fn of_tls(refusal: &Refusal) -> Self {
        match refusal {
            // These refusals do not show that the peer is running. A proxy closes the connection if its backend is
            // down, and a wrong name or protocol means that another host or service has answered.
            Refusal::Closed | Refusal::Name { .. } | Refusal::Protocol(_) => Self::Unanswered(refusal.to_string()),
            _ => Self::Fault(LinkFault::Tls(refusal.to_string())),
        }
    }

    /// Classifies a failed handshake. `answered_by` is the host and the store named in the handshake reply, if the
    /// reply could be decoded.
    pub(super) fn of_hello(error: &HelloError, peer: HostId, answered_by: Option<(HostId, StoreId)>) -> Self {
        match answered_by {
            Some((host, store)) if host == peer => Self::Fault(LinkFault::Refused(error.to_string(), store)),
            // A reply without a host ID means that TLS authentication failed: a host does not reveal its ID to a sender
            // that it could not authenticate.
            Some((host, _)) if host.is_zero() => Self::Fault(LinkFault::Tls(error.to_string())),
            Some((host, _)) => Self::Unanswered(format!("host {host} answers there")),
            None => Self::Unanswered(error.to_string()),
        }
    }
}

/// What is known about a peer's attempts to connect to this host, for diagnosing link faults.
#[derive(Debug, Default)]
pub(super) struct Contact {
    /// The peer's last handshake that did not lead to an open connection. Holds the peer's store, or the reason why TLS
    /// refused the handshake.
    unverified: Option<(Instant, Result<StoreId, String>)>,
    /// The time since which the peer has accepted this host's connection without dialling back.
    one_way_since: Option<Instant>,
}

impl Contact {
    pub(super) fn dialled_in(&mut self, now: Instant, outcome: Result<StoreId, &Refusal>) {
        self.unverified = Some((now, outcome.map_err(Refusal::to_string)));
    }

    /// Records that the peer has answered at its address, and whether it has an open inbound connection.
    pub(super) fn answered(&mut self, now: Instant, has_inbound: bool) {
        *self = Self { unverified: None, one_way_since: (!has_inbound).then(|| self.one_way_since.unwrap_or(now)) };
    }

    /// Clears the recorded symptoms, because the peer has opened an inbound connection or is now a different process.
    pub(super) fn reset(&mut self) {
        *self = Self::default();
    }
}

impl TcpTransport {
    /// Whether `host` is connected, and has connected to this host too.
    pub fn is_connected_both_ways(&self, host: HostId) -> bool {
        let has_dialled_back = |peer: &Peer| peer.contact.lock().one_way_since.is_none();
        self.is_connected(host) && self.shared.peer(host).is_some_and(|peer| has_dialled_back(&peer))
    }

    pub(super) fn fault_of(&self, host: HostId) -> Option<LinkFault> {
        let (peer, now) = (self.shared.peer(host)?, self.shared.sockets.now());
        let failure = peer.links[Lane::Control as usize].lock().failure.clone();
        let contact = peer.contact.lock();
        match failure {
            Some(Failure::Fault(fault)) => Some(fault),
            Some(Failure::Unanswered(why)) => {
                // A running peer dials again within one handshake timeout plus one backoff. So a handshake older than
                // that no longer shows that the peer is running.
                let config = &self.shared.config;
                let lifetime = Duration::from_millis(config.handshake_ms_max + config.reconnect_ms_max);
                let (_, outcome) = contact.unverified.clone().filter(|(at, _)| now < *at + lifetime)?;
                Some(outcome.map_or_else(LinkFault::Tls, |store| LinkFault::WrongAddress(why, store)))
            }
            None => contact.one_way_since.filter(|since| now >= *since + DIAL_BACK).map(|_| LinkFault::NoDialBack),
        }
    }
}
