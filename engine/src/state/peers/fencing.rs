//! Tracks peers' store IDs, and fences the replicas whose store was lost.
//!
//! A host that returns with a new store has forgotten its votes and acknowledgements, and could elect a leader that
//! lacks committed entries. So each store ID is persisted when first seen. When it changes, all known members on that
//! host are *fenced*: their messages reach no core, and they must be replaced under new IDs. The membership records a
//! member's store if it was known when the member was added. Otherwise, as after an import, the member is *bound* to
//! the first store that its host presents.
//!
//! A wiped host can also bootstrap one of a group's initial members again, after the group has removed that member. So
//! the IDs of removed initial members are fenced too.
//!
//! The table also holds each store's last known position, for the rollback check (see [`super::incarnations`]).
//!
//! Invariants:
//! - A store is checked before its first frame is delivered.
//! - A member stays fenced for as long as the local replica of its group exists, since replica IDs are never reused.
//!   The fence survives a restart, because the file keeps the old store ID until the fence is durable.
//! - A host's first store is trusted, since any predecessor is unknown.

use crate::events::HostEvent;
use crate::state::HostShared;
use crate::state::peers::incarnations::StorePosition;
use crate::state::peers::recoveries::Recoveries;
use crate::state::peers::timeline::Timeline;
use crate::state::registry::Memberships;
use longboat_io::{Job, JobState, SharedDisk};
use longboat_raft::quorum::is_blocked;
use longboat_raft::{
    ChangeKind, ConfigChange, GroupEpoch, GroupId, HostId, Member, Membership, ReplicaId, StoreId, crc, sometimes,
};
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Marks a member whose store was unknown when it was added. It is bound to the first store that its host presents.
pub const STORE_NOT_KNOWN: StoreId = StoreId(u128::MAX);

const FILE: &str = "peers";
const MAGIC: [u8; 8] = *b"LBPEERS3";
/// The maximum file size: enough for ten million fenced or bound replicas.
const FILE_BYTES_MAX: u64 = 256 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct PeerRecord {
    /// The peer's store and its highest known position.
    standing: StorePosition,
    /// The fenced members on this peer. Each name includes the epoch, since an import may reuse a replica ID.
    fenced: BTreeSet<Name>,
    /// Members with no store in their membership, which are bound to the peer's current store.
    bound: BTreeSet<Name>,
    /// The peer has presented its store and stayed connected since.
    is_shown: bool,
}

impl PeerRecord {
    /// Whether a member on this peer is fenced. `store` is the store that its membership records, if any.
    fn fences(&self, name: Name, store: StoreId) -> bool {
        let is_recorded = !store.is_zero() && store != STORE_NOT_KNOWN;
        self.fenced.contains(&name) || (is_recorded && store != self.standing.store)
    }
}

/// A replica within one epoch of its group.
type Name = (GroupId, GroupEpoch, ReplicaId);

/// The directory that holds the table.
#[derive(Clone)]
pub struct PeerFile {
    disk: SharedDisk,
    dir: PathBuf,
}

/// The table of other hosts' stores.
pub struct PeerStores {
    /// The stores that were declared lost, and the groups that continue without them.
    pub recoveries: Recoveries,
    /// This store's timeline, which decides with which peers it may exchange frames after an offline restore.
    pub timeline: Arc<Timeline>,
    table: RwLock<BTreeMap<HostId, PeerRecord>>,
    /// Incremented whenever a member's fencing may change.
    version: AtomicU64,
    file: PeerFile,
    /// Serializes writes, so that the newest table is written last.
    writing: Mutex<()>,
    /// A member was bound since the last write.
    dirty: AtomicBool,
    /// A pending job will write the latest table.
    persist_scheduled: AtomicBool,
    /// The size of the last write.
    bytes: AtomicU64,
    /// Groups with members to bind once their host presents its store. Changed only with the table locked.
    waiting: Mutex<BTreeMap<HostId, BTreeSet<GroupId>>>,
    /// The groups present at start-up have been scanned for members that wait to be bound.
    is_searched: AtomicBool,
}

