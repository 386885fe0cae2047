//! Starting and stopping replicas. Never blocks on workers, and may be called from inside a state machine.

use crate::config::{CHUNK_BYTES_MAX, ReplicaConfig};
use crate::error::{HOW_TO_GROW, StartError};
use crate::events::ReplicaEvent;
use crate::group::admin::Reply;
use crate::group::{GroupParts, GroupShared};
use crate::host::first_state::{first_run, initial_state};
use crate::host::load_log::read_log;
use crate::host::open_machine::{NewStorage, Opened, StartPoint};
use crate::host::restart_check::check_members;
use crate::host::stored::{QuarantinedReplica, is_blank};
use crate::log::first_write::FIRST_WRITES_MAX;
use crate::log::inbox::WriterInbox;
use crate::log::writer::SealedBatch;
use crate::mailbox::Command;
use crate::replica::Replica;
use crate::snapshot::SnapshotIo;
use crate::snapshot::gc::remove_orphans;
use crate::state::HostShared;
use crate::state::registry::factories::BuiltReplica;
use crate::util::NEVER;
use crate::util::parallel::map_in_parallel;
use ahash::{AHashMap, AHashSet};
use bytes::Bytes;
use crossbeam_channel::Sender;
use longboat_logdb::{GroupState, LogReader, SnapshotRecord};
use longboat_raft::{
    Core, CoreConfig, Fingerprint, GroupId, Guard, HardState, Index, LogPos, Membership, ReplicaId, ReplicaKind,
    Restored, Run, SnapshotMeta,
};
use longboat_rsm::{DynMachine, MachineKind, Pending, RequestError, WitnessMachine};
use parking_lot::Mutex;
use std::any::TypeId;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The number of election timeouts that a write may take before a leader considers its disk stalled. One timeout would
/// suffice for a single slow disk. But if all disks are slow, a new leader would be no better.
const DISK_STALL_TIMEOUTS: u64 = 2;

/// How a replica is started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// With the initial membership, which must be the same on every host. Restarts the replica if it exists.
    Bootstrap(Arc<Membership>),
    /// Joins a group that has added it, and gets all state from the leader. A stored replica that never had an entry
    /// or a snapshot forgets its initial members.
    Join,
    /// Restarts an existing replica.
    Restart,
    /// Starts a new group from this locally durable snapshot. Every member's host starts its replica in the same way.
    Snapshot(Box<SnapshotRecord>, Fingerprint),
    /// Like `Snapshot`, for a child whose parent has put the child's state in the storage. The snapshot holds only
    /// metadata.
    InPlace(Box<SnapshotRecord>, Fingerprint),
    /// Like [`Start::Bootstrap`], with an encoded command as the first entry. It must be the same on every host too.
    Create(Arc<Membership>, Bytes),
}

/// A replica to start.
pub struct StartSpec {
    /// The start mode.
    pub start: Start,
    /// Settings.
    pub config: ReplicaConfig,
    /// The replica's empty state machine.
    pub machine: Box<dyn DynMachine>,
    /// The state machine's type.
    pub machine_type: TypeId,
}

impl StartSpec {
    /// Starts a replica that a factory has built.
    pub fn of(start: Start, built: BuiltReplica) -> Self {
        Self { start, config: built.config, machine: built.machine, machine_type: built.machine_type }
    }
}

/// The maximum unacknowledged append bytes per follower.
const INFLIGHT_BYTES_MAX: u64 = 64 << 20;
/// The maximum unacknowledged appends per follower.
const INFLIGHT_APPENDS_MAX: usize = 256;
/// The snapshot size from which a starting replica reads the snapshot's lease setting separately, before it loads the
/// state. Loading all of a smaller snapshot takes hardly longer than that read.
const LARGE_SNAPSHOT_BYTES: u64 = 1 << 20;

fn election_spread(group: GroupId) -> u64 {
    mix(0, group.0, 0)
}

/// The voter whose turn to campaign comes first after a start; see [`Core::start_early`].
pub fn first_candidate(group: GroupId, membership: &Membership) -> Option<ReplicaId> {
    let voters = membership.voters.len() as u64;
    let at = (voters - election_spread(group).checked_rem(voters)?) % voters;
    membership.voters.iter().nth(at as usize).copied()
}

