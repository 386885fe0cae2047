//! The part of a `sharded_kv` data group that is needed to replay the group's log. The state machine runs in memory or
//! on disk, and always stores to the RocksDB of a temporary copy, so nothing needs to survive a crash.
//!
//! | Format | Content. Numbers are little-endian, except in rows' keys |
//! | --- | --- |
//! | row of a replica | group and replica ID; a [`Head`] as postcard |
//! | row of a key | group ID, replica ID, the head's generation and the key; the value |
//! | command | a tag, the key's length in 4 bytes, the key and the value |
//! | snapshot 1 | the number of pairs in 8 bytes, and the pairs |
//! | snapshot 2 | [`MARKER`], the applied index in 8 bytes, a pair of an empty key and the [`State`], the pairs, [`END`] |
//! | pair | the lengths of key and value in 4 bytes each, the key and the value |
//!
//! Invariant: a snapshot is loaded into a new generation, so the rows that a lookup has returned stay intact.

use longboat::{
    Commands, DiskMachine, GroupId, Index, MachineError, ReplicaId, SavePart, Split, SplitRefusal, StateMachine,
    StopSignal,
};
use rocksdb::{DB, IteratorMode, ReadOptions};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, Write};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

type Result<T = ()> = std::result::Result<T, MachineError>;
type Pair = (Vec<u8>, Vec<u8>);
/// The tag, key and value of a command, or of a step of a transaction.
type Step<'a> = (u8, &'a [u8], &'a [u8]);

pub(crate) const SLOTS: u16 = 16_384;

const SET: u8 = 1;
const SET_ABSENT: u8 = 2;
const SET_PRESENT: u8 = 3;
const DEL: u8 = 4;
const INCR: u8 = 5;
/// The command's value is the amount, in 8 bytes.
const INCR_BY: u8 = 6;
/// The command's value is a sequence of commands, each preceded by its length in 4 bytes.
const TRANSACTION: u8 = 7;
const GET: u8 = 8;
const EXISTS: u8 = 9;
/// A step of a transaction that reads all keys.
const COUNT: u8 = 10;
/// The command's value is the operation's ID and a [`Reshard`], encoded with postcard.
const RESHARD: u8 = 11;

const MARKER: [u8; 8] = *b"KVS2\xff\xff\xff\xff";
const END: [u8; 8] = [0xff; 8];
/// More than any key or value that fits in a command.
const ITEM_BYTES_MAX: u32 = 16 << 20;
/// The size of one part of a snapshot.
const PART_BYTES: u64 = 256 << 10;

/// The next unused generation. The original server counted from zero, and used one generation per installed snapshot.
static GENERATION: AtomicU64 = AtomicU64::new(1 << 62);

#[derive(Clone)]
pub(crate) struct Shard {
    db: Arc<DB>,
    prefix: [u8; 16],
    head: Head,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Head {
    generation: u64,
    applied: u64,
    state: State,
}

/// A stored state may end with a further field, which is ignored.
#[derive(Clone, Default, Serialize, Deserialize)]
struct State {
    /// The number of keys, which is not kept up to date here.
    keys: u64,
    /// The last key that an unfinished merge has copied to this group.
    imported: Option<Vec<u8>>,
    /// The changes of the group's slots, oldest first. Before its first change, a group accepts every key.
    history: Vec<Change>,
}

/// A change of a group's slots. A change to an empty set of slots freezes the group.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Change {
    index: u64,
    operation: u64,
    pub(crate) slots: Range<u16>,
}

#[derive(Deserialize)]
enum Reshard {
    Assign(Range<u16>),
    Import(Vec<Pair>),
    Activate { _source: u64, slots: Range<u16> },
    Confirm,
}

/// The argument of a split.
#[derive(Deserialize)]
struct Plan {
    operation: u64,
    slots: Range<u16>,
    at: u16,
}

impl Shard {
    pub(crate) fn empty(db: &Arc<DB>, group: GroupId, replica: ReplicaId) -> Self {
        let prefix = (u128::from(group.0) << 64 | u128::from(replica.0)).to_be_bytes();
        let head = Head { generation: GENERATION.fetch_add(1, Ordering::Relaxed), ..Head::default() };
        Self { db: Arc::clone(db), prefix, head }
    }

