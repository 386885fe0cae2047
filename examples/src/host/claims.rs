//! What the groups and the slot map say about the owners of the slots, and what follows from it. It changes no group.

use super::catalog::Inventory;
use super::cluster::{Cluster, Described, READ_TIMEOUT, Result, is_unknown};
use super::epochs::Epochs;
use crate::kv::Shard;
use crate::slot_map::{MAP_GROUP, NO_GROUP, SlotMap, first_version};
use longboat::{ClientErrorKind, GroupEpoch, GroupId};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

pub(super) struct Claims {
    inventory: Inventory,
    has_catalog: bool,
    /// The epochs of the groups, from before they were read.
    epochs: Epochs,
    /// The epochs that an earlier reconciliation has settled.
    settled: Epochs,
    state: MapState,
    map_group: GroupId,
    /// The slot map from before the groups were read, or else this host's copy.
    map: SlotMap,
    /// The map's version after the groups were read.
    later_version: u64,
    groups: BTreeMap<GroupId, Described>,
    /// The groups that exist and did not answer.
    silent: BTreeMap<GroupId, Silent>,
    /// The first slot and the ID of each group that owns any.
    owners: Vec<(u16, GroupId)>,
    /// Whether any two of them own the same slot.
    has_rivals: bool,
}

enum MapState {
    /// It has recorded every split and merge of the groups that serve.
    Current,
    /// It was restored, recovered or replaced, and has yet to be corrected.
    Outdated,
    Unavailable(String),
    /// No host has one, or its creation is unfinished. `is_gone` if one has existed under this ID.
    Missing {
        is_gone: bool,
    },
}

struct Silent {
    error: String,
    /// It does not if it was restored together with this host, which has yet to settle anything.
    may_serve: bool,
}

pub(super) fn overlaps(one: &Range<u16>, other: &Range<u16>) -> bool {
    one.start.max(other.start) < one.end.min(other.end)
}

impl Cluster {
    /// Reads the slot map and all groups.
    pub(super) fn claims(&self) -> Claims {
        let (inventory, unrestored) = (self.inventory(), self.host().unrestored_groups());
        let (epochs, settled, map_group) = (Epochs::of(inventory.replicas()), self.lives.settled(), self.map_group());
        // A restore of the cluster calls the groups of other hosts unrestored, and those hosts may not be known yet.
        let is_elsewhere = |group: GroupId| inventory.groups.contains(&group) && unrestored.contains(&group);
        let may_exist = inventory.groups.contains(&map_group) || inventory.is_recorded(map_group);
        let (state, map) = match may_exist.then(|| self.read_slot_map(READ_TIMEOUT)) {
            Some(Ok(map)) if !map.is_empty() => {
                let is_current = self.is_current(&map, epochs.get(map_group));
                (if is_current { MapState::Current } else { MapState::Outdated }, Some(map))
            }
            _ if inventory.is_deleted(map_group) => (MapState::Missing { is_gone: true }, None),
            Some(Err(error)) if error.kind != ClientErrorKind::UnknownGroup || is_elsewhere(map_group) => {
                (MapState::Unavailable(format!("cannot read the slot map: {error}")), None)
            }
            Some(Err(_)) => (MapState::Missing { is_gone: inventory.is_live(map_group) }, None),
            Some(Ok(_)) | None => (MapState::Missing { is_gone: false }, None),
        };
        let is_new_cluster = self.lives.is_restored() && settled.is_empty();
        let (mut groups, mut silent) = (BTreeMap::new(), BTreeMap::new());
        for (id, described) in self.describe_all(inventory.data_groups(), READ_TIMEOUT) {
            match described {
                _ if inventory.is_deleted(id) => {}
                Ok(group) => _ = groups.insert(id, group),
                Err(error) if is_unknown(&*error) && !is_elsewhere(id) => {}
                Err(error) => {
                    let is_waiting = is_new_cluster && (epochs.has(id) || is_elsewhere(id));
                    silent.insert(id, Silent { error: error.to_string(), may_serve: !is_waiting });
                }
            }
        }
        let later = map.as_ref().and_then(|_| self.read_slot_map(READ_TIMEOUT).ok());
        let owning = groups.iter().filter(|(_, group)| !group.is_frozen());
        let mut owners: Vec<_> = owning.map(|(id, group)| (group.slots.start, *id)).collect();
        owners.sort_unstable();
        Claims {
            has_rivals: owners.windows(2).any(|pair| groups[&pair[0].1].slots.end > pair[1].0),
            later_version: later.map_or(u64::MAX, |map| map.version()),
            map: map.unwrap_or_else(|| SlotMap::clone(&self.slot_map())),
            has_catalog: self.has_catalog(),
            inventory,
            epochs,
            settled,
            state,
            map_group,
            groups,
            silent,
            owners,
        }
    }
}