/// Starts and stops replicas of one host.
pub struct Starter {
    pub(crate) host: Arc<HostShared>,
    pub(super) writer: Arc<WriterInbox>,
    pub(crate) reader: Arc<dyn LogReader>,
    /// Serializes starts, which read a group's stored state and replace it later.
    starting: Mutex<()>,
    /// Groups whose state machine is being opened, to exclude concurrent opens.
    opening: Mutex<AHashSet<GroupId>>,
    /// The replicas that an import has replaced, and whose storage has yet to be deleted.
    pub(super) replaced: Mutex<Vec<(GroupId, ReplicaId)>>,
    /// The number of replica starts since the host started.
    incarnations: AtomicU64,
    /// For each step worker, the channel on which it receives newly built replicas.
    loaders: Vec<Sender<Box<Replica>>>,
    pub(super) snapshots: Arc<SnapshotIo>,
}

/// A new replica's hard state, and its first entry if it begins with one.
type FirstState = (HardState, Option<Box<Run>>);

/// Groups that one call is about to start.
struct Claim<'a> {
    starter: &'a Starter,
    groups: Vec<GroupId>,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        let mut opening = self.starter.opening.lock();
        for group in &self.groups {
            opening.remove(group);
        }
        opening.shrink_to_fit();
    }
}

impl Starter {
    pub(crate) fn new(
        writer: Arc<WriterInbox>,
        snapshots: Arc<SnapshotIo>,
        loaders: Vec<Sender<Box<Replica>>>,
        groups: Vec<GroupState>,
    ) -> Arc<Self> {
        let states: AHashMap<_, _> = groups.into_iter().map(|s| (s.group, s)).collect();
        let replaced = remove_orphans(&snapshots, &states);
        let (host, reader) = (Arc::clone(&snapshots.host), Arc::clone(&snapshots.reader));
        host.registry.restore(states.into_values());
        Arc::new(Self {
            host,
            writer,
            reader,
            starting: Mutex::default(),
            opening: Mutex::default(),
            replaced: Mutex::new(replaced),
            incarnations: AtomicU64::default(),
            loaders,
            snapshots,
        })
    }

    /// Returns a file of the log store that was deleted or moved under this host. Blocks.
    pub fn missing_log_file(&self) -> Option<PathBuf> {
        self.reader.missing_file()
    }

    /// The groups that the store holds and that are not running, sorted.
    pub fn stopped(&self) -> Vec<GroupId> {
        self.stopped_replicas().into_iter().map(|(group, _)| group).collect()
    }

    /// The replicas that the store holds and that are not running, sorted.
    pub fn stopped_replicas(&self) -> Vec<(GroupId, ReplicaId)> {
        let mut found = self.host.registry.filter_stored(|s| Some((s.group, s.bootstrap.replica)));
        found.sort_unstable();
        found
    }

    /// Starts all of the replicas or none, and writes their new records in batches.
    ///
    /// # Errors
    /// The error of the first replica that cannot start.
    pub fn start(&self, specs: Vec<StartSpec>) -> Result<Vec<Arc<GroupShared>>, StartError> {
        self.start_unseated(specs, &BTreeSet::new())
    }

