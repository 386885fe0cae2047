//! Checks the keys of groups that split:
//!
//! - Each key has one owner, and only the owner appends to it.
//! - Replicas agree on every split's outcome, and have equal state at equal indexes, the child's first state included.
//! - No acknowledged write is lost, no write is applied twice, and each key's history is linearizable.
//! - Only accepted splits create groups, and the requester learns the true outcome.
//! - In the end, every replica's lineage names its group's accepted splits and no others.
//! - A write that was reported as not applied never is, and neither is one that begins after its group was deleted.
//!
//! The [`Oracle`] checks the Raft invariants of these groups, and keeps the first violation.

mod moments;
mod recovery;
mod restores;

pub(crate) use restores::Checkpoint;

use crate::check::oracle::Oracle;
use crate::check::timelines::Timelines;
use crate::machines::shard::{Append, KEYS, ROOT};
use longboat_raft::{GroupId, HostId, Index};
use longboat_rsm::Split;
use longboat_rsm::lineage::Lineage;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// The reference history of all keys, against which replicas and clients are checked.
#[derive(Debug)]
pub(crate) struct SplitOracle {
    oracle: Arc<Oracle>,
    state: Mutex<State>,
    serials: moments::Serials,
}

#[derive(Clone, Debug, Default)]
struct State {
    keys: Vec<Key>,
    serials: BTreeSet<u64>,
    hashes: BTreeMap<(GroupId, Index), u64>,
    /// The keys that each committed split moved, or `None` if the state machine refused it.
    decisions: BTreeMap<(GroupId, Index), Option<Range<u8>>>,
    /// The index of the split that created each child.
    children: BTreeMap<GroupId, Index>,
    /// Children whose split was reported as refused.
    refused: BTreeSet<GroupId>,
    /// How often each host has dropped each child's keys.
    drops: BTreeMap<(HostId, GroupId), u64>,
    /// The parent of each child.
    parents: BTreeMap<GroupId, GroupId>,
    deletions: BTreeMap<GroupId, Deletion>,
    /// The writes that were reported as not applied.
    unapplied: BTreeSet<u64>,
    /// Set during a recovery from a lost quorum, when groups may lose their latest writes.
    recovery: Option<recovery::Recovery>,
    /// Set while a group is restored into the running cluster, and may not exist yet.
    is_restoring: bool,
    /// A counter that invalidates the checks of requests in flight. It is incremented when the cluster is restored, and
    /// at the beginning and the end of a group's restore or of a recovery.
    era: u64,
}

/// The length of each key's list, in each group.
pub(crate) type Lengths = BTreeMap<GroupId, BTreeMap<u8, u64>>;

/// What was known of a key when a request began. The request is checked against it only if no restore or recovery has
/// begun or ended since.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Floor {
    /// The longest list that a completed request had seen.
    pub(crate) len: u64,
    era: u64,
}

/// What the callers of `delete_group` know about a deletion, ordered from least to most progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Deletion {
    /// No call has returned.
    Requested,
    /// A call reported an incomplete deletion.
    Recorded,
    /// A call succeeded. Writes with higher serial numbers began after it.
    Done { last_serial: u64 },
}

#[derive(Clone, Debug)]
struct Key {
    owner: GroupId,
    /// The serial number of each write, and where it was applied.
    list: Vec<(u64, GroupId, Index)>,
    /// The longest list that a completed request has seen.
    floor: u64,
}

impl SplitOracle {
    pub(crate) fn new(oracle: Arc<Oracle>) -> Self {
        oracle.splitting_group(ROOT, Index::ZERO);
        let keys = vec![Key { owner: ROOT, list: Vec::new(), floor: 0 }; usize::from(KEYS)];
        Self { oracle, state: Mutex::new(State { keys, ..State::default() }), serials: Default::default() }
    }

    /// Registers a group that holds no keys, so that its Raft invariants are checked.
    pub(crate) fn other_group(&self, group: GroupId) {
        self.oracle.splitting_group(group, Index::ZERO);
    }

    /// Turns off the Raft checks of a group that holds no keys. The group's workload checks it instead.
    pub(crate) fn unchecked_group(&self, group: GroupId) {
        self.oracle.exempt(group);
    }

    fn check(&self, check: impl FnOnce(&mut State) -> Result<(), String>) {
        let outcome = check(&mut self.state.lock());
        outcome.unwrap_or_else(|what| self.violate(what));
    }

    /// Checks the outcome of a request for `key`, unless a restore or recovery may have discarded writes of the key
    /// since the request began.
    fn check_request(&self, key: u8, floor: Floor, check: impl FnOnce(&mut State) -> Result<(), String>) {
        self.check(|state| if state.era == floor.era && !state.is_forfeited(key) { check(state) } else { Ok(()) });
    }

