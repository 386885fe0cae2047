//! Simulated clients, which enqueue requests as the public API does and collect the outcomes.

mod in_session;

use crate::check::oracle::Oracle;
use crate::check::order::ProposalOrder;
use crate::env::host::Surroundings;
use crate::machines::concurrent::ConcurrentList;
use crate::machines::in_memory::{Add, Ledger, Seen};
use crate::machines::on_disk::DiskList;
use crate::workload::maintenance::{Exported, Held, Kept};
use crate::workload::sessions::Sessions;
use in_session::InSession;
use longboat_engine::{Changed, GroupShared, SnapshotOptions, SnapshotOutcome, Transferred};
use longboat_raft::{GroupId, HostId, Index, ProposeOptions, ReplicaId, Time};
use longboat_rsm::{Concurrent, DynMachine, Machine, MachineKind, OnDisk, Pending, Reads, RequestError};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// A pending client request.
#[derive(Debug)]
enum Request {
    Write { serial: u64, floor: u64, pending: Pending<u64> },
    Read { floor: u64, pending: Pending<Seen> },
    Snapshot { pending: Pending<SnapshotOutcome> },
    Index { floor: u64, least: Index, shared: Arc<GroupShared>, pending: Pending<Index> },
    Asked(Asked),
    Session(InSession),
}

/// A pending operator request.
#[derive(Debug)]
pub enum Asked {
    /// A membership change.
    Change {
        /// The replicas that it adds or whose role it changes.
        adds: Vec<ReplicaId>,
        /// The replicas that it removes.
        removes: Vec<ReplicaId>,
        /// The change is a single step, so a refusal means that none of it took effect.
        one_step: bool,
        /// The outcome.
        pending: Pending<Changed>,
    },
    /// A leader transfer.
    Transfer {
        /// The target.
        to: ReplicaId,
        /// The outcome.
        pending: Pending<Transferred>,
    },
    /// A change of the preferred leader.
    Prefer {
        /// The outcome.
        pending: Pending<()>,
    },
    /// A maintenance request.
    Kept(Kept),
    /// The removal of a replica's data.
    RemoveData {
        /// The replica.
        replica: ReplicaId,
        /// The outcome.
        pending: Pending<()>,
    },
}

/// The outcome of a request that the operator must act on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// A replica's data was removed.
    DataRemoved {
        /// The replica's host.
        host: HostId,
        /// The replica's group.
        group: GroupId,
        /// The replica.
        replica: ReplicaId,
    },
    /// A replica's addition was definitively rejected.
    Refused {
        /// The replica's group.
        group: GroupId,
        /// The replica.
        replica: ReplicaId,
    },
}

#[derive(Debug)]
struct Waiting {
    host: HostId,
    group: GroupId,
    request: Request,
}

/// Counts of client requests and their outcomes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outcomes {
    /// Requests made.
    pub requests: u64,
    /// Writes acknowledged.
    pub writes: u64,
    /// Linearizable reads answered.
    pub reads: u64,
    /// Snapshots saved on request.
    pub snapshots: u64,
    /// Local reads at a read index or an awaited index.
    pub index_reads: u64,
    /// Stale reads of a replica's local state.
    pub stale_reads: u64,
    /// Membership changes that took effect.
    pub changes: u64,
    /// Groups split off.
    pub splits: u64,
    /// Completed leader transfers.
    pub transfers: u64,
    /// Replicas whose data was removed.
    pub buried: u64,
    /// Snapshots exported.
    pub exports: u64,
    /// Groups that continued in a new epoch after a lost quorum.
    pub recoveries: u64,
    /// Outages of a host during which every group served.
    pub outages: u64,
    /// Groups that were restored into the running cluster.
    pub online_restores: u64,
    /// Starts in which a majority of the hosts lacked their volumes.
    pub empty_starts: u64,
    /// Hosts that claimed another cluster's ID, and were kept out.
    pub foreign_hosts: u64,
    /// New clusters that were founded from a backup.
    pub foundings: u64,
    /// Seats (permissions to create an initial member) that the catalog granted for groups started by hand.
    pub seats: u64,
    /// Data directory wipes after which the wiped hosts ran their start-up code while the other hosts were up.
    pub wipes: u64,
    /// Groups that were restored from plain exports.
    pub restored_exports: u64,
    /// Groups that were rolled back.
    pub rollbacks: u64,
    /// Rollbacks that finished although their caller had crashed.
    pub orphaned_rollbacks: u64,
    /// Writes that were acknowledged to front ends before the end of the episodes.
    pub front_end_writes: u64,
    /// Logs compacted on request.
    pub compactions: u64,
    /// Reads of pinned entries.
    pub pinned_reads: u64,
    /// Sessions registered.
    pub sessions: u64,
    /// Answered attempts of retryable commands.
    pub attempts: u64,
    /// Requests that were refused or timed out.
    pub errors: u64,
}

