//! A host's timeline, as its threads share it. `net::timeline` has the protocol.
//!
//! Invariants:
//! - A store never leaves its timeline, unless it belongs to no cluster. Only releases up to 0.1.4 start timelines.
//! - A store whose offline restore is unfinished runs no replica, and exchanges nothing but statements.

mod exclusion;
pub(crate) mod record;

pub use exclusion::{CatalogId, Exclusion};

use crate::state::HostShared;
use crate::state::peers::fencing::PeerFile;
use crate::status::timeline::{TimelineId, TimelineProblem, TimelineStatus};
use longboat_raft::HostId;
use longboat_transport::Affiliation;
use parking_lot::{Mutex, RwLock};
use record::{DECIDED, REPLACED, Record, Statement, TIMELINE};
use std::collections::BTreeSet;
use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

/// The timeline of a host's store.
pub struct Timeline {
    /// Whether the store has missed a rebuild of the catalog on this timeline.
    pub exclusion: Exclusion,
    pub(crate) file: PeerFile,
    /// The contents of the `timeline` and `replaced` files, as they were when the store was opened.
    pub(crate) record: Option<Record>,
    pub(crate) successor: Option<(HostId, Statement)>,
    decided_at: AtomicU64,
    /// Held while the date of the last restore or recovery is written.
    deciding: Mutex<()>,
    belonging: Mutex<Belonging>,
    /// The ID of the cluster that the store durably belongs to, once that cluster is established.
    established: OnceLock<u128>,
    routes: RwLock<Routes>,
    /// Set if the host and all known peers are on timeline zero, so that handling a frame needs no lock.
    is_plain: AtomicBool,
    /// An earlier release has restored the store offline, and has not finished the restore.
    is_held_back: AtomicBool,
    /// The hosts for which the gate has dropped outgoing frames since the poller last checked. The poller asks them for
    /// their timelines.
    wanted: Mutex<BTreeSet<HostId>>,
    status: Mutex<TimelineStatus>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Belonging {
    None,
    /// The host is writing the record with which it joins a peer's timeline.
    Adopting,
    Cluster(u128),
}

/// The hosts that frames may go to.
pub(crate) enum Routes {
    /// All hosts except these, on timeline zero.
    Except(BTreeSet<HostId>),
    Only(TimelineId, BTreeSet<HostId>),
    None,
}

impl Timeline {
    /// Reads the files, if there are any.
    ///
    /// # Errors
    /// If a file is unreadable or corrupt.
    pub fn open(file: PeerFile) -> io::Result<Self> {
        let (record, successor) = (TIMELINE.read(&file)?, REPLACED.read(&file)?);
        let belonging = record.as_ref().map_or(Belonging::None, |record| Belonging::Cluster(record.plan.cluster));
        Ok(Self {
            is_held_back: AtomicBool::new(record.as_ref().is_some_and(|record| record.timeline().is_none())),
            decided_at: AtomicU64::new(DECIDED.read(&file)?.unwrap_or(0)),
            deciding: Mutex::default(),
            exclusion: Exclusion::open(file.clone())?,
            file,
            record,
            successor,
            belonging: Mutex::new(belonging),
            established: OnceLock::new(),
            routes: RwLock::new(Routes::None),
            is_plain: AtomicBool::new(false),
            wanted: Mutex::default(),
            status: Mutex::default(),
        })
    }

    /// The timeline, and the peers that are on another timeline.
    pub fn status(&self) -> TimelineStatus {
        self.status.lock().clone()
    }

    /// Keeps the host from serving, because an earlier release has left an offline restore unfinished. Call it before
    /// the host is built. A restored store that has joined no timeline is held back without this call.
    pub fn hold_back(&self) {
        self.is_held_back.store(true, SeqCst);
    }

    /// Whether the store has an unfinished offline restore.
    pub fn is_held_back(&self) -> bool {
        self.is_held_back.load(SeqCst)
    }

    /// Notes that the host belongs to `cluster`, so that it will not join another timeline. Returns false if the host
    /// is already joining another timeline than the one on which it has heard of that cluster.
    pub fn bind(&self, cluster: u128) -> bool {
        let mut belonging = self.belonging.lock();
        if *belonging == Belonging::None {
            *belonging = Belonging::Cluster(cluster);
        }
        *belonging != Belonging::Adopting
    }

