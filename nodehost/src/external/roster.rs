//! The background work that keeps an external client connected to each host.

use super::dial::dial_client;
use super::{ClusterView, ConnectOptions, HostConnection};
use crate::{Address, CertificateRole, ClusterId, ConnectError};
use longboat_cluster::blocking::block_on;
use longboat_cluster::rpc::{self, Losses, Requester};
use longboat_engine::calls::Calls;
use longboat_raft::HostId;
use longboat_transport::Transport;
use longboat_transport::tcp::links::Links;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// How often the client asks one host for the list of hosts, and pings all hosts.
const LIST_INTERVAL: Duration = Duration::from_secs(2);
/// The timeout of each step of a connection's handshake, and of a request for the list of hosts.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// The bounds of the pause before an address is dialled again. Up to half of the pause is skipped at random.
const REDIAL_MIN: Duration = Duration::from_millis(100);
const REDIAL_MAX: Duration = Duration::from_secs(2);

pub(super) struct Roster {
    links: Arc<Links>,
    calls: Arc<Calls>,
    seeds: Vec<Address>,
    options: ConnectOptions,
    view: ClusterView,
    /// The addresses that the client wants to reach.
    dials: Mutex<HashMap<Address, Dial>>,
    /// The host that has last answered at each address.
    answered: Mutex<HashMap<Address, HostId>>,
    is_closing: AtomicBool,
}

#[derive(Default)]
struct Dial {
    is_running: bool,
    pause: Duration,
    next_at: Option<Instant>,
    error: Option<String>,
    /// The number of consecutive connection attempts that were refused.
    refusals: u32,
}

/// The state of the one thread that maintains a roster.
#[derive(Default)]
pub(super) struct Upkeep {
    listed_at: Option<Instant>,
    /// A round-robin counter that selects which host is asked for the list of hosts.
    turn: usize,
}

impl Roster {
    pub(super) fn new(links: Arc<Links>, calls: Arc<Calls>, options: ConnectOptions) -> Result<Self, ConnectError> {
        let seeds = options.endpoints()?;
        options.tls.as_ref().map(|tls| tls.check_role(CertificateRole::Client)).transpose()?;
        let (view, (dials, answered, is_closing)) = (ClusterView::new(options.cluster), Default::default());
        Ok(Self { links, calls, seeds, options, view, dials, answered, is_closing })
    }

    /// Asks for a list of hosts if that request is due, and dials the unconnected addresses. Each dial unparks this
    /// thread when the dial ends.
    pub(super) fn maintain(self: &Arc<Self>, rpc: &Requester, upkeep: &mut Upkeep) {
        if !self.has_listing() || upkeep.listed_at.is_none_or(|at| at.elapsed() >= LIST_INTERVAL) {
            let mut hosts = Vec::from_iter(self.links.peers().into_iter().filter(|host| !rpc.is_unreachable(*host)));
            hosts.sort_unstable();
            hosts.iter().for_each(|host| self.calls.request_ping(*host));
            upkeep.turn += 1;
            if let Some(at) = upkeep.turn.checked_rem(hosts.len()) {
                upkeep.listed_at = Some(Instant::now());
                self.list(rpc, hosts[at]);
            }
        }
        self.dial_missing();
    }

    fn list(&self, rpc: &Requester, host: HostId) {
        if block_on(self.view.list(rpc, host, STEP_TIMEOUT.min(self.options.timeout))).is_err() {
            self.links.remove(host);
        }
    }

    /// The listed hosts, each with the newest endpoint that is known.
    fn endpoints(&self) -> BTreeMap<HostId, Option<Address>> {
        let (hosts, learned) = (self.view.hosts(), self.view.learned_endpoints());
        hosts.into_iter().map(|host| (host, learned.get(&host).cloned())).collect()
    }

    /// Whether `host` is connected, and answers its pings.
    fn is_reached(&self, host: HostId) -> bool {
        self.links.peer_level(host).is_some() && !self.calls.is_silent(host)
    }

    /// See [`Connection::is_ready`](super::Connection::is_ready).
    pub(super) fn is_ready(&self) -> bool {
        let hosts = self.view.hosts();
        let reached = hosts.iter().filter(|host| self.is_reached(**host)).count();
        reached > hosts.len() / 2 || (reached, hosts.len()) == (1, 2)
    }

    /// Whether the client must keep dialling its seed addresses to find hosts: it reaches too few hosts, or it does not
    /// know the endpoint of an unreached host.
    fn is_searching(&self) -> bool {
        let is_lost = |(host, endpoint): (HostId, Option<Address>)| endpoint.is_none() && !self.is_reached(host);
        self.has_listing() && (!self.is_ready() || self.endpoints().into_iter().any(is_lost))
    }

    /// Returns the addresses to dial: the endpoints of unconnected listed hosts, and all other seed addresses and
    /// learned addresses that lead to no connected host. While the client searches for a host, the result also includes
    /// each seed address that is not a host's endpoint. Such an address may be a load balancer or a DNS name, which can
    /// lead to another host each time.
    fn wanted(&self) -> HashSet<Address> {
        let is_missing = |host: &HostId| self.links.peer_level(*host).is_none();
        let listed = self.endpoints().into_iter().filter_map(|(host, address)| address.filter(|_| is_missing(&host)));
        let is_searching = self.is_searching();
        let (learned, answered) = (self.view.learned_endpoints(), self.answered.lock());
        let unlisted = learned.iter().filter(|(host, _)| is_missing(host)).map(|(_, address)| address);
        let others = unlisted.chain(&self.seeds).filter(|address| answered.get(address).is_none_or(is_missing));
        let shared = self.seeds.iter().filter(|seed| is_searching && learned.values().all(|address| address != *seed));
        listed.chain(others.chain(shared).cloned()).collect()
    }