/// The requests that have completed since the last `Clients::collect`.
#[derive(Debug, Default)]
struct Completed {
    any: AtomicBool,
    requests: Mutex<Vec<u64>>,
}

#[derive(Debug)]
struct RequestWaker {
    completed: Arc<Completed>,
    request: u64,
}

impl Wake for RequestWaker {
    fn wake(self: Arc<Self>) {
        self.completed.requests.lock().push(self.request);
        self.completed.any.store(true, Ordering::Relaxed);
    }
}

/// All clients of a simulation.
#[derive(Debug)]
pub struct Clients {
    pub(crate) oracle: Arc<Oracle>,
    waiting: BTreeMap<u64, Waiting>,
    next_request: u64,
    next_serial: u64,
    /// The checker of proposal order. `None` if the network reorders the frames of a lane, which no real transport may
    /// do.
    pub(crate) order: Option<ProposalOrder>,
    completed: Arc<Completed>,
    /// Writes from this serial number on show whether their group makes progress.
    probes_from: u64,
    progressed: BTreeSet<GroupId>,
    ended: Vec<Ended>,
    /// Successful exports that have not been verified yet.
    pub(crate) exports: Vec<Exported>,
    /// Log pins.
    pub(crate) held: Vec<Held>,
    /// The clients that retry commands.
    pub(crate) sessions: Sessions,
    /// Counts so far.
    pub outcomes: Outcomes,
}

impl Clients {
    /// Creates clients without pending requests.
    pub(crate) fn new(around: &Surroundings, sessions: Sessions) -> Self {
        let is_ordered = around.swarm.streams.is_some() || !around.swarm.network.reorder;
        Self {
            oracle: Arc::clone(&around.oracle),
            order: is_ordered.then(ProposalOrder::default),
            waiting: BTreeMap::new(),
            next_request: 0,
            next_serial: 1,
            completed: Arc::default(),
            probes_from: u64::MAX,
            progressed: BTreeSet::new(),
            ended: Vec::new(),
            exports: Vec::new(),
            held: Vec::new(),
            sessions,
            outcomes: Outcomes::default(),
        }
    }

    /// Starts a progress check: only writes that begin after this call count as progress.
    pub fn expect_progress(&mut self) {
        self.probes_from = self.next_serial;
        self.progressed.clear();
    }

    /// Whether the group has acknowledged a write that began after [`Self::expect_progress`].
    pub fn has_progressed(&self, group: GroupId) -> bool {
        self.progressed.contains(&group)
    }

    /// The number of pending requests.
    pub fn open(&self) -> usize {
        self.waiting.len()
    }

    /// Describes the first few pending requests.
    pub fn describe(&self) -> String {
        let some = self.waiting.values().take(3).map(|w| format!("host {} group {} {:?}", w.host, w.group, w.request));
        format!("{}, among them {}", self.waiting.len(), some.collect::<Vec<_>>().join(", "))
    }

    /// Proposes a new write and returns its serial number.
    pub fn write(&mut self, host: HostId, shared: &GroupShared, padding: usize, deadline: Time) -> u64 {
        self.write_with(host, shared, padding, ProposeOptions::default(), deadline)
    }