    /// Like [`Self::start`], but the replicas of the `unseated` groups wait for [`GroupShared::seat`]. The store must
    /// have nothing of those groups, and their snapshots need not exist until then.
    ///
    /// # Errors
    /// The error of the first replica that cannot start.
    pub fn start_unseated(
        &self,
        specs: Vec<StartSpec>,
        unseated: &BTreeSet<GroupId>,
    ) -> Result<Vec<Arc<GroupShared>>, StartError> {
        if self.host.lifecycle.is_closing() {
            return Err(StartError::Closed("the host is closing".to_owned()));
        }
        if let Some(reason) = self.host.lifecycle.failure() {
            return Err(StartError::Closed(reason));
        }
        let alone = specs.len() == 1;
        let (mut specs, _claim) = self.open_all(specs)?;
        if let [(spec, opened)] = &specs[..]
            && let Some(reason) = opened.failed.clone()
        {
            return Err(StartError::Machine { group: spec.config.group, reason });
        }
        for (spec, opened) in &mut specs {
            opened.recovered = self.begin_epoch(&spec.config, opened)?.map(Box::new);
        }
        let _one_at_a_time = self.starting.lock();
        let mut room = self.host.budgets.memory().start_budget();
        let mut built = Vec::with_capacity(specs.len());
        let (mut continued, mut new) = (Vec::new(), Vec::new());
        for (spec, opened) in specs {
            let group = spec.config.group;
            self.check_not_loaded(group)?;
            if self.host.registry.is_removing(group) {
                return Err(StartError::BeingRemoved(group));
            }
            // Reading the log may be slow, so the registry is not locked meanwhile.
            let mut state = self.host.registry.stored(group);
            if let Some(state) = state.as_mut().filter(|state| spec.start == Start::Join && can_rejoin(state)) {
                state.bootstrap.membership = Membership::default();
                state.bootstrap.fingerprint = Fingerprint::UNKNOWN;
                new.push((built.len(), (state.hard_state, None)));
            }
            let is_unseated = unseated.contains(&group);
            if is_unseated && state.is_some() {
                return Err(StartError::AlreadyStarted(group));
            }
            let (replica, first) = self.build(spec, opened, state, room, is_unseated)?;
            room = room.saturating_sub(replica.core.cached_bytes());
            if let Some(error) = replica.shared.refusal().filter(|_| alone) {
                return Err(StartError::Machine { group, reason: error.to_string() });
            }
            match first {
                Some(_) if is_unseated => {}
                Some(first) => new.push((built.len(), first)),
                None => continued.push(group),
            }
            built.push(replica);
        }
        let started: Vec<_> = built.iter().map(|r| Arc::clone(&r.shared)).collect();
        self.host.registry.start(&started, &continued, &self.host.lifecycle)?;
        // Submit the bootstrap records before the workers load the replicas, so that each replica's later writes follow
        // its bootstrap record.
        for part in new.chunks_mut(FIRST_WRITES_MAX) {
            let first_writes =
                part.iter_mut().map(|(at, (state, run))| built[*at].first_write(*state, run.take())).collect();
            self.writer.push(SealedBatch { first_writes, ..SealedBatch::default() });
            let updates =
                Vec::from_iter(part.iter().filter_map(|(at, (state, _))| built[*at].first_snapshot_update(*state)));
            if !updates.is_empty() {
                self.writer.push(SealedBatch { updates, ..SealedBatch::default() });
            }
        }
        for replica in built {
            let worker = replica.shared.worker();
            // A worker that has exited drops the replica, which fails its requests.
            if self.loaders[worker].send(replica).is_ok() {
                self.host.command(worker, Command::Start);
            }
        }
        Ok(started)
    }

    /// Checks the bootstrap of a replica that is not stored.
    ///
    /// # Errors
    /// If a restored backup has used the group's ID.
    pub fn check_not_restored(&self, group: GroupId, replica: ReplicaId) -> Result<(), StartError> {
        if self.host.registry.ancestors.is_restored(group) {
            tracing::warn!(%group, "not bootstrapping a group whose ID a restored backup has used; restore or join it, or use a new group ID");
            return Err(StartError::Removed { group, replica });
        }
        Ok(())
    }

    /// Fails if a replica of the group may be using its storage. The jobs of a quarantined replica may still be
    /// running.
    fn check_not_loaded(&self, group: GroupId) -> Result<(), StartError> {
        match self.host.group(group) {
            Some(shared) if shared.is_closed() && self.host.is_stalled(&shared) => {
                Err(StartError::MachineStalled(group))
            }
            Some(_) => Err(StartError::AlreadyStarted(group)),
            None if self.host.registry.is_quarantined(group) => Err(StartError::Quarantined(group)),
            None => Ok(()),
        }
    }

    /// Opens the state machines' storage in parallel and with no lock held, since user code may be slow. Opens nothing
    /// if one of the replicas is running or starting, and so may be using its storage.
    fn open_all(&self, specs: Vec<StartSpec>) -> Result<(Vec<(StartSpec, Opened)>, Claim<'_>), StartError> {
        let mut claim = Claim { starter: self, groups: Vec::with_capacity(specs.len()) };
        {
            let mut opening = self.opening.lock();
            for group in specs.iter().map(|s| s.config.group) {
                self.check_not_loaded(group)?;
                if !opening.insert(group) {
                    return Err(StartError::AlreadyStarted(group));
                }
                claim.groups.push(group);
            }
        }
        let stop = self.host.lifecycle.closing_signal();
        let open = |mut spec: StartSpec| {
            let machine = std::mem::replace(&mut spec.machine, Box::new(WitnessMachine));
            (spec, Opened::open(machine, &stop))
        };
        let on_disk = specs.iter().filter(|spec| spec.machine.kind() == MachineKind::OnDisk).count();
        Ok((map_in_parallel(specs, on_disk.min(self.host.config.opens_max), open), claim))
    }

