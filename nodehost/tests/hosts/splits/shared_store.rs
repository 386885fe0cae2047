//! An on-disk state machine whose groups share one store per host. Each group owns a range of keys, and records the
//! keys that were written.

use longboat::*;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use testkit::{Call, group_config, wait_for};

type Result<T = ()> = std::result::Result<T, MachineError>;

pub(super) type Keys = OnDisk<Member>;

/// The command that gives a group these keys. Any command below 256 writes that key.
pub(super) fn own(keys: Range<u8>) -> u64 {
    u64::from_le_bytes([keys.start, keys.end, 1, 0, 0, 0, 0, 0])
}

/// What happens to a call.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Fault {
    Blocks,
    Fails,
    Obsolete,
}

#[derive(Clone, Default)]
pub(super) struct Row {
    keys: Range<u8>,
    applied: Index,
    written: BTreeSet<u8>,
}

#[derive(Default)]
struct Contents {
    rows: BTreeMap<GroupId, Row>,
    faults: Vec<(GroupId, Call, Fault)>,
    /// The calls that have hit an injected fault. A deferred claim of keys is recorded as `Call::Recover`.
    disturbed: Vec<(GroupId, Call)>,
}

/// A host's store. It outlives the host.
#[derive(Clone, Default)]
pub(super) struct Store(Arc<Mutex<Contents>>);

impl Store {
    pub(super) fn factory(&self, name: &str) -> Factory {
        let (store, to_delete) = (self.clone(), self.clone());
        Factory::new(name, move |group, _| Ok(store.machine(group)))
            .config(|group| GroupConfig { compaction_overhead: 0, check_quorum: false, ..group_config(group.0, 0) })
            .on_delete(move |group, _| {
                to_delete.lock().rows.remove(&group);
                Ok(())
            })
    }

    pub(super) fn machine(&self, group: GroupId) -> Keys {
        OnDisk(Member { store: self.clone(), group })
    }

    /// The groups that have a row.
    pub(super) fn groups(&self) -> Vec<GroupId> {
        self.lock().rows.keys().copied().collect()
    }

    /// Adds a row that no replica owns, or deletes it.
    pub(super) fn occupy(&self, keys: Option<Range<u8>>) {
        let (mut contents, group) = (self.lock(), GroupId(999));
        contents.rows.remove(&group);
        contents.rows.extend(keys.map(|keys| (group, Row { keys, ..Row::default() })));
    }

    pub(super) fn disturb(&self, group: GroupId, call: Call, fault: Fault) {
        self.lock().faults.push((group, call, fault));
    }

    #[track_caller]
    pub(super) fn wait_until_disturbed(&self, group: GroupId, call: Call, times: usize) {
        wait_for("the fault", || self.lock().disturbed.iter().filter(|met| **met == (group, call)).count() >= times);
    }

    pub(super) fn heal(&self) {
        self.lock().faults.clear();
    }

    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.0.lock().unwrap()
    }
}

/// The state machine of one replica in the shared store.
#[derive(Clone)]
pub(super) struct Member {
    store: Store,
    group: GroupId,
}

impl Member {
    fn enter(&self, call: Call) -> Result {
        let fault = || self.store.lock().faults.iter().find(|f| (f.0, f.1) == (self.group, call)).map(|f| f.2);
        let Some(met) = fault() else { return Ok(()) };
        self.store.lock().disturbed.push((self.group, call));
        match met {
            Fault::Blocks => wait_for("the release", || fault().is_none()),
            Fault::Fails => return Err(MachineError::user("planned")),
            Fault::Obsolete => return Err(MachineError::StateObsolete("planned".to_owned())),
        }
        Ok(())
    }

    fn row(&self) -> Row {
        self.store.lock().rows.get(&self.group).cloned().unwrap_or_default()
    }

    /// Stores the group's row, unless another group has any of its keys.
    fn store(&self, row: Row) -> Result {
        let (mut contents, keys) = (self.store.lock(), &row.keys);
        let overlaps = |theirs: &Range<u8>| theirs.start < keys.end && keys.start < theirs.end;
        match contents.rows.iter().find(|(group, other)| **group != self.group && overlaps(&other.keys)) {
            Some((group, other)) if other.keys.start <= keys.start && keys.end <= other.keys.end => {
                let error = MachineError::RecoveryDeferred(format!("group {group} has the keys"));
                contents.disturbed.push((self.group, Call::Recover));
                return Err(error);
            }
            Some((group, _)) => return Err(MachineError::StateObsolete(format!("group {group} has some keys"))),
            None => contents.rows.insert(self.group, row),
        };
        Ok(())
    }

    fn halves(&self, split: &Split) -> [Row; 2] {
        let (Row { keys, mut written, .. }, at, applied) = (self.row(), split.argument()[0], split.index());
        let child = Row { keys: at..keys.end, applied, written: written.split_off(&at) };
        [Row { keys: keys.start..at, applied, written }, child]
    }
}

impl DiskMachine for Member {
    type Command = u64;
    /// 1 if the group owns the key.
    type Output = u64;
    type Query = ();
    type Answer = Vec<u64>;
    type Reader = Self;
    type View = Row;

    fn open(&mut self, _: &StopSignal) -> Result<Index> {
        Ok(self.row().applied)
    }

    fn reader(&self) -> Self {
        self.clone()
    }

    fn lookup(reader: &Self, (): ()) -> Result<Vec<u64>> {
        Ok(reader.row().written.into_iter().map(u64::from).collect())
    }

    fn apply_batch(&mut self, commands: &mut Commands<'_, u64>, outputs: &mut Vec<u64>) -> Result {
        self.enter(Call::Apply)?;
        for (applied, command) in commands {
            let ([key, end, is_claim, ..], mut row) = (command.to_le_bytes(), Row { applied, ..self.row() });
            if is_claim == 1 {
                row.keys = key..end;
            } else if row.keys.contains(&key) {
                row.written.insert(key);
            }
            let is_owned = row.keys.contains(&key);
            self.store(row)?;
            outputs.push(u64::from(is_owned));
        }
        Ok(())
    }

    fn sync(&mut self) -> Result {
        self.enter(Call::Sync)
    }

    fn prepare(&mut self) -> Result<Row> {
        self.enter(Call::Save)?;
        Ok(self.row())
    }

    fn save_part(row: &mut Row, out: &mut dyn Write) -> Result<SavePart> {
        out.write_all(&row.applied.0.to_le_bytes())?;
        out.write_all(&[row.keys.start, row.keys.end])?;
        out.write_all(&Vec::from_iter(row.written.iter().copied()))?;
        Ok(SavePart::Done)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result {
        self.enter(Call::Recover)?;
        let mut bytes = Vec::new();
        input.read_to_end(&mut bytes)?;
        let (applied, rest) = bytes.split_first_chunk().unwrap();
        let (applied, written) = (Index(u64::from_le_bytes(*applied)), rest[2..].iter().copied().collect());
        self.store(Row { keys: rest[0]..rest[1], applied, written })
    }

    fn check_split(&self, _: &Split) -> std::result::Result<(), SplitRefusal> {
        Ok(())
    }

    fn split_in_place(&mut self, split: &Split) -> Result<SplitMethod> {
        let halves = self.halves(split);
        self.store.lock().rows.extend([self.group, split.child()].into_iter().zip(halves));
        Ok(SplitMethod::InPlace)
    }

    fn apply_split(&mut self, split: &Split) -> Result {
        let [parent, _] = self.halves(split);
        self.store(parent)
    }
}
