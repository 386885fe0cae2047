//! Gossip: synchronizes a host's table of hosts with its peers' tables, and updates its [`Directory`] from that table.
//!
//! A gossiping host states its advertised address in every handshake. That introduces a new or moved host, so a seed
//! only has to say who it is ([`seed`]). Tables then travel in frames on ordinary, verified connections ([`rounds`]).
//!
//! Invariants:
//! - Gossip is sent and accepted only on a connection whose two sides have both offered it, and they offer it only over
//!   TLS unless it is configured as insecure.
//! - Gossip frames never reach the [`FrameSink`], which would count them as signs of life.
//! - The state's lock is taken before the directory's, and is never held together with a lane's.

mod awaited;
mod rounds;
mod seed;

pub use awaited::AwaitedSeeds;

use super::hello::{Hello, HelloError};
use super::sockets::{Connection, Sockets};
use super::system::System;
use super::{Shared, TcpTransport};
use crate::discovery::codec::is_gossip;
use crate::discovery::table::{Evidence, HOSTS_MAX, RETIRED_MAX, Rejection};
use crate::discovery::{Address, Directory, ENCODED_BYTES_MAX, LabelError, Labels, Record, Table};
use crate::{FrameSink, Lane, Registry};
use bytes::Bytes;
use longboat_raft::{HostId, StoreId};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// The most frames that wait for the gossip thread. Further frames are dropped, and a later gossip round exchanges
/// their information again.
const INBOX_FRAMES_MAX: usize = 64;
/// How long a store that was refused for using another store's host ID is still reported after its last handshake. A
/// running host redials every few seconds.
const CONFLICT_LIFETIME: Duration = Duration::from_secs(60);
/// How long closing waits for the gossip thread's last write.
const CLOSE_WAIT: Duration = Duration::from_secs(5);

/// The settings of [`TcpTransport::start_gossip`].
#[derive(Clone, Debug)]
pub struct GossipConfig {
    /// The address at which peers reach this host.
    pub address: Address,
    /// This host's zone and metadata.
    pub labels: Labels,
    /// The addresses of some hosts of the cluster.
    pub seeds: Vec<Address>,
    /// The time between two gossip rounds.
    pub interval: Duration,
    /// Whether to gossip over plaintext connections.
    pub insecure: bool,
}

/// The durable state that gossip depends on.
pub trait GossipStore: Send + Sync + 'static {
    /// Replaces the `hosts` file durably.
    ///
    /// # Errors
    /// The write is retried in the next round.
    fn save(&self, file: &[u8]) -> io::Result<()>;

    /// The store that `host` had when it last connected. Must not block.
    fn last_store(&self, host: HostId) -> Option<StoreId>;
}

/// The reason why the table of hosts was not changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DiscoveryError {
    /// The call needs gossip.
    #[error("gossip is off on this host; set discovery.gossip")]
    GossipOff,
    /// The host to retire has never been seen.
    #[error("host {0} is not known here; check the host ID")]
    UnknownHost(HostId),
    /// The host to retire is the local one, or a member of a group that runs here.
    #[error("cannot retire host {0}: it is this host, or a member of one of its groups; remove its replicas first")]
    InUse(HostId),
    /// The store to approve has not contacted this host.
    #[error("store {store} has not claimed host ID {host} here; start it, and use a host that lists its conflict")]
    #[non_exhaustive]
    NoClaim {
        /// The host ID.
        host: HostId,
        /// The store.
        store: StoreId,
    },
    /// The host is retired.
    #[error("host {0} is retired")]
    Retired(HostId),
    /// The table has reached a limit.
    #[error("the table of hosts is full: it holds {HOSTS_MAX} hosts and {RETIRED_MAX} retired IDs")]
    Full,
    /// The metadata violates this limit.
    #[error("the metadata {0}")]
    Metadata(String),
    /// The change is in effect and is being gossiped, but is not yet durable on this host.
    #[error("cannot write the table of hosts: {0}; the change is in effect, and the write will be retried")]
    Io(#[from] io::Error),
    /// The host is closed.
    #[error("the host is closed")]
    Closed,
}