    /// As [`Clients::write`], with these options.
    pub fn write_with(
        &mut self,
        host: HostId,
        shared: &GroupShared,
        padding: usize,
        options: ProposeOptions,
        deadline: Time,
    ) -> u64 {
        let serial = self.next_serial;
        self.next_serial += 1;
        let floor = self.oracle.write_begins(shared.group, serial, options.expected_term);
        match shared.enqueue::<Ledger>(std::iter::once(Add { serial, padding }), options, deadline) {
            Ok(mut parts) => {
                let (completion, slots) = parts.pop().expect("one command, one part");
                let pending = Pending::new(completion, slots.start);
                self.wait(host, shared.group, Request::Write { serial, floor, pending });
            }
            Err(error) => {
                self.outcomes.requests += 1;
                self.outcomes.errors += 1;
                self.oracle.write_refused(shared.group, serial, &error);
            }
        }
        serial
    }

    /// Reads linearizably.
    pub fn read(&mut self, host: HostId, shared: &GroupShared, deadline: Time) {
        let floor = self.oracle.read_begins(shared.group);
        let asked = match shared.machine.kind() {
            MachineKind::OnDisk => shared.read_inline::<OnDisk<DiskList>>((), deadline),
            MachineKind::Concurrent => shared.read_inline::<Concurrent<ConcurrentList>>((), deadline),
            MachineKind::Exclusive => shared.read_inline::<Ledger>((), deadline),
        };
        if let Ok(pending) = asked {
            self.wait(host, shared.group, Request::Read { floor, pending });
        }
    }

    /// Asks for a snapshot.
    pub fn snapshot(&mut self, host: HostId, shared: &GroupShared, deadline: Time) {
        let Ok(pending) = shared.enqueue_snapshot(SnapshotOptions::default(), deadline) else { return };
        self.wait(host, shared.group, Request::Snapshot { pending });
    }

    /// Requests a read index, for a local read at that index.
    pub fn read_index(&mut self, host: HostId, shared: &Arc<GroupShared>, deadline: Time) {
        let floor = self.oracle.read_begins(shared.group);
        if let Ok(pending) = shared.enqueue_read_index(deadline) {
            let (least, shared) = (Index::ZERO, Arc::clone(shared));
            self.wait(host, shared.group, Request::Index { floor, least, shared, pending });
        }
    }

    /// Reads a replica's local state: at once if `more` is zero, or else once it has applied `more - 1` entries beyond
    /// the group's highest applied index.
    pub fn look_here(&mut self, host: HostId, shared: &Arc<GroupShared>, more: u64, deadline: Time) {
        if more == 0 {
            // The replica may lag, but its state is committed, so any later read must include it.
            let seen = length_here(shared);
            self.outcomes.stale_reads += u64::from(seen.is_some());
            return seen.into_iter().for_each(|count| self.oracle.read_done(shared.group, count, 0));
        }
        let floor = self.oracle.read_begins(shared.group);
        let least = Index(self.oracle.last_applied(shared.group).0 + more - 1);
        if let Ok(pending) = shared.enqueue_wait(least, deadline) {
            let shared = Arc::clone(shared);
            self.wait(host, shared.group, Request::Index { floor, least, shared, pending });
        }
    }

    /// Tracks an operator request.
    pub fn ask(&mut self, host: HostId, group: GroupId, asked: Asked) {
        self.wait(host, group, Request::Asked(asked));
    }

    /// Whether an operator request for this group is pending.
    pub fn asks(&self, group: GroupId) -> bool {
        self.waiting.values().any(|w| w.group == group && matches!(w.request, Request::Asked(_)))
    }

    /// The exports that were reported since the last call.
    pub(crate) fn take_exports(&mut self) -> Vec<Exported> {
        std::mem::take(&mut self.exports)
    }

    pub(crate) fn violate(&self, what: String) {
        self.oracle.violate(what);
    }

    /// Takes the operator's outcomes since the last call.
    pub fn take_ended(&mut self) -> Vec<Ended> {
        std::mem::take(&mut self.ended)
    }

