//! Creates groups, moves replicas and deletes groups, from any host.
//!
//! An operation is a task on the calling host. It keeps no durable state: it asks other hosts what is true, takes the
//! next step, and asks again. Repeating a call therefore resumes it. Each host answers in `service`, and starts or
//! deletes its own replicas in `invitation` and `cleanup`.
//!
//! Invariants:
//! - A replica starts only on the store that its membership names, and never over a replica, tombstone or quarantine.
//! - Every membership change is conditional on the epoch and membership that it was derived from.
//! - Data is deleted only after the replica's removal is confirmed, or its group is deleted. A failed or fenced member
//!   is deleted earlier, once it has stopped and the other voters have applied all committed entries (`abandon`).
//! - Tasks run on the poller. Factories and disks are used only on the snapshot pool.

mod abandon;
mod change;
mod cleanup;
mod create;
mod delete;
mod inheritance;
mod invitation;
mod operation;
mod protocol;
mod service;
mod steps;

pub use crate::error::PlacementError;
pub(crate) use abandon::Abandoned;
pub use change::{Basis, ReplicaChange};
pub use create::NewGroup;
pub use operation::{GroupLocation, PendingPlacement};

use crate::Node;
use crate::catalog::{Catalog, REQUEST_TIMEOUT};
use crate::identity::ClusterRecord;
use crate::rpc::Rpc;
use crate::survey::Survey;
use longboat_engine::calls::Service;
use longboat_engine::group::admin::{Changed, Replacement, Reply};
use longboat_engine::host::start::Starter;
use longboat_engine::state::HostShared;
use longboat_engine::state::hooks::ClusterHooks;
use longboat_engine::state::registry::hosted::ReplicaPage;
use longboat_engine::util::NEVER;
use longboat_io::{Job, JobState, Spawner};
use longboat_raft::{GroupEpoch, GroupId, HostId, ReplicaId, Time};
use longboat_rsm::{Pending, RequestError, SplitDone};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

type Result<T> = std::result::Result<T, PlacementError>;

/// The polling interval of a wait for local state.
const LOCAL_POLL: Duration = Duration::from_millis(10);

/// The placement operations of one host.
pub struct Placement {
    host: Arc<HostShared>,
    /// Weak, because the starter holds the data directory lock.
    starter: Weak<Starter>,
    pool: Arc<dyn Spawner>,
    rpc: Rpc,
    node: OnceLock<Weak<Node>>,
    /// Whether the host has finished restarting its managed replicas. A replica that is still stopped then is not about
    /// to start.
    is_resumed: AtomicBool,
    /// The groups whose local replica is being started or deleted.
    claimed: Mutex<BTreeSet<GroupId>>,
    /// The groups without a replica here whose messages are being followed up, and their latest senders.
    strays: Mutex<BTreeMap<GroupId, HostId>>,
    /// The groups whose adopted replica has not been resumed, because only a member can tell whether it is a witness.
    of_unknown_kind: Mutex<BTreeSet<GroupId>>,
    inherited: inheritance::InheritedMembers,
    unsettled: Mutex<cleanup::Unsettled>,
    deleting: Mutex<BTreeMap<GroupId, cleanup::Deleting>>,
    /// A task repeats the unfinished deletions.
    is_spreading: AtomicBool,
}

/// The exclusive right to start or delete a group's local replica.
pub(crate) struct Claim(Arc<Placement>, GroupId);

impl Drop for Claim {
    fn drop(&mut self) {
        self.0.claimed.lock().remove(&self.1);
    }
}

impl Placement {
    pub(crate) fn new(rpc: Rpc, starter: &Arc<Starter>, pool: Arc<dyn Spawner>) -> Arc<Self> {
        let placement = Arc::new(Self {
            host: Arc::clone(rpc.host()),
            starter: Arc::downgrade(starter),
            pool,
            rpc,
            node: OnceLock::new(),
            is_resumed: AtomicBool::new(false),
            claimed: Mutex::default(),
            strays: Mutex::default(),
            of_unknown_kind: Mutex::default(),
            inherited: Default::default(),
            unsettled: Mutex::default(),
            deleting: Mutex::default(),
            is_spreading: AtomicBool::new(false),
        });
        let serving = Arc::clone(&placement);
        placement.host.calls.serve(Service::Placement, move |request| serving.serve(request));
        placement
    }

    /// Begins to act on invitations and removals.
    pub fn subscribe(self: &Arc<Self>) {
        self.host.hooks.subscribe(Arc::downgrade(self) as Weak<dyn ClusterHooks>);
    }

    /// Lists a page of a host's replicas, with one attempt.
    pub fn list_replicas(
        self: &Arc<Self>,
        host: HostId,
        after: Option<GroupId>,
        timeout: Duration,
    ) -> PendingPlacement<ReplicaPage> {
        self.run(timeout, move |op| async move {
            op.check_not_gone(host)?;
            op.ask(host, &protocol::Ask::List { after }).await
        })
    }

    /// Has creations and deletions recorded in the catalog of `node`, once there is one.
    pub(crate) fn attach(&self, node: &Arc<Node>) {
        self.node.get_or_init(|| Arc::downgrade(node));
    }

    /// The node that this `Placement` belongs to, unless the host has closed.
    pub(crate) fn node(&self) -> Option<Arc<Node>> {
        self.node.get()?.upgrade()
    }

    /// The hosts that must not be told of a recorded deletion yet, since a restore may have undone it.
    fn uncompared_hosts(&self) -> BTreeSet<HostId> {
        self.node().map(|node| node.uncompared_hosts()).unwrap_or_default()
    }

