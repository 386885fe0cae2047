//! The state of draining and leader balancing: what this host wants, what its peers have said, and the workers'
//! progress.
//!
//! Invariants: a peer's status is a hint that affects only the choice of transfer targets. It expires unless it is
//! repeated, and ends with the peer's incarnation. A worker's reported drain progress is ignored unless it refers to
//! the latest request.

use crate::group::admin::Reply;
use crate::mailbox::Command;
use crate::state::HostShared;
use crate::status::health::{HealthCause, HostHealth};
use crate::util::NEVER;
use longboat_raft::{GroupId, HostId, ReplicaId, Time, Willingness};
use longboat_rsm::Pending;
use longboat_transport::wire::LeadershipStatus;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

/// The longest validity accepted for a peer's status: the longest election timeout.
const VALID_NANOS_MAX: u64 = 600_000_000_000;
/// A cluster whose stores were all created at this feature level or later balances by default.
const DEFAULT_BALANCING_LEVEL: u32 = 5;

/// The settings of leader balancing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Balancing {
    /// The shortest time between two plans. Each pause is random, up to twice this.
    pub interval_nanos: u64,
    /// How many percent more leaders than a peer this host may keep.
    pub tolerance_percent: u32,
}

/// The groups whose leaders are balanced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scope {
    All,
    /// In a new cluster, the groups of the application's factories. The range store has its own setting.
    FactoryGroups,
}

/// How far a drain has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DrainProgress {
    /// Leaders are being transferred.
    Moving,
    /// Some leaders wait for a successor to catch up.
    Waiting,
    /// No leader is left, or the remaining leaders have no successor.
    Done,
}

/// The groups of one step worker that depend on this host.
#[derive(Debug, Default)]
pub struct DrainSurvey {
    /// The groups that the worker's replicas lead.
    pub leaders: Vec<GroupId>,
    /// The groups whose other available voters do not form a quorum.
    pub quorum_at_risk: Vec<GroupId>,
}

#[derive(Debug, Default)]
struct PeerState {
    is_connected: bool,
    status: LeadershipStatus,
    valid_until: Time,
}

/// The state of draining and leader balancing.
#[derive(Debug)]
pub struct Leadership {
    draining: AtomicBool,
    /// Increases whenever the workers must review their leaders.
    request: AtomicU64,
    /// Each worker's progress, and the request to which the progress applies.
    progress: Mutex<Vec<(u64, DrainProgress)>>,
    leaders: AtomicU32,
    moved: AtomicU64,
    balancing: OnceLock<(Balancing, Scope)>,
    /// The leaders that each peer is still to be given under the current plan. No value is zero.
    quotas: Mutex<BTreeMap<HostId, u32>>,
    peers: Mutex<BTreeMap<HostId, PeerState>>,
}

impl Leadership {
    pub(crate) fn new(workers: usize) -> Self {
        Self {
            draining: AtomicBool::new(false),
            request: AtomicU64::new(0),
            progress: Mutex::new(vec![(0, DrainProgress::Moving); workers]),
            leaders: AtomicU32::new(0),
            moved: AtomicU64::new(0),
            balancing: OnceLock::new(),
            quotas: Mutex::default(),
            peers: Mutex::default(),
        }
    }

    /// Whether this host is draining.
    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::SeqCst)
    }

    /// The progress of the current drain.
    pub fn drain_progress(&self) -> DrainProgress {
        let request = self.request();
        let current = |&(of, progress): &(u64, _)| if of == request { progress } else { DrainProgress::Moving };
        self.progress.lock().iter().map(current).min().unwrap_or(DrainProgress::Done)
    }

    /// The number of groups that this host leads.
    pub fn leaders(&self) -> u32 {
        self.leaders.load(Ordering::Relaxed)
    }

    /// The number of leaders that this host has given away, because it was not fit or for balance.
    pub fn moved(&self) -> u64 {
        self.moved.load(Ordering::SeqCst)
    }

    /// Enables balancing. Only the first call has an effect.
    pub fn balance(&self, balancing: Balancing) {
        self.balancing.get_or_init(|| (balancing, Scope::All));
    }

    /// Enables balancing for the groups of factories, if the host
    /// [balances by default](HostShared::balances_by_default).
    pub fn balance_factory_groups(&self, balancing: Balancing) {
        self.balancing.get_or_init(|| (balancing, Scope::FactoryGroups));
    }

    pub(crate) fn request(&self) -> u64 {
        self.request.load(Ordering::SeqCst)
    }

    pub(crate) fn report(&self, worker: usize, request: u64, progress: DrainProgress) {
        self.progress.lock()[worker] = (request, progress);
    }

    pub(crate) fn count_leader(&self, leads: bool) {
        self.leaders.fetch_add(if leads { 1 } else { u32::MAX }, Ordering::Relaxed);
    }

    pub(crate) fn count_move(&self) {
        self.moved.fetch_add(1, Ordering::SeqCst);
    }

    pub(crate) fn has_quotas(&self) -> bool {
        !self.quotas.lock().is_empty()
    }

    /// Calls `give` for each host that has quota left, largest quota first, until `give` accepts a host for a
    /// leadership transfer. Decrements that host's quota, and returns whether a host was accepted.
    pub(crate) fn spend_quota(&self, mut give: impl FnMut(HostId) -> bool) -> bool {
        let mut quotas = self.quotas.lock();
        let mut hosts: Vec<(HostId, u32)> = quotas.iter().map(|(host, left)| (*host, *left)).collect();
        hosts.sort_by_key(|(_, left)| std::cmp::Reverse(*left));
        let Some((host, left)) = hosts.into_iter().find(|(host, _)| give(*host)) else { return false };
        match left {
            1 => quotas.remove(&host),
            _ => quotas.insert(host, left - 1),
        };
        true
    }

    /// Records a peer's status.
    pub(crate) fn heard(&self, now: Time, from: HostId, status: LeadershipStatus) {
        let mut peers = self.peers.lock();
        let peer = peers.entry(from).or_default();
        (peer.status, peer.valid_until) = (status, now.plus_nanos(status.valid_nanos.min(VALID_NANOS_MAX)));
    }

    /// Records whether a peer is connected. A broken connection shows a crash long before the peer is suspected.
    pub(crate) fn set_connected(&self, host: HostId, is_connected: bool) {
        self.peers.lock().entry(host).or_default().is_connected = is_connected;
    }
}