impl PeerFile {
    /// Uses `dir`, which must exist.
    pub fn new(disk: SharedDisk, dir: impl Into<PathBuf>) -> Self {
        Self { disk, dir: dir.into() }
    }

    /// The path of the file `name`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    fn read(&self) -> io::Result<BTreeMap<HostId, PeerRecord>> {
        let Some(bytes) = self.read_bytes(FILE, FILE_BYTES_MAX)? else { return Ok(BTreeMap::new()) };
        decode(&bytes).ok_or_else(|| damaged(&self.path(FILE)))
    }

    /// Checks the table of peers' stores and the timeline, without changing them.
    ///
    /// # Errors
    /// If a file is unreadable or corrupt.
    pub fn check(&self) -> io::Result<()> {
        self.read().and_then(|_| Timeline::open(self.clone())).map(drop)
    }

    /// The latest store of every peer that has ever connected.
    ///
    /// # Errors
    /// If the file is unreadable or corrupt.
    pub fn stores(&self) -> io::Result<Vec<StoreId>> {
        Ok(self.read()?.values().map(|known| known.standing.store).collect())
    }

    /// Whether a file exists.
    pub fn exists(&self, name: &str) -> io::Result<bool> {
        self.disk.exists(&self.path(name))
    }

    /// Reads a small file, if it exists.
    pub fn read_bytes(&self, name: &str, bytes_max: u64) -> io::Result<Option<Vec<u8>>> {
        let path = self.path(name);
        if !self.disk.exists(&path)? {
            return Ok(None);
        }
        let file = self.disk.open(&path)?;
        let length = file.len()?;
        if length > bytes_max {
            return Err(damaged(&path));
        }
        let mut bytes = vec![0; length as usize];
        file.read_exact_at(&mut bytes, 0)?;
        Ok(Some(bytes))
    }

    /// Deletes any temporary file that a crash left for `name`, and returns the temporary path.
    fn forget_next(&self, name: &str) -> io::Result<PathBuf> {
        let next = self.dir.join(format!("{name}.tmp"));
        if self.disk.exists(&next)? {
            self.disk.remove_file(&next)?;
        }
        Ok(next)
    }

    /// Writes to an existing file durably.
    pub(crate) fn write_at(&self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut file = self.disk.open(&self.path(name))?;
        file.write_all_at(bytes, offset)?;
        file.sync_data()
    }

    /// Makes an existing file and its name durable.
    pub(crate) fn sync(&self, name: &str) -> io::Result<()> {
        self.disk.open(&self.path(name))?.sync_data()?;
        self.disk.sync_dir(&self.dir)
    }

    /// Deletes a file durably, if it exists.
    pub fn remove(&self, name: &str) -> io::Result<()> {
        if self.exists(name)? {
            self.disk.remove_file(&self.path(name))?;
            self.disk.sync_dir(&self.dir)?;
        }
        Ok(())
    }

    /// Replaces a file durably.
    pub fn write(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let next = self.forget_next(name)?;
        let made = self.disk.create(&next).and_then(|mut file| {
            file.write_all_at(bytes, 0)?;
            file.sync_data()
        });
        if let Err(error) = made {
            // The next write may be far off. If this fails, that write or the next start removes the file.
            let _ = self.forget_next(name);
            return Err(error);
        }
        self.disk.rename(&next, &self.path(name))?;
        self.disk.sync_dir(&self.dir)
    }
}

fn damaged(path: &Path) -> io::Error {
    let what = format!("the table of peer store IDs in {} is corrupt", path.display());
    io::Error::new(io::ErrorKind::InvalidData, what)
}

