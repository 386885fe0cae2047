//! Follows the sharded store through a recovery from a lost quorum, which may discard the latest writes of a group.
//!
//! During a recovery, the reference history is updated to match what the surviving replicas apply. Requests that began
//! after the hosts were lost saw only the survivors' data, so they are checked as usual. After the recovery, the
//! history is compared with the writes acknowledged before the loss. No key may have two owners. A key may lack such a
//! write, or have been read without it, only if the recovery reported that its group may have lost writes.

use super::{Deletion, Key, Lengths, SplitOracle, State};
use crate::machines::shard::{Append, ROOT};
use longboat_raft::{GroupId, HostId, Index};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug)]
pub(super) struct Recovery {
    lost: BTreeSet<HostId>,
    keys: Vec<Promised>,
}

/// What a key must keep if its group is reported as `Whole`.
#[derive(Clone, Debug)]
struct Promised {
    /// The key's owner when the recovery began.
    owner: GroupId,
    /// The position and serial number of each write that was acknowledged or read.
    writes: Vec<(u64, u64)>,
    /// The list length that reads had to see when the recovery began. `was_shorter` says whether a read has seen less
    /// since.
    floor: u64,
    was_shorter: bool,
    /// Set if the operator deletes the group that owns the key. Recovering an ancestor group may then bring back an
    /// earlier version of the key's list.
    is_forfeited: bool,
}

impl Recovery {
    pub(super) fn written(&mut self, Append { key, serial }: Append, position: u64) {
        self.keys[usize::from(key)].writes.push((position, serial));
    }

    pub(super) fn read(&mut self, key: u8, len: u64) {
        let promised = &mut self.keys[usize::from(key)];
        promised.was_shorter |= len < promised.floor;
    }
}

impl State {
    pub(super) fn ancestors(&self, group: GroupId) -> impl Iterator<Item = GroupId> {
        std::iter::successors(Some(group), |group| self.parents.get(group).copied())
    }

    pub(super) fn is_forfeited(&self, key: u8) -> bool {
        self.recovery.as_ref().is_some_and(|recovery| recovery.keys[usize::from(key)].is_forfeited)
    }

    /// Resets the reference history after a restore or recovery, so that exactly the groups in `lengths` exist, with
    /// lists of those lengths. `is_undone` says whether a parent has lost its record of splitting off a child.
    pub(super) fn continue_from(&mut self, lengths: &Lengths, is_undone: impl Fn(GroupId, GroupId, Index) -> bool) {
        // If no group has a key any more, the key's writes need not be kept.
        self.keys.iter_mut().for_each(|key| key.floor = 0);
        for (owner, (key, len)) in lengths.iter().flat_map(|(group, keys)| keys.iter().map(move |key| (*group, key))) {
            let key = &mut self.keys[usize::from(*key)];
            key.list.truncate(*len as usize);
            (key.owner, key.floor) = (owner, *len);
        }
        for group in self.children.keys().chain([&ROOT]).filter(|group| !lengths.contains_key(group)) {
            self.deletions.insert(*group, Deletion::Done { last_serial: 0 });
            if self.parents.get(group).is_some_and(|parent| is_undone(*parent, *group, self.children[group])) {
                self.parents.insert(*group, GroupId::ZERO);
            }
        }
        self.serials = self.keys.iter().flat_map(|key| &key.list).map(|write| write.0).collect();
        (self.recovery, self.era) = (None, self.era + 1);
    }
}

impl SplitOracle {
    /// Records that the replica on `host` appended to a list.
    pub(crate) fn applied_on(&self, host: HostId, (group, index): (GroupId, Index), command: Append, position: u64) {
        let Append { key, serial } = command;
        let Some(is_lost) = self.state.lock().recovery.as_ref().map(|recovery| recovery.lost.contains(&host)) else {
            return self.appended(group, index, command, position);
        };
        self.check(|state| {
            let (is_forfeited, write, at) = (state.is_forfeited(key), (serial, group, index), position as usize - 1);
            let Key { list, floor, .. } = &mut state.keys[usize::from(key)];
            if is_lost || list.get(at) == Some(&write) {
                return Ok(());
            } else if position <= *floor && !is_forfeited {
                return Err(format!("{write:?} replaces write {position} of key {key}, which was seen after the loss"));
            }
            list.drain(at.min(list.len())..).for_each(|undone| _ = state.serials.remove(&undone.0));
            list.push(write);
            match state.serials.insert(serial) && !state.unapplied.contains(&serial) {
                true => Ok(()),
                false => Err(format!("write {serial} is applied twice, or after it failed")),
            }
        });
    }

    /// Begins to track a recovery from the loss of the `lost` hosts. Call this once those hosts are down.
    pub(crate) fn begin_recovery(&self, lost: BTreeSet<HostId>) {
        let mut state = self.state.lock();
        let promise = |key: &mut Key| {
            let floor = std::mem::take(&mut key.floor);
            let writes = (1..=floor).zip(key.list.iter().map(|write| write.0)).collect();
            Promised { owner: key.owner, writes, floor, was_shorter: false, is_forfeited: false }
        };
        state.recovery = Some(Recovery { lost, keys: state.keys.iter_mut().map(promise).collect() });
        // A write that was reported as not applied may now be applied after all: a survivor's log may still have its
        // entry, which the lost hosts had overwritten.
        state.unapplied.clear();
        state.era += 1;
    }

    /// Records that the operator deletes a group, as the recovery has asked.
    pub(crate) fn forfeit(&self, group: GroupId) {
        let keys = self.keys_of(group);
        if let Some(recovery) = &mut self.state.lock().recovery {
            keys.into_iter().for_each(|key| recovery.keys[usize::from(key)].is_forfeited = true);
        }
    }

