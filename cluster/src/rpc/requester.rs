//! What clients and streams need of the process that they run in: a clock, an executor, calls, and a list of hosts.

use super::{Call, Directory, FanOut, HostEntry, reply};
use longboat_engine::calls::{CallError, Calls, nanos};
use longboat_engine::{HealthCause, HostShared};
use longboat_raft::{HostId, Time};
use longboat_transport::tcp::gossip::AwaitedSeeds;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Counts the events that can erase a group without a record of its deletion. After such an event, a new group may
/// reuse the ID and start in the first epoch again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Losses {
    /// The rebuilds and restores of the catalog.
    pub catalogs: u64,
    /// The stores that recoveries have declared lost.
    pub stores: usize,
}

/// What an external client has learned from the hosts. No method may block.
pub trait Roster: Send + Sync {
    /// The hosts that may have replicas, whether or not they can be reached.
    fn hosts(&self) -> BTreeSet<HostId>;
    /// The feature level of a host's build, or `None` if it is not connected.
    fn peer_level(&self, host: HostId) -> Option<u32>;
    /// The cluster's finalized feature level, or a lower level.
    fn finalized_level(&self) -> u32;
    /// The numbers of stores and catalogs that the cluster has lost.
    fn losses(&self) -> Losses;
    /// Why no host is connected, if none is.
    fn isolation(&self) -> Option<String>;
    /// The listed hosts that are not connected, each with its endpoint.
    fn unreached(&self) -> Vec<String>;
    /// Whether the client takes no more requests.
    fn is_closing(&self) -> bool;
}

/// The sender of requests: a host, or an external client. Cheap to clone.
#[derive(Clone)]
pub struct Requester {
    calls: Arc<Calls>,
    side: Side,
}

#[derive(Clone)]
enum Side {
    Host(Arc<HostShared>, Directory),
    External(Arc<dyn Roster>),
}

impl Requester {
    pub(super) fn of_host(host: Arc<HostShared>, directory: Directory) -> Self {
        Self { calls: Arc::clone(&host.calls), side: Side::Host(host, directory) }
    }

    /// The requester of an external client.
    pub fn external(calls: Arc<Calls>, roster: Arc<dyn Roster>) -> Self {
        Self { calls, side: Side::External(roster) }
    }

    /// The local host, unless this is an external client.
    pub fn local(&self) -> Option<&Arc<HostShared>> {
        if let Side::Host(host, _) = &self.side { Some(host) } else { None }
    }

    /// The local host's ID, unless this is an external client.
    pub(crate) fn local_id(&self) -> Option<HostId> {
        self.local().map(|host| host.config.host)
    }

    pub(crate) fn roster(&self) -> Option<&dyn Roster> {
        if let Side::External(roster) = &self.side { Some(&**roster) } else { None }
    }

    /// The requester's calls, tasks and timers.
    pub fn calls(&self) -> &Arc<Calls> {
        &self.calls
    }

    /// Whether the requester takes no more requests.
    pub fn is_closing(&self) -> bool {
        match &self.side {
            Side::Host(host, _) => host.lifecycle.is_closing(),
            Side::External(roster) => roster.is_closing(),
        }
    }

    /// The finalized feature level.
    pub fn finalized_level(&self) -> u32 {
        match &self.side {
            Side::Host(host, _) => host.finalized_level(),
            Side::External(roster) => roster.finalized_level(),
        }
    }

    /// Why an external client is connected to no host, if so.
    pub fn isolation(&self) -> Option<String> {
        self.roster()?.isolation()
    }

    /// The text to append to a timeout error if an external client reaches only some hosts. The health check cannot
    /// detect that condition.
    pub fn unreached(&self) -> String {
        let hosts = self.roster().map(|roster| roster.unreached()).unwrap_or_default();
        if hosts.is_empty() { String::new() } else { format!("; this client cannot reach {}", hosts.join(", ")) }
    }

