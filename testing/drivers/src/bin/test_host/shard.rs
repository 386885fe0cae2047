//! The keys of one group, and the in-memory state machine.
//!
//! A key hashes to a slot, and each group has a range of slots. A split gives the upper part of the range to a child.
//! The parent remembers its children, so a request finds its group from the initial group of its slot.

use longboat::{GroupId, Index, MachineError, Postcard, Split, SplitRefusal, StateMachine};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;
use std::collections::BTreeMap;
use std::hash::Hasher;
use std::io::{Read, Write};

pub(crate) const SLOTS: u64 = 16_384;

pub(crate) fn slot(key: &str) -> u64 {
    SipHasher13::new().hash(key.as_bytes()) % SLOTS
}

/// Sets a key, or deletes it if there is no value.
#[derive(Serialize, Deserialize)]
pub(crate) struct Command {
    pub(crate) key: String,
    pub(crate) value: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Query {
    Get(String),
    /// Asks whether the group has this slot.
    Owns(u64),
    Count,
}

/// The result of a command or a query.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Outcome {
    /// The value that the key had before the request.
    Value(Option<String>),
    Owned,
    /// The number of keys, and the children.
    Count(u64, Vec<GroupId>),
    /// The request had no effect, because a split has given its slot to this child.
    Moved(GroupId),
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Shard {
    rows: BTreeMap<String, String>,
    /// The children by their first slot. The group's own range ends at the first child's slot.
    children: BTreeMap<u64, GroupId>,
}

/// The child's first slot.
fn first_slot(split: &Split) -> Option<u64> {
    split.argument().try_into().ok().map(u64::from_le_bytes)
}

impl Shard {
    fn moved(&self, slot: u64) -> Option<Outcome> {
        self.children.range(..=slot).next_back().map(|(_, child)| Outcome::Moved(*child))
    }

    /// The state that the child of `split` starts with.
    pub(crate) fn child(&self, split: &Split) -> Self {
        let first = first_slot(split).expect("the split was checked");
        let rows = self.rows.iter().filter(|(key, _)| slot(key) >= first);
        Self { rows: rows.map(|(key, value)| (key.clone(), value.clone())).collect(), children: BTreeMap::new() }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("the keys of both maps are valid in JSON")
    }

    pub(crate) fn decode(input: &mut dyn Read) -> Result<Self, MachineError> {
        let mut bytes = Vec::new();
        input.read_to_end(&mut bytes)?;
        serde_json::from_slice(&bytes).map_err(MachineError::user)
    }
}

impl StateMachine for Shard {
    type Command = Postcard<Command>;
    type Output = Postcard<Outcome>;
    type Query = Postcard<Query>;
    type Answer = Postcard<Outcome>;

    fn apply(&mut self, _index: Index, Postcard(command): Self::Command) -> Result<Self::Output, MachineError> {
        Ok(Postcard(match (self.moved(slot(&command.key)), command.value) {
            (Some(moved), _) => moved,
            (None, Some(value)) => Outcome::Value(self.rows.insert(command.key, value)),
            (None, None) => Outcome::Value(self.rows.remove(&command.key)),
        }))
    }

    fn lookup(&self, Postcard(query): Self::Query) -> Result<Self::Answer, MachineError> {
        Ok(Postcard(match query {
            Query::Get(key) => self.moved(slot(&key)).unwrap_or_else(|| Outcome::Value(self.rows.get(&key).cloned())),
            Query::Owns(slot) => self.moved(slot).unwrap_or(Outcome::Owned),
            Query::Count => Outcome::Count(self.rows.len() as u64, self.children.values().copied().collect()),
        }))
    }

    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        Ok(out.write_all(&self.encode())?)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        *self = Self::decode(input)?;
        Ok(())
    }

    fn check_split(&self, split: &Split) -> Result<(), SplitRefusal> {
        let own = first_slot(split).filter(|slot| self.moved(*slot).is_none());
        own.map(drop).ok_or(SplitRefusal::rejected("the group does not have this slot"))
    }

    fn save_split(&self, split: &Split, out: &mut dyn Write) -> Result<(), MachineError> {
        self.child(split).save(out)
    }

    fn apply_split(&mut self, split: &Split) -> Result<(), MachineError> {
        let first = first_slot(split).expect("the split was checked");
        self.rows.retain(|key, _| slot(key) < first);
        self.children.insert(first, split.child());
        Ok(())
    }

    fn state_hash(&self) -> Option<u64> {
        let mut hasher = SipHasher13::new();
        hasher.write(&self.encode());
        Some(hasher.finish())
    }
}
