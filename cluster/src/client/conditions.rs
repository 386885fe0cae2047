//! Routes the requests that have a [`Condition`].
//!
//! Invariant: a condition is sent only to a host whose build can read it.

use super::message::{CONDITION_LEVEL, Cause, Condition, Failure, MARKS_LEVEL};
use super::router::Path;
use crate::rpc::Requester;
use longboat_raft::{GroupId, HostId};

impl Condition {
    /// The client's own host, if the request must or should stay there whatever the route.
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
            // Also while the replica has no leader.
            Self::Staleness(bound) => {
                let is_fresh = replica.is_some_and(|replica| replica.is_within(bound));
                Ok(own.filter(|own| is_fresh && !path.route.lock().avoids(*own, path.now())))
            }
        }
    }

    /// What `target` is sent of this condition.
    pub(super) fn sent_to(self, rpc: &Requester, target: HostId) -> Result<Option<Self>, Failure> {
        if Some(target) == rpc.local_id() { Ok(Some(self)) } else { self.at_level(rpc.peer_level(target)) }
    }

    fn at_level(self, level: Option<u32>) -> Result<Option<Self>, Failure> {
        match (self, level) {
            // An older host takes it as any other command, if it has the space.
            (Self::Deletion, _) => Ok((level >= Some(MARKS_LEVEL)).then_some(self)),
            // No older build runs a range that retires, so a host that has yet to connect gets the mark too.
            (Self::UnlessRetired, _) => Ok(level.is_none_or(|level| level >= MARKS_LEVEL).then_some(self)),
            (_, Some(CONDITION_LEVEL..)) => Ok(Some(self)),
            // A linearizable read is within any bound.
            (Self::Staleness(_), _) => Ok(None),
            // Any upgraded replica will do: leaders of all releases check the term of a forwarded proposal.
            (Self::Options(_), Some(_)) => {
                Err(Failure::new(Cause::NotServed, "its release cannot check an expected term; upgrade the host"))
            }
            (Self::Options(_), None) => Err(Failure::new(Cause::Unavailable, "it is not connected")),
        }
    }
}
