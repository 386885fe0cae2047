//! The slot map: which group owns which range of slots, and the splits and merges in progress. It is the state machine of
//! a group of its own.
//!
//! The map records an operation before any data group changes, and allows one per data group at a time. So any host can
//! finish an operation, and the operations on a group have increasing IDs.

use crate::slots::{SLOTS, slot};
use longboat::{GroupEpoch, GroupId, Index, MachineError, Postcard, StateFormat, StateMachine};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::ops::Range;

/// The group of the slot map. Initial data groups have lower IDs, and the children of splits higher ones.
pub const MAP_GROUP: GroupId = GroupId(1_000_000);

/// A lost map is replaced by a map with the next lower ID, down to this ID.
pub const MAP_GROUP_MIN: GroupId = GroupId(MAP_GROUP.0 - 30_000);
/// The owner of slots whose keys no group has.
pub const NO_GROUP: GroupId = GroupId(0);

/// Whether this is the ID of a slot map.
pub fn is_map(group: GroupId) -> bool {
    (MAP_GROUP_MIN..=MAP_GROUP).contains(&group)
}

/// The version that a map takes once it has been corrected in this incarnation. No earlier incarnation has reached that
/// version.
pub fn first_version(map: GroupId, epoch: GroupEpoch) -> u64 {
    (MAP_GROUP.0 - map.0) << 48 | epoch.0.saturating_sub(1) << 32
}

const FORMAT: StateFormat = StateFormat::new(1);

/// The slot map. The default is the empty state of a new replica, in which no slot has an owner.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotMap {
    /// Increases with every change. It is zero until the first one.
    version: u64,
    /// The first slot and the group of each range.
    owners: BTreeMap<u16, u64>,
    /// The highest ID of a child so far, above [`MAP_GROUP`]. Each child has a higher ID than the one before.
    children: u64,
    /// The unfinished operations. An ID is the version at which its operation began.
    operations: BTreeMap<u64, Operation>,
}

/// An unfinished change to the data groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// `right` is split off `left`.
    Split(Boundary),
    /// `right` is merged into `left`.
    Merge(Boundary),
    /// This group was merged, and is deleted.
    Delete(u64),
}

/// Two adjacent ranges.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Boundary {
    /// The group of the lower range.
    pub left: u64,
    /// The group of the upper range.
    pub right: u64,
    /// The slots of both.
    pub slots: Range<u16>,
    /// The first slot of the upper range.
    pub at: u16,
}

/// A command to the slot map, whose output is the resulting map. Each is safe to repeat, but a `Split` or `Merge` that
/// arrives late can undo a later operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MapCommand {
    /// Spreads the slots over this many initial groups, if the map is empty.
    Initialize(u16),
    /// Like `SplitInto` with [`SlotMap::next_child`], for a cluster whose catalog is missing or counts from below that.
    Split(u16),
    /// Begins to merge the range that this slot starts into the preceding one, unless one of their groups is busy.
    Merge(u16),
    /// Records that the data groups have carried out this operation.
    Commit(u64),
    /// Records that the data groups will never carry out this operation.
    Cancel(u64),
    /// Begins to split a range at this slot into this child, unless its group is busy, the slot starts it, or the ID is
    /// below [`SlotMap::next_child`]. Needs feature level 2.
    SplitInto(u16, u64),
    /// Replaces the map by one that was derived from the groups, unless it has changed since. Needs feature level 3.
    Adopt {
        /// The version from which it was derived.
        replaces: u64,
        /// The new map.
        map: Box<SlotMap>,
    },
}

impl Operation {
    /// Whether it changes the slots of this group.
    pub fn involves(&self, group: GroupId) -> bool {
        matches!(self, Self::Split(boundary) | Self::Merge(boundary) if [boundary.left, boundary.right].contains(&group.0))
    }
}

impl SlotMap {
    /// The map before any split: groups 1 to `groups` own equal ranges, as in release 0.1.0.
    pub fn initial(groups: u16) -> Self {
        let groups = u64::from(groups.clamp(1, SLOTS));
        let owners = (0..groups).map(|n| ((n * u64::from(SLOTS)).div_ceil(groups) as u16, n + 1)).collect();
        Self { owners, ..Self::default() }
    }

    /// The number of changes so far.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The group that owns a slot.
    pub fn owner(&self, slot: u16) -> GroupId {
        GroupId(self.owners.range(..=slot).next_back().map_or(0, |(_, group)| *group))
    }

    /// The group that owns a key.
    pub fn owner_of(&self, key: &[u8]) -> GroupId {
        self.owner(slot(key))
    }