impl HostShared {
    /// Whether the cluster balances its leaders by default. Only new clusters do, so that an upgrade never starts
    /// moving leaders.
    pub fn balances_by_default(&self) -> bool {
        self.config.balances_new_cluster && self.oldest_store_level() >= DEFAULT_BALANCING_LEVEL
    }

    /// The settings of leader balancing, if it is on.
    pub(crate) fn balancing(&self) -> Option<Balancing> {
        let &(balancing, scope) = self.leadership.balancing.get()?;
        (scope == Scope::All || self.balances_by_default()).then_some(balancing)
    }

    /// Whether balancing may move this replica's leadership.
    pub(crate) fn balances_leader_of(&self, group: GroupId, replica: ReplicaId) -> bool {
        let is_of_factory = || self.factories.machine_of(group, replica).is_some_and(|it| !self.factories.merges(&it));
        // The catalog's leader is not balanced: it causes no significant load, and each change of that leader restarts
        // the controller's timers.
        !self.factories.is_catalog(group)
            && self.leadership.balancing.get().is_some_and(|&(_, scope)| scope == Scope::All || is_of_factory())
    }
}

/// A leader moves for its host's health only to a more willing host, so it never moves in a circle.
impl HostHealth {
    /// Whether the host accepts leadership transfers: always, only from a host that cannot keep its leaders, or never.
    pub(crate) fn willingness(self) -> Willingness {
        match self {
            Self::Fit => Willingness::Willing,
            Self::Degraded(HealthCause::Draining | HealthCause::LowDiskSpace) | Self::Unfit(_) => {
                Willingness::Unwilling
            }
            Self::Degraded(_) => Willingness::Reluctant,
        }
    }

    /// Whether the host gives its leaders away. After a stall it keeps its remaining leaders. Otherwise, when all hosts
    /// have stalled together, the first host to be fit again would get all leaders.
    pub(crate) fn sheds_leaders(self) -> bool {
        self.willingness() == Willingness::Unwilling
            || matches!(
                self,
                Self::Degraded(HealthCause::SlowDisk | HealthCause::SnapshotsStalled | HealthCause::StoreStalled)
            )
    }
}

impl HostShared {
    /// Starts or ends a drain. Starting a drain again retries the remaining leaders at once.
    pub fn set_draining(&self, draining: bool) {
        self.leadership.draining.store(draining, Ordering::SeqCst);
        self.leadership.quotas.lock().clear();
        self.review_leaders();
        // The poller tells the peers.
        if let Some(transport) = self.transport.upgrade() {
            transport.wake();
        }
    }

    /// Asks each step worker which of its groups depend on this host.
    pub fn survey(&self) -> Vec<Pending<DrainSurvey>> {
        let ask = |worker| {
            let (pending, reply) = Reply::new(NEVER);
            self.command(worker, Command::Survey(reply));
            pending
        };
        (0..self.mailboxes.all_step().len()).map(ask).collect()
    }

    /// Replaces the balancing plan.
    pub(crate) fn set_quotas(&self, quotas: BTreeMap<HostId, u32>) {
        let has_work = !quotas.is_empty();
        *self.leadership.quotas.lock() = quotas;
        if has_work {
            self.review_leaders();
        }
    }

    fn review_leaders(&self) {
        self.leadership.request.fetch_add(1, Ordering::SeqCst);
        self.mailboxes.wake_step_workers();
    }

    /// The connected peers that share a group and whose health passes `is_wanted`, in ID order.
    pub(crate) fn peers_with(&self, is_wanted: impl Fn(HostHealth) -> bool) -> Vec<HostId> {
        let is_connected = |host| self.leadership.peers.lock().get(&host).is_some_and(|peer| peer.is_connected);
        let mut hosts = self.peers.sharing();
        hosts.retain(|&host| is_connected(host) && is_wanted(self.health_of(host)));
        hosts
    }

    /// The peers that replicate and are not about to stop, in ID order.
    pub(crate) fn available_peers(&self) -> Vec<HostId> {
        self.peers_with(|health| !health.is_unfit() && health.cause() != Some(HealthCause::Draining))
    }

    /// The peer's latest status, or the default if that status has expired or is from an earlier incarnation.
    pub(crate) fn status_of(&self, now: Time, host: HostId) -> LeadershipStatus {
        let incarnation = self.peers.known(host).map_or(0, |peer| peer.started().incarnation);
        let is_valid = |peer: &&PeerState| now < peer.valid_until && peer.status.incarnation >= incarnation;
        self.leadership.peers.lock().get(&host).filter(is_valid).map(|peer| peer.status).unwrap_or_default()
    }
}
