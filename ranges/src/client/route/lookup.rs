//! The call with which a router asks a host for its ranges near a key.

use super::Route;
use crate::model::message::Target;
use longboat::HostId;
use longboat_cluster::rpc::Method;
use serde::{Deserialize, Serialize};

/// Asks for the range at the target, and for the next ranges in the target's direction.
#[derive(Serialize, Deserialize)]
pub(crate) struct FindRanges {
    pub(crate) space: String,
    pub(crate) target: Target,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Hint {
    pub(crate) route: Route,
    /// A replica that knows no leader may be far behind.
    pub(crate) leader: Option<HostId>,
}

impl Method for FindRanges {
    const ID: u8 = 160;
    const IS_FOR_CLIENTS: bool = true;
    type Reply = Vec<Hint>;
}
