//! The `recovery` file, which stores the decisions that this host has accepted during recoveries from a lost quorum.
//!
//! Invariants:
//! - A change is durable before it takes effect.
//! - A ban lasts until a restore of the whole cluster brings its host back.
//! - A group has one order per epoch: the first one that this host accepted. An accepted order never changes, except
//!   that its `is_whole` may be cleared.

use crate::group::GroupShared;
use crate::state::HostShared;
use crate::state::peers::fencing::{PeerFile, PeerStores};
use crate::state::peers::timeline::record::Ban;
use longboat_logdb::GroupState;
use longboat_raft::{GroupEpoch, GroupId, GroupIdentity, HostId, ReplicaId, StoreId, crc, stable_hash};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

const FILE: &str = "recovery";
const MAGIC: [u8; 8] = *b"LBRECOV1";
/// The maximum file size: enough for several million groups.
const FILE_BYTES_MAX: u64 = 256 << 20;
/// The failure of a host whose own store is banned.
const BANNED: &str = "`longboat cluster recover` has declared this host lost, and the cluster has continued without it; \
    stop it, move its data directory away and keep it, since it may have the only copy of some writes, and start the host \
    with an empty one";

/// The decision that one replica continues a group alone, in a new epoch. If `host` is zero, the order only ends the
/// earlier epochs, and no replica continues the group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochOrder {
    /// The group.
    pub group: GroupId,
    /// The group's new epoch.
    pub epoch: GroupEpoch,
    /// The host of the replica.
    pub host: HostId,
    /// The replica.
    pub replica: ReplicaId,
    /// Whether the replica's log has every acknowledged write.
    pub is_whole: bool,
    /// The hosts that the operator named as lost.
    pub lost: BTreeSet<HostId>,
    /// The groups that splits in the replica's log create and that no surviving host stores, each with the epoch in
    /// which this host creates it.
    pub children: BTreeMap<GroupId, GroupEpoch>,
}

impl EpochOrder {
    /// Says that the group's epochs before `epoch` have ended, and chooses no replica to continue the group.
    pub fn ending(group: GroupId, epoch: GroupEpoch) -> Self {
        let (lost, children) = Default::default();
        Self { group, epoch, host: HostId::ZERO, replica: ReplicaId::ZERO, is_whole: false, lost, children }
    }

    /// Builds the order that gives the keys of a gone group back to its ancestor `owner`, which continues from a state
    /// before it split that group off.
    pub fn absorbed(group: GroupId, unused: GroupEpoch, owner: GroupIdentity) -> Self {
        Self { children: [(owner.group, owner.epoch())].into(), ..Self::ending(group, unused) }
    }

    /// Whether the order names a replica that is to carry it out.
    pub fn has_replica(&self) -> bool {
        !self.host.is_zero()
    }

    /// The owner, if this order records that its group was [absorbed](Self::absorbed).
    pub fn absorbed_by(&self) -> Option<GroupIdentity> {
        let owner = self.children.first_key_value().filter(|_| !self.has_replica());
        owner.map(|(group, epoch)| GroupIdentity::new(*group, *epoch))
    }

    /// The last epoch that the group may have used.
    pub fn used_epoch(&self) -> GroupEpoch {
        GroupEpoch(self.epoch.0.saturating_sub(self.absorbed_by().is_some().into()))
    }
}

/// An epoch that a local replica begins at its next start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NewEpoch {
    pub(crate) epoch: GroupEpoch,
    pub(crate) replica: ReplicaId,
    /// The replica is the child of a split. Its parent writes its first snapshot, unless the parent refuses the split.
    pub(crate) is_child: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Contents {
    banned: BTreeSet<(HostId, StoreId)>,
    orders: BTreeMap<GroupId, EpochOrder>,
    /// The orders for this host that all survivors have accepted, and their children.
    confirmed: BTreeMap<GroupId, NewEpoch>,
}

