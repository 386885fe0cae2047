//! This host's access to all groups, wherever their replicas are, and its copy of the slot map.

use super::Layout;
use super::catalog::Inventory;
use super::lives::Lives;
use super::machines::{DISK, MAP, MEMORY};
use crate::kv::{Answer, Command, DiskShard, Kv, Output, Query, Shard};
use crate::slot_map::{MAP_GROUP, MapCommand, SlotMap, first_version};
use crate::slots::SLOTS;
use longboat::{
    Client, ClientError, ClientErrorKind, ConfigError, GroupEpoch, GroupId, HostId, NewGroup, NodeHost, OnDisk,
    PendingRequests, PlacementError, Postcard, ReplicaPage,
};
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::error::Error;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// The time for one request that a split or merge makes.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);
/// The time to read the slot map. Until a map exists, every read takes this long while a host is down.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The most threads for splits, merges and `LONGBOAT SLOTS`.
const THREADS_MAX: usize = 128;

pub(super) type Result<T, E = Box<dyn Error + Send + Sync>> = std::result::Result<T, E>;

/// The answers of hosts to a request for all their replicas.
pub(super) type Survey = BTreeMap<HostId, Result<ReplicaPage, PlacementError>>;

/// A data group, as of a linearizable read.
pub(super) struct Described {
    pub(super) shard: Shard,
    /// The slots that it owns.
    pub(super) slots: Range<u16>,
    /// The slots whose keys it has: those that it owns, or owned before it was frozen.
    pub(super) stored: Range<u16>,
}

impl Described {
    pub(super) fn is_frozen(&self) -> bool {
        self.slots.is_empty()
    }

    /// Whether it was created to replace a lost group, and has yet to be given its slots.
    pub(super) fn is_blank(&self) -> bool {
        self.stored.is_empty() && self.shard.is_unassigned()
    }

    pub(super) fn operation(&self) -> u64 {
        self.shard.ownership().operation()
    }
}

enum DataClient {
    Memory(Client<Kv>),
    Disk(Client<OnDisk<DiskShard>>),
}

pub(super) struct Cluster {
    host: NodeHost,
    data: DataClient,
    map: Client<SlotMap>,
    /// The group of the latest slot map that this host has heard of.
    map_group: AtomicU64,
    pub(super) lives: Lives,
    initial_groups: u16,
    initial: SlotMap,
    /// The newest map that this host has seen.
    latest: RwLock<Arc<SlotMap>>,
    /// Each thread holds a clone.
    threads: Arc<()>,
    /// The operations of the slot map that a thread runs.
    running: Mutex<BTreeMap<u64, Weak<()>>>,
    /// Held from the allocation of a child's ID until the slot map has it, because the map takes IDs only in order.
    pub(super) allocating: Mutex<()>,
    stopped: AtomicBool,
}

impl Cluster {
    /// Also makes the host serve the clients of other hosts.
    pub(super) fn new(host: NodeHost, layout: &Layout, lives: Lives) -> Result<Self, ConfigError> {
        let data = match layout.on_disk {
            false => DataClient::Memory(host.client(MEMORY)?),
            true => DataClient::Disk(host.client(DISK)?),
        };
        Ok(Self {
            data,
            map: host.client(MAP)?,
            map_group: AtomicU64::new(MAP_GROUP.0),
            lives,
            host,
            initial_groups: layout.groups,
            initial: SlotMap::initial(layout.groups),
            latest: RwLock::new(Arc::new(SlotMap::initial(layout.groups))),
            threads: Arc::default(),
            running: Mutex::default(),
            allocating: Mutex::default(),
            stopped: AtomicBool::new(false),
        })
    }

    pub(super) fn host(&self) -> &NodeHost {
        &self.host
    }