    /// Builds a stored or new replica, and returns the initial state of a new replica. Reads at most `room` bytes of
    /// log.
    fn build(
        &self,
        spec: StartSpec,
        mut opened: Opened,
        state: Option<GroupState>,
        room: usize,
        is_unseated: bool,
    ) -> Result<(Box<Replica>, Option<FirstState>), StartError> {
        let StartSpec { start, config, machine_type, .. } = spec;
        let (group, id) = (config.group, config.replica);
        if state.as_ref().is_some_and(|s| s.bootstrap.gone.contains(&id)) {
            return Err(StartError::Removed { group, replica: id });
        }
        if let Some(corrupt) = state.as_ref().and_then(QuarantinedReplica::of) {
            return Err(corrupt.refusal());
        }
        let has_snapshot = matches!(start, Start::Snapshot(..) | Start::InPlace(..));
        let storage = match start {
            Start::InPlace(..) => NewStorage::Seeded,
            Start::Join | Start::Snapshot(..) => NewStorage::Replaced,
            _ => NewStorage::Empty,
        };
        let first_run =
            if let Start::Create(_, command) = &start { Some(first_run(command, config.witness)) } else { None };
        let given = if let Start::Bootstrap(members) | Start::Create(members, _) = &start {
            Some(Arc::clone(members))
        } else {
            None
        };
        let is_recovered = opened.recovered.is_some();
        let (state, new) = match opened.recovered.take().map(|recovered| *recovered).or(state) {
            Some(state) if is_recovered => (state, true),
            // A crash during a start from a snapshot may have left only the bootstrap record. Such a blank replica is
            // created again.
            Some(state) if !(state.removed || has_snapshot && is_blank(&state)) => (state, false),
            former => {
                if given.is_some() {
                    self.check_not_restored(group, id)?;
                }
                let mut first = initial_state(start, group, id, self.host.config.host)?;
                // Even a replica without a log or a snapshot may have voted, so keep its term and vote.
                if let Some(blank) = former.as_ref().filter(|s| !s.removed && s.bootstrap.replica == id)
                    && blank.hard_state.term >= first.hard_state.term
                {
                    first.hard_state = HardState { commit: first.hard_state.commit, ..blank.hard_state };
                }
                // Removed replica IDs stay removed when the group returns under a new replica ID.
                first.bootstrap.gone = former.map(|s| s.bootstrap.gone).unwrap_or_default();
                (first, true)
            }
        };
        if new && !is_recovered {
            let begun = opened.prepare_new(self.snapshots.store(), (group, id), storage);
            begun.map_err(|reason| StartError::Machine { group, reason })?;
        }
        if state.bootstrap.replica != id {
            return Err(StartError::ReplicaMismatch { group, asked: id, found: state.bootstrap.replica });
        }
        let snapshot = state.snapshot.as_ref().map(|s| s.meta.clone());
        let applied = snapshot.as_ref().map_or(Index::ZERO, |s| s.pos.index);
        let membership = snapshot.as_ref().map_or_else(|| state.bootstrap.membership.clone(), |s| s.membership.clone());
        check_kind(&config, &membership)?;
        let members_known = given.map_or(Ok(true), |given| check_members(&*self.reader, &state, &given))?;
        let membership = self.host.interner.membership(Arc::new(membership));
        let epoch = state.bootstrap.epoch;
        let start_point = match is_unseated {
            true => StartPoint::of_unseated(&opened),
            false => StartPoint::find(&mut opened, self.snapshots.store(), (group, id, epoch), state.snapshot.as_ref()),
        };
        let first_run = first_run.filter(|_| new && !is_recovered);
        let restored = Restored {
            hard_state: state.hard_state,
            membership: Arc::clone(&membership),
            start: state.start,
            last: state.last,
            terms: state.terms.clone(),
            runs: match &first_run {
                Some(run) => vec![run.clone()],
                None => read_log(&*self.reader, &state, applied, room)?,
            },
            applied,
            machine: start_point.machine,
            guard: start_point.guard,
        };
        let seed = mix(self.host.config.seed, group.0, id.0);
        let core_config = self.core_config(&config, seed);
        let mut core = Core::new(core_config, restored, self.host.clock.now())
            .map_err(|source| StartError::InvariantViolation { group, source })?;
        let shared_config = self.host.interner.config(core.shared_config());
        core.share(&membership, &shared_config);
        core.start_early(election_spread(group));
        if new && !is_unseated && (snapshot.is_some() || first_run.is_some()) {
            core.await_restored_state();
        }
        let snapshot_entries = config.snapshot_entries;
        let incarnation = self.new_incarnation(seed);
        let first_sequence = (incarnation >> 16) + 1;
        let initial_membership = match &state.bootstrap.membership {
            initial if *initial == *membership => Arc::clone(&membership),
            initial => Arc::new(initial.clone()),
        };
        let parts = GroupParts {
            group,
            replica: id,
            history: state.bootstrap.history(),
            membership,
            initial_membership,
            machine: opened.machine,
            machine_type,
            witness: config.witness,
            sessions_max: config.sessions_max,
            compression: config.snapshot_compression,
            entry_compression: config.entry_compression,
            snapshot_entries,
            first_sequence,
        };
        let shared = GroupShared::new(&self.host, parts);
        shared.set_unseated(is_unseated);
        self.stop_if_superseded(&shared, &state);
        if !members_known {
            tracing::warn!(%group, replica = %id, remedy = HOW_TO_GROW, "bootstrap list matches no known membership; using the stored members");
            shared.emit(|| ReplicaEvent::BootstrapIgnored { remedy: HOW_TO_GROW });
        }
        shared.published.snapshot.store(applied.0, Ordering::Relaxed);
        shared.schedule_snapshot(applied);
        if start_point.is_current {
            shared.published.applied.store(applied.0, Ordering::Release);
            core.restore_lease(shared.lineage().lease_nanos());
        } else if state.snapshot.as_ref().is_some_and(|record| record.bytes >= LARGE_SNAPSHOT_BYTES) {
            self.snapshots.lease_nanos(&shared, applied).into_iter().for_each(|nanos| core.restore_lease(nanos));
        }
        shared.machine.set_lost(start_point.former);
        if start_point.guard != Guard::None {
            shared.emit(|| ReplicaEvent::SnapshotNeeded);
        }
        let older =
            self.older_snapshots(&shared, snapshot.as_ref().filter(|_| start_point.recover.is_some()), state.start);
        let mut replica = Replica::new(shared, core, &config, state.bootstrap, incarnation);
        if let Some(reason) = opened.failed {
            replica.shared.machine_failed(reason);
        }
        if !is_unseated {
            let StartPoint { recover, is_current, .. } = start_point;
            replica.restore_snapshots(&self.snapshots, state.snapshot, &older, recover, is_current);
        }
        // Makes the initial state visible before the worker's first round.
        replica.publish();
        Ok((Box::new(replica), new.then_some((state.hard_state, first_run.map(Box::new)))))
    }

