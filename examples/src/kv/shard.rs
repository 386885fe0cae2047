//! What a data group does with commands and queries, over either kind of storage.
//!
//! Invariant: a group neither changes nor shows a key whose slot it does not own. So a host with an outdated slot map
//! gets `Moved`, never a wrong result.

use super::{Answer, Command, Output, Query, Reshard, Step, When};
use crate::slots::{SLOTS, slot};
use bytes::Bytes;
use longboat::{Codec, GroupEpoch, Index, MachineError, Payload, Postcard, Split, SplitRefusal};
use serde::{Deserialize, Deserializer, Serialize};
use std::ops::{ControlFlow, Range};

/// The number of ownership changes that a group remembers.
const HISTORY_MAX: usize = 64;
/// The size at which a page of keys and values ends.
const PAGE_BYTES: usize = 256 << 10;

/// Storage that finds a key.
pub(super) trait Get {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, MachineError>;
}

/// Storage that changes. Both methods return whether the key existed.
pub(super) trait Put: Get {
    fn put(&mut self, key: Bytes, value: Bytes) -> Result<bool, MachineError>;
    fn delete(&mut self, key: Bytes) -> Result<bool, MachineError>;
}

/// Storage that lists its keys in order.
pub(super) trait Scan: Get {
    /// Visits the keys after `after`, or all.
    fn scan(
        &self,
        after: Option<&[u8]>,
        visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, MachineError>,
    ) -> Result<(), MachineError>;
}

/// The state of a data group apart from its keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shard {
    /// The number of keys, without those of an unfinished import.
    keys: u64,
    /// The last key of an unfinished import.
    imported: Option<Vec<u8>>,
    /// The latest changes of ownership, oldest first. Before its first split or merge a group accepts every key, as in
    /// release 0.1.0: every slot map sends it the same ones.
    history: Vec<Ownership>,
    /// The last epoch in which a reconciliation has let the group serve. Earlier releases lack the field, so it is left
    /// out until it is set, and a `Shard` must come last in any encoding.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "unless_ended")]
    confirmed: Option<u64>,
}

fn unless_ended<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    Ok(Option::deserialize(from).unwrap_or(None))
}

/// The slots of a group from a log index on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    since: u64,
    /// The slot map's operation that assigned the slots.
    operation: u64,
    slots: Range<u16>,
}

/// The argument of a split.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SplitPlan {
    /// The slot map's operation.
    pub operation: u64,
    /// The parent's slots before the split.
    pub slots: Range<u16>,
    /// The child's first slot.
    pub at: u16,
}

static UNASSIGNED: Ownership = Ownership { since: 0, operation: 0, slots: 0..SLOTS };

impl Ownership {
    /// Whether the group carries out `command`.
    pub fn accepts(&self, command: &Command) -> bool {
        match command {
            Command::Transaction(steps) => steps.iter().map(Step::key).all(|key| self.owns(key)),
            Command::Reshard { operation, .. } => !self.has_completed(*operation),
            _ => self.owns(command.key()),
        }
    }

    /// Whether the group has completed this operation of the slot map, or a later one.
    pub fn has_completed(&self, operation: u64) -> bool {
        self.operation >= operation
    }

    /// The last operation of the slot map that the group has completed, or 0.
    pub fn operation(&self) -> u64 {
        self.operation
    }

    /// Whether the group has exactly these slots, given that some slot map says so.
    pub fn matches(&self, slots: &Range<u16>) -> bool {
        *self == UNASSIGNED || self.slots == *slots
    }

    /// `None` stands for all keys.
    fn owns(&self, key: Option<&Bytes>) -> bool {
        self.slots == (0..SLOTS) || key.is_some_and(|key| self.slots.contains(&slot(key)))
    }
}

impl SplitPlan {
    /// Returns the argument for the library.
    pub fn encode(&self) -> Bytes {
        let mut out = bytes::BytesMut::new();
        Postcard(self.clone()).encode(&mut out);
        out.freeze()
    }

    /// Reads what [`SplitPlan::encode`] wrote.
    ///
    /// # Errors
    /// Fails on other bytes.
    pub fn decode(argument: &[u8]) -> Result<Self, MachineError> {
        Postcard::decode(Payload::borrowed(argument)).map(|plan| plan.0).map_err(MachineError::user)
    }

    /// Whether the key goes to the child.
    pub(super) fn moves(&self, key: &[u8]) -> bool {
        (self.at..self.slots.end).contains(&slot(key))
    }
}

impl Shard {
    /// A group that has never been split or merged.
    pub(super) fn unassigned(keys: u64) -> Self {
        Self { keys, ..Self::default() }
    }

    /// Whether the group has never taken part in a split or merge.
    pub fn is_unassigned(&self) -> bool {
        self.history.is_empty() && self.imported.is_none()
    }

    /// The last epoch in which the group was allowed to serve. A restore or a recovery always begins a later one.
    pub fn confirmed(&self) -> GroupEpoch {
        GroupEpoch(self.confirmed.unwrap_or(1))
    }

    /// The number of keys.
    pub fn keys(&self) -> u64 {
        self.keys
    }

    /// The key after which an unfinished import continues.
    pub fn imported(&self) -> Option<&[u8]> {
        self.imported.as_deref()
    }

    /// The present ownership.
    pub fn ownership(&self) -> &Ownership {
        self.history.last().unwrap_or(&UNASSIGNED)
    }

    /// The slots that a split or merge has assigned, which are none if the group is frozen.
    pub fn assigned(&self) -> Option<Range<u16>> {
        self.history.last().map(|ownership| ownership.slots.clone())
    }