    /// Whether a range starts at this slot.
    pub fn starts_range(&self, slot: u16) -> bool {
        self.owners.contains_key(&slot)
    }

    /// All ranges and their groups, in order.
    pub fn ranges(&self) -> impl Iterator<Item = (Range<u16>, GroupId)> {
        self.owners.iter().map(|(first, group)| (self.range_of(*first), GroupId(*group)))
    }

    /// The slots of a group, which may be none.
    pub fn slots_of(&self, group: GroupId) -> Range<u16> {
        self.owners.iter().find(|(_, owner)| **owner == group.0).map_or(0..0, |(first, _)| self.range_of(*first))
    }

    /// Gives slots to a group, in a local copy.
    pub fn assign(&mut self, slots: Range<u16>, group: GroupId) {
        let next = (slots.end < SLOTS).then(|| (slots.end, self.owner(slots.end).0));
        self.owners.retain(|first, _| !slots.contains(first));
        self.owners.extend(next.into_iter().chain([(slots.start, group.0)]));
        self.children = self.children.max(group.0.saturating_sub(MAP_GROUP.0));
    }

    /// Raises the version, in a local copy.
    pub fn pass(&mut self, version: u64) {
        self.version = self.version.max(version);
    }

    /// A local copy without the unfinished operations.
    #[must_use]
    pub fn without_operations(self) -> Self {
        Self { operations: BTreeMap::new(), ..self }
    }

    /// Whether this group owns all these slots.
    pub fn gives(&self, group: GroupId, slots: &Range<u16>) -> bool {
        self.owner(slots.start) == group && slots.end <= self.range_of(slots.start).end
    }

    /// The lowest ID that the child of the next split can have.
    pub fn next_child(&self) -> GroupId {
        GroupId(MAP_GROUP.0 + self.children + 1)
    }

    /// The unfinished operations, by ID.
    pub fn operations(&self) -> &BTreeMap<u64, Operation> {
        &self.operations
    }

    /// The unfinished split or merge at this slot, and its ID.
    pub fn operation_at(&self, at: u16) -> Option<(u64, &Operation)> {
        let is_here = |operation: &Operation| matches!(operation, Operation::Split(boundary) | Operation::Merge(boundary) if boundary.at == at);
        self.operations.iter().map(|(id, operation)| (*id, operation)).find(|(_, operation)| is_here(operation))
    }

    /// Whether no slot has an owner yet.
    pub fn is_empty(&self) -> bool {
        self.owners.is_empty()
    }

    /// The range that has this slot.
    pub fn range_of(&self, slot: u16) -> Range<u16> {
        let first = self.owners.range(..=slot).next_back().map_or(0, |(first, _)| *first);
        first..self.owners.range(slot + 1..).next().map_or(SLOTS, |(next, _)| *next)
    }

    /// Whether a split at this slot can begin.
    pub fn may_split(&self, at: u16) -> bool {
        at < SLOTS && !self.starts_range(at) && self.is_idle(at)
    }

    /// Whether the range that has this slot takes part in no split or merge.
    pub fn is_idle(&self, slot: u16) -> bool {
        let group = self.owner(slot);
        self.operations.values().all(|operation| !operation.involves(group))
    }

    fn begin_split(&mut self, at: u16, child: u64) -> Option<Operation> {
        (self.may_split(at) && (self.next_child().0..u64::MAX).contains(&child)).then(|| {
            self.children = child - MAP_GROUP.0;
            Operation::Split(Boundary { left: self.owner(at).0, right: child, slots: self.range_of(at), at })
        })
    }

    fn execute(&mut self, command: MapCommand) {
        self.version += 1;
        let begun = match command {
            MapCommand::Initialize(groups) if self.owners.is_empty() => {
                self.owners = Self::initial(groups).owners;
                None
            }
            _ if self.owners.is_empty() => None,
            MapCommand::Split(at) => self.begin_split(at, self.next_child().0),
            MapCommand::SplitInto(at, child) => self.begin_split(at, child),
            MapCommand::Merge(at) if at > 0 && self.starts_range(at) && self.is_idle(at - 1) && self.is_idle(at) => {
                let slots = self.range_of(at - 1).start..self.range_of(at).end;
                Some(Operation::Merge(Boundary { left: self.owner(at - 1).0, right: self.owner(at).0, slots, at }))
            }
            MapCommand::Commit(id) => match self.operations.remove(&id) {
                Some(Operation::Split(boundary)) => {
                    self.owners.insert(boundary.at, boundary.right);
                    None
                }
                Some(Operation::Merge(boundary)) => self.owners.remove(&boundary.at).map(Operation::Delete),
                Some(Operation::Delete(_)) | None => None,
            },
            MapCommand::Cancel(id) => {
                self.operations.remove(&id);
                None
            }
            MapCommand::Adopt { replaces, map } if replaces + 1 == self.version => {
                *self = Self { version: self.version.max(map.version), ..*map };
                None
            }
            MapCommand::Initialize(_) | MapCommand::Merge(_) | MapCommand::Adopt { .. } => None,
        };
        self.operations.extend(begun.map(|operation| (self.version, operation)));
    }
}