/// The banned stores and the accepted orders. Methods that change them block on the disk.
pub struct Recoveries {
    file: PeerFile,
    contents: RwLock<Contents>,
    /// Serializes changes.
    writing: Mutex<()>,
    /// Whether there are any bans, so that handling a frame needs no lock.
    has_bans: AtomicBool,
    /// The replicas whose state turned out to be lost when they were to begin an epoch. Not durable.
    unusable: Mutex<BTreeSet<(GroupId, ReplicaId)>>,
    /// The later epoch for which a local replica of each group was stopped. Not durable.
    successors: Mutex<BTreeMap<GroupId, GroupEpoch>>,
    /// For each stopped replica that had been in contact with a leader, a hash of the peers' incarnations at the time
    /// of its stop. Not durable.
    contacts: Mutex<BTreeMap<GroupId, u64>>,
}

impl Recoveries {
    /// Reads the file, if there is one.
    ///
    /// # Errors
    /// If it is unreadable or corrupt.
    pub fn open(file: PeerFile) -> io::Result<Self> {
        let corrupt = || {
            let what = format!("{} is corrupt or has an unknown version", file.path(FILE).display());
            io::Error::new(io::ErrorKind::InvalidData, what)
        };
        let bytes = file.read_bytes(FILE, FILE_BYTES_MAX)?;
        let contents = bytes.map_or(Ok(Contents::default()), |bytes| decode(&bytes).ok_or_else(corrupt))?;
        let has_bans = AtomicBool::new(!contents.banned.is_empty());
        Ok(Self {
            file,
            contents: RwLock::new(contents),
            writing: Mutex::default(),
            has_bans,
            unusable: Mutex::default(),
            successors: Mutex::default(),
            contacts: Mutex::default(),
        })
    }

    fn change<T>(&self, change: impl FnOnce(&mut Contents) -> T) -> io::Result<T> {
        let _alone = self.writing.lock();
        let mut next = self.contents.read().clone();
        let result = change(&mut next);
        if next != *self.contents.read() {
            let bytes = encode(&next);
            if bytes.len() as u64 > FILE_BYTES_MAX {
                return Err(io::Error::new(io::ErrorKind::FileTooLarge, "too many recovered groups"));
            }
            self.file.write(FILE, &bytes)?;
            let has_bans = !next.banned.is_empty();
            *self.contents.write() = next;
            self.has_bans.store(has_bans, Ordering::Release);
        }
        Ok(result)
    }

    /// The banned stores, sorted.
    pub fn bans(&self) -> Vec<(HostId, StoreId)> {
        self.contents.read().banned.iter().copied().collect()
    }

    /// Whether a recovery has declared this `store` of `host` lost, or only another store of that host, or neither.
    pub(crate) fn ban_of(&self, host: HostId, store: Option<StoreId>) -> Ban {
        let banned = &self.contents.read().banned;
        if let Some(store) = store.filter(|store| banned.contains(&(host, *store))) {
            Ban::Store(store)
        } else if banned.range((host, StoreId::ZERO)..).next().is_some_and(|ban| ban.0 == host) {
            Ban::Host
        } else {
            Ban::None
        }
    }

    /// Accepts each order unless its group already has an order for that epoch or a later epoch. Returns the orders in
    /// force.
    ///
    /// # Errors
    /// If the file cannot be written. Nothing has changed then.
    pub fn accept(&self, orders: Vec<EpochOrder>) -> io::Result<Vec<EpochOrder>> {
        self.change(|contents| {
            let accept = |order: EpochOrder| match contents.orders.get(&order.group) {
                Some(earlier) if earlier.epoch >= order.epoch => earlier.clone(),
                _ => {
                    contents.confirmed.remove(&order.group);
                    contents.orders.insert(order.group, order.clone());
                    order
                }
            };
            orders.into_iter().map(accept).collect()
        })
    }

