//! This host's access to all groups, wherever their replicas are, and its copy of the slot map.

use super::Layout;
use super::machines::{DISK, MAP, MEMORY};
use crate::kv::{Answer, Command, DiskShard, Kv, Output, Query, Shard};
use crate::slot_map::{MAP_GROUP, MapCommand, SlotMap};
use longboat::{
    Client, ClientError, ClientErrorKind, ConfigError, GroupId, NewGroup, NodeHost, OnDisk, PendingRequests,
    PlacementError, Postcard,
};
use parking_lot::RwLock;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The time for one request that a split or merge makes.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);
/// The time to read the slot map. Until a map exists, every read takes this long while a host is down.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The most threads for splits, merges and `LONGBOAT SLOTS`.
const THREADS_MAX: usize = 128;

pub(super) type Result<T, E = Box<dyn Error + Send + Sync>> = std::result::Result<T, E>;

enum DataClient {
    Memory(Client<Kv>),
    Disk(Client<OnDisk<DiskShard>>),
}

pub(super) struct Cluster {
    host: NodeHost,
    data: DataClient,
    map: Client<SlotMap>,
    initial_groups: u16,
    /// The newest map that this host has seen.
    latest: RwLock<Arc<SlotMap>>,
    /// Each thread holds a clone.
    threads: Arc<()>,
    stopped: AtomicBool,
}

impl Cluster {
    /// Also makes the host serve the clients of other hosts.
    pub(super) fn new(host: NodeHost, layout: &Layout) -> Result<Self, ConfigError> {
        let data = match layout.on_disk {
            false => DataClient::Memory(host.client(MEMORY)?),
            true => DataClient::Disk(host.client(DISK)?),
        };
        Ok(Self {
            data,
            map: host.client(MAP)?,
            host,
            initial_groups: layout.groups,
            latest: RwLock::new(Arc::new(SlotMap::initial(layout.groups))),
            threads: Arc::default(),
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
    pub(super) fn describe(&self, group: GroupId) -> Result<Shard> {
        described(self.read(group, &[Query::Describe], TIMEOUT).wait())
    }

    /// The newest slot map that this host has seen.
    pub(super) fn slot_map(&self) -> Arc<SlotMap> {
        Arc::clone(&self.latest.read())
    }

    /// Returns the newer of `map` and this host's map, and keeps it.
    fn observe(&self, Postcard(map): Postcard<SlotMap>) -> Arc<SlotMap> {
        let mut latest = self.latest.write();
        if !map.is_empty() && map.version() > latest.version() {
            *latest = Arc::new(map);
        }
        Arc::clone(&latest)
    }

    /// Reads the slot map from its group, which exists from the first split or merge on.
    pub(super) fn fetch_slot_map(&self) -> Result<Arc<SlotMap>, ClientError> {
        self.map.read(MAP_GROUP, &(), READ_TIMEOUT).wait().map(|map| self.observe(map))
    }

    /// Returns the current slot map, or the text of an error reply.
    pub(super) fn current_slot_map(&self, is_upgraded: bool) -> Result<Arc<SlotMap>, String> {
        let error = match is_upgraded.then(|| self.fetch_slot_map()) {
            Some(Ok(map)) => return Ok(map),
            Some(Err(error)) => error.to_string(),
            None => "this host has not finalized the upgrade".to_owned(),
        };
        // There may be no map yet. The groups know whether the initial one still holds.
        let map = self.slot_map();
        let is_unassigned =
            |pending: PendingRequests<Answer>| described(pending.wait()).is_ok_and(|s| s.is_unassigned());
        let describe_all =
            || map.ranges().map(|(_, group)| self.read(group, &[Query::Describe], TIMEOUT)).collect::<Vec<_>>();
        if map.version() == 0 && describe_all().into_iter().all(is_unassigned) {
            return Ok(map);
        }
        Err(format!("TRYAGAIN cannot read the slot map: {error}"))
    }

    /// Changes the slot map, and returns it as it is then or later.
    pub(super) fn change_slot_map(&self, command: MapCommand) -> Result<Arc<SlotMap>> {
        Ok(self.observe(self.map.propose(MAP_GROUP, &Postcard(command), TIMEOUT).wait()?))
    }

    /// Creates the slot map on the hosts of group 1, unless it exists. A merge never deletes that group.
    pub(super) fn create_slot_map(&self) -> Result<()> {
        if self.slot_map().version() > 0 {
            return Ok(());
        }
        match self.fetch_slot_map() {
            Ok(_) => {}
            Err(error) if matches!(error.kind, ClientErrorKind::UnknownGroup | ClientErrorKind::Timeout) => {
                let members = self.host.locate_group(GroupId(1), TIMEOUT).wait()?.membership;
                let hosts = members.voters.iter().filter_map(|voter| members.host_of(*voter));
                match self.host.create_group(NewGroup::new(MAP_GROUP, MAP, hosts), TIMEOUT).wait() {
                    Ok(_) | Err(PlacementError::GroupExists { .. }) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            Err(error) => return Err(error.into()),
        }
        self.change_slot_map(MapCommand::Initialize(self.initial_groups)).map(drop)
    }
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
