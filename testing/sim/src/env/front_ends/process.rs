//! One front end process. It runs production code, except for making connections and for deciding when to fetch the
//! list of hosts.

use super::endpoint::Endpoint;
use super::links::SimLinks;
use crate::env::clock::{HostClock, SimClock};
use longboat::driven::ClusterView;
use longboat_cluster::external::ExternalClient;
use longboat_cluster::rpc::{Losses, Requester, Roster};
use longboat_engine::calls::{ExternalCalls, LinkSet};
use longboat_raft::{HostId, Rng, Time};
use longboat_transport::Transport;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const MILLI: u64 = 1_000_000;
const DRIFT_PPM_MAX: u64 = 50_000;
/// The mean times between two attempts to connect, and between two requests for the list of hosts.
const DIAL_NANOS: u64 = 100 * MILLI;
const LIST_NANOS: u64 = 1_000 * MILLI;
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// The operator restarts a front end after it has refused this many handshakes because the host presented a different
/// cluster identity, as the guide advises.
const REFUSALS_MAX: u32 = 30;

struct SimRoster {
    view: ClusterView,
    links: Arc<SimLinks>,
}

/// A front end's process. Dropping the process closes its connections and fails its calls.
pub(super) struct Process {
    client: Arc<ExternalClient>,
    roster: Arc<SimRoster>,
    calls: ExternalCalls<SimLinks>,
    dial_at: Time,
    list_at: Time,
    refusals: u32,
}

impl Process {
    pub(super) fn start(clock: &Arc<SimClock>, rng: &mut Rng) -> Self {
        let drift_ppm = rng.below(2 * DRIFT_PPM_MAX) as i64 - DRIFT_PPM_MAX as i64;
        let links = SimLinks::new(clock);
        let calls = ExternalCalls::of_client(HostClock::new(Arc::clone(clock), drift_ppm), Arc::clone(&links));
        let roster = Arc::new(SimRoster { view: ClusterView::default(), links });
        let rpc = Requester::external(Arc::clone(calls.calls()), Arc::clone(&roster) as _);
        let client = Arc::new(ExternalClient::new(rpc));
        Self { client, roster, calls, dial_at: Time::ZERO, list_at: Time::ZERO, refusals: 0 }
    }

    /// The front end's client, or `None` until the first list of hosts has arrived, which a real connect call waits
    /// for.
    pub(super) fn client(&self) -> Option<Arc<ExternalClient>> {
        self.roster.view.has_listing().then(|| Arc::clone(&self.client))
    }

    pub(super) fn links(&self) -> &SimLinks {
        &self.roster.links
    }

    pub(super) fn needs_restart(&self) -> bool {
        self.refusals >= REFUSALS_MAX
    }

    /// Runs one round of each of its threads.
    pub(super) fn run(&mut self, now: Time, endpoints: &mut BTreeMap<HostId, Endpoint>, rng: &mut Rng) {
        self.calls.run(Duration::ZERO);
        if self.dial_at <= now {
            self.dial_at = now.plus_nanos(rng.below(2 * DIAL_NANOS));
            self.dial(endpoints);
            if self.list_at <= now || !self.roster.view.has_listing() {
                self.list_at = now.plus_nanos(rng.below(2 * LIST_NANOS));
                self.list(rng);
            }
        }
    }

    fn dial(&mut self, endpoints: &mut BTreeMap<HostId, Endpoint>) {
        let SimRoster { view, links } = &*self.roster;
        for (_, endpoint) in endpoints.iter_mut().filter(|(host, _)| links.peer_level(**host).is_none()) {
            match endpoint.welcome().map(|identity| view.bind(identity)) {
                Some(Ok(())) => endpoint.accept(links),
                Some(Err(_)) => self.refusals += 1,
                None => {}
            }
        }
    }

    fn list(&self, rng: &mut Rng) {
        let (rpc, roster) = (self.client.rpc().clone(), Arc::clone(&self.roster));
        let hosts = Vec::from_iter(roster.links.peers().into_iter().filter(|host| !rpc.is_unreachable(*host)));
        if hosts.is_empty() {
            return;
        }
        let host = *rng.pick(&hosts);
        self.calls.calls().spawn(async move {
            if roster.view.list(&rpc, host, LIST_TIMEOUT).await.is_err() {
                roster.links.remove(host);
            }
        });
    }
}

impl Roster for SimRoster {
    fn hosts(&self) -> BTreeSet<HostId> {
        self.view.hosts()
    }

    fn peer_level(&self, host: HostId) -> Option<u32> {
        self.links.peer_level(host)
    }

    fn finalized_level(&self) -> u32 {
        self.view.finalized_level()
    }

    fn losses(&self) -> Losses {
        self.view.losses()
    }

    fn isolation(&self) -> Option<String> {
        self.links.peers().is_empty().then(|| "the client is connected to no host".to_owned())
    }

    fn unreached(&self) -> Vec<String> {
        let missing = self.hosts().into_iter().filter(|host| self.peer_level(*host).is_none());
        missing.map(|host| format!("host {host}")).collect()
    }

    fn is_closing(&self) -> bool {
        false
    }
}