    /// The older snapshots that the log continues from, in ascending order: the fallbacks for the first recovery.
    fn older_snapshots(&self, shared: &GroupShared, newest: Option<&SnapshotMeta>, start: LogPos) -> Vec<Index> {
        let Some(newest) = newest.filter(|_| !shared.witness) else { return Vec::new() };
        let found = self.snapshots.store().list(shared.group, shared.replica).unwrap_or_default();
        let reached = |index: &Index| *index >= start.index && *index < newest.pos.index;
        let older: Vec<Index> = found.into_iter().filter(reached).collect();
        shared.set_fallbacks(older.iter().rev().copied().collect());
        older
    }

    /// Returns the number that identifies this incarnation of a replica in its proposals.
    ///
    /// The number must be unique, or an earlier incarnation's entry could complete a new proposal that was in fact
    /// lost. The number combines the host's seed, which changes on every host start, with a counter. A clock could give
    /// two starts the same value.
    fn new_incarnation(&self, seed: u64) -> u64 {
        let count = self.incarnations.fetch_add(1, Ordering::Relaxed);
        mix(seed, count, 1) | 1
    }

    /// Whether the replica leaves failure detection to the hosts. The hosts' detection must be no slower than the
    /// replica's own timeout, and a follower that times out by mistake must not disrupt its leader.
    fn delegates(&self, config: &ReplicaConfig) -> bool {
        let is_prompt = self.host.config.suspect_after_nanos <= config.election_timeout_nanos;
        is_prompt && config.pre_vote && config.check_quorum && config.quiesce_after_nanos > 0
    }

