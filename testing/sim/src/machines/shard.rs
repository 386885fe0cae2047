//! A state machine that can split, in exclusive, concurrent and on-disk variants. Its state is a range of keys, each
//! with a list of serial numbers.
//!
//! The machine reports every change to the [`SplitOracle`]. The on-disk kind loses unsynced changes on power loss.

use crate::check::splits::SplitOracle;
use crate::hash::Hash64;
use crate::swarm::Swarm;
use bytes::{BufMut, BytesMut};
use longboat_engine::{BuiltReplica, MachineFactory, ReplicaConfig};
use longboat_raft::sometimes;
use longboat_raft::{GroupId, HostId, Index, ReplicaId};
use longboat_rsm::{
    Codec, CodecError, Commands, Concurrent, ConcurrentMachine, DiskMachine, DynMachine, Machine, MachineError,
    MachineKind, OnDisk, OutputCodec, Payload, SavePart, Split, SplitMethod, SplitRefusal, StateMachine, StopSignal,
    WitnessMachine,
};
use parking_lot::Mutex;
use std::any::TypeId;
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

/// The number of keys.
pub(crate) const KEYS: u8 = 16;
/// The group that owns every key at first. Its descendants have higher IDs.
pub(crate) const ROOT: GroupId = GroupId(1_000);
/// The factory's name.
pub(crate) const MACHINE: &str = "shard";
/// The output of a command for a key that the group does not own. Positions start at 1.
pub(crate) const NOT_OWNER: u64 = 0;
/// In a shared store, this command makes the root group claim all keys. Otherwise it changes only the applied index,
/// because no group owns its key.
pub(crate) const FIRST_COMMAND: Append = Append { key: u8::MAX, serial: 0 };
/// The limit on client sessions. It exceeds what the clients of a run use, so that sessions rarely expire.
const SESSIONS_MAX: u32 = 32;

/// Whether the group is the root or one of its descendants.
pub(crate) fn is_shard(group: GroupId) -> bool {
    (ROOT.0..longboat_engine::config::CATALOG_GROUPS.start).contains(&group.0)
}

/// Appends a serial number to a key's list, and returns its position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Append {
    pub(crate) key: u8,
    pub(crate) serial: u64,
}

impl Codec for Append {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(self.key);
        out.put_u64_le(self.serial);
    }

    fn decode(payload: Payload<'_>) -> Result<Self, CodecError> {
        let fields = payload.split_first().and_then(|(key, serial)| Some((*key, serial.try_into().ok()?)));
        let (key, serial) = fields.ok_or_else(|| CodecError(format!("{} bytes", payload.len())))?;
        Ok(Self { key, serial: u64::from_le_bytes(serial) })
    }
}

/// The length of a key's list, if the group owns the key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Length(pub(crate) Option<u64>);

impl Codec for Length {
    fn encode(&self, out: &mut BytesMut) {
        self.0.map_or(0, |len| len + 1).encode(out);
    }

    fn decode(payload: Payload<'_>) -> Result<Self, CodecError> {
        u64::decode(payload).map(|word| Self(word.checked_sub(1)))
    }
}

/// The replicated state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shard {
    /// The index of the last applied command or split.
    applied: Index,
    /// The keys that the group owns.
    lists: BTreeMap<u8, Vec<u64>>,
}

impl Shard {
    pub(crate) fn len(&self, key: u64) -> Length {
        Length(self.lists.get(&(key as u8)).map(|list| list.len() as u64))
    }

    fn with_all_keys(applied: Index) -> Self {
        Self { applied, lists: (0..KEYS).map(|key| (key, Vec::new())).collect() }
    }

    /// The keys that `split` moves to the child. The split's argument is the first key to move. `None` unless parent
    /// and child each end up with a key.
    fn moved(&self, split: &Split) -> Option<Range<u8>> {
        let (first, last) = (*self.lists.keys().next()?, *self.lists.keys().next_back()?);
        split.argument().first().filter(|at| first < **at && **at <= last).map(|at| *at..last + 1)
    }

    /// The parent and the child after a split.
    fn halves(&self, split: &Split) -> Result<(Self, Self), MachineError> {
        let moved = self.moved(split).ok_or_else(|| MachineError::user("a refused split is carried out"))?;
        let (applied, mut lists) = (split.index(), self.lists.clone());
        let child = Self { applied, lists: lists.split_off(&moved.start) };
        Ok((Self { applied, lists }, child))
    }

