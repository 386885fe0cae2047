//! Routes the requests that have a [`Condition`].

use super::message::{Cause, Condition, Failure};
use super::router::Path;
use longboat_raft::{GroupId, HostId};

impl Condition {
    /// Returns the client's own host if the condition sends the request to the local replica, regardless of the route.
    pub(super) fn local_target(self, path: &Path, group: GroupId) -> Result<Option<HostId>, Failure> {
        let (own, replica) = (path.rpc().local_id(), path.rpc().local().and_then(|host| host.group(group)));
        match self {
            Self::Deletion | Self::UnlessRetired => Ok(None),
            Self::Options(options) if options.forward => Ok(None),
            Self::Options(_) => {
                let leads = replica.is_some_and(|r| r.leader().is_some_and(|(_, leader)| leader == r.replica));
                let client = own.map_or("an external client".to_owned(), |own| format!("host {own}"));
                let refusal = || Failure::new(Cause::NotLeader, format!("{client} does not lead the group"));
                leads.then_some(own).ok_or_else(refusal)
            }
            // A fresh enough replica can answer even while it has no leader.
            Self::Staleness(bound) => {
                let is_fresh = replica.is_some_and(|replica| replica.is_within(bound));
                Ok(own.filter(|own| is_fresh && !path.route.lock().avoids(*own, path.now())))
            }
        }
    }
}