    /// The machine type of the data groups.
    pub(super) fn machine_type(&self) -> &'static str {
        match self.data {
            DataClient::Memory(_) => MEMORY,
            DataClient::Disk(_) => DISK,
        }
    }

    /// Makes the threads give up.
    pub(super) fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }

    /// Runs `work` on a new thread, or returns the text of an error reply.
    pub(super) fn spawn(self: &Arc<Self>, work: impl FnOnce(&Self) + Send + 'static) -> Result<(), String> {
        if Arc::strong_count(&self.threads) > THREADS_MAX {
            return Err(format!("TRYAGAIN {THREADS_MAX} commands about slots are in progress on this host"));
        }
        let (cluster, permit) = (Arc::clone(self), Arc::clone(&self.threads));
        let spawned = std::thread::Builder::new().name("reshard".into()).spawn(move || {
            work(&cluster);
            drop(permit);
        });
        spawned.map(drop).map_err(|error| format!("TRYAGAIN cannot start a thread: {error}"))
    }

    /// Reserves an operation of the slot map until the result is dropped, unless another thread runs it.
    pub(super) fn reserve(&self, id: u64) -> Option<Arc<()>> {
        let (mut running, reservation) = (self.running.lock(), Arc::new(()));
        running.retain(|_, reservation| reservation.strong_count() > 0);
        running.entry(id).or_insert_with(|| Arc::downgrade(&reservation));
        (Arc::weak_count(&reservation) > 0).then_some(reservation)
    }

    /// Lists the replicas of all hosts that are not retired, including this one.
    pub(super) fn survey(&self, timeout: Duration) -> Survey {
        let ask = |host| self.host.cluster().list_replicas(host, None, timeout);
        let hosts = self.host.hosts().into_iter().filter(|known| !known.retired);
        let asked: Vec<_> = hosts.map(|known| (known.host, known.connected.then(|| ask(known.host)))).collect();
        let mut survey = Survey::new();
        for (host, pending) in asked {
            let first = pending.map_or(Err(PlacementError::Unreachable(host)), |pending| pending.wait());
            survey.insert(host, first.and_then(|page| list_all(&self.host, page, timeout)));
        }
        survey
    }

    pub(super) fn propose(&self, group: GroupId, commands: &[Command], timeout: Duration) -> PendingRequests<Output> {
        match &self.data {
            DataClient::Memory(client) => client.propose_batch(group, commands, timeout),
            DataClient::Disk(client) => client.propose_batch(group, commands, timeout),
        }
    }

    pub(super) fn read(&self, group: GroupId, queries: &[Query], timeout: Duration) -> PendingRequests<Answer> {
        match &self.data {
            DataClient::Memory(client) => client.read_batch(group, queries, timeout),
            DataClient::Disk(client) => client.read_batch(group, queries, timeout),
        }
    }

    /// Reads a data group's state apart from its keys.
    pub(super) fn describe(&self, group: GroupId) -> Result<Described> {
        self.describe_all([group], TIMEOUT).remove(&group).expect("it has an entry for each group")
    }

    pub(super) fn describe_all(
        &self,
        groups: impl IntoIterator<Item = GroupId>,
        timeout: Duration,
    ) -> BTreeMap<GroupId, Result<Described>> {
        let ask = |group| (group, self.read(group, &[Query::Describe], timeout));
        let with_slots = |group, shard: Shard| {
            let or_initial = |slots: Option<_>| slots.unwrap_or_else(|| self.initial_slots(group));
            Described { slots: or_initial(shard.assigned()), stored: or_initial(shard.assigned_before_freeze()), shard }
        };
        let asked: Vec<_> = groups.into_iter().map(ask).collect();
        asked.into_iter().map(|(group, read)| (group, described(read.wait()).map(|s| with_slots(group, s)))).collect()
    }

    /// The map before any split or merge.
    pub(super) fn initial_map(&self) -> &SlotMap {
        &self.initial
    }

    /// The slots that a group had before any split or merge.
    pub(super) fn initial_slots(&self, group: GroupId) -> Range<u16> {
        let groups = u64::from(self.initial_groups);
        let start = |n: u64| (n * u64::from(SLOTS)).div_ceil(groups) as u16;
        if (1..=groups).contains(&group.0) { start(group.0 - 1)..start(group.0) } else { 0..0 }
    }

    /// The newest slot map that this host has seen.
    pub(super) fn slot_map(&self) -> Arc<SlotMap> {
        Arc::clone(&self.latest.read())
    }

    pub(super) fn map_group(&self) -> GroupId {
        GroupId(self.map_group.load(Ordering::Relaxed))
    }

    pub(super) fn learn_map_group(&self, map: GroupId) {
        self.map_group.fetch_min(map.0, Ordering::Relaxed);
    }

    /// Whether a map that was read in this epoch has been compared with the groups.
    pub(super) fn is_current(&self, map: &SlotMap, epoch: GroupEpoch) -> bool {
        let group = self.map_group();
        map.version() >= first_version(group, epoch) || group == MAP_GROUP && self.lives.is_settled(group, epoch)
    }

    /// Fails if the slot map was restored, recovered or replaced, and may disagree with the groups.
    pub(super) fn require_current_map(&self, timeout: Duration) -> Result<()> {
        self.follow_map();
        let epoch = self.host.cluster().locate_group(self.map_group(), timeout).wait()?.epoch;
        match self.is_current(&self.read_slot_map(timeout)?, epoch) {
            true => Ok(()),
            false => Err(self.lives.postpone(self.map_group()).into()),
        }
    }

    /// Routes by a map that this host has derived from the groups, until it sees another version.
    pub(super) fn route_by(&self, derived: SlotMap) {
        let mut latest = self.latest.write();
        if derived.version() == latest.version() {
            *latest = Arc::new(derived);
        }
    }

    /// Keeps a request's result if it is newer than this host's map.
    fn observe(
        &self,
        request: impl FnOnce() -> Result<Postcard<SlotMap>, ClientError>,
    ) -> Result<SlotMap, ClientError> {
        let before = self.slot_map().version();
        let Postcard(map) = request()?;
        let mut latest = self.latest.write();
        // Requests are linearizable, so the version falls only in a restore or a recovery.
        if !map.is_empty() && (map.version() > latest.version() || map.version() < before) {
            *latest = Arc::new(map.clone());
        }
        Ok(map)
    }

    /// Reads the slot map from its group, which exists from the first split or merge on.
    pub(super) fn fetch_slot_map(&self, timeout: Duration) -> Result<Arc<SlotMap>, ClientError> {
        self.read_slot_map(timeout).map(|_| self.slot_map())
    }

    /// Like [`Cluster::fetch_slot_map`], but returns the group's own answer.
    pub(super) fn read_slot_map(&self, timeout: Duration) -> Result<SlotMap, ClientError> {
        self.observe(|| self.map.read(self.map_group(), &(), timeout).wait())
    }

    /// Reads the slot map, if the inventory shows that there is one.
    pub(super) fn slot_map_of(&self, inventory: &Inventory) -> Result<Arc<SlotMap>> {
        let group = self.map_group();
        // A restore of the cluster calls the groups of other hosts unrestored.
        let may_be_elsewhere = || self.has_catalog() && self.host.unrestored_groups().contains(&group);
        if inventory.groups.contains(&group) || inventory.require_complete().is_err() && may_be_elsewhere() {
            return Ok(self.fetch_slot_map(READ_TIMEOUT)?);
        }
        Ok(self.slot_map())
    }

    /// Returns the current slot map, or the text of an error reply.
    pub(super) fn current_slot_map(&self, is_upgraded: bool, deadline: Instant) -> Result<Arc<SlotMap>, String> {
        if self.has_no_slot_map() {
            return Ok(self.slot_map());
        }
        let error = match is_upgraded.then(|| self.fetch_slot_map(READ_TIMEOUT)) {
            Some(Ok(map)) => return Ok(map),
            Some(Err(error)) => error.to_string(),
            None => "this host has not finalized the upgrade".to_owned(),
        };
        // There may be no map yet.
        let map = self.slot_map();
        if map.version() == 0 && self.confirm_initial_map(deadline).is_ok() {
            return Ok(map);
        }
        self.lives.want();
        Err(format!("TRYAGAIN cannot read the slot map: {error}"))
    }

    /// Fails unless every initial group answers that it has never taken part in a split or merge.
    fn confirm_initial_map(&self, deadline: Instant) -> Result<()> {
        for (group, described) in self.describe_all(self.initial.ranges().map(|(_, group)| group), left(deadline)) {
            if !described?.shard.is_unassigned() {
                return Err(format!("group {group} has been split or merged, but no known host has the map").into());
            }
        }
        Ok(())
    }

    /// Changes the slot map, and returns it as it is then or later.
    pub(super) fn change_slot_map(&self, command: MapCommand) -> Result<Arc<SlotMap>, ClientError> {
        self.observe(|| self.map.propose(self.map_group(), &Postcard(command), TIMEOUT).wait())?;
        Ok(self.slot_map())
    }

    /// Checks that the slot map is available, or creates it if it is certain that there has never been one.
    pub(super) fn open_slot_map(&self, deadline: Instant) -> Result<()> {
        if self.has_no_slot_map() {
            self.confirm_initial_map(deadline)?;
            return self.create_slot_map(&Survey::new(), deadline);
        }
        let fetched = self.fetch_slot_map(left(deadline).min(READ_TIMEOUT));
        if self.slot_map().version() > 0 {
            return Ok(fetched.map(drop)?);
        }
        // Without the catalog's word, a host that does not answer may have the map. A second one would reuse the IDs of
        // its operations.
        let survey = self.survey(left(deadline));
        let errors = survey.values().filter_map(|answer| answer.as_ref().err());
        if let Some(error) = errors.max_by_key(|error| matches!(error, PlacementError::Unreachable(_))) {
            return Err(format!("it may not exist yet, and creating it needs every host: {error}").into());
        }
        self.confirm_initial_map(deadline)?;
        self.create_slot_map(&survey, deadline)
    }

    /// Creates the slot map on the hosts of group 1, which a merge never deletes, or completes its creation. Without a
    /// catalog, every host must have answered the survey.
    fn create_slot_map(&self, survey: &Survey, deadline: Instant) -> Result<()> {
        let mut replicas = survey.values().flatten().flat_map(|page| &page.replicas);
        let members = match replicas.find(|replica| replica.group == MAP_GROUP) {
            Some(replica) => replica.membership.clone(),
            None => self.host.cluster().locate_group(GroupId(1), left(deadline)).wait()?.membership,
        };
        let hosts = members.voters.iter().filter_map(|voter| members.host_of(*voter));
        self.create_slot_map_as(MAP_GROUP, NewGroup::new(MAP_GROUP, MAP, hosts), deadline)
    }

    pub(super) fn create_slot_map_as(&self, id: GroupId, group: NewGroup, deadline: Instant) -> Result<()> {
        match self.host.cluster().create_group(group, left(deadline)).wait() {
            Ok(_) | Err(PlacementError::GroupExists { .. }) => {}
            Err(error) => return Err(error.into()),
        }
        self.learn_map_group(id);
        let initialize = Postcard(MapCommand::Initialize(self.initial_groups));
        self.observe(|| self.map.propose(id, &initialize, left(deadline)).wait())?;
        Ok(())
    }
}

/// Adds the later pages of a host's replicas to the first.
pub(super) fn list_all(
    host: &NodeHost,
    mut all: ReplicaPage,
    timeout: Duration,
) -> Result<ReplicaPage, PlacementError> {
    while all.next.is_some() {
        let page = host.cluster().list_replicas(all.host, all.next, timeout).wait()?;
        all.replicas.extend(page.replicas);
        all.next = page.next;
    }
    Ok(all)
}

/// Whether every host has answered that it lacks the group.
pub(super) fn is_unknown(error: &(dyn Error + Send + Sync + 'static)) -> bool {
    error.downcast_ref::<ClientError>().is_some_and(|error| error.kind == ClientErrorKind::UnknownGroup)
}

pub(super) fn left(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

/// The result of a batch of one request.
pub(super) fn only<T>(mut results: Vec<Result<T, ClientError>>) -> Result<T> {
    Ok(results.pop().ok_or("a batch has no result")??)
}

/// The result of a batch of one [`Query::Describe`].
pub(super) fn described(results: Vec<Result<Answer, ClientError>>) -> Result<Shard> {
    match only(results)? {
        Answer::Shard(shard) => Ok(*shard),
        _ => Err("a group gave the wrong kind of answer".into()),
    }
}