    fn for_each_word(&self, mut visit: impl FnMut(u64)) {
        visit(self.applied.0);
        visit(self.lists.len() as u64);
        for (key, list) in &self.lists {
            visit(u64::from(*key));
            visit(list.len() as u64);
            list.iter().copied().for_each(&mut visit);
        }
    }

    fn hash(&self) -> u64 {
        let mut hash = Hash64::new();
        self.for_each_word(|word| _ = hash.word(word));
        hash.value()
    }

    /// `ballast` zero bytes follow the state, so that saves and transfers take several steps.
    fn save(&self, ballast: usize, out: &mut dyn io::Write) -> Result<(), MachineError> {
        let mut bytes = Vec::new();
        self.for_each_word(|word| bytes.extend(word.to_le_bytes()));
        out.write_all(&bytes)?;
        Ok(out.write_all(&vec![0; ballast])?)
    }

    pub(crate) fn read(input: &mut dyn io::Read) -> io::Result<Self> {
        let mut word = || {
            let mut bytes = [0; 8];
            input.read_exact(&mut bytes).map(|()| u64::from_le_bytes(bytes))
        };
        let mut shard = Self { applied: Index(word()?), lists: BTreeMap::new() };
        for _ in 0..word()? {
            let (key, len) = (word()? as u8, word()?);
            shard.lists.insert(key, (0..len).map(|_| word()).collect::<io::Result<_>>()?);
        }
        io::copy(input, &mut io::sink())?;
        Ok(shard)
    }
}

/// Where a machine keeps its state. Only an on-disk machine's storage outlives the machine.
#[derive(Debug)]
pub(crate) struct Storage {
    current: Arc<Shard>,
    durable: Arc<Shard>,
}

impl Storage {
    fn new(has_all_keys: bool) -> Arc<Mutex<Self>> {
        let shard = Arc::new(if has_all_keys { Shard::with_all_keys(Index::ZERO) } else { Shard::default() });
        Arc::new(Mutex::new(Self { current: Arc::clone(&shard), durable: shard }))
    }

    fn sync(&mut self) {
        self.durable = Arc::clone(&self.current);
    }
}

/// The state machine. [`Concurrent`] and [`OnDisk`] select its other two kinds.
#[derive(Debug)]
pub(crate) struct ShardMachine {
    storage: SharedStorage,
    /// The storage of all on-disk machines of the host.
    store: Store,
    replica: ReplicaId,
    oracle: Arc<SplitOracle>,
    host: HostId,
    group: GroupId,
    settings: ShardSettings,
}

/// What all machines of a run have in common.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShardSettings {
    pub(crate) kind: MachineKind,
    /// The padding of a snapshot, in bytes.
    pub(crate) ballast: usize,
    /// Whether each change is synced at once, so that it becomes durable ahead of the journal's pending writes.
    pub(crate) syncs: bool,
    /// Whether the on-disk machines of a host share one store, in which they sync together, split in place and must not
    /// have overlapping keys.
    pub(crate) shares_store: bool,
}

impl ShardMachine {
    fn state(&self) -> Arc<Shard> {
        Arc::clone(&self.storage.lock().current)
    }

    fn store(&self, shard: Shard) {
        self.oracle.state(self.host, self.group, shard.applied, shard.hash());
        if let Some((other, _)) = self.overlap(&shard) {
            self.oracle.violate(format!("groups {} and {other} share keys on host {}", self.group, self.host));
        }
        self.storage.lock().current = Arc::new(shard);
        if self.settings.syncs {
            self.make_durable();
        }
    }

    fn make_durable(&self) {
        self.storage.lock().sync();
        if self.settings.shares_store {
            self.store.lock().values().for_each(|storage| storage.lock().sync());
        }
    }

    /// Checks that no other group in a shared store has any of the shard's keys.
    fn claim(&self, shard: &Shard) -> Result<(), MachineError> {
        let overlap = self.overlap(shard);
        sometimes!(overlap.is_some_and(|(_, is_older)| is_older), "recovery-deferred");
        let Some((other, is_older)) = overlap else { return Ok(()) };
        let error = if is_older { MachineError::RecoveryDeferred } else { MachineError::StateObsolete };
        Err(error(format!("group {other} has the keys")))
    }