    pub(crate) fn stored(db: &Arc<DB>, group: GroupId, replica: ReplicaId) -> Result<Self> {
        Self::empty(db, group, replica).reloaded()
    }

    pub(crate) fn history(&self) -> &[Change] {
        &self.head.state.history
    }

    /// The last split or merge that the group has completed, or 0.
    pub(crate) fn operation(&self) -> u64 {
        self.history().last().map_or(0, |change| change.operation)
    }

    /// Whether a split or merge can explain keys outside the group's initial slots.
    pub(crate) fn is_resharded(&self) -> bool {
        !self.history().is_empty() || self.head.state.imported.is_some()
    }

    /// All stored keys and values, whether or not the group owns them.
    pub(crate) fn pairs(&self) -> impl Iterator<Item = Result<Pair>> {
        let start = self.row(&[]);
        let skipped = start.len();
        let mut bounds = ReadOptions::default();
        bounds.set_iterate_range(rocksdb::PrefixRange(start));
        let rows = self.db.iterator_opt(IteratorMode::Start, bounds);
        rows.map(move |row| row.map(|(key, value)| (key[skipped..].to_vec(), value.into())).map_err(MachineError::user))
    }

    fn row(&self, key: &[u8]) -> Vec<u8> {
        [&self.prefix[..], &self.head.generation.to_be_bytes(), key].concat()
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.db.get(self.row(key)).map_err(MachineError::user)
    }

    fn put(&self, key: &[u8], value: &[u8]) -> Result {
        self.db.put(self.row(key), value).map_err(MachineError::user)
    }

    fn delete(&self, key: &[u8]) -> Result {
        self.db.delete(self.row(key)).map_err(MachineError::user)
    }

    fn reloaded(&self) -> Result<Self> {
        let head = self.db.get(self.prefix).map_err(MachineError::user)?;
        Ok(Self { head: head.map_or(Ok(self.head.clone()), |head| decode(&head))?, ..self.clone() })
    }

    fn store_head(&mut self, applied: Index) -> Result {
        self.head.applied = applied.0;
        self.db.put(self.prefix, encode(&self.head)?).map_err(MachineError::user)
    }

    fn accepts(&self, tag: u8, key: &[u8]) -> bool {
        let slots = self.history().last().map_or(0..SLOTS, |change| change.slots.clone());
        slots == (0..SLOTS) || tag != COUNT && slots.contains(&slot(key))
    }

    fn execute(&self, (tag, key, value): Step<'_>) -> Result {
        match tag {
            SET => self.put(key, value),
            SET_ABSENT | SET_PRESENT if self.get(key)?.is_some() == (tag == SET_PRESENT) => self.put(key, value),
            DEL => self.delete(key),
            INCR => self.add(key, 1),
            INCR_BY => self.add(key, i64::from_le_bytes(value.try_into().map_err(MachineError::user)?)),
            SET_ABSENT | SET_PRESENT | GET | EXISTS | COUNT => Ok(()),
            _ => Err(MachineError::user(format!("a command has the unknown tag {tag}"))),
        }
    }

    fn add(&self, key: &[u8], amount: i64) -> Result {
        let number = self.get(key)?.map_or(Some(0), |value| str::from_utf8(&value).ok()?.parse::<i64>().ok());
        let sum = number.and_then(|number| number.checked_add(amount));
        sum.map_or(Ok(()), |sum| self.put(key, sum.to_string().as_bytes()))
    }

    fn reshard(&mut self, index: Index, (operation, step): (u64, Reshard)) -> Result {
        match step {
            _ if operation <= self.operation() => {}
            Reshard::Assign(slots) | Reshard::Activate { slots, .. } => {
                self.head.state.history.push(Change { index: index.0, operation, slots });
            }
            Reshard::Import(pairs) => {
                for (key, value) in pairs {
                    self.put(&key, &value)?;
                    self.head.state.imported = Some(key);
                }
            }
            Reshard::Confirm => {}
        }
        Ok(())
    }

    /// Writes a snapshot with the keys of these slots.
    fn write_snapshot(&self, applied: u64, state: &State, slots: Range<u16>, out: &mut dyn Write) -> Result {
        out.write_all(&MARKER)?;
        out.write_all(&applied.to_le_bytes())?;
        write_pair(out, &[], &encode(state)?)?;
        for pair in self.pairs() {
            let (key, value) = pair?;
            if slots.contains(&slot(&key)) {
                write_pair(out, &key, &value)?;
            }
        }
        Ok(out.write_all(&END)?)
    }
}