    fn dial_missing(self: &Arc<Self>) {
        let wanted = self.wanted();
        let (mut dials, now) = (self.dials.lock(), Instant::now());
        dials.retain(|address, dial| dial.is_running || wanted.contains(address));
        for address in wanted {
            let dial = dials.entry(address.clone()).or_default();
            if !dial.is_running && dial.next_at.is_none_or(|at| at <= now) {
                let (this, waiter) = (Arc::clone(self), thread::current());
                let run = move || {
                    let outcome = this.dial(&address);
                    this.dials.lock().entry(address).or_default().end(outcome);
                    waiter.unpark();
                };
                dial.is_running = true;
                if let Err(error) = thread::Builder::new().name("lb-dial".to_owned()).spawn(run) {
                    dial.end(Err(error));
                }
            }
        }
    }

    fn dial(&self, address: &Address) -> io::Result<()> {
        let refused = |reason: String| io::Error::new(ErrorKind::PermissionDenied, reason);
        let tls = self.options.tls.as_ref().map(|tls| tls.role_credentials(CertificateRole::Client)).transpose();
        let tls = tls.map_err(|error| refused(error.to_string()))?;
        let (connection, welcome) = dial_client(&address.to_string(), tls.as_ref(), STEP_TIMEOUT)?;
        self.view.bind(welcome.identity).map_err(refused)?;
        self.links.add(welcome.host, connection)?;
        self.answered.lock().insert(address.clone(), welcome.host);
        let is_other =
            |(host, endpoint): &(HostId, Option<Address>)| *host != welcome.host && endpoint.as_ref() == Some(address);
        match self.endpoints().into_iter().find(is_other) {
            Some((host, _)) => Err(io::Error::other(format!(
                "host {} answers there; check endpoint.advertised_address on host {host}",
                welcome.host
            ))),
            None => Ok(()),
        }
    }

    pub(super) fn has_listing(&self) -> bool {
        self.view.has_listing()
    }

    /// Whether the endpoint of a listed host is being dialled for the first time.
    pub(super) fn has_first_dials(&self) -> bool {
        let (endpoints, dials) = (self.endpoints(), self.dials.lock());
        endpoints.values().flatten().filter_map(|address| dials.get(address)).any(|dial| dial.next_at.is_none())
    }

    /// Whether every address has refused twice. A single refusal could come from a host that stopped during the
    /// handshake.
    pub(super) fn is_refused(&self) -> bool {
        let dials = self.dials.lock();
        self.links.peer_count() == 0 && !dials.is_empty() && dials.values().all(|dial| dial.refusals >= 2)
    }

    /// The last error of each address that is not connected.
    pub(super) fn problems(&self) -> String {
        let dials = self.dials.lock();
        let problems = dials.iter().map(|(address, dial)| format!("{address}: {}", dial.problem()));
        let problems = Vec::from_iter(BTreeSet::from_iter(problems)).join("; ");
        if problems.is_empty() { "no host has answered yet".to_owned() } else { problems }
    }

    pub(super) fn cluster(&self) -> Option<ClusterId> {
        self.view.cluster()
    }

    pub(super) fn connections(&self) -> Vec<HostConnection> {
        let describe = |(host, endpoint): (HostId, Option<Address>)| {
            let problem = (!self.is_reached(host)).then(|| match &endpoint {
                _ if self.is_closing.load(Ordering::SeqCst) => "the connection is closed".to_owned(),
                _ if self.links.peer_level(host).is_some() => "it has stopped answering".to_owned(),
                Some(address) => self.dials.lock().get(address).unwrap_or(&Dial::default()).problem().to_owned(),
                None => "no endpoint of it is known; check that it runs, and its endpoint.listen_address".to_owned(),
            });
            HostConnection { host, endpoint, problem }
        };
        self.endpoints().into_iter().map(describe).collect()
    }

    pub(super) fn begin_closing(&self) {
        self.is_closing.store(true, Ordering::SeqCst);
    }
}

impl Dial {
    fn problem(&self) -> &str {
        self.error.as_deref().unwrap_or("an attempt to connect is under way")
    }

    fn end(&mut self, outcome: io::Result<()>) {
        let is_refusal = outcome.as_ref().is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
        self.refusals = if is_refusal { self.refusals.saturating_add(1) } else { 0 };
        self.pause = (2 * self.pause).clamp(REDIAL_MIN, REDIAL_MAX);
        // Without jitter, all clients of a restarted host would reconnect at once.
        let percent = 50 + (RandomState::new().hash_one(()) % 50) as u32;
        self.next_at = Some(Instant::now() + self.pause * percent / 100);
        (self.is_running, self.error) = (false, outcome.err().map(|error| error.to_string()));
    }
}

impl rpc::Roster for Roster {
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
        (self.links.peer_count() == 0).then(|| format!("the client is connected to no host: {}", self.problems()))
    }

    fn unreached(&self) -> Vec<String> {
        let missing = self.endpoints().into_iter().filter(|(host, _)| !self.is_reached(*host));
        let describe = |(host, endpoint): (HostId, Option<Address>)| match endpoint {
            Some(address) => format!("host {host} at {address}"),
            None => format!("host {host}, whose endpoint is unknown"),
        };
        missing.map(describe).collect()
    }

    fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::SeqCst)
    }
}
