//! The call by which an external client learns which hosts there are, and where their endpoints are.

use super::Identity;
use crate::Address;
use longboat_cluster::rpc::{Losses, Method};
use longboat_raft::HostId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A client's request for a [`Listing`].
#[derive(Serialize, Deserialize)]
pub(super) struct ListHosts;

impl Method for ListHosts {
    const ID: u8 = 175;
    const IS_FOR_CLIENTS: bool = true;
    /// `None` if the host does not currently accept external clients.
    type Reply = Option<Listing>;
}

/// What one host knows of the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Listing {
    pub(super) identity: Identity,
    /// The hosts that may have replicas, each with its endpoint if that is known.
    pub(super) hosts: BTreeMap<HostId, Option<Address>>,
    pub(super) finalized_level: u32,
    pub(super) losses: Losses,
}