impl StateMachine for Shard {
    type Command = Vec<u8>;
    type Output = ();
    type Query = ();
    type Answer = Self;

    fn apply(&mut self, index: Index, command: Vec<u8>) -> Result {
        let steps = match parse(&command)? {
            (TRANSACTION, _, steps) => parse_steps(steps)?,
            (RESHARD, _, step) => self.reshard(index, decode(step)?).map(|()| Vec::new())?,
            step => vec![step],
        };
        if steps.iter().all(|(tag, key, _)| self.accepts(*tag, key)) {
            steps.into_iter().try_for_each(|step| self.execute(step))?;
        }
        self.store_head(index)
    }

    fn lookup(&self, (): ()) -> Result<Self> {
        Ok(self.clone())
    }

    fn save(&self, out: &mut dyn Write) -> Result {
        self.write_snapshot(self.head.applied, &self.head.state, 0..SLOTS, out)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result {
        self.head = Head { generation: GENERATION.fetch_add(1, Ordering::Relaxed), ..Head::default() };
        let first = read_word(input)?;
        let mut applied = 0;
        let mut pairs_max = u64::from_le_bytes(first);
        if first == MARKER {
            applied = u64::from_le_bytes(read_word(input)?);
            self.head.state = decode(&read_pair(input)?.unwrap_or_default().1)?;
            pairs_max = u64::MAX;
        }
        for _ in 0..pairs_max {
            let Some((key, value)) = read_pair(input)? else { break };
            self.put(&key, &value)?;
        }
        self.store_head(Index(applied))
    }

    fn check_split(&self, split: &Split) -> std::result::Result<(), SplitRefusal> {
        let plan: Plan = decode(split.argument()).map_err(|error| SplitRefusal::rejected(error.to_string()))?;
        let has_slots = self.history().last().is_none_or(|change| change.slots == plan.slots);
        let is_inside = plan.slots.start < plan.at && plan.at < plan.slots.end;
        let is_accepted = plan.operation > self.operation() && has_slots && is_inside;
        is_accepted.then_some(()).ok_or(SplitRefusal::rejected("the split does not fit the group's slots"))
    }

    fn save_split(&self, split: &Split, out: &mut dyn Write) -> Result {
        let Plan { operation, slots, at } = decode(split.argument())?;
        let change = Change { index: split.index().0, operation, slots: at..slots.end };
        self.write_snapshot(change.index, &State { history: vec![change], ..State::default() }, at..slots.end, out)
    }

    fn apply_split(&mut self, split: &Split) -> Result {
        let Plan { operation, slots, at } = decode(split.argument())?;
        for pair in self.pairs() {
            let (key, _) = pair?;
            if (at..slots.end).contains(&slot(&key)) {
                self.delete(&key)?;
            }
        }
        self.head.state.history.push(Change { index: split.index().0, operation, slots: slots.start..at });
        self.store_head(split.index())
    }
}

impl DiskMachine for Shard {
    type Command = Vec<u8>;
    type Output = ();
    type Query = ();
    type Answer = Self;
    type Reader = Self;
    /// A whole snapshot.
    type View = File;

    fn open(&mut self, _: &StopSignal) -> Result<Index> {
        Ok(Index(self.head.applied))
    }

    fn reader(&self) -> Self {
        self.clone()
    }

    fn lookup(reader: &Self, (): ()) -> Result<Self> {
        reader.reloaded()
    }

    fn apply_batch(&mut self, commands: &mut Commands<'_, Vec<u8>>, outputs: &mut Vec<()>) -> Result {
        for (index, command) in commands {
            self.apply(index, command)?;
            outputs.push(());
        }
        Ok(())
    }

    fn sync(&mut self) -> Result {
        Ok(())
    }

    fn prepare(&mut self) -> Result<File> {
        let mut out = BufWriter::new(tempfile::tempfile()?);
        self.save(&mut out)?;
        let mut file = out.into_inner().map_err(MachineError::user)?;
        file.rewind()?;
        Ok(file)
    }