    /// Lets the local replicas carry out those of `orders` that are still in force. All survivors must have accepted
    /// them.
    ///
    /// # Errors
    /// If the file cannot be written. Nothing has changed then.
    pub fn confirm(&self, orders: &[EpochOrder]) -> io::Result<()> {
        self.change(|Contents { orders: accepted, confirmed, .. }| {
            for order in orders.iter().filter(|order| accepted.get(&order.group) == Some(order)) {
                let replica = order.replica;
                confirmed.insert(order.group, NewEpoch { epoch: order.epoch, replica, is_child: false });
                for (&child, &epoch) in &order.children {
                    if confirmed.get(&child).is_none_or(|earlier| earlier.epoch < epoch) {
                        confirmed.insert(child, NewEpoch { epoch, replica, is_child: true });
                    }
                }
            }
        })
    }

    /// Records that the local replica lacks acknowledged writes, whatever the group's order says.
    pub(crate) fn withdraw_whole(&self, group: GroupId) -> io::Result<()> {
        self.change(|contents| {
            contents.orders.entry(group).and_modify(|order| order.is_whole = false);
        })
    }

    /// The group's latest order.
    pub fn order(&self, group: GroupId) -> Option<EpochOrder> {
        self.contents.read().orders.get(&group).cloned()
    }

    /// The groups that have an order, sorted.
    pub fn groups(&self) -> Vec<GroupId> {
        self.contents.read().orders.keys().copied().collect()
    }

    /// The epoch that the group's replica has yet to begin, given its stored state.
    pub(crate) fn pending(&self, group: GroupId, state: Option<&GroupState>) -> Option<NewEpoch> {
        let new = *self.contents.read().confirmed.get(&group)?;
        let is_pending = |state: &GroupState| {
            let Some(snapshot) = (state.bootstrap.epoch <= new.epoch).then_some(&state.snapshot) else { return false };
            // A crash may separate the epoch's bootstrap record from the record of its snapshot.
            let has_begun = state.bootstrap.epoch == new.epoch && snapshot.is_some();
            // The local replica has the ID of the chosen replica, but is an empty replica that has joined since. The
            // chosen replica's data is lost.
            let is_empty = !new.is_child
                && state.bootstrap.epoch < new.epoch
                && snapshot.is_none()
                && state.last.index.is_zero()
                && state.bootstrap.membership.voters.is_empty();
            !has_begun
                && !is_empty
                && !state.removed
                && state.quarantined.is_none()
                && state.bootstrap.replica == new.replica
        };
        state.map_or(new.is_child, is_pending).then_some(new)
    }

    /// Notes that the group has reached `epoch` or a later one on other hosts.
    pub fn note_successor(&self, group: GroupId, epoch: GroupEpoch) {
        let mut successors = self.successors.lock();
        let known = successors.entry(group).or_insert(epoch);
        *known = epoch.max(*known);
    }

    /// The latest epoch that was [noted](Self::note_successor) since the host opened.
    pub fn successor(&self, group: GroupId) -> Option<GroupEpoch> {
        self.successors.lock().get(&group).copied()
    }

    pub(crate) fn set_unusable(&self, group: GroupId, replica: ReplicaId) {
        self.unusable.lock().insert((group, replica));
    }

    pub(crate) fn is_unusable(&self, group: GroupId, replica: ReplicaId) -> bool {
        self.unusable.lock().contains(&(group, replica))
    }
}

impl std::fmt::Debug for Recoveries {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Recoveries").finish_non_exhaustive()
    }
}

impl PeerStores {
    /// Whether the last store that is known of another host is banned.
    pub fn is_banned(&self, peer: HostId) -> bool {
        let store = self.standing(peer).map_or(StoreId::ZERO, |standing| standing.store);
        self.recoveries.contents.read().banned.contains(&(peer, store))
    }
}