fn encode(table: &BTreeMap<HostId, PeerRecord>) -> Vec<u8> {
    let mut body = Vec::new();
    for (host, known) in table {
        body.extend(host.0.to_le_bytes());
        body.extend(known.standing.store.0.to_le_bytes());
        body.extend(known.standing.incarnation.to_le_bytes());
        body.extend(known.standing.place.to_le_bytes());
        for names in [&known.fenced, &known.bound] {
            body.extend((names.len() as u64).to_le_bytes());
            for (group, epoch, replica) in names {
                body.extend(group.0.to_le_bytes());
                body.extend(epoch.0.to_le_bytes());
                body.extend(replica.0.to_le_bytes());
            }
        }
    }
    let mut bytes = MAGIC.to_vec();
    bytes.extend(crc::crc32c(0, &body).to_le_bytes());
    bytes.append(&mut body);
    bytes
}

fn decode(bytes: &[u8]) -> Option<BTreeMap<HostId, PeerRecord>> {
    let (sum, mut body) = bytes.strip_prefix(&MAGIC)?.split_first_chunk::<4>()?;
    if crc::crc32c(0, body) != u32::from_le_bytes(*sum) {
        return None;
    }
    fn word(body: &mut &[u8]) -> Option<u64> {
        let (word, rest) = body.split_first_chunk::<8>()?;
        *body = rest;
        Some(u64::from_le_bytes(*word))
    }
    fn names(body: &mut &[u8]) -> Option<BTreeSet<Name>> {
        (0..word(body)?)
            .map(|_| Some((GroupId(word(body)?), GroupEpoch(word(body)?), ReplicaId(word(body)?))))
            .collect()
    }
    let mut table = BTreeMap::new();
    while !body.is_empty() {
        let host = HostId(word(&mut body)?);
        let (low, high) = (word(&mut body)?, word(&mut body)?);
        let store = StoreId(u128::from(high) << 64 | u128::from(low));
        let standing = StorePosition { store, incarnation: word(&mut body)?, place: word(&mut body)? };
        let (fenced, bound) = (names(&mut body)?, names(&mut body)?);
        table.insert(host, PeerRecord { standing, fenced, bound, is_shown: false });
    }
    Some(table)
}

impl PeerStores {
    /// Loads the table.
    ///
    /// # Errors
    /// If the file is unreadable or corrupt, since the fenced members would then be unknown.
    pub fn open(file: PeerFile) -> io::Result<Self> {
        file.forget_next(FILE)?;
        let table = RwLock::new(file.read()?);
        Ok(Self {
            recoveries: Recoveries::open(file.clone())?,
            timeline: Arc::new(Timeline::open(file.clone())?),
            table,
            version: AtomicU64::new(1),
            file,
            writing: Mutex::default(),
            dirty: AtomicBool::default(),
            persist_scheduled: AtomicBool::default(),
            bytes: AtomicU64::default(),
            waiting: Mutex::default(),
            is_searched: AtomicBool::default(),
        })
    }

    /// Increases whenever a member's fencing may change.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// The group's fenced members.
    pub fn fenced(&self, group: GroupId, epoch: GroupEpoch, members: &Membership) -> Vec<ReplicaId> {
        let table = self.table.read();
        let is_fenced = |(replica, member): &(&ReplicaId, &Member)| {
            table.get(&member.host).is_some_and(|known| known.fences((group, epoch, **replica), member.store))
        };
        members.hosts.iter().filter(is_fenced).map(|(replica, _)| *replica).collect()
    }

    /// Whether a member that the group has removed is fenced. If so, its messages may come from a duplicate of the
    /// group that wiped hosts have bootstrapped again. Such a duplicate has the same epoch and fingerprint as the real
    /// group, and reuses its terms and indexes.
    pub(crate) fn is_former_member_fenced(&self, host: HostId, name: Name, initial: &Membership) -> bool {
        let (.., replica) = name;
        let member = initial.hosts.get(&replica).filter(|member| member.host == host);
        let store = member.map_or(STORE_NOT_KNOWN, |member| member.store);
        self.table.read().get(&host).is_some_and(|known| known.fences(name, store))
    }

