//! What a restarting host can learn only from its peers: which groups need the host before the restart, and which
//! replicas the host lacks afterwards.
//!
//! Both answers follow from the host's *counterparts*: the running replicas on other hosts whose membership names the
//! host.

mod missing;
mod quorum;
mod unstarted;

pub use missing::MissingReplicas;
pub use quorum::groups_at_risk;
pub use unstarted::UnstartedMembers;

use crate::Node;
use crate::survey::{Consult, Report, Scope, Selection, report_of};
use crate::timing::CALL_TIMEOUT;
use longboat_engine::calls::CallError;
use longboat_raft::{HostId, Time};
use std::time::Duration;

/// The shortest and the longest pause between two requests for a peer's list of replicas.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The pause before the next request for a peer's list of replicas. The pause grows with the time since the first
/// request.
fn pause_after(node: &Node, first: Time) -> Duration {
    Duration::from_nanos(node.rpc().now().nanos_since(first) / 16).clamp(PAUSE_MIN, PAUSE_MAX)
}

/// Fetches a peer's report of its replicas whose membership names this host. Fails while the peer is still starting its
/// replicas.
async fn counterparts(node: &Node, peer: HostId) -> Result<Report, CallError> {
    let scope = Scope { only: Selection::Naming(node.rpc().id()), ..Scope::new(CALL_TIMEOUT, Consult::Never) };
    Some(report_of(node, peer, &scope).await?).filter(|report| report.setup.is_ready).ok_or(CallError::Busy)
}