impl HostShared {
    /// The last store that a host is known to have, or zero.
    pub fn last_store_of(&self, host: HostId) -> StoreId {
        match host == self.config.host {
            true => self.incarnations.store(),
            false => self.stores.standing(host).map_or(StoreId::ZERO, |standing| standing.store),
        }
    }

    /// Whether a recovery has declared the host lost, and it has not come back with a new store.
    pub fn is_banned(&self, host: HostId) -> bool {
        let recoveries = &self.stores.recoveries;
        recoveries.has_bans.load(Ordering::Acquire) && {
            let ban = (host, self.last_store_of(host));
            recoveries.contents.read().banned.contains(&ban)
        }
    }

    /// The hosts for which [`Self::is_banned`] holds.
    pub fn banned_hosts(&self) -> BTreeSet<HostId> {
        let named: Vec<HostId> = self.stores.recoveries.contents.read().banned.iter().map(|ban| ban.0).collect();
        named.into_iter().filter(|host| self.is_banned(*host)).collect()
    }

    /// Whether the group's replica has had a leader since any peer last started. If not, that peer may have imported a
    /// later epoch of the group without the replica's knowledge. A running replica that once had a leader would have
    /// been told of such an epoch.
    pub fn has_followed(&self, group: GroupId) -> bool {
        let contact = self.stores.recoveries.contacts.lock().get(&group).copied();
        self.group(group).is_some_and(|shared| shared.published.catch_up_target().is_some())
            || contact.is_some_and(|then| then == self.peer_incarnations())
    }

    /// Keeps what [`Self::has_followed`] needs of a replica that stops.
    pub(crate) fn note_last_contact(&self, shared: &GroupShared) {
        if shared.published.catch_up_target().is_some() && !self.lifecycle.is_closing() {
            let incarnations = self.peer_incarnations();
            self.stores.recoveries.contacts.lock().insert(shared.group, incarnations);
        }
    }

    /// Forgets the last contact of a replica whose data is deleted.
    pub(crate) fn forget_last_contact(&self, group: GroupId) {
        self.stores.recoveries.contacts.lock().remove(&group);
    }

    fn peer_incarnations(&self) -> u64 {
        stable_hash(self.stores.hosts().into_iter().filter_map(|host| Some(self.stores.standing(host)?.incarnation)))
    }

    /// The groups whose replicas have no state until another group on this host gives up its keys.
    pub fn deferred_groups(&self) -> BTreeSet<GroupId> {
        self.splits.deferrals.list().into_keys().collect()
    }

    /// Bans stores for good. If this host's own is among them, the host stops serving. Blocks.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn ban(&self, stores: &[(HostId, StoreId)]) -> io::Result<()> {
        let written = self.stores.recoveries.change(|contents| contents.banned.extend(stores));
        // Stop serving even if the write has failed, as on a full disk. After a restart, the peers tell the host of its
        // ban again.
        if stores.contains(&(self.config.host, self.incarnations.store())) {
            self.fail_as_lost();
        }
        written
    }

    /// Stops serving before the ban of its own store is written.
    pub(crate) fn halt_as_lost(&self) {
        self.halt(BANNED);
    }

    pub(crate) fn fail_as_lost(&self) {
        self.stop_serving(BANNED, || {
            tracing::error!(reason = BANNED, "this host was declared lost, and has stopped serving")
        });
    }
}

fn encode(contents: &Contents) -> Vec<u8> {
    let body = postcard::to_extend(contents, Vec::new()).expect("the contents have only sized collections");
    [&MAGIC[..], &crc::crc32c(0, &body).to_le_bytes(), &body].concat()
}

fn decode(bytes: &[u8]) -> Option<Contents> {
    let (sum, body) = bytes.strip_prefix(&MAGIC)?.split_first_chunk::<4>()?;
    (crc::crc32c(0, body) == u32::from_le_bytes(*sum)).then(|| postcard::from_bytes(body).ok())?
}