    fn core_config(&self, config: &ReplicaConfig, seed: u64) -> CoreConfig {
        CoreConfig {
            replica: config.replica,
            seed,
            election_timeout_nanos: config.election_timeout_nanos,
            heartbeat_interval_nanos: config.heartbeat_interval_nanos,
            // A chunk of proposals is closed only after it exceeds `CHUNK_BYTES_MAX`, and must still fit in one append
            // message.
            append_bytes_max: 2 * CHUNK_BYTES_MAX,
            append_runs_max: longboat_transport::wire::APPEND_RUNS_MAX,
            inflight_appends_max: INFLIGHT_APPENDS_MAX,
            inflight_bytes_max: INFLIGHT_BYTES_MAX,
            paced: true,
            log_cache_bytes_max: self.host.config.log_cache_bytes_max,
            unapplied_bytes_max: config.unapplied_bytes_max,
            pre_vote: config.pre_vote,
            check_quorum: config.check_quorum,
            preferred: config.preferred,
            witness: config.witness,
            quiesce_after_nanos: config.quiesce_after_nanos,
            delegates: self.delegates(config),
            paced_elections: true,
            checks_transfer_target: true,
            leases: true,
            lease_nanos: self
                .host
                .leases
                .get()
                // The catalog gets no lease, because its reads must prove that a quorum is reachable: a change that is
                // proposed without a quorum could still be committed later.
                .filter(|policy| !self.host.factories.is_catalog(config.group) && (policy.covers)(config.group))
                .map_or(0, |policy| policy.nanos),
            disk_timeout_nanos: DISK_STALL_TIMEOUTS * config.election_timeout_nanos,
            ..CoreConfig::default()
        }
    }

    /// Removes all stored data of a stopped or stopping replica.
    ///
    /// # Errors
    /// [`RequestError::StillRunning`] if it is running, [`RequestError::GroupNotFound`] if it has no data, and
    /// [`RequestError::ReplicaNotKnown`] if it is quarantined and its ID is unknown.
    pub fn remove_data(&self, group: GroupId) -> Result<Pending<()>, RequestError> {
        let (pending, reply) = Reply::new(NEVER);
        if let Some(reply) = self.host.registry.request_removal(group, reply, &self.host.lifecycle)? {
            self.host.command(GroupShared::worker_for(&self.host, group), Command::RemoveData(group, reply));
        }
        Ok(pending)
    }

    /// Stops the group's replica and keeps its data. It can be restarted once its writes are durable.
    ///
    /// Returns false if it is not running.
    pub fn stop(&self, group: GroupId) -> bool {
        self.host.group(group).map(|shared| self.stop_incarnation(shared)).is_some()
    }

    /// Stops this incarnation of a replica, unless it has stopped already.
    pub fn stop_incarnation(&self, shared: Arc<GroupShared>) {
        shared.begin_stopping();
        self.host.mailboxes.step(shared.worker()).command(Command::Stop(shared));
    }
}

impl std::fmt::Debug for Starter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Starter").finish_non_exhaustive()
    }
}

/// Whether a bootstrapped replica may forget its initial members, and join the group instead. It has acknowledged no
/// entry, so its term and vote are all that it must keep.
fn can_rejoin(state: &GroupState) -> bool {
    !state.removed && !is_blank(state) && state.snapshot.is_none() && state.last.index.is_zero()
}

/// Checks that a replica is started as a witness if and only if the membership lists it as a witness. A replica absent
/// from the membership is joining, and passes.
fn check_kind(config: &ReplicaConfig, membership: &Membership) -> Result<(), StartError> {
    let (group, replica) = (config.group, config.replica);
    match membership.kind(replica) {
        Some(kind) if (kind == ReplicaKind::Witness) != config.witness => {
            Err(StartError::KindMismatch { group, replica, kind })
        }
        _ => Ok(()),
    }
}

/// Mixes numbers into a seed (splitmix64's finalizer).
fn mix(a: u64, b: u64, c: u64) -> u64 {
    let mut x = a ^ b.wrapping_mul(0x9E37_79B9_7F4A_7C15) ^ c.wrapping_mul(0xD1B5_4A32_D192_ED03);
    x = (x ^ (x >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    x ^ (x >> 31)
}