    /// The ID of the store that a member must be on in order not to be fenced, or [`STORE_NOT_KNOWN`]. It is unknown
    /// for a member that is not bound yet, since that member may be on a newer store than the last one that its host
    /// has presented.
    pub fn store_of(&self, group: GroupId, epoch: GroupEpoch, replica: ReplicaId, member: Member) -> StoreId {
        let is_held = |known: &&PeerRecord| {
            member.store.is_zero()
                || (member.store == STORE_NOT_KNOWN && known.bound.contains(&(group, epoch, replica)))
        };
        let held = self.table.read().get(&member.host).filter(is_held).map(|known| known.standing.store);
        Some(held.unwrap_or(member.store)).filter(|store| !store.is_zero()).unwrap_or(STORE_NOT_KNOWN)
    }

    /// Prepares for a new replica on the host `own`, which has no replica of the group. If the quorum that added the
    /// replica must include fenced members, the replica could never follow the group. In that case the host forgets
    /// that those members are fenced, and knows as little of them as any other new host.
    pub fn prepare_join(&self, own: HostId, group: GroupId, epoch: GroupEpoch, members: &Membership) {
        let fenced = self.fenced(group, epoch, members);
        if fenced.is_empty() || !is_blocked(members, |id| fenced.contains(&id) || members.host_of(id) == Some(own)) {
            return;
        }
        for known in self.table.write().values_mut() {
            known.fenced.retain(|name| (name.0, name.1) != (group, epoch));
        }
        self.dirty.store(true, Ordering::Release);
        self.version.fetch_add(1, Ordering::Release);
    }

    fn has_unknown(members: &Membership) -> bool {
        members.hosts.values().any(|member| member.store == STORE_NOT_KNOWN)
    }

    /// Binds members of unknown store to the store that their host presents. Called both when a store is presented and
    /// when members become known, so the order does not matter.
    pub(crate) fn bind(&self, group: GroupId, epoch: GroupEpoch, members: &Membership) {
        if !Self::has_unknown(members) {
            return;
        }
        let mut table = self.table.write();
        for (replica, member) in members.hosts.iter().filter(|(_, member)| member.store == STORE_NOT_KNOWN) {
            let Some(known) = table.get_mut(&member.host).filter(|known| known.is_shown) else {
                self.waiting.lock().entry(member.host).or_default().insert(group);
                continue;
            };
            let name = (group, epoch, *replica);
            if !known.fenced.contains(&name) && known.bound.insert(name) {
                let former = (group, GroupEpoch(0), ReplicaId::ZERO)..(group, epoch, ReplicaId::ZERO);
                let former: Vec<Name> = known.bound.range(former).copied().collect();
                for name in former {
                    known.bound.remove(&name);
                }
                self.dirty.store(true, Ordering::Release);
            }
        }
    }

    /// Whether the caller must schedule a write of the table because of new bindings. Returns true only once until that
    /// write begins, so that thousands of groups that start one by one share a write.
    pub(crate) fn needs_persist(&self) -> bool {
        self.dirty.load(Ordering::Relaxed) && !self.persist_scheduled.swap(true, Ordering::AcqRel)
    }

    /// Suspends binding to a disconnected peer, which may return with another store.
    pub(crate) fn disconnected(&self, host: HostId) {
        if let Some(known) = self.table.write().get_mut(&host) {
            known.is_shown = false;
        }
    }

    /// Writes the table.
    fn keep(&self) -> io::Result<()> {
        let _last = self.writing.lock();
        // Cleared before reading the table, so that a later binding schedules another write.
        self.persist_scheduled.store(false, Ordering::Release);
        self.dirty.store(false, Ordering::Release);
        let bytes = encode(&self.table.read());
        if bytes.len() as u64 > FILE_BYTES_MAX {
            return Err(io::Error::new(
                io::ErrorKind::FileTooLarge,
                "too many fenced or bound members for the table of peer store IDs",
            ));
        }
        self.bytes.store(bytes.len() as u64, Ordering::Relaxed);
        self.file.write(FILE, &bytes)
    }