    /// Notes that the store has a durable, established record of this cluster.
    pub fn establish(&self, cluster: u128) {
        self.established.get_or_init(|| cluster);
    }

    pub(crate) fn is_established(&self) -> bool {
        self.established.get().is_some()
    }

    /// What the host states in its handshakes. A cluster that is only proposed does not count.
    pub(crate) fn affiliation(&self) -> Option<Affiliation> {
        let timeline = self.status.lock().id;
        let restored = || self.cluster().filter(|_| timeline != Some(TimelineId::ZERO));
        let cluster = self.established.get().copied().or_else(restored)?;
        let plan = self.record.as_ref().map_or(0, |record| record.plan.digest);
        Some(Affiliation { cluster, plan, timeline: timeline.map(TimelineId::bits) })
    }

    /// The date of the cluster's last restore or recovery, in nanoseconds since 1970. Zero if none is known.
    ///
    /// A restore and a recovery can undo each other. A store that has missed one of them can tell which came last only
    /// by comparing these dates.
    pub fn decided_at(&self) -> u64 {
        self.decided_at.load(SeqCst)
    }

    /// Raises the date of the last restore or recovery. Blocks.
    ///
    /// # Errors
    /// If the file cannot be written. Nothing has changed then.
    pub fn decide(&self, unix_nanos: u64) -> io::Result<()> {
        let _alone = self.deciding.lock();
        if unix_nanos > self.decided_at() {
            self.file.write(DECIDED.name, &DECIDED.encode(&unix_nanos))?;
            self.decided_at.store(unix_nanos, SeqCst);
        }
        Ok(())
    }

    pub(crate) fn cluster(&self) -> Option<u128> {
        if let Belonging::Cluster(cluster) = *self.belonging.lock() { Some(cluster) } else { None }
    }

    /// Returns whether the host belongs to no cluster. If so it joins none until [`Self::end_adoption`].
    pub(crate) fn begin_adoption(&self) -> bool {
        let mut belonging = self.belonging.lock();
        let is_free = *belonging == Belonging::None;
        if is_free {
            *belonging = Belonging::Adopting;
        }
        is_free
    }

    pub(crate) fn end_adoption(&self, cluster: u128) {
        *self.belonging.lock() = Belonging::Cluster(cluster);
    }

    /// The timeline that a frame to `host` is to carry, or `None` if it must be dropped.
    pub(crate) fn route(&self, host: HostId) -> Option<TimelineId> {
        if self.is_plain() {
            return Some(TimelineId::ZERO);
        }
        match &*self.routes.read() {
            Routes::Except(refused) => (!refused.contains(&host)).then_some(TimelineId::ZERO),
            Routes::Only(id, admitted) => admitted.contains(&host).then_some(*id),
            Routes::None => None,
        }
    }

    pub(crate) fn is_plain(&self) -> bool {
        self.is_plain.load(SeqCst)
    }

    /// Makes the poller ask `host` for its timeline. Returns whether the request is new.
    pub(crate) fn want(&self, host: HostId) -> bool {
        self.wanted.lock().insert(host)
    }

    pub(crate) fn take_wanted(&self) -> BTreeSet<HostId> {
        std::mem::take(&mut self.wanted.lock())
    }

    pub(crate) fn set_routes(&self, routes: Routes) {
        let is_plain = matches!(&routes, Routes::Except(refused) if refused.is_empty());
        *self.routes.write() = routes;
        self.is_plain.store(is_plain, SeqCst);
    }

    /// Returns the former status.
    pub(crate) fn set_status(&self, status: TimelineStatus) -> TimelineStatus {
        std::mem::replace(&mut self.status.lock(), status)
    }
}

impl std::fmt::Debug for Timeline {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Timeline").finish_non_exhaustive()
    }
}

impl HostShared {
    /// The host's timeline, and the peers that are on another timeline.
    pub fn timeline_status(&self) -> TimelineStatus {
        self.stores.timeline.status()
    }

    pub(crate) fn fail_by_timeline(&self, problem: &TimelineProblem) {
        let reason = problem.to_string();
        self.stop_serving(&reason, || tracing::error!(reason, "this host does not serve because of a restore"));
    }
}