    fn save_part(view: &mut File, out: &mut dyn Write) -> Result<SavePart> {
        let bytes = io::copy(&mut Read::by_ref(view).take(PART_BYTES), out)?;
        Ok(if bytes < PART_BYTES { SavePart::Done } else { SavePart::More })
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result {
        StateMachine::recover(self, input)
    }

    fn check_split(&self, split: &Split) -> std::result::Result<(), SplitRefusal> {
        StateMachine::check_split(self, split)
    }

    fn save_split(&self, split: &Split, out: &mut dyn Write) -> Result {
        StateMachine::save_split(self, split, out)
    }

    fn apply_split(&mut self, split: &Split) -> Result {
        StateMachine::apply_split(self, split)
    }
}

/// The hash slot of a key, as in Redis cluster: the CRC-16/XMODEM of its `{tag}`, or of the key if it has no tag.
pub(crate) fn slot(key: &[u8]) -> u16 {
    let after_brace = key.iter().position(|byte| *byte == b'{').map_or(&[][..], |open| &key[open + 1..]);
    let tag_bytes = after_brace.iter().position(|byte| *byte == b'}').unwrap_or(0);
    let hashed = if tag_bytes > 0 { &after_brace[..tag_bytes] } else { key };
    let shift = |crc: u16, _| if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 };
    hashed.iter().fold(0, |crc, byte| (0..8).fold(crc ^ (u16::from(*byte) << 8), shift)) % SLOTS
}

fn encode(value: &impl Serialize) -> Result<Vec<u8>> {
    postcard::to_extend(value, Vec::new()).map_err(MachineError::user)
}

fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T> {
    postcard::from_bytes(bytes).map_err(MachineError::user)
}

/// Splits off a field that is preceded by its length.
fn split_field(bytes: &[u8]) -> Result<(&[u8], &[u8])> {
    let split = |(length, rest): (&[u8; 4], _)| <[u8]>::split_at_checked(rest, u32::from_le_bytes(*length) as usize);
    bytes.split_first_chunk().and_then(split).ok_or_else(|| MachineError::user("a command is malformed"))
}

fn parse(command: &[u8]) -> Result<Step<'_>> {
    let (key, value) = split_field(command.get(1..).unwrap_or_default())?;
    Ok((command[0], key, value))
}

fn parse_steps(mut bytes: &[u8]) -> Result<Vec<Step<'_>>> {
    let mut steps = Vec::new();
    while !bytes.is_empty() {
        let (step, rest) = split_field(bytes)?;
        steps.push(parse(step)?);
        bytes = rest;
    }
    Ok(steps)
}

fn write_pair(out: &mut dyn Write, key: &[u8], value: &[u8]) -> io::Result<()> {
    out.write_all(&(key.len() as u32).to_le_bytes())?;
    out.write_all(&(value.len() as u32).to_le_bytes())?;
    out.write_all(key)?;
    out.write_all(value)
}

fn read_word(input: &mut dyn Read) -> io::Result<[u8; 8]> {
    let mut word = [0; 8];
    input.read_exact(&mut word)?;
    Ok(word)
}

/// Returns `None` at [`END`].
fn read_pair(input: &mut dyn Read) -> Result<Option<Pair>> {
    let lengths = read_word(input)?;
    if lengths == END {
        return Ok(None);
    }
    let lengths = u64::from_le_bytes(lengths);
    Ok(Some((read_bytes(input, lengths as u32)?, read_bytes(input, (lengths >> 32) as u32)?)))
}

fn read_bytes(input: &mut dyn Read, length: u32) -> Result<Vec<u8>> {
    if length > ITEM_BYTES_MAX {
        return Err(MachineError::user(format!("a snapshot has a key or value of {length} bytes")));
    }
    let mut bytes = vec![0; length as usize];
    input.read_exact(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_confirmation_of_a_restored_group_is_skipped_in_its_log_and_its_state() -> Result {
        assert!(matches!(decode(&[3, 2])?, Reshard::Confirm));
        // Three keys, no import and no history. Releases before 0.1.3 stored no further field.
        for bytes in [&[3, 0, 0][..], &[3, 0, 0, 1, 2]] {
            assert_eq!(decode::<State>(bytes)?.keys, 3);
        }
        Ok(())
    }
}