    /// The size of the last write.
    pub(crate) fn kept_bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Takes the groups that waited for this peer to present its store.
    fn take_waiting(&self, host: HostId) -> BTreeSet<GroupId> {
        self.waiting.lock().remove(&host).unwrap_or_default()
    }

    /// Fills in the store IDs of the members that a change adds.
    pub(crate) fn fill_in(&self, change: &mut ConfigChange, members: &Membership) {
        let table = self.table.read();
        for change in &mut change.changes {
            let adds = matches!(change.kind, ChangeKind::AddVoter | ChangeKind::AddLearner | ChangeKind::AddWitness);
            if !adds || !change.member.store.is_zero() {
                continue;
            }
            // An existing member keeps its recorded store.
            change.member.store = match members.hosts.get(&change.replica) {
                Some(member) if member.host == change.member.host => member.store,
                _ => table.get(&change.member.host).map_or(STORE_NOT_KNOWN, |known| known.standing.store),
            };
        }
    }

    /// Every peer that has ever connected, sorted.
    pub fn hosts(&self) -> Vec<HostId> {
        self.table.read().keys().copied().collect()
    }

    /// The latest store of every peer that has ever connected.
    pub(crate) fn ids(&self) -> Vec<StoreId> {
        self.table.read().values().map(|known| known.standing.store).collect()
    }

    /// The last known position of a peer's store.
    pub fn standing(&self, host: HostId) -> Option<StorePosition> {
        self.table.read().get(&host).map(|known| known.standing)
    }

    /// Handles the incarnation that a peer has presented. Returns the store position that the peer must confirm in a
    /// rollback check. Returns `None` if this incarnation is already the known one, or if none was known before.
    pub(crate) fn shown(&self, host: HostId, incarnation: u64) -> Option<StorePosition> {
        let mut table = self.table.write();
        let known = table.get_mut(&host)?;
        if known.standing.incarnation == 0 {
            known.standing.incarnation = incarnation;
        }
        let before = known.standing;
        (before.incarnation != incarnation).then_some(before)
    }

    /// Records a peer's position. Returns the known position if the known position is higher.
    pub(crate) fn heard(&self, host: HostId, incarnation: u64, place: u64) -> Option<StorePosition> {
        let mut table = self.table.write();
        let known = table.get_mut(&host)?;
        if known.standing.incarnation != incarnation {
            return None;
        }
        let fell = place < known.standing.place;
        let before = known.standing;
        known.standing.place = before.place.max(place);
        fell.then_some(before)
    }

    /// Records that an incarnation has passed the rollback check.
    pub(crate) fn proven(&self, host: HostId, incarnation: u64) {
        if let Some(known) = self.table.write().get_mut(&host) {
            known.standing.incarnation = incarnation;
        }
    }

    /// Records a peer's store, and compares it with the peer's previous store. `members` lists the memberships of this
    /// host's groups.
    fn seen(&self, host: HostId, store: StoreId, members: impl FnOnce() -> Vec<Memberships>) -> Seen {
        let is_as_before = |known: &PeerRecord| known.standing.store == store && known.is_shown;
        if store.is_zero() || self.table.read().get(&host).is_some_and(is_as_before) {
            return Seen::AsBefore;
        }
        let mut table = self.table.write();
        let known = table.entry(host).or_default();
        known.is_shown = true;
        if known.standing.store == store {
            return Seen::Again;
        }
        let before = std::mem::replace(&mut known.standing, StorePosition { store, ..StorePosition::default() }).store;
        if !before.is_zero() {
            sometimes!("host-with-another-store");
            for Memberships { group, epoch, initial, current } in members() {
                let removed = initial.hosts.iter().filter(|(id, _)| current.removed.contains(id));
                let there =
                    removed.chain(&current.hosts).filter(|(_, member)| member.host == host && member.store.is_zero());
                known.fenced.extend(there.map(|(replica, _)| (group, epoch, *replica)));
            }
            known.fenced.append(&mut known.bound);
        }
        drop(table);
        self.version.fetch_add(1, Ordering::Release);
        if before.is_zero() { Seen::First } else { Seen::Another { before } }
    }
}