impl Claims {
    pub(super) fn inventory(&self) -> &Inventory {
        &self.inventory
    }

    pub(super) fn map(&self) -> &SlotMap {
        &self.map
    }

    pub(super) fn available(&self) -> impl Iterator<Item = (GroupId, &Described)> {
        self.groups.iter().map(|(id, group)| (*id, group))
    }

    /// Fails unless the slot map, if there is one, and all groups have answered.
    pub(super) fn require_all(&self) -> Result<(), String> {
        match &self.state {
            MapState::Unavailable(error) => Err(error.clone()),
            _ => self.require_groups(),
        }
    }

    fn require_groups(&self) -> Result<(), String> {
        self.inventory.require_complete()?;
        let silent = self.silent.values().next();
        silent.map_or(Ok(()), |silent| Err(format!("{}; start its hosts, or recover or delete it", silent.error)))
    }

    /// The map's version, which no group's operation exceeds, unless the map is outdated or unavailable.
    pub(super) fn current_version(&self) -> Option<u64> {
        matches!(self.state, MapState::Current).then(|| self.map.version())
    }

    /// The version that an outdated map takes when it is corrected.
    pub(super) fn coming_version(&self) -> Option<u64> {
        matches!(self.state, MapState::Outdated).then(|| first_version(self.map_group, self.epochs.get(self.map_group)))
    }

    pub(super) fn lacks_map(&self) -> bool {
        matches!(self.state, MapState::Missing { .. })
    }

    pub(super) fn needs_map(&self) -> bool {
        self.lacks_map() && self.was_resharded()
    }

    /// Whether the missing map has existed under its ID.
    pub(super) fn is_map_used_up(&self) -> bool {
        matches!(self.state, MapState::Missing { is_gone: true })
    }

    fn was_resharded(&self) -> bool {
        !self.lacks_map()
            || self.map.version() > 0
            || self.inventory.is_recorded(MAP_GROUP)
            || self.groups.values().any(|group| !group.shard.is_unassigned())
    }

    /// Whether the group is in its first epoch, or in one that an earlier reconciliation has settled.
    pub(super) fn is_settled_life(&self, id: GroupId) -> bool {
        self.settled.includes(id, self.epochs.get(id))
    }

    pub(super) fn epoch(&self, id: GroupId) -> GroupEpoch {
        self.epochs.get(id)
    }

    /// Whether any host may have sent keys to the group in its present incarnation.
    pub(super) fn has_served(&self, id: GroupId, group: &Described) -> bool {
        group.shard.confirmed() >= self.epoch(id) || self.is_settled_life(id)
    }

    /// Of two groups with the same slot, the one with the higher rank keeps it.
    pub(super) fn rank(&self, id: GroupId, group: &Described) -> (bool, u64) {
        // A group that was merely bootstrapped again must not displace restored keys.
        (self.has_served(id, group) && group.shard != Shard::default(), group.operation())
    }

    /// Whether a split or merge of the current map accounts for any difference between the map and this group.
    pub(super) fn is_busy(&self, id: GroupId, group: &Described) -> bool {
        let is_pending = self.map.operations().values().any(|operation| operation.involves(id));
        let is_newer = |version| version < group.operation() && group.operation() <= self.later_version;
        self.current_version().is_some_and(|version| is_pending || is_newer(version))
    }

    /// Whether this group may have begun to copy the keys of the next one.
    pub(super) fn is_importing(&self, id: GroupId, group: &Described) -> bool {
        let is_merging = self.map.starts_range(group.slots.end) && self.map.operation_at(group.slots.end).is_some();
        group.shard.imported().is_some() || is_merging && self.is_busy(id, group)
    }

    fn owning(&self) -> impl Iterator<Item = (GroupId, &Described)> {
        self.owners.iter().map(|(_, id)| (*id, &self.groups[id]))
    }

    pub(super) fn owner(&self, slot: u16) -> Option<GroupId> {
        self.owning().find(|(_, group)| group.slots.contains(&slot)).map(|(id, _)| id)
    }

    /// The last group that starts before this slot, if its slots end there.
    pub(super) fn ending_at(&self, slot: u16) -> Option<(GroupId, &Described)> {
        let (_, id) = self.owners[..self.owners.partition_point(|(start, _)| *start < slot)].last()?;
        Some((*id, &self.groups[id])).filter(|(_, group)| group.slots.end == slot)
    }