    /// Like [`Shard::assigned`], but for a frozen group the slots that it had before.
    pub fn assigned_before_freeze(&self) -> Option<Range<u16>> {
        self.history.iter().map(|ownership| ownership.slots.clone()).rfind(|slots| !slots.is_empty())
    }

    /// The ownership under which the entry at `index` was applied, unless it is forgotten.
    pub fn ownership_at(&self, index: Index) -> Option<&Ownership> {
        let known = self.history.iter().rfind(|ownership| ownership.since < index.0);
        known.or((self.history.len() < HISTORY_MAX).then_some(&UNASSIGNED))
    }

    fn assign(&mut self, index: Index, operation: u64, slots: Range<u16>) {
        if self.history.len() == HISTORY_MAX {
            self.history.remove(0);
        }
        self.history.push(Ownership { since: index.0, operation, slots });
    }

    pub(super) fn apply(
        &mut self,
        store: &mut impl Put,
        index: Index,
        command: Command,
    ) -> Result<Output, MachineError> {
        if !self.ownership().accepts(&command) {
            return Ok(Output::Moved);
        }
        Ok(match command {
            Command::Set { key, value, when } => {
                if when != When::Always && store.get(&key)?.is_some() != (when == When::Present) {
                    return Ok(Output::NotSet);
                }
                self.keys += u64::from(!store.put(key, value)?);
                Output::Set
            }
            Command::Del { key } => {
                let existed = store.delete(key)?;
                self.keys = self.keys.saturating_sub(existed.into());
                Output::Number(existed.into())
            }
            Command::Incr { key, by } => {
                let parse = |value: Bytes| std::str::from_utf8(&value).ok()?.parse::<i64>().ok();
                let next = store.get(&key)?.map_or(Some(0), parse).and_then(|number| number.checked_add(by));
                let Some(next) = next else { return Ok(Output::NoNumber) };
                self.keys += u64::from(!store.put(key, next.to_string().into())?);
                Output::Number(next)
            }
            Command::Transaction(steps) => {
                let run = |step| match step {
                    Step::Write(command) => self.apply(store, index, command),
                    Step::Read(query) => self.read(store, &query).map(Output::Read),
                };
                Output::Steps(steps.into_iter().map(run).collect::<Result<_, _>>()?)
            }
            Command::Reshard { operation, step } => {
                self.reshard(store, index, operation, step)?;
                Output::Set
            }
        })
    }

    fn reshard(
        &mut self,
        store: &mut impl Put,
        index: Index,
        operation: u64,
        step: Reshard,
    ) -> Result<(), MachineError> {
        match step {
            Reshard::Assign(slots) => self.assign(index, operation, slots),
            Reshard::Confirm(epoch) => self.confirmed = self.confirmed.max(Some(epoch)),
            Reshard::Import(pairs) => {
                self.imported = self.imported.take().max(pairs.last().map(|(key, _)| key.clone()));
                for (key, value) in pairs {
                    store.put(key.into(), value.into())?;
                }
            }
            Reshard::Activate { slots, keys, .. } => {
                self.keys += keys;
                self.imported = None;
                self.assign(index, operation, slots);
            }
        }
        Ok(())
    }

    pub(super) fn lookup(&self, store: &impl Scan, query: Query) -> Result<Answer, MachineError> {
        match query {
            Query::Describe => Ok(Answer::Shard(Box::new(self.clone()))),
            Query::CountIn(slots) if self.ownership().matches(&slots) => Ok(Answer::Number(self.keys)),
            Query::CountIn(_) => Ok(Answer::Moved),
            Query::Page(after) => {
                let (mut pairs, mut bytes) = (Vec::new(), 0);
                store.scan(after.as_deref(), |key, value| {
                    pairs.push((key.to_vec(), value.to_vec()));
                    bytes += 8 + key.len() + value.len();
                    Ok(if bytes < PAGE_BYTES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
                })?;
                Ok(Answer::Page(pairs))
            }
            query => self.read(store, &query),
        }
    }

    /// Answers a query that a transaction can contain.
    fn read(&self, store: &impl Get, query: &Query) -> Result<Answer, MachineError> {
        Ok(match query {
            _ if !self.ownership().owns(query.key()) => Answer::Moved,
            Query::Get(key) => Answer::Value(store.get(key)?),
            Query::Exists(key) => Answer::Number(store.get(key)?.is_some().into()),
            _ => Answer::Number(self.keys),
        })
    }

    pub(super) fn check_split(&self, split: &Split) -> Result<(), SplitRefusal> {
        let plan = SplitPlan::decode(split.argument()).map_err(|error| SplitRefusal::rejected(error.to_string()))?;
        let (ownership, Range { start, end }) = (self.ownership(), plan.slots);
        if ownership.has_completed(plan.operation) {
            Err(SplitRefusal::rejected("the split was already completed or cancelled"))
        } else if ownership.matches(&(start..end)) && start < plan.at && plan.at < end {
            Ok(())
        } else {
            Err(SplitRefusal::rejected(format!("cannot split slots {:?} at {}", ownership.slots, plan.at)))
        }
    }

    /// The child of a split, which takes this many keys.
    pub(super) fn child(index: Index, plan: &SplitPlan, keys: u64) -> Self {
        let mut child = Self::unassigned(keys);
        child.assign(index, plan.operation, plan.at..plan.slots.end);
        child
    }

    /// Gives up the child's slots, after this many keys were deleted.
    pub(super) fn shrink(&mut self, index: Index, plan: &SplitPlan, keys: u64) {
        self.keys = self.keys.saturating_sub(keys);
        self.assign(index, plan.operation, plan.slots.start..plan.at);
    }
}