impl StateMachine for SlotMap {
    type Command = Postcard<MapCommand>;
    type Output = Postcard<Self>;
    type Query = ();
    type Answer = Postcard<Self>;

    fn apply(&mut self, _: Index, Postcard(command): Self::Command) -> Result<Self::Output, MachineError> {
        self.execute(command);
        self.lookup(())
    }

    fn lookup(&self, (): ()) -> Result<Self::Answer, MachineError> {
        Ok(Postcard(self.clone()))
    }

    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        Ok(FORMAT.save(self, out)?)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        *self = FORMAT.recover(input)?;
        Ok(())
    }

    fn state_hash(&self) -> Option<u64> {
        let mut saved = Vec::new();
        FORMAT.save(self, &mut saved).ok()?;
        Some(siphasher::sip::SipHasher13::new().hash(&saved))
    }
}

#[cfg(test)]
mod tests {
    use super::MapCommand::{Cancel, Commit, Initialize, Merge, Split, SplitInto};
    use super::*;

    fn ranges(map: &SlotMap) -> Vec<(Range<u16>, u64)> {
        map.ranges().map(|(slots, group)| (slots, group.0)).collect()
    }

    fn run(map: &mut SlotMap, commands: &[MapCommand]) -> Vec<u64> {
        commands.iter().for_each(|command| map.execute(command.clone()));
        map.operations.keys().copied().collect()
    }

    #[test]
    fn the_initial_map_places_slots_as_the_release_does() {
        for groups in [1, 3, 7, 64, 1000, SLOTS] {
            let map = SlotMap::initial(groups);
            for slot in 0..SLOTS {
                assert_eq!(map.owner(slot).0, u64::from(slot) * u64::from(groups) / u64::from(SLOTS) + 1);
            }
        }
    }

    #[test]
    fn a_group_has_one_operation_at_a_time_and_repeats_change_nothing() {
        let mut map = SlotMap::default();
        assert!(
            run(&mut map, &[Split(5), Initialize(2), Initialize(9), Split(SLOTS), Split(8192), Merge(0)]).is_empty()
        );
        let [split] = run(&mut map, &[Split(100), Split(100), Split(200), Merge(8192)])[..] else { panic!("{map:?}") };
        assert!(run(&mut map, &[Commit(split), Commit(split), Cancel(split)]).is_empty());
        assert_eq!(ranges(&map), [(0..100, 1), (100..8192, 1_000_001), (8192..SLOTS, 2)]);

        let [merge] = run(&mut map, &[Merge(8192), Merge(100), Split(9000)])[..] else { panic!("{map:?}") };
        let [delete] = run(&mut map, &[Commit(merge), Commit(merge)])[..] else { panic!("{map:?}") };
        assert_eq!(map.operations[&delete], Operation::Delete(2));
        assert_eq!(ranges(&map), [(0..100, 1), (100..SLOTS, 1_000_001)]);
    }

    #[test]
    fn ids_from_the_catalog_only_rise_and_mix_with_those_of_the_map() {
        let mut map = SlotMap::initial(2);
        assert!(run(&mut map, &[SplitInto(7, 3), SplitInto(7, MAP_GROUP.0), SplitInto(7, u64::MAX)]).is_empty());
        let [first] = run(&mut map, &[SplitInto(7, 1_000_005), SplitInto(9000, 1_000_004)])[..] else { panic!() };
        let second = run(&mut map, &[Commit(first), Split(9000)])[0];
        assert!(run(&mut map, &[Commit(second), SplitInto(5, 1_000_006)]).is_empty());
        assert_eq!(ranges(&map), [(0..7, 1), (7..8192, 1_000_005), (8192..9000, 2), (9000..SLOTS, 1_000_006)]);
    }

    #[test]
    fn the_child_id_of_a_cancelled_split_is_not_used_again() {
        let mut map = SlotMap::initial(1);
        let first = run(&mut map, &[Split(7)])[0];
        let second = run(&mut map, &[Cancel(first), Split(7)])[0];
        run(&mut map, &[Commit(first), Commit(second)]);
        assert_eq!(ranges(&map), [(0..7, 1), (7..SLOTS, 1_000_002)]);
    }
}