    /// Whether there has been no restore and no recovery since a request began.
    pub(crate) fn is_undisturbed_since(&self, floor: Floor) -> bool {
        let state = self.state.lock();
        state.era == floor.era && state.recovery.is_none() && !state.is_restoring
    }

    pub(crate) fn timelines(&self) -> &Timelines {
        &self.oracle.timelines
    }

    pub(crate) fn violate(&self, what: String) {
        self.oracle.violate(format!("split: {what}"));
    }

    /// Records that a replica appended to a list.
    pub(crate) fn appended(&self, group: GroupId, index: Index, Append { key, serial }: Append, position: u64) {
        self.check(|state| {
            let (known, write) = (&mut state.keys[usize::from(key)], (serial, group, index));
            let is_deleted =
                matches!(state.deletions.get(&group), Some(Deletion::Done { last_serial }) if serial > *last_serial);
            match known.list.get(position as usize - 1) {
                Some(first) if *first == write => Ok(()),
                Some(first) => Err(format!("position {position} of key {key} is both {first:?} and {write:?}")),
                None if known.owner != group => Err(format!("group {group} writes key {key} of {}", known.owner)),
                None if state.unapplied.contains(&serial) => Err(format!("write {serial} is applied after it failed")),
                None if is_deleted => {
                    Err(format!("group {group} applies write {serial}, which began after its deletion"))
                }
                None if !state.serials.insert(serial) => Err(format!("write {serial} is applied twice")),
                None => {
                    known.list.push(write);
                    self.serials.note_applied(serial);
                    Ok(())
                }
            }
        });
    }

    /// Records the state of a replica at `index`.
    pub(crate) fn state(&self, host: HostId, group: GroupId, index: Index, hash: u64) {
        self.oracle.note(&[host.0, group.0, index.0, hash]);
        self.check(|state| {
            match state.recovery.is_some() || *state.hashes.entry((group, index)).or_insert(hash) == hash {
                true => Ok(()),
                false => Err(format!("group {group} has another state on host {host} at index {index}")),
            }
        });
    }

    /// Records that a replica accepted a committed split that moves these keys, or refused it.
    pub(crate) fn decided(&self, parent: GroupId, split: &Split, moved: Option<Range<u8>>) {
        let (child, index) = (split.child(), split.index());
        self.check(|state| {
            // During a recovery, a surviving replica's log may have a different split at this index from the one that
            // was committed.
            let is_new = state.recovery.is_some() && !state.children.contains_key(&child);
            match state.decisions.insert((parent, index), moved.clone()) {
                Some(known) if known == moved && !is_new => return Ok(()),
                Some(known) if state.recovery.is_none() => {
                    return Err(format!("group {parent} moves both {known:?} and {moved:?} at {index}"));
                }
                _ => {}
            }
            let Some(moved) = moved else { return Ok(()) };
            let is_surprise = state.children.insert(child, index).is_some() || state.refused.contains(&child);
            if is_surprise && state.recovery.is_none() {
                return Err(format!("group {child} is split off, although it exists or its request was refused"));
            }
            self.oracle.splitting_group(child, index);
            state.parents.insert(child, parent);
            for key in &mut state.keys[usize::from(moved.start)..usize::from(moved.end)] {
                if std::mem::replace(&mut key.owner, child) != parent && state.recovery.is_none() {
                    return Err(format!("group {parent} gives away keys that it does not own: {moved:?}"));
                }
            }
            Ok(())
        });
    }

    /// Records that a parent replica dropped the keys of `child`.
    pub(crate) fn dropped(&self, host: HostId, child: GroupId) {
        *self.state.lock().drops.entry((host, child)).or_default() += 1;
    }

    /// Records that a host has lost its storage, and with it the splits that it had finished.
    pub(crate) fn wiped(&self, host: HostId) {
        self.state.lock().drops.retain(|(dropper, _), _| *dropper != host);
    }

    /// Records that a factory built a replica.
    pub(crate) fn built(&self, host: HostId, group: GroupId) {
        if !self.groups().contains(&group) {
            self.violate(format!("host {host} starts group {group}, which no accepted split has created"));
        }
    }

    /// Records the outcome that the requester of a split got: its index, or `None` if it was refused.
    pub(crate) fn split_ended(&self, child: GroupId, index: Option<Index>) {
        self.check(|state| {
            state.refused.extend(index.is_none().then_some(child));
            match state.children.get(&child).copied() {
                known if known == index => Ok(()),
                known => Err(format!("the split of group {child} was reported at {index:?}, but is at {known:?}")),
            }
        });
    }

    /// The minimum list length that a request which begins now must see.
    pub(crate) fn floor(&self, key: u8) -> Floor {
        let state = self.state.lock();
        Floor { len: state.keys[usize::from(key)].floor, era: state.era }
    }