/// The gossip state of a transport.
pub(super) struct Gossip {
    config: GossipConfig,
    directory: Arc<Directory>,
    store: Box<dyn GossipStore>,
    state: Mutex<State>,
    inbox: Mutex<Inbox>,
    /// Whether the table has changes that are not yet saved to the `hosts` file.
    is_dirty: AtomicBool,
    /// A peer has refused this host as retired. The flag is not saved to disk, because the peers repeat the refusal at
    /// every handshake.
    is_refused_as_retired: AtomicBool,
    awaited: Mutex<AwaitedSeeds>,
    /// Serializes writes, so that the newest table is written last.
    saving: Mutex<()>,
    /// Held by the gossip thread while it runs.
    running: Mutex<()>,
    /// The gossip thread's own sockets, on which it also waits.
    sockets: Arc<System>,
}

struct State {
    table: Table,
    /// For each host ID, the record from the last handshake that was refused because the ID belongs to another store.
    /// Only hosts that are already known appear here.
    conflicts: BTreeMap<HostId, (Record, Instant)>,
}

/// Work for the gossip thread.
#[derive(Default)]
struct Inbox {
    /// The received frames, each with its sender and whether that sender is [on this host's
    /// timeline](FrameSink::shares_history).
    frames: Vec<(HostId, Bytes, bool)>,
    /// The hosts with which to compare the hash of the table at once, without waiting for the next gossip round.
    urgent: BTreeSet<HostId>,
}

impl TcpTransport {
    /// Starts gossip from the stored `table`. Call this once, before the first poll. `directory` must be the
    /// transport's registry. The gossip thread runs until the transport is closed.
    ///
    /// # Errors
    /// Fails if the process is out of threads or file descriptors.
    pub fn start_gossip(
        self: &Arc<Self>,
        config: GossipConfig,
        directory: Arc<Directory>,
        mut table: Table,
        store: impl GossipStore,
    ) -> io::Result<()> {
        let local = &self.shared.config;
        let own = Record::claim(local.host_id, (local.store_id, local.incarnation), config.address.clone());
        if let Err(why) = table.put(Record { labels: config.labels.clone(), sequence: 1, ..own }) {
            tracing::error!(host = %local.host_id, %why, "peers will refuse this host");
        }
        table.retired().iter().for_each(|host| directory.retire(*host));
        for record in table.records().filter(|record| record.host != local.host_id) {
            directory.set_gossiped(record.host, record.address.clone());
        }
        let gossip = Gossip {
            is_refused_as_retired: AtomicBool::new(false),
            awaited: Mutex::new(AwaitedSeeds::new(&config)),
            config,
            directory,
            store: Box::new(store),
            state: Mutex::new(State { table, conflicts: BTreeMap::new() }),
            inbox: Mutex::default(),
            is_dirty: AtomicBool::new(false),
            saving: Mutex::default(),
            running: Mutex::default(),
            sockets: Arc::new(System::new()?),
        };
        assert!(self.shared.gossip.set(gossip).is_ok(), "gossip was started twice");
        let transport = Arc::clone(self);
        self.spawn_vital(format!("lb{}-gossip", local.host_id), move || rounds::run(&transport))
    }

    /// The table of hosts, and the records from recent handshakes that were refused because their host ID belongs to
    /// another store. Both are empty without gossip.
    pub fn gossiped(&self) -> (Table, Vec<Record>) {
        let Ok(gossip) = self.gossip() else { return Default::default() };
        let state = gossip.state.lock();
        let recent = state.conflicts.values().filter(|(_, at)| at.elapsed() < CONFLICT_LIFETIME);
        (state.table.clone(), recent.map(|(claim, _)| claim.clone()).collect())
    }

    /// Whether this host has learned that it is retired.
    pub fn is_retired(&self) -> bool {
        let is_listed = |gossip: &Gossip| gossip.state.lock().table.retired().contains(&self.shared.config.host_id);
        self.gossip().is_ok_and(|gossip| gossip.is_refused_as_retired.load(SeqCst) || is_listed(gossip))
    }

    /// The seeds other than this host. Returns `None` if there are no such seeds, or if this host has ever heard of
    /// another host by gossip.
    pub fn awaited_seeds(&self) -> Option<AwaitedSeeds> {
        let gossip = self.gossip().ok()?;
        let table = &gossip.state.lock().table;
        let is_alone = table.retired().is_empty() && table.records().all(|r| r.host == self.shared.config.host_id);
        is_alone.then(|| gossip.awaited.lock().clone()).filter(|seeds| !seeds.is_empty())
    }

