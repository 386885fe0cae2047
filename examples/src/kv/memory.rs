//! A data group in memory.

use super::shard::{Get, Put, Scan, Shard, SplitPlan};
use super::{Answer, Command, Output, Query, Stamp, snapshot};
use bytes::Bytes;
use longboat::{Index, MachineError, Split, SplitRefusal, StateMachine};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::ops::{Bound, ControlFlow};

/// The in-memory state machine of a data group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Kv {
    shard: Shard,
    map: Map,
    stamp: Stamp,
}

impl Kv {
    /// An empty state machine that marks its results.
    pub fn with_stamp(stamp: Stamp) -> Self {
        Self { stamp, ..Self::default() }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Map(BTreeMap<Bytes, Bytes>);

impl Get for Map {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, MachineError> {
        Ok(self.0.get(key).cloned())
    }
}

impl Put for Map {
    fn put(&mut self, key: Bytes, value: Bytes) -> Result<bool, MachineError> {
        Ok(self.0.insert(key, value).is_some())
    }

    fn delete(&mut self, key: Bytes) -> Result<bool, MachineError> {
        Ok(self.0.remove(&key).is_some())
    }
}

impl Scan for Map {
    fn scan(
        &self,
        after: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, MachineError>,
    ) -> Result<(), MachineError> {
        for (key, value) in self.0.range::<[u8], _>((after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
        {
            if visit(key, value)?.is_break() {
                break;
            }
        }
        Ok(())
    }
}

impl StateMachine for Kv {
    type Command = Command;
    type Output = Output;
    type Query = Query;
    type Answer = Answer;

    fn apply(&mut self, index: Index, command: Command) -> Result<Output, MachineError> {
        self.shard.apply(&mut self.map, index, command).map(|output| self.stamp.output(output))
    }

    fn lookup(&self, query: Query) -> Result<Answer, MachineError> {
        self.shard.lookup(&self.map, query).map(|answer| self.stamp.answer(answer))
    }

    /// Keeps the format of release 0.1.0 until the first split, merge or confirmation, which need a finalized upgrade.
    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        let write_pairs =
            |out: &mut dyn Write| self.map.0.iter().try_for_each(|(key, value)| snapshot::write_pair(out, key, value));
        if self.shard == Shard::unassigned(self.shard.keys()) {
            out.write_all(&(self.map.0.len() as u64).to_le_bytes())?;
            return Ok(write_pairs(out)?);
        }
        snapshot::write_head(out, Index::ZERO, &self.shard)?;
        write_pairs(out)?;
        Ok(out.write_all(&snapshot::END)?)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        let mut map = Map::default();
        let (_, shard) = snapshot::read(input, |key, value| map.put(key, value).map(drop))?;
        *self = Self { shard, map, stamp: self.stamp.renewed() };
        Ok(())
    }

    fn state_hash(&self) -> Option<u64> {
        snapshot::hash(&self.map)
    }

    fn check_split(&self, split: &Split) -> Result<(), SplitRefusal> {
        self.shard.check_split(split)
    }

    fn save_split(&self, split: &Split, out: &mut dyn Write) -> Result<(), MachineError> {
        snapshot::write_child(&self.map, split, out)
    }

    fn apply_split(&mut self, split: &Split) -> Result<(), MachineError> {
        let (plan, before) = (SplitPlan::decode(split.argument())?, self.map.0.len());
        self.map.0.retain(|key, _| !plan.moves(key));
        self.shard.shrink(split.index(), &plan, (before - self.map.0.len()) as u64);
        Ok(())
    }
}
