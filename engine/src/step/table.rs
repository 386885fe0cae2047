//! The replicas of one step worker.
//!
//! Invariants: a slot's generation changes whenever a replica enters or leaves it, so a stale [`SlotRef`] finds no
//! replica. A slot is in the active list at most once.

use crate::group::GroupShared;
use crate::replica::Replica;
use crate::step::status::Checked;
use crate::util::SlotRef;
use ahash::AHashMap;
use longboat_raft::GroupId;
use longboat_raft::prefetch::prefetch;
use std::ops::Range;
use std::sync::Arc;

/// The replicas prefetched at a time: enough to hide memory latency, few enough to stay in the cache.
pub(crate) const PREFETCH_AHEAD: usize = 16;
/// The replicas of a round that are likely to stay in a core's own cache.
const CACHED_REPLICAS: usize = 64;

/// Replicas by slot and by group, and the list of those that need ready handling.
#[derive(Default)]
pub(super) struct ReplicaTable {
    slots: Vec<Slot>,
    free: Vec<u32>,
    by_group: AHashMap<GroupId, u32>,
    /// The replicas that wait for their seat. They are not in `by_group`, so no message reaches them.
    unseated: AHashMap<GroupId, u32>,
    active: Vec<u32>,
    /// At least one replica was active since [`ReplicaTable::take_stale`].
    has_stale: bool,
}

#[derive(Default)]
struct Slot {
    generation: u32,
    active: bool,
    checked: Checked,
    replica: Option<Box<Replica>>,
}

impl Slot {
    /// Generations have 24 bits, because that is how many a replica's ready flags store.
    fn next_generation(&mut self) {
        self.generation = (self.generation + 1) & 0xFF_FFFF;
    }
}

fn prefetch_replicas(replicas: &[Option<&Replica>]) {
    replicas.iter().flatten().for_each(|replica| prefetch(*replica));
    replicas.iter().flatten().for_each(|replica| replica.prefetch_heap());
}

impl ReplicaTable {
    pub(super) fn insert(&mut self, replica: Box<Replica>) -> SlotRef {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot::default());
            (self.slots.len() - 1) as u32
        });
        let index = if replica.shared.is_unseated() { &mut self.unseated } else { &mut self.by_group };
        index.insert(replica.config.group, slot);
        let entry = &mut self.slots[slot as usize];
        entry.next_generation();
        entry.checked = Checked::default();
        entry.replica = Some(replica);
        self.slot_ref(slot)
    }

    pub(super) fn remove(&mut self, slot: u32) -> Option<Box<Replica>> {
        let entry = &mut self.slots[slot as usize];
        let replica = entry.replica.take()?;
        entry.next_generation();
        self.free.push(slot);
        self.by_group.remove(&replica.config.group);
        self.unseated.remove(&replica.config.group);
        Some(replica)
    }

    /// Lets messages find a replica that has waited for its seat.
    pub(super) fn seat(&mut self, slot: u32) {
        let group = self.replica(slot).config.group;
        self.by_group.extend(self.unseated.remove_entry(&group));
    }

    /// All slot numbers, occupied or not.
    pub(super) fn slots(&self) -> Range<u32> {
        0..self.slots.len() as u32
    }

    pub(super) fn find(&self, group: GroupId) -> Option<u32> {
        self.by_group.get(&group).copied()
    }

    /// The slot of this start of the replica. A later start does not match.
    pub(super) fn slot_of(&self, shared: &Arc<GroupShared>) -> Option<u32> {
        let slot = self.find(shared.group).or_else(|| self.unseated.get(&shared.group).copied());
        slot.filter(|&slot| self.get(slot).is_some_and(|r| Arc::ptr_eq(&r.shared, shared)))
    }

    pub(super) fn slot_ref(&self, slot: u32) -> SlotRef {
        SlotRef { slot, generation: self.slots[slot as usize].generation }
    }

    pub(super) fn get(&self, slot: u32) -> Option<&Replica> {
        self.slots.get(slot as usize)?.replica.as_deref()
    }

    /// The replica in a slot that is known to be occupied.
    pub(super) fn replica(&mut self, slot: u32) -> &mut Replica {
        self.slots[slot as usize].replica.as_deref_mut().expect("the caller found the slot occupied")
    }

    /// The replica that `at` refers to, unless it has been unloaded.
    pub(super) fn replica_at(&mut self, at: SlotRef) -> Option<&mut Replica> {
        self.slots.get_mut(at.slot as usize).filter(|slot| slot.generation == at.generation)?.replica.as_deref_mut()
    }

    /// Schedules ready handling for the slot's replica, if it has one.
    pub(super) fn activate(&mut self, slot: u32) {
        let entry = &mut self.slots[slot as usize];
        if !entry.active && entry.replica.is_some() {
            entry.active = true;
            (entry.checked.is_stale, self.has_stale) = (true, true);
            self.active.push(slot);
        }
    }

    /// Whether any replica was active since the last call.
    pub(super) fn take_stale(&mut self) -> bool {
        std::mem::take(&mut self.has_stale)
    }

    /// The slot's replica, and the result of its last health check.
    pub(super) fn checked(&mut self, slot: u32) -> Option<(&Replica, &mut Checked)> {
        let entry = &mut self.slots[slot as usize];
        Some((entry.replica.as_deref()?, &mut entry.checked))
    }

    pub(super) fn is_active(&self, slot: u32) -> bool {
        self.slots[slot as usize].active
    }

    pub(super) fn has_active(&self) -> bool {
        !self.active.is_empty()
    }

    /// Swaps the active list with an empty buffer. The caller must [`ReplicaTable::deactivate`] each slot in it.
    pub(super) fn swap_active(&mut self, buffer: &mut Vec<u32>) {
        std::mem::swap(&mut self.active, buffer);
    }

    pub(super) fn deactivate(&mut self, slot: u32) {
        self.slots[slot as usize].active = false;
    }

    pub(super) fn shrink(&mut self) {
        self.active.shrink_to_fit();
        self.slots.shrink_to_fit();
        self.free.shrink_to_fit();
        self.by_group.shrink_to_fit();
        self.unseated.shrink_to_fit();
    }

    /// Prefetches the first [`PREFETCH_AHEAD`] of these replicas, and the memory that they point to.
    #[inline]
    pub(super) fn prefetch(&self, slots: impl Iterator<Item = u32>) {
        // Each level of pointers has its own loop, so that its cache misses overlap.
        let mut replicas = [None; PREFETCH_AHEAD];
        let mut count = 0;
        for (replica, slot) in replicas.iter_mut().zip(slots) {
            (*replica, count) = (self.get(slot), count + 1);
        }
        prefetch_replicas(&replicas[..count]);
    }

    /// Like [`ReplicaTable::prefetch`], for replicas that were visited earlier in the round. `visits` is their number.
    pub(super) fn prefetch_again(&self, slots: impl Iterator<Item = u32>, visits: usize) {
        if visits > CACHED_REPLICAS {
            self.prefetch(slots);
        }
    }

    /// Calls `visit` for the replicas in these slots.
    pub(super) fn each(&self, slots: impl Iterator<Item = u32>, visit: impl Fn(&Replica)) {
        for slot in slots {
            if let Some(replica) = self.get(slot) {
                visit(replica);
            }
        }
    }
}
