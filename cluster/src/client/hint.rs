//! Hints from callers. A caller that has asked the hosts itself can name a leader's host, which saves the first request
//! a search. A caller that has found a better route can make queued calls time out early.

use super::Clients;
use longboat_raft::{GroupId, History, HostId, Time};

impl Clients {
    /// Times out the calls to `group` that the clients of `name` have queued. Affects only calls that began before
    /// `time` and cannot have been applied.
    #[doc(hidden)]
    pub fn dismiss_queued(&self, name: &str, group: GroupId, time: Time) {
        let route =
            self.routers.lock().iter().find(|(_, it)| it.name == name).and_then(|(_, it)| it.known_route(group));
        let queues = route.map(|route| route.lock().all_retries()).unwrap_or_default();
        queues.iter().for_each(|retries| retries.dismiss(time));
    }

    /// Sends the next request of the clients of `name` for `group` to `leader`, if they know nothing about the group. A
    /// wrong hint only wastes one attempt.
    #[doc(hidden)]
    pub fn suggest_leader(&self, name: &str, group: GroupId, leader: HostId) {
        // Ignore the hint if this host has a replica: that replica may be of a later epoch, which only a search checks.
        if self.rpc.is_unreachable(leader) || self.rpc.local().is_some_and(|host| host.hosted_replica(group).is_some())
        {
            return;
        }
        let routers = self.routers.lock();
        let router = routers.iter().map(|(_, router)| router).find(|router| router.name == name);
        if let Some(router) = router.filter(|router| router.known_route(group).is_none()) {
            router.route(group).lock().succeeded(leader, None, History::default(), self.rpc.now());
        }
    }
}