    /// Another group in a shared store that has some of the shard's keys, and whether it has them all.
    fn overlap(&self, shard: &Shard) -> Option<(GroupId, bool)> {
        let store = self.store.lock();
        store.iter().filter(|((group, _), _)| self.settings.shares_store && *group != self.group).find_map(
            |((group, _), storage)| {
                let theirs = &storage.lock().current.lists;
                let common = shard.lists.keys().filter(|key| theirs.contains_key(key)).count();
                (common > 0).then_some((*group, common == shard.lists.len()))
            },
        )
    }

    fn advance(&self, shard: Shard) -> Result<(), MachineError> {
        let (stored, index) = (self.storage.lock().current.applied, shard.applied);
        if index <= stored {
            return Err(MachineError::user(format!("asked to apply index {index}, but the state is at {stored}")));
        }
        self.store(shard);
        Ok(())
    }

    fn append(&self, index: Index, command: Append) -> Result<u64, MachineError> {
        let mut shard = Shard { applied: index, lists: self.state().lists.clone() };
        if command == FIRST_COMMAND && self.settings.shares_store {
            shard = Shard::with_all_keys(index);
            self.claim(&shard)?;
        }
        let mut position = NOT_OWNER;
        if let Some(list) = shard.lists.get_mut(&command.key) {
            list.push(command.serial);
            position = list.len() as u64;
            self.oracle.applied_on(self.host, (self.group, index), command, position);
        }
        self.advance(shard).map(|()| position)
    }

    fn restore(&self, input: &mut dyn io::Read) -> Result<(), MachineError> {
        let shard = Shard::read(input)?;
        self.claim(&shard)?;
        self.store(shard);
        self.make_durable();
        Ok(())
    }
}

/// The items that the three traits share.
macro_rules! common_items {
    () => {
        type Command = Append;
        type Output = u64;
        /// A key.
        type Query = u64;
        type Answer = Length;

        fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError> {
            self.restore(input)
        }

        fn state_hash(&self) -> Option<u64> {
            Some(self.storage.lock().current.hash())
        }

        fn check_split(&self, split: &Split) -> Result<(), SplitRefusal> {
            let moved = self.state().moved(split);
            self.oracle.decided(self.group, split, moved.clone());
            moved.map(drop).ok_or_else(|| SplitRefusal::rejected("the key is not inside the range"))
        }

        fn save_split(&self, split: &Split, out: &mut dyn io::Write) -> Result<(), MachineError> {
            let (_, child) = self.state().halves(split)?;
            self.oracle.state(self.host, split.child(), child.applied, child.hash());
            child.save(self.settings.ballast, out)
        }

        fn apply_split(&mut self, split: &Split) -> Result<(), MachineError> {
            self.oracle.dropped(self.host, split.child());
            self.advance(self.state().halves(split)?.0)
        }
    };
}

impl StateMachine for ShardMachine {
    common_items!();

    fn apply(&mut self, index: Index, command: Append) -> Result<u64, MachineError> {
        self.append(index, command)
    }

    fn lookup(&self, key: u64) -> Result<Length, MachineError> {
        Ok(self.storage.lock().current.len(key))
    }

    fn save(&self, out: &mut dyn io::Write) -> Result<(), MachineError> {
        self.state().save(self.settings.ballast, out)
    }

    fn session_results() -> Option<OutputCodec<u64>> {
        Some(OutputCodec::new())
    }
}

impl ConcurrentMachine for ShardMachine {
    common_items!();
    type View = (Arc<Shard>, usize);

    fn apply(&mut self, index: Index, command: Append) -> Result<u64, MachineError> {
        self.append(index, command)
    }

    fn view(&self) -> Self::View {
        (self.state(), self.settings.ballast)
    }

    fn lookup((shard, _): &Self::View, key: u64) -> Result<Length, MachineError> {
        Ok(shard.len(key))
    }

    fn save((shard, ballast): &Self::View, out: &mut dyn io::Write) -> Result<(), MachineError> {
        shard.save(*ballast, out)
    }

    fn session_results() -> Option<OutputCodec<u64>> {
        Some(OutputCodec::new())
    }
}

impl DiskMachine for ShardMachine {
    common_items!();
    type Reader = SharedStorage;
    type View = (Arc<Shard>, usize);

    fn open(&mut self, _stop: &StopSignal) -> Result<Index, MachineError> {
        Ok(self.storage.lock().current.applied)
    }

    fn reader(&self) -> Self::Reader {
        Arc::clone(&self.storage)
    }

    fn lookup(storage: &Self::Reader, key: u64) -> Result<Length, MachineError> {
        Ok(storage.lock().current.len(key))
    }