    /// Whether it is certain that no group owns any of these slots.
    pub(super) fn is_vacant(&self, slots: &Range<u16>) -> bool {
        self.require_groups().is_ok() && !self.owning().any(|(_, group)| overlaps(&group.slots, slots))
    }

    /// Whether there are any slots, and each has an owner.
    pub(super) fn is_covered(&self, slots: &Range<u16>) -> bool {
        let extend = |end, (_, group): (_, &Described)| if group.slots.contains(&end) { group.slots.end } else { end };
        !slots.is_empty() && self.owning().fold(slots.start, extend) >= slots.end
    }

    /// The groups that own some of this one's slots and outrank it.
    pub(super) fn winners_over(&self, id: GroupId, group: &Described) -> impl Iterator<Item = (GroupId, &Described)> {
        let (rank, slots) = ((self.rank(id, group), Reverse(id)), group.slots.clone());
        let rivals = self.owning().take_while(|_| self.has_rivals).filter(move |(_, it)| overlaps(&it.slots, &slots));
        rivals.filter(move |(other, it)| (self.rank(*other, it), Reverse(*other)) > rank)
    }

    /// Whether no group that serves can own any of this one's slots.
    pub(super) fn is_undisputed(&self, id: GroupId, group: &Described) -> bool {
        let is_rival = |(other, it): (GroupId, &Described)| other != id && overlaps(&it.slots, &group.slots);
        // A group that has yet to be compared serves nothing.
        let serves = |(other, it): &(GroupId, &Described)| self.has_served(*other, it);
        let has_rival = self.has_rivals && self.owning().filter(serves).any(is_rival);
        if has_rival || self.winners_over(id, group).next().is_some() {
            return false;
        }
        let is_mapped = self.map.gives(id, &group.slots) || self.is_busy(id, group);
        let may_miss_groups = self.has_catalog && self.inventory.require_complete().is_err();
        match self.state {
            _ if group.is_frozen() => true,
            MapState::Current if is_mapped => true,
            _ if may_miss_groups => false,
            _ if !self.was_resharded() => true,
            MapState::Outdated | MapState::Missing { .. } if is_mapped => !self.silent.values().any(|it| it.may_serve),
            _ => self.require_groups().is_ok(),
        }
    }

    /// The present epochs of the groups that may serve, and of the map if it agrees with them.
    pub(super) fn settled_epochs(&self) -> Epochs {
        let is_map_settled = self.require_all().is_ok() && !self.contradicts_map();
        self.epochs.filter(|id| match self.groups.get(&id) {
            Some(group) => self.is_undisputed(id, group),
            None => id == self.map_group && is_map_settled,
        })
    }

    /// The map with the slots that the groups own.
    pub(super) fn routes(&self) -> SlotMap {
        let mut routes = self.map.clone();
        let is_idle = |id: GroupId| self.groups.get(&id).filter(|it| !it.is_blank() && !self.is_busy(id, it));
        for (slots, id) in self.map.ranges() {
            if is_idle(id).is_some_and(|group| group.slots != slots) {
                routes.assign(slots, NO_GROUP);
            }
        }
        let is_moved = |id, group: &Described| {
            self.map.owner(group.slots.start) != id || self.map.range_of(group.slots.start) != group.slots
        };
        for (id, group) in self.owning().filter(|(id, group)| is_idle(*id).is_some() && is_moved(*id, group)) {
            let is_right = self.has_served(id, group) && self.winners_over(id, group).next().is_none();
            if is_right || self.is_undisputed(id, group) {
                routes.assign(group.slots.clone(), id);
            }
        }
        routes
    }

    pub(super) fn last_operation(&self) -> u64 {
        let idle = self.available().filter(|(id, group)| !self.is_busy(*id, group));
        idle.map(|(_, group)| group.operation()).max().unwrap_or(0)
    }

    /// Whether the map has other owners than the groups, or would begin operations that they ignore.
    pub(super) fn contradicts_map(&self) -> bool {
        self.last_operation() > self.map.version() || !self.routes().ranges().eq(self.map.ranges())
    }

    /// What the map should be, if that is certain and differs from it.
    pub(super) fn corrected_map(&self) -> Option<SlotMap> {
        let is_known = !self.has_rivals && self.require_all().is_ok();
        let mut map = match self.state {
            MapState::Current if is_known && self.contradicts_map() => self.routes(),
            MapState::Outdated if is_known => self.routes().without_operations(),
            _ => return None,
        };
        map.pass(self.last_operation().max(self.coming_version().unwrap_or(0)));
        Some(map)
    }
}