    /// Records an acknowledged write.
    pub(crate) fn written(&self, command @ Append { key, serial }: Append, position: u64, floor: Floor) {
        self.state.lock().recovery.iter_mut().for_each(|recovery| recovery.written(command, position));
        self.check_request(key, floor, |state| {
            let (known, floor) = (&mut state.keys[usize::from(key)], floor.len);
            known.floor = known.floor.max(position);
            match known.list.get(position as usize - 1) {
                Some(write) if write.0 == serial && position > floor => Ok(()),
                write => Err(format!("write {serial} got position {position} after {floor}, which holds {write:?}")),
            }
        });
    }

    /// Checks a write that `group` reported as applied without being able to return its output. If the key has moved to
    /// another group, the write may be absent, since the lost output may have been a refusal.
    pub(crate) fn applied_without_output(&self, group: GroupId, Append { key, serial }: Append, floor: Floor) {
        self.check_request(key, floor, |state| {
            match state.serials.contains(&serial) || state.keys[usize::from(key)].owner != group {
                true => Ok(()),
                false => Err(format!("write {serial} is reported as applied, but is not")),
            }
        });
    }

    /// Records that a write was reported as not applied.
    pub(crate) fn not_applied(&self, Append { key, serial }: Append, floor: Floor) {
        self.check_request(key, floor, |state| {
            state.unapplied.insert(serial);
            if state.serials.contains(&serial) { Err(format!("write {serial} failed, but is applied")) } else { Ok(()) }
        });
    }

    /// Records that a group has answered that it does not own a key.
    pub(crate) fn refused(&self, group: GroupId, key: u8, floor: Floor) {
        self.check_request(key, floor, |state| match state.keys[usize::from(key)].owner == group {
            true => Err(format!("group {group} refuses key {key}, which it owns")),
            false => Ok(()),
        });
    }

    pub(crate) fn is_applied(&self, command: Append) -> bool {
        self.state.lock().serials.contains(&command.serial)
    }

    /// Records the progress of a group's deletion.
    pub(crate) fn deletes(&self, group: GroupId, deletion: Deletion) {
        let mut state = self.state.lock();
        let known = state.deletions.entry(group).or_insert(deletion);
        if !matches!(known, Deletion::Done { .. }) {
            *known = deletion.max(*known);
        }
    }

    pub(crate) fn deletion(&self, group: GroupId) -> Option<Deletion> {
        self.state.lock().deletions.get(&group).copied()
    }

    /// The groups that nobody has tried to delete.
    pub(crate) fn live_groups(&self) -> Vec<GroupId> {
        self.groups().into_iter().filter(|group| self.deletion(*group).is_none()).collect()
    }

    /// Whether the group has applied a write.
    pub(crate) fn has_written(&self, group: GroupId) -> bool {
        self.state.lock().keys.iter().flat_map(|key| &key.list).any(|write| write.1 == group)
    }

    /// Whether a child may have been deleted with its parent, because no replica of the parent finished the split.
    pub(crate) fn may_be_unborn(&self, child: GroupId) -> bool {
        if self.has_written(child) {
            return false;
        }
        let state = self.state.lock();
        let is_orphan = state.parents.get(&child).is_some_and(|parent| state.deletions.contains_key(parent));
        is_orphan && state.drops.keys().all(|(_, dropped)| *dropped != child)
    }

    /// Records the list length that a read saw.
    pub(crate) fn read(&self, key: u8, len: u64, floor: Floor) {
        self.check_request(key, floor, |state| {
            state.recovery.iter_mut().for_each(|recovery| recovery.read(key, len));
            let (known, floor) = (&mut state.keys[usize::from(key)], floor.len);
            known.floor = known.floor.max(len);
            match (floor..=known.list.len() as u64).contains(&len) {
                true => Ok(()),
                false => Err(format!("a read of key {key} saw {len} writes, not {floor} to {}", known.list.len())),
            }
        });
    }

    /// Records a read that began after its group had reported `command` as committed. `floor` is what was known of the
    /// key when `command` began.
    pub(crate) fn read_after(&self, Append { key, serial }: Append, len: u64, floor: Floor) {
        self.read(key, len, floor);
        self.check_request(key, floor, |state| {
            match state.keys[usize::from(key)].list.iter().take(len as usize).any(|write| write.0 == serial) {
                true => Ok(()),
                false => Err(format!("a read of key {key} misses write {serial}, which was reported as committed")),
            }
        });
    }

    pub(crate) fn keys_of(&self, group: GroupId) -> Vec<u8> {
        (0..KEYS).filter(|key| self.owner(*key) == group).collect()
    }