    /// Handles a failed membership change. If the error is definitive, its additions must never take effect.
    pub fn change_refused(&mut self, group: GroupId, adds: &[ReplicaId], error: &RequestError) {
        if error.may_have_applied() {
            return;
        }
        // A role change of an existing member is not an addition.
        for replica in adds.iter().copied().filter(|r| !self.oracle.ever_had(group, *r)) {
            self.oracle.addition_refused(group, replica, error);
            self.ended.push(Ended::Refused { group, replica });
        }
    }

    fn wait(&mut self, host: HostId, group: GroupId, request: Request) {
        self.oracle.traffic.lock().progressed(group);
        let number = self.next_request;
        self.next_request += 1;
        self.outcomes.requests += 1;
        self.waiting.insert(number, Waiting { host, group, request });
        self.poll_request(number);
    }

    /// Processes the requests that have completed since the last call. Returns whether there were any.
    pub fn collect(&mut self) -> bool {
        if !self.completed.any.load(Ordering::Relaxed) {
            return false;
        }
        self.completed.any.store(false, Ordering::Relaxed);
        let completed = std::mem::take(&mut *self.completed.requests.lock());
        for number in completed {
            self.poll_request(number);
        }
        true
    }

    /// Abandons the requests and pins of a host whose process has stopped.
    pub fn forget(&mut self, host: HostId) {
        self.held.retain(|held| held.host() != host);
        let (lost, waiting) = std::mem::take(&mut self.waiting).into_iter().partition(|(_, w)| w.host == host);
        self.waiting = waiting;
        let lost: BTreeMap<u64, Waiting> = lost;
        for lost in lost.into_values() {
            if let Request::Session(request) = &lost.request {
                self.lost(lost.group, request);
            }
        }
    }

    fn poll_request(&mut self, number: u64) {
        let Some(mut waiting) = self.waiting.remove(&number) else { return };
        let waker = Waker::from(Arc::new(RequestWaker { completed: Arc::clone(&self.completed), request: number }));
        let mut cx = Context::from_waker(&waker);
        if let Request::Asked(asked) = &mut waiting.request {
            let open = self.poll_asked(waiting.host, waiting.group, asked, &mut cx);
            if open {
                self.waiting.insert(number, waiting);
            }
            return;
        }
        if let Request::Session(asked) = &mut waiting.request {
            let open = self.look_in_session(waiting.group, asked, &mut cx);
            if open {
                self.waiting.insert(number, waiting);
            }
            return;
        }
        let (group, outcomes) = (waiting.group, &mut self.outcomes);
        let open = match &mut waiting.request {
            Request::Write { serial, floor, pending } => match Pin::new(pending).poll(&mut cx) {
                Poll::Pending => true,
                Poll::Ready(Ok(position)) => {
                    outcomes.writes += 1;
                    if *serial >= self.probes_from {
                        self.progressed.insert(group);
                    }
                    self.oracle.write_done(group, *serial, position, *floor);
                    if let Some(order) = &mut self.order
                        && let Err(what) = order.acknowledged(waiting.host, group, *serial, position)
                    {
                        self.oracle.violate(what);
                    }
                    false
                }
                Poll::Ready(Err(error)) => {
                    outcomes.errors += 1;
                    if !error.may_have_applied() {
                        self.oracle.write_refused(group, *serial, &error);
                    }
                    false
                }
            },
            Request::Read { floor, pending } => match Pin::new(pending).poll(&mut cx) {
                Poll::Pending => true,
                Poll::Ready(answer) => {
                    match answer {
                        Ok(seen) => {
                            outcomes.reads += 1;
                            self.oracle.read_done(group, seen.count, *floor);
                        }
                        Err(_) => outcomes.errors += 1,
                    }
                    false
                }
            },
            Request::Index { floor, least, shared, pending } => match Pin::new(pending).poll(&mut cx) {
                Poll::Pending => true,
                Poll::Ready(answer) => {
                    match answer {
                        Ok(index) => {
                            outcomes.index_reads += 1;
                            if index < *least {
                                self.oracle
                                    .violate(format!("group {group}: a wait for index {least} returned {index}"));
                            }
                            self.oracle.read_here(shared, index, *floor);
                        }
                        Err(_) => outcomes.errors += 1,
                    }
                    false
                }
            },
            Request::Asked(_) | Request::Session(_) => unreachable!("handled above"),
            Request::Snapshot { pending } => match Pin::new(pending).poll(&mut cx) {
                Poll::Pending => true,
                Poll::Ready(outcome) => {
                    match outcome {
                        Ok(_) => outcomes.snapshots += 1,
                        Err(_) => outcomes.errors += 1,
                    }
                    false
                }
            },
        };
        if open {
            self.waiting.insert(number, waiting);
        }
    }