    /// Whether the control lane to `host` is connected and not stalled.
    pub fn is_connected(&self, host: HostId) -> bool {
        self.shared.peer(host).is_some_and(|peer| peer.responsive().is_some())
    }

    /// Publishes new metadata.
    ///
    /// # Errors
    /// Fails if gossip is off, the metadata is invalid, or this host is retired.
    pub fn set_metadata(&self, metadata: BTreeMap<String, String>) -> Result<(), DiscoveryError> {
        let (gossip, host) = (self.gossip()?, self.shared.config.host_id);
        let invalid = |error: LabelError| DiscoveryError::Metadata(error.to_string());
        let labels = Labels::new(gossip.config.labels.zone().map(str::to_owned), metadata).map_err(invalid)?;
        let mut state = gossip.state.lock();
        let own = state.table.get(host).cloned().ok_or(DiscoveryError::Retired(host))?;
        state.table.put(Record { labels, sequence: own.sequence + 1, ..own }).map_err(|_| DiscoveryError::Full)?;
        drop(state);
        gossip.announce();
        Ok(())
    }

    /// Retires another host for good. Blocks on the disk.
    ///
    /// # Errors
    /// Fails if gossip is off, the host is unknown, or the table is full or cannot be written.
    pub fn retire_host(&self, host: HostId) -> Result<(), DiscoveryError> {
        let gossip = self.gossip()?;
        let is_known = gossip.directory.knows(host) || gossip.store.last_store(host).is_some();
        let mut state = gossip.state.lock();
        if !state.table.retired().contains(&host) {
            if !is_known || host.is_zero() {
                return Err(DiscoveryError::UnknownHost(host));
            }
            if !gossip.retire(&mut state, host) {
                return Err(DiscoveryError::Full);
            }
        }
        drop(state);
        gossip.announce();
        Ok(gossip.save()?)
    }

    /// Approves `store` as the owner of the ID `host`, and gossips the approval to all hosts. Blocks on the disk.
    ///
    /// # Errors
    /// Fails if gossip is off, the host is retired, the store is unknown, or the table is full or cannot be written.
    pub fn approve_store(&self, host: HostId, store: StoreId) -> Result<(), DiscoveryError> {
        let gossip = self.gossip()?;
        let mut state = gossip.state.lock();
        if state.table.retired().contains(&host) {
            return Err(DiscoveryError::Retired(host));
        }
        let (known, claim) = (state.table.get(host), state.conflicts.get(&host).map(|(claim, _)| claim));
        let chosen = known.into_iter().chain(claim).find(|record| record.store == store);
        let approvals = known.map_or(0, |known| known.approvals).saturating_add(1);
        let record = Record { approvals, ..chosen.ok_or(DiscoveryError::NoClaim { host, store })?.clone() };
        state.table.put(record).map_err(|_| DiscoveryError::Full)?;
        gossip.adopted(&self.shared, &mut state, host);
        drop(state);
        tracing::info!(%host, %store, "store approved");
        self.shared.want(host, &[Lane::Control, Lane::Bulk]);
        gossip.announce();
        Ok(gossip.save()?)
    }

    fn gossip(&self) -> Result<&Gossip, DiscoveryError> {
        self.shared.gossip.get().ok_or(DiscoveryError::GossipOff)
    }
}

impl Shared {
    /// The gossip state, if gossip is on and allowed over `socket`.
    pub(super) fn gossip_over(&self, socket: &dyn Connection) -> Option<&Gossip> {
        self.gossip.get().filter(|gossip| gossip.config.insecure || socket.tls().is_some())
    }
}

impl Gossip {
    pub(super) fn address(&self) -> &Address {
        &self.config.address
    }

    pub(super) fn learn_of_retirement(&self) {
        if !self.is_refused_as_retired.swap(true, SeqCst) {
            tracing::error!("this host is retired; stop it, or start it with a new host ID and an empty directory");
        }
    }

    /// Clears the flag that a peer refused this host as retired. That refusal either came from another cluster, or will
    /// be repeated once the retirement has spread.
    pub(super) fn learn_of_acceptance(&self) {
        self.is_refused_as_retired.store(false, SeqCst);
    }