    /// The seeds of this host, while it has reached none.
    pub(crate) fn awaited_seeds(&self) -> Option<AwaitedSeeds> {
        let Side::Host(_, directory) = &self.side else { return None };
        directory().into_iter().find_map(|entry| entry.awaited_seeds)
    }

    /// Whether this host is to join a cluster of which it knows no host yet.
    pub fn is_outside_cluster(&self) -> bool {
        self.awaited_seeds().is_some_and(|seeds| !seeds.may_be_first)
    }

    /// The hosts that may have replicas: those that discovery knows or that share a group with this host, unless they
    /// are retired or a recovery has declared them lost.
    pub fn hosts(&self) -> BTreeSet<HostId> {
        let (own, directory) = match &self.side {
            Side::Host(own, directory) => (own, directory()),
            Side::External(roster) => return roster.hosts(),
        };
        let mut hosts = BTreeSet::from_iter(own.peers.sharing());
        for HostEntry { host, retired, .. } in directory {
            let _ = if retired { hosts.remove(&host) } else { hosts.insert(host) };
        }
        hosts.retain(|host| !own.is_banned(*host));
        hosts.insert(own.config.host);
        hosts
    }

    /// Whether the heartbeats of `peer`, or its answers to pings, have stopped.
    pub fn is_unreachable(&self, peer: HostId) -> bool {
        self.health_cause(peer) == Some(HealthCause::Unreachable)
    }

    /// Why `peer` is not fit, as far as that is known here.
    pub(crate) fn health_cause(&self, peer: HostId) -> Option<HealthCause> {
        match &self.side {
            Side::Host(host, _) => host.health_of(peer).cause(),
            Side::External(roster) => {
                (roster.peer_level(peer).is_none() || self.calls.is_silent(peer)).then_some(HealthCause::Unreachable)
            }
        }
    }

    /// The time on the requester's clock.
    pub fn now(&self) -> Time {
        self.calls.clock().now()
    }

    /// The time `timeout` from now.
    pub fn after(&self, timeout: Duration) -> Time {
        self.now().plus_nanos(nanos(timeout))
    }

    /// The time that is left until `deadline`.
    pub fn until(&self, deadline: Time) -> Duration {
        Duration::from_nanos(deadline.nanos_since(self.now()))
    }

    /// Sends a request at once, and at most once. A malformed reply counts as [`CallError::Unanswered`].
    pub fn call<C: Call>(
        &self,
        to: HostId,
        request: &C,
        timeout: Duration,
    ) -> impl Future<Output = Result<C::Reply, CallError>> + Send + use<C> {
        reply::<C>(self.calls.call(to, C::SERVICE, request.encode(), timeout))
    }

    /// Like [`Requester::call`], but a call to a host that is paused or cut off soon fails as if that host had crashed.
    /// The request may still run there afterwards.
    pub fn ask<C: Call>(
        &self,
        to: HostId,
        request: &C,
        timeout: Duration,
    ) -> impl Future<Output = Result<C::Reply, CallError>> + Send + use<C> {
        reply::<C>(self.calls.call_watched(to, C::SERVICE, request.encode(), timeout))
    }

    /// Like [`Requester::ask`], but a request that is slow and not lost may outlast `timeout`, up to `limit`.
    pub(crate) fn attempt<C: Call>(
        &self,
        to: HostId,
        request: &C,
        timeout: Duration,
        limit: Duration,
    ) -> impl Future<Output = Result<C::Reply, CallError>> + Send + use<C> {
        reply::<C>(self.calls.call_attempt(to, C::SERVICE, None, request.encode(), timeout, limit))
    }

    /// [Asks](Requester::ask) each of `hosts` at once.
    pub fn call_all<C: Call, H: IntoIterator<Item = HostId>>(
        &self,
        hosts: H,
        request: &C,
        timeout: Duration,
    ) -> FanOut<impl Future<Output = Result<C::Reply, CallError>> + Send + use<C, H>> {
        FanOut::new(hosts, |to| self.ask(to, request, timeout))
    }
}

impl std::fmt::Debug for Requester {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Requester").field("host", &self.local_id()).finish_non_exhaustive()
    }
}