    fn apply_batch(&mut self, commands: &mut Commands<'_, Append>, outputs: &mut Vec<u64>) -> Result<(), MachineError> {
        for (index, command) in commands {
            outputs.push(self.append(index, command)?);
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), MachineError> {
        self.make_durable();
        Ok(())
    }

    fn split_in_place(&mut self, split: &Split) -> Result<SplitMethod, MachineError> {
        if !self.settings.shares_store {
            return Ok(SplitMethod::Copy);
        }
        sometimes!("split-in-place");
        let (parent, child) = self.state().halves(split)?;
        self.oracle.dropped(self.host, split.child());
        self.oracle.state(self.host, split.child(), child.applied, child.hash());
        let storage =
            Arc::clone(self.store.lock().entry((split.child(), self.replica)).or_insert_with(|| Storage::new(false)));
        if !std::mem::replace(&mut storage.lock().current, Arc::new(child)).applied.is_zero() {
            self.oracle.violate(format!("a split overwrites group {} on host {}", split.child(), self.host));
        }
        self.advance(parent).map(|()| SplitMethod::InPlace)
    }

    fn session_results() -> Option<OutputCodec<u64>> {
        Some(OutputCodec::new())
    }

    fn prepare(&mut self) -> Result<Self::View, MachineError> {
        Ok((self.state(), self.settings.ballast))
    }

    fn save_part((shard, ballast): &mut Self::View, out: &mut dyn io::Write) -> Result<SavePart, MachineError> {
        shard.save(*ballast, out).map(|()| SavePart::Done)
    }
}

type SharedStorage = Arc<Mutex<Storage>>;
type Store = Arc<Mutex<BTreeMap<(GroupId, ReplicaId), SharedStorage>>>;

/// Builds the machines of one host, and owns the storage of the on-disk ones.
#[derive(Debug)]
pub(crate) struct ShardFactory {
    host: HostId,
    swarm: Arc<Swarm>,
    oracle: Arc<SplitOracle>,
    settings: ShardSettings,
    storage: Store,
}

impl ShardFactory {
    pub(crate) fn new(host: HostId, swarm: Arc<Swarm>, oracle: Arc<SplitOracle>, settings: ShardSettings) -> Self {
        Self { host, swarm, oracle, settings, storage: Store::default() }
    }

    pub(crate) fn wipe(&self) {
        self.storage.lock().clear();
    }

    /// Discards unsynced changes.
    pub(crate) fn lose_power(&self) {
        for storage in self.storage.lock().values() {
            let storage = &mut *storage.lock();
            storage.current = Arc::clone(&storage.durable);
        }
    }
}

fn erase<S: Machine>(machine: S) -> (Box<dyn DynMachine>, TypeId) {
    (machine.into_dyn(), TypeId::of::<S>())
}

impl MachineFactory for ShardFactory {
    fn name(&self) -> &str {
        MACHINE
    }

    fn build(&self, group: GroupId, replica: ReplicaId, witness: bool) -> Result<BuiltReplica, String> {
        let oracle = match self.oracle.timelines().is_outsider(self.host) {
            // An outsider's history is not the reference history, so the outsider gets its own oracle.
            true => Arc::new(SplitOracle::new(Arc::default())),
            false => Arc::clone(&self.oracle),
        };
        oracle.built(self.host, group);
        let (host, settings) = (self.host, self.settings);
        let mut storage = Storage::new(group == ROOT && !settings.shares_store);
        if settings.kind == MachineKind::OnDisk {
            storage = Arc::clone(self.storage.lock().entry((group, replica)).or_insert(storage));
        }
        let machine =
            ShardMachine { storage, store: Arc::clone(&self.storage), replica, oracle, host, group, settings };
        let (machine, machine_type) = match settings.kind {
            _ if witness => (Box::new(WitnessMachine) as Box<dyn DynMachine>, TypeId::of::<WitnessMachine>()),
            MachineKind::Exclusive => erase(machine),
            MachineKind::Concurrent => erase(Concurrent(machine)),
            MachineKind::OnDisk => erase(OnDisk(machine)),
        };
        let config = ReplicaConfig { sessions_max: SESSIONS_MAX, ..self.swarm.replica(group, replica, witness) };
        Ok(BuiltReplica { config, machine, machine_type })
    }

    fn delete(&self, group: GroupId, replica: ReplicaId) -> Result<(), String> {
        self.storage.lock().remove(&(group, replica));
        Ok(())
    }
}