    /// Polls an operator request. Returns whether it is still pending.
    fn poll_asked(&mut self, host: HostId, group: GroupId, asked: &mut Asked, cx: &mut Context<'_>) -> bool {
        match asked {
            Asked::Change { adds, removes, one_step, pending } => match Pin::new(pending).poll(cx) {
                Poll::Pending => return true,
                Poll::Ready(Ok(changed)) => {
                    self.outcomes.changes += 1;
                    if changed.change_id != changed.membership.change_id {
                        self.oracle.violate(format!(
                            "group {group}: the change ID differs from the membership's: {changed:?}"
                        ));
                    }
                    self.oracle.change_done(group, &changed.membership, adds, removes);
                }
                Poll::Ready(Err(error)) => {
                    self.outcomes.errors += 1;
                    if *one_step {
                        let adds = std::mem::take(adds);
                        self.change_refused(group, &adds, &error);
                    }
                }
            },
            Asked::Transfer { to, pending } => match Pin::new(pending).poll(cx) {
                Poll::Pending => return true,
                Poll::Ready(Ok(done)) => {
                    self.outcomes.transfers += 1;
                    if done.leader != *to {
                        self.oracle.violate(format!("group {group}: the leader transfer to {to} returned {done:?}"));
                    }
                    self.oracle.transferred(group, done.leader, done.term);
                }
                Poll::Ready(Err(_)) => self.outcomes.errors += 1,
            },
            Asked::Prefer { pending } => match Pin::new(pending).poll(cx) {
                Poll::Pending => return true,
                Poll::Ready(done) => self.outcomes.errors += u64::from(done.is_err()),
            },
            Asked::Kept(kept) => return self.look_kept(host, group, kept, cx),
            Asked::RemoveData { replica, pending } => match Pin::new(pending).poll(cx) {
                Poll::Pending => return true,
                Poll::Ready(Ok(())) => {
                    self.outcomes.buried += 1;
                    self.ended.push(Ended::DataRemoved { host, group, replica: *replica });
                }
                Poll::Ready(Err(_)) => self.outcomes.errors += 1,
            },
        }
        false
    }
}

/// The current length of a replica's list. `None` if the replica is closed or its state machine is busy.
pub(crate) fn length_here(shared: &GroupShared) -> Option<u64> {
    shared.check_open().ok()?;
    let machine = shared.machine.try_lock()?;
    let mut pending = match shared.machine.kind() {
        MachineKind::OnDisk => ask::<OnDisk<DiskList>>(shared, &**machine),
        MachineKind::Concurrent => ask::<Concurrent<ConcurrentList>>(shared, &**machine),
        MachineKind::Exclusive => ask::<Ledger>(shared, &**machine),
    };
    match Pin::new(&mut pending).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(Ok(seen)) => Some(seen.count),
        _ => None,
    }
}

fn ask<S: Machine<Query = (), Answer = Seen>>(shared: &GroupShared, machine: &dyn DynMachine) -> Pending<Seen> {
    let mut reads = Reads::<S>::new();
    let pending = reads.add(());
    shared.lookup(Some(machine), Box::new(reads));
    pending
}

/// A replica's applied index.
pub(crate) fn applied_here(shared: &GroupShared) -> Index {
    shared.published.applied()
}