    pub(crate) fn owner(&self, key: u8) -> GroupId {
        self.state.lock().keys[usize::from(key)].owner
    }

    /// The root and its descendants.
    pub(crate) fn groups(&self) -> Vec<GroupId> {
        std::iter::once(ROOT).chain(self.state.lock().children.keys().copied()).collect()
    }

    /// Checks that a replica that has applied its group's whole log names exactly the group's parent and children.
    pub(crate) fn check_lineage(&self, group: GroupId, lineage: &Lineage) -> Result<(), String> {
        let state = self.state.lock();
        let parent = state.parents.get(&group).map(|parent| (*parent, state.children[&group]));
        let children = state.children.iter().filter(|(child, _)| state.parents[child] == group);
        let children: BTreeSet<_> = children.map(|(child, index)| (*child, *index)).collect();
        let is_true = lineage.parent().map(|link| (link.parent, link.index)) == parent
            && lineage.children().iter().map(|link| (link.child, link.index)).collect::<BTreeSet<_>>() == children;
        if is_true { Ok(()) } else { Err(format!("{lineage:?} is not parent {parent:?} with children {children:?}")) }
    }

    pub(crate) fn children(&self) -> usize {
        self.state.lock().children.len()
    }

    /// How often a host has dropped the keys of `child`: more than once if it replayed the split, never if it skipped
    /// it.
    pub(crate) fn drops(&self, host: HostId, child: GroupId) -> u64 {
        self.state.lock().drops.get(&(host, child)).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHILD: GroupId = GroupId(ROOT.0 + 1);
    const START: Floor = Floor { len: 0, era: 0 };
    const FIRST: Append = Append { key: 9, serial: 1 };
    const SECOND: Append = Append { key: 9, serial: 2 };

    /// The violation after one acknowledged write, a split of its key at index 5, and `then`.
    fn violation(then: impl FnOnce(&SplitOracle)) -> String {
        let oracle = SplitOracle::new(Arc::default());
        oracle.appended(ROOT, Index(4), FIRST, 1);
        oracle.written(FIRST, 1, START);
        oracle.decided(ROOT, &Split::new(Index(5), CHILD, vec![8]), Some(8..KEYS));
        oracle.state(HostId(1), CHILD, Index(5), 7);
        then(&oracle);
        oracle.oracle.violation().unwrap_or_default()
    }

    #[test]
    fn a_replay_and_a_write_to_the_child_are_accepted() {
        let replay_and_write = |oracle: &SplitOracle| {
            oracle.appended(ROOT, Index(4), FIRST, 1);
            oracle.appended(CHILD, Index(7), SECOND, 2);
            oracle.split_ended(CHILD, Some(Index(5)));
        };
        assert_eq!(violation(replay_and_write), "");
    }

    #[test]
    fn each_invariant_is_checked() {
        assert!(violation(|o| o.appended(ROOT, Index(6), SECOND, 2)).contains("writes key 9"));
        assert!(violation(|o| o.appended(CHILD, Index(7), FIRST, 2)).contains("applied twice"));
        assert!(violation(|o| o.appended(CHILD, Index(7), SECOND, 1)).contains("is both"));
        assert!(violation(|o| o.applied_without_output(CHILD, SECOND, START)).contains("but is not"));
        assert!(violation(|o| o.not_applied(FIRST, START)).contains("but is applied"));
        let append_after = |first: fn(&SplitOracle)| {
            violation(|o| {
                first(o);
                o.appended(CHILD, Index(7), SECOND, 2);
            })
        };
        assert!(append_after(|o| o.not_applied(SECOND, START)).contains("after it failed"));
        assert!(append_after(|o| o.deletes(CHILD, Deletion::Done { last_serial: 1 })).contains("after its deletion"));
        assert!(violation(|o| o.written(SECOND, 1, START)).contains("got position 1"));
        assert!(violation(|o| o.read(9, 0, o.floor(9))).contains("saw 0 writes"));
        assert!(violation(|o| o.read_after(SECOND, 1, START)).contains("reported as committed"));
        assert!(violation(|o| o.refused(CHILD, 9, START)).contains("which it owns"));
        assert!(violation(|o| o.state(HostId(2), CHILD, Index(5), 8)).contains("another state"));
        assert!(violation(|o| o.decided(ROOT, &Split::new(Index(5), CHILD, vec![8]), None)).contains("moves both"));
        assert!(violation(|o| o.split_ended(CHILD, None)).contains("was reported"));
        assert!(
            violation(|o| o.violate(o.check_lineage(ROOT, &Lineage::default()).expect_err("a child")))
                .contains("children")
        );
        assert!(violation(|o| o.built(HostId(1), GroupId(CHILD.0 + 1))).contains("no accepted split"));
    }
}
