//! External clients: processes that use a cluster through its hosts' endpoints, and are not hosts themselves.
//!
//! `connection` is the client's handle, and its `roster` keeps it connected to every host of its `view`. An external
//! client uses the same code for routing, sessions and retries as a host. `admin_client` sends an administrator's
//! requests. `hello`, `wire` and `tls` are shared with the host's side. On a host, `service` runs the clients'
//! connections, and tells them where the hosts are. Only `service` needs the feature `host`.
//!
//! Invariants: the cluster durably stores nothing about a client except its sessions and cursors. A client uses only
//! hosts of the cluster and timeline that it has met first.

mod admin_client;
pub(crate) mod admin_socket;
mod connection;
mod dial;
pub(crate) mod hello;
mod listing;
mod options;
mod roster;
#[cfg(feature = "host")]
mod service;
pub(crate) mod tls;
mod view;
#[cfg_attr(not(feature = "host"), expect(dead_code, reason = "only a host peeks at a connection, and sends pages"))]
pub(crate) mod wire;

pub use admin_client::{AdminClient, AdminError};
pub use connection::{Connection, HostConnection};
pub use options::{ConnectError, ConnectOptions};
#[cfg(feature = "host")]
pub use service::listing::serve as serve_listing;
#[cfg(feature = "host")]
pub(crate) use service::{Refusal, Service};
pub use view::ClusterView;

use crate::{ClusterId, TimelineId};
use longboat_raft::HostId;
use serde::{Deserialize, Serialize};

/// A host's answer to a client's hello.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Welcome {
    host: HostId,
    /// The feature level of the host's build.
    pub(crate) level: u32,
    identity: Identity,
}

/// Identifies the cluster that a host serves, and its *timeline*: the history of the cluster's data since its last
/// offline restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The cluster's ID, or `None` if the cluster has no catalog.
    cluster: Option<ClusterId>,
    timeline: TimelineId,
}

impl Identity {
    /// Checks that a client bound to the identity `self` may use a host with the identity `other`. A cluster that had
    /// no ID at first may get its ID later.
    fn bind(&mut self, other: Self) -> Result<(), String> {
        match (self.cluster, other.cluster) {
            (Some(own), Some(theirs)) if own != theirs => {
                Err(format!("it is a host of cluster {theirs}, not of {own}"))
            }
            (Some(own), None) => Err(format!("it has not joined cluster {own}")),
            _ if self.timeline != other.timeline => {
                Err("a restore has given it another history than this client has used; open a new connection"
                    .to_owned())
            }
            _ => {
                *self = other;
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_stays_with_its_first_cluster_and_timeline() {
        let identity = |cluster: Option<u128>, timeline: &str| Identity {
            cluster: cluster.map(ClusterId),
            timeline: TimelineId::try_from(timeline.to_owned()).expect("a number"),
        };
        let mut bound = identity(None, "0");
        let others = [(None, "0"), (Some(2), "7"), (Some(1), "0"), (None, "0"), (Some(2), "0"), (Some(1), "7")];
        let accepted = others.map(|(cluster, timeline)| bound.bind(identity(cluster, timeline)).is_ok());
        assert_eq!(accepted, [true, false, true, false, false, false]);
    }
}