    fn catalog_record(&self) -> Option<ClusterRecord> {
        self.node()?.catalog_record()
    }

    /// See [`Node::with_catalog_record`].
    fn with_catalog_record<T>(&self, action: impl FnOnce(Option<ClusterRecord>) -> T) -> Option<T> {
        match self.node() {
            Some(node) => node.with_catalog_record(action),
            None => Some(action(None)),
        }
    }

    /// Whether this host knows of a catalog.
    fn has_catalog(&self) -> bool {
        self.catalog_record().is_some()
    }

    /// The catalog, if this host or a host that has answered the survey knows of a catalog.
    async fn catalog_after(&self, found: &Survey, timeout: Duration) -> Result<Option<Catalog>> {
        let Some(node) = self.node() else { return Ok(None) };
        Ok(node.catalog_among(found.answers().map(|(host, _)| host).collect(), timeout).await?)
    }

    pub(crate) fn host(&self) -> &Arc<HostShared> {
        &self.host
    }

    fn id(&self) -> HostId {
        self.host.config.host
    }

    /// All known hosts, including this one.
    fn hosts(&self) -> BTreeSet<HostId> {
        self.rpc.hosts()
    }

    /// Whether the host has an address, and is not retired.
    fn knows(&self, host: HostId) -> bool {
        !host.is_zero() && (host == self.id() || self.host.knows(host))
    }

    fn is_serving(&self) -> bool {
        !self.host.lifecycle.is_closing() && !self.host.lifecycle.has_failed()
    }

    fn failed(&self, reason: impl ToString) -> PlacementError {
        PlacementError::Failed { host: self.id(), reason: reason.to_string() }
    }

    pub(crate) async fn sleep(&self, duration: Duration) -> Result<()> {
        let slept = self.host.calls.sleep(duration).await;
        slept.ok().filter(|()| self.is_serving()).ok_or(PlacementError::Closed)
    }

    fn try_claim(self: &Arc<Self>, group: GroupId) -> Option<Claim> {
        let is_free = self.claimed.lock().insert(group);
        is_free.then(|| Claim(Arc::clone(self), group))
    }

    pub(crate) async fn claim(self: &Arc<Self>, group: GroupId, deadline: Time) -> Result<Claim> {
        loop {
            if let Some(claim) = self.try_claim(group) {
                return Ok(claim);
            }
            if self.host.clock.now() >= deadline {
                return Err(PlacementError::Busy(self.id()));
            }
            self.sleep(LOCAL_POLL).await?;
        }
    }

    /// Claims a group in order to delete its replica. This fails while a known host belongs to another cluster, since
    /// the reason for the deletion may be that cluster's.
    async fn claim_to_delete(self: &Arc<Self>, group: GroupId, deadline: Time) -> Result<Claim> {
        if let Some(node) = self.node() {
            let foreign = node.foreign_hosts(REQUEST_TIMEOUT).await.map_err(|_| PlacementError::Busy(self.id()))?;
            if let Some(host) = foreign.first() {
                return Err(self.failed(format!("it deletes no replica while host {host} belongs to another cluster")));
            }
        }
        self.claim(group, deadline).await
    }

    /// Runs `work` on the pool, while the host holds its data directory.
    pub(crate) async fn on_pool<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Arc<Self>, &Starter) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let ((pending, mut reply), this) = (Reply::new(NEVER), Arc::clone(self));
        self.pool.spawn(Box::new(Once(Some(move || {
            let starter = this.starter.upgrade().filter(|_| this.is_serving()).ok_or(PlacementError::Closed);
            reply.resolve(Ok(starter.and_then(|starter| work(&this, &starter))));
        }))));
        pending.await.unwrap_or(Err(PlacementError::Closed))
    }
}

impl ClusterHooks for Placement {
    fn stray_message(self: Arc<Self>, from: HostId, group: GroupId) {
        if self.is_resumed.load(Ordering::SeqCst) {
            self.follow_up(from, group);
        }
    }

    fn split_recorded(
        &self,
        groups: (GroupId, GroupId),
        arguments: (&str, &[u8]),
        timeout: Duration,
    ) -> std::result::Result<Pending<SplitDone>, RequestError> {
        crate::split::split_recorded(&self.node().ok_or(RequestError::Stopped)?, groups, arguments, timeout)
    }

    fn child_started(self: Arc<Self>, group: GroupId) {
        self.watch(group);
    }

    fn confirm_child_removed(&self, child: GroupId, voters: &[HostId], is_removed: Arc<AtomicBool>) {
        let answer = crate::split::is_child_removed(&self.host, child, voters);
        self.host.calls.spawn(async move { is_removed.store(answer.await, Ordering::Release) });
    }

    fn replica_removed(self: Arc<Self>, group: GroupId, replica: ReplicaId, epoch: GroupEpoch) {
        self.delete_removed(group, replica, epoch);
    }

    fn replaced_itself(
        self: Arc<Self>,
        group: GroupId,
        what: Replacement,
        known: Option<Changed>,
        reply: Reply<Changed>,
    ) {
        self.finish_replacement(group, what, known, reply);
    }
}

impl std::fmt::Debug for Placement {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Placement").finish_non_exhaustive()
    }
}

/// A job of one step.
struct Once<F>(Option<F>);

impl<F: FnOnce() + Send + 'static> Job for Once<F> {
    fn step(&mut self, _budget: usize) -> JobState {
        if let Some(work) = self.0.take() {
            work();
        }
        JobState::Done
    }
}