/// How a peer's store compares with the recorded store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Seen {
    AsBefore,
    /// Unchanged, and seen for the first time by this process.
    Again,
    First,
    Another {
        before: StoreId,
    },
}

impl HostShared {
    /// Binds the members that waited for this peer's store. All groups are scanned only once per process, and later
    /// only the groups known to wait, since reconnects are frequent and groups many.
    fn bind_members_of(&self, host: HostId) {
        if !self.stores.is_searched.swap(true, Ordering::AcqRel) {
            let all = self.registry.memberships();
            all.iter().for_each(|it| self.stores.bind(it.group, it.epoch, &it.current));
        }
        for group in self.stores.take_waiting(host) {
            if let Some((epoch, members)) = self.registry.membership(group) {
                self.stores.bind(group, epoch, &members);
            }
        }
    }

    /// Handles the store ID of a connecting peer. Returns a job to persist the table if it changed.
    pub(crate) fn store_seen(self: &Arc<Self>, host: HostId, store: StoreId) -> Option<Box<dyn Job>> {
        let seen = self.stores.seen(host, store, || self.registry.memberships());
        if seen != Seen::AsBefore {
            self.bind_members_of(host);
        }
        match seen {
            Seen::AsBefore | Seen::Again => return None,
            Seen::First => {}
            Seen::Another { before } => {
                tracing::error!(%host, %before, %store, "peer's store ID changed; its old replicas are fenced and must be replaced");
                self.events.emit(HostEvent::StoreReplaced { host, before, now: store });
            }
        }
        Some(self.persist_stores())
    }

    /// A job that makes the table durable.
    pub(crate) fn persist_stores(self: &Arc<Self>) -> Box<dyn Job> {
        Box::new(PersistJob(Arc::clone(self)))
    }
}

struct PersistJob(Arc<HostShared>);

impl Job for PersistJob {
    fn step(&mut self, _budget: usize) -> JobState {
        if let Err(error) = self.0.stores.keep() {
            // Retried on the next change. After a restart, each store is checked against the old file.
            tracing::warn!(%error, "cannot write the table of peer store IDs");
        }
        JobState::Done
    }
}

impl std::fmt::Debug for PeerStores {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PeerStores").field("hosts", &self.table.read().len()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_io::RealDisk;
    use longboat_io::sim::{SimDisk, SimDiskConfig, SimOp};

    const A: StoreId = StoreId(10);
    const B: StoreId = StoreId(11);
    const FIRST: GroupEpoch = GroupEpoch(1);

    fn stores(dir: &Path) -> PeerStores {
        PeerStores::open(PeerFile::new(Arc::new(RealDisk), dir)).expect("opens")
    }

    fn members(list: &[(u64, u64, StoreId)]) -> Membership {
        let member = |(r, h, store): &(u64, u64, StoreId)| (ReplicaId(*r), Member { host: HostId(*h), store: *store });
        Membership::from_voters(list.iter().map(member))
    }