    /// Registers the address in an authenticated inbound handshake, or refuses its sender.
    pub(super) fn admit(&self, shared: &Shared, hello: &Hello) -> Result<(), HelloError> {
        let host = hello.host();
        match self.claim(shared, hello.claim()?) {
            Err(why) if why == Rejection::Retired || !self.directory.is_pinned(host) => {
                Err(HelloError::Rejected { host, why })
            }
            _ => Ok(()),
        }
    }

    /// Compares the hash of the table with these hosts at once, without waiting for the next gossip round.
    pub(super) fn sync_with(&self, hosts: impl IntoIterator<Item = HostId>) {
        self.inbox.lock().urgent.extend(hosts);
        self.sockets.wake();
    }

    /// Waits for the gossip thread to notice that the transport is closed.
    pub(super) fn close(&self) {
        self.sockets.wake();
        if self.running.try_lock_for(CLOSE_WAIT).is_none() {
            tracing::warn!("the table of hosts is still being written while the host closes");
        }
    }

    /// Starts a gossip exchange with every known host, to spread a change that was made on this host.
    fn announce(&self) {
        self.sync_with(self.directory.hosts());
    }

    /// Merges what a process says about itself in a handshake.
    fn claim(&self, shared: &Shared, claim: Record) -> Result<(), Rejection> {
        let merged = self.merge(shared, &claim);
        if merged == Err(Rejection::NewStore) {
            self.state.lock().conflicts.insert(claim.host, (claim, Instant::now()));
        }
        merged
    }

    fn merge(&self, shared: &Shared, record: &Record) -> Result<(), Rejection> {
        let host = record.host;
        if host == shared.config.host_id {
            self.state.lock().table.merge_own(record);
            return Ok(());
        }
        let evidence = Evidence {
            connected: shared.peer(host).and_then(|peer| peer.responsive()),
            last_store: self.store.last_store(host),
            is_pinned: self.directory.is_pinned(host),
        };
        let mut state = self.state.lock();
        if state.table.merge(record, evidence)? {
            self.adopted(shared, &mut state, host);
            drop(state);
            shared.want(host, &[Lane::Control, Lane::Bulk]);
        }
        Ok(())
    }

    /// Updates the directory and the list of conflicts after the record of `host` has changed, and schedules a write of
    /// the `hosts` file.
    fn adopted(&self, shared: &Shared, state: &mut State, host: HostId) {
        let Some(record) = state.table.get(host) else { return };
        state.conflicts.retain(|_, (claim, _)| (claim.host, claim.store) != (host, record.store));
        if host != shared.config.host_id {
            self.directory.set_gossiped(host, record.address.clone());
        }
        self.is_dirty.store(true, SeqCst);
        self.sockets.wake();
    }

    /// Returns whether the host was added to the retired ones.
    fn retire(&self, state: &mut State, host: HostId) -> bool {
        let is_new = state.table.retire(host);
        if is_new {
            tracing::info!(%host, "host retired");
            state.conflicts.remove(&host);
            self.directory.retire(host);
            self.is_dirty.store(true, SeqCst);
        }
        is_new
    }

    /// Makes all changes so far durable.
    fn save(&self) -> io::Result<()> {
        let _saving = self.saving.lock();
        if !self.is_dirty.swap(false, SeqCst) {
            return Ok(());
        }
        let file = self.state.lock().table.to_file();
        self.store.save(&file).inspect_err(|_| self.is_dirty.store(true, SeqCst))
    }
}

/// Diverts the gossip frames of one connection to the gossip thread.
pub(super) struct Diverter<'a> {
    pub(super) gossip: &'a Gossip,
    pub(super) sink: &'a mut dyn FrameSink,
}

impl FrameSink for Diverter<'_> {
    fn frame(&mut self, from: HostId, lane: Lane, frame: Bytes) {
        if !is_gossip(&frame) {
            return self.sink.frame(from, lane, frame);
        }
        let mut inbox = self.gossip.inbox.lock();
        if inbox.frames.len() < INBOX_FRAMES_MAX && frame.len() <= ENCODED_BYTES_MAX {
            inbox.frames.push((from, frame, self.sink.shares_history(from)));
        }
        drop(inbox);
        self.gossip.sockets.wake();
    }

    fn disconnected(&mut self, host: HostId) {
        self.sink.disconnected(host);
    }
}