    /// The serial number of each key's last write.
    pub(crate) fn last_writes(&self) -> Vec<Option<u64>> {
        self.state.lock().keys.iter().map(|key| key.list.last().map(|write| write.0)).collect()
    }

    /// Checks the recovered store, and continues the reference history from it. Changes nothing if it fails.
    ///
    /// `found` has the lists of each group that exists, which were read after `lasts` was taken. `recovered` has the
    /// children in the lineage of each group in a new epoch. `impaired` are the groups that were not reported as
    /// `Whole`, or had to be deleted. `is_complete` says whether the catalog could name all groups that are gone.
    pub(crate) fn end_recovery(
        &self,
        (found, lasts): (&Lengths, &[Option<u64>]),
        recovered: &BTreeMap<GroupId, BTreeSet<GroupId>>,
        (impaired, is_complete): (&BTreeSet<GroupId>, bool),
    ) -> Result<(), String> {
        let (lasts_now, state) = (self.last_writes(), &mut *self.state.lock());
        let (mut found, mut lens) = (found.clone(), BTreeMap::new());
        for (group, (key, len)) in
            found.iter_mut().flat_map(|(group, keys)| keys.iter_mut().map(move |key| (*group, key)))
        {
            let at = usize::from(*key);
            // The key was written after `lasts` was taken. That write has already dropped the lost writes from the
            // reference list, so use that list's length.
            if lasts_now[at] != lasts[at] {
                *len = state.keys[at].list.len() as u64;
            }
            if let Some((other, _)) = lens.insert(at, (group, *len)) {
                return Err(format!("both group {other} and group {group} own key {key}"));
            }
        }
        for (at, promised) in state.recovery.iter().flat_map(|recovery| recovery.keys.iter().enumerate()) {
            let (key, owner, len) = (&state.keys[at], promised.owner, lens.get(&at).map_or(0, |(_, len)| *len));
            if !lens.contains_key(&at) && found.contains_key(&key.owner) {
                return Err(format!("no group owns key {at} of group {}", key.owner));
            } else if len < key.floor && !promised.is_forfeited {
                return Err(format!("key {at} has {len} of the {} writes that were seen after the loss", key.floor));
            }
            let has = |(position, serial): &(u64, u64)| {
                *position <= len && key.list.get(*position as usize - 1).is_some_and(|write| write.0 == *serial)
            };
            let is_kept = promised.writes.iter().all(has) && !promised.was_shorter;
            let is_unknown = !is_complete || state.ancestors(owner).any(|group| impaired.contains(&group));
            let is_excused = impaired.contains(&owner) || (!found.contains_key(&owner) && is_unknown);
            if !is_kept && !is_excused {
                return Err(format!("group {owner} was reported as whole, but key {at} lacks acknowledged writes"));
            }
        }
        state.continue_from(&found, |parent, child, _| recovered.get(&parent).is_some_and(|all| !all.contains(&child)));
        // A group that survived an earlier recovery may still replay the splits that it made after that recovery.
        let is_kept = |children: &BTreeSet<GroupId>, index| {
            children.iter().any(|child| state.children.get(child) == Some(&index))
        };
        state.decisions.retain(|(parent, index), _| recovered.get(parent).is_none_or(|all| is_kept(all, *index)));
        state.hashes.retain(|(group, _), _| !recovered.contains_key(group));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machines::shard::KEYS;

    /// Runs the final check on a root group whose key 0 had one acknowledged write, and has `len` writes after a
    /// recovery in which `during` ran.
    fn verdict(during: impl FnOnce(&SplitOracle), len: u64, impaired: &[GroupId]) -> Result<(), String> {
        let oracle = SplitOracle::new(Default::default());
        acknowledge(&oracle, 1, 1);
        oracle.begin_recovery([HostId(3)].into());
        during(&oracle);
        oracle.oracle.violation().map_or(Ok(()), Err)?;
        let found = [(ROOT, (0..KEYS).map(|key| (key, if key == 0 { len } else { 0 })).collect())].into();
        let reported = (&impaired.iter().copied().collect(), true);
        oracle.end_recovery((&found, &oracle.last_writes()), &BTreeMap::new(), reported)
    }

    fn apply(oracle: &SplitOracle, serial: u64, position: u64) {
        oracle.applied_on(HostId(1), (ROOT, Index(3 + position)), Append { key: 0, serial }, position);
    }

    fn acknowledge(oracle: &SplitOracle, serial: u64, position: u64) {
        apply(oracle, serial, position);
        oracle.written(Append { key: 0, serial }, position, oracle.floor(0));
    }

    #[test]
    fn only_a_group_that_was_reported_may_lose_replace_or_hide_an_acknowledged_write() {
        assert_eq!(verdict(|oracle| apply(oracle, 1, 1), 1, &[]), Ok(()));
        let check = |during: fn(&SplitOracle), len| {
            assert!(verdict(during, len, &[]).is_err_and(|what| what.contains("lacks acknowledged writes")));
            assert_eq!(verdict(during, len, &[ROOT]), Ok(()));
        };
        check(|_| (), 0);
        check(|oracle| apply(oracle, 2, 1), 1);
        check(|oracle| oracle.read(0, 0, oracle.floor(0)), 1);
    }

    #[test]
    fn no_group_may_lose_a_write_that_began_after_the_loss() {
        let lose = |oracle: &SplitOracle| acknowledge(oracle, 2, 2);
        assert!(verdict(lose, 1, &[ROOT]).is_err_and(|what| what.contains("seen after the loss")));
        let replace = |oracle: &SplitOracle| {
            acknowledge(oracle, 2, 2);
            apply(oracle, 3, 2);
        };
        assert!(verdict(replace, 2, &[ROOT]).is_err_and(|what| what.contains("seen after the loss")));
    }
}