    #[test]
    fn only_replicas_of_the_former_store_are_fenced() {
        let dir = tempfile::tempdir().expect("a directory");
        let stores = stores(dir.path());
        let first = members(&[(1, 1, StoreId::ZERO), (2, 2, StoreId::ZERO), (3, 3, StoreId::ZERO)]);
        let (initial, current) = (Arc::default(), Arc::new(first.clone()));
        let here = || vec![Memberships { group: GroupId(7), epoch: FIRST, initial, current }];
        assert_eq!(stores.seen(HostId(2), A, || unreachable!()), Seen::First);
        assert_eq!(stores.seen(HostId(2), A, || unreachable!()), Seen::AsBefore);
        assert!(stores.fenced(GroupId(7), FIRST, &first).is_empty());
        assert_eq!(stores.seen(HostId(2), B, here), Seen::Another { before: A });
        assert_eq!(stores.fenced(GroupId(7), FIRST, &first), [ReplicaId(2)]);
        assert!(stores.fenced(GroupId(8), FIRST, &first).is_empty(), "a group created later");
        assert!(stores.fenced(GroupId(7), GroupEpoch(2), &first).is_empty(), "a later epoch");
        // The member stays fenced when the old store returns, since that store lacks the votes and acknowledgements
        // that the other store gave meanwhile.
        assert_eq!(stores.seen(HostId(2), A, Vec::new), Seen::Another { before: B });
        assert_eq!(stores.fenced(GroupId(7), FIRST, &first), [ReplicaId(2)]);
    }

    #[test]
    fn temporary_table_left_by_a_crash_is_removed_at_startup() {
        let dir = tempfile::tempdir().expect("a directory");
        let next = dir.path().join(format!("{FILE}.tmp"));
        std::fs::write(&next, "half of").expect("written");
        stores(dir.path());
        assert!(!next.exists());
    }

    #[test]
    fn a_table_that_can_t_be_written_leaves_nothing() {
        let (disk, dir) = (SimDisk::new(1, SimDiskConfig::default()), Path::new("/data"));
        disk.process().create_dir_all(dir).expect("made");
        let file = PeerFile::new(disk.process(), dir);
        file.write(FILE, b"one").expect("written");
        disk.inject(SimOp::Sync, 0, io::ErrorKind::Other);
        assert!(file.write(FILE, b"two").is_err());
        assert_eq!(
            (disk.files(), disk.contents(&dir.join(FILE)).expect("there")),
            (vec![dir.join(FILE)], b"one".to_vec())
        );
    }

    #[test]
    fn a_member_is_judged_by_the_store_that_it_was_added_with() {
        let dir = tempfile::tempdir().expect("a directory");
        let stores = stores(dir.path());
        stores.seen(HostId(2), B, || unreachable!());
        let added = members(&[(1, 1, StoreId::ZERO), (4, 2, A), (5, 2, B), (6, 2, STORE_NOT_KNOWN)]);
        assert_eq!(stores.fenced(GroupId(7), FIRST, &added), [ReplicaId(4)]);
        let member = |host| Member { host: HostId(host), ..Member::default() };
        let filled = |replica: u64, host: u64| {
            let mut change = ConfigChange::add_voter(ReplicaId(replica), member(host));
            stores.fill_in(&mut change, &added);
            change.changes[0].member.store
        };
        assert_eq!((filled(9, 2), filled(9, 3), filled(4, 2)), (B, STORE_NOT_KNOWN, A));
    }

    #[test]
    fn table_persists_and_corruption_is_detected() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut table = BTreeMap::new();
        table.insert(
            HostId(3),
            PeerRecord {
                standing: StorePosition { store: B, incarnation: 5, place: 77 },
                fenced: [(GroupId(1), FIRST, ReplicaId(2))].into(),
                bound: [(GroupId(2), FIRST, ReplicaId(7)), (GroupId(3), FIRST, ReplicaId(7))].into(),
                is_shown: false,
            },
        );
        table.insert(
            HostId(4),
            PeerRecord {
                standing: StorePosition { store: STORE_NOT_KNOWN, ..StorePosition::default() },
                ..PeerRecord::default()
            },
        );
        let bytes = encode(&table);
        stores(dir.path()).file.write(FILE, &bytes).expect("written");
        assert_eq!(*stores(dir.path()).table.read(), table);
        for at in 0..bytes.len() {
            let mut bytes = bytes.clone();
            bytes[at] ^= 4;
            assert_eq!(decode(&bytes), None, "byte {at}");
            assert_eq!(decode(&bytes[..at]), None, "{at} bytes");
        }
    }
}
