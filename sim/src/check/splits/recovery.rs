//! Follows the sharded store through a recovery from a lost quorum, which may cut histories short and commit their tails.
//!
//! Meanwhile the reference history follows the replicas. Afterwards it is compared with what was acknowledged before:
//! no key has two owners, and a key lacks a write only if the recovery has said so of its group.

use super::{Deletion, SplitOracle, State};
use crate::machines::shard::Append;
use longboat_raft::{GroupId, HostId, Index};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug)]
pub(super) struct Recovery {
    lost: BTreeSet<HostId>,
    /// Each key's owner and acknowledged writes when the recovery began.
    acknowledged: Vec<(GroupId, Vec<u64>)>,
    /// The number of writes that replicas have applied for the first time since.
    writes: usize,
}

impl State {
    fn ancestors(&self, group: GroupId) -> impl Iterator<Item = GroupId> {
        std::iter::successors(Some(group), |group| self.parents.get(group).copied())
    }
}

impl SplitOracle {
    /// Records that the replica on `host` appended to a list.
    pub(crate) fn applied_on(&self, host: HostId, (group, index): (GroupId, Index), command: Append, position: u64) {
        let mut guard = self.state.lock();
        let State { recovery: Some(recovery), keys, .. } = &mut *guard else {
            drop(guard);
            return self.appended(group, index, command, position);
        };
        let (list, write) = (&mut keys[usize::from(command.key)].list, (command.serial, group, index));
        if !recovery.lost.contains(&host) && list.get(position as usize - 1) != Some(&write) {
            list.truncate(position as usize - 1);
            list.push(write);
            recovery.writes += 1;
        }
    }

    /// Call this while no client has a request.
    pub(crate) fn begin_recovery(&self, lost: BTreeSet<HostId>) {
        let mut state = self.state.lock();
        let of_key =
            |key: &super::Key| (key.owner, key.list[..key.floor as usize].iter().map(|write| write.0).collect());
        state.recovery = Some(Recovery { lost, acknowledged: state.keys.iter().map(of_key).collect(), writes: 0 });
    }

    /// A number that grows with each new write and split during a recovery.
    pub(crate) fn changes(&self) -> usize {
        let state = self.state.lock();
        state.children.len() + state.recovery.as_ref().map_or(0, |recovery| recovery.writes)
    }

    /// Checks the recovered store, and continues the reference history from it. Changes nothing if it fails.
    ///
    /// `found` has the lengths of the lists of each group that exists, and `recovered` the children in the lineage of
    /// each one in a new epoch. `impaired` are the groups that were reported as not whole, or had to be deleted.
    /// `is_complete` says whether the catalog could name all groups that are gone.
    pub(crate) fn end_recovery(
        &self,
        found: &BTreeMap<GroupId, BTreeMap<u8, u64>>,
        recovered: &BTreeMap<GroupId, BTreeSet<GroupId>>,
        (impaired, is_complete): (&BTreeSet<GroupId>, bool),
    ) -> Result<(), String> {
        let (groups, state) = (self.groups(), &mut *self.state.lock());
        let mut owners = BTreeMap::new();
        for (group, (key, len)) in found.iter().flat_map(|(group, keys)| keys.iter().map(move |key| (*group, key))) {
            if let Some((other, _)) = owners.insert(usize::from(*key), (group, *len as usize)) {
                return Err(format!("both group {other} and group {group} own key {key}"));
            }
        }
        for (at, (owner, acknowledged)) in state.recovery.iter().flat_map(|r| r.acknowledged.iter().enumerate()) {
            let (key, len) = (&state.keys[at], owners.get(&at).map_or(0, |(_, len)| *len));
            if !owners.contains_key(&at) && found.contains_key(&key.owner) {
                return Err(format!("no group owns key {at} of group {}", key.owner));
            }
            let is_kept = key.list.iter().take(len).map(|write| &write.0).take(acknowledged.len()).eq(acknowledged);
            let is_unknown = !is_complete || state.ancestors(*owner).any(|group| impaired.contains(&group));
            let is_excused = impaired.contains(owner) || (!found.contains_key(owner) && is_unknown);
            if !is_kept && !is_excused {
                return Err(format!("group {owner} was reported as whole, but key {at} lacks acknowledged writes"));
            }
        }
        for (at, (owner, len)) in owners {
            let key = &mut state.keys[at];
            key.list.truncate(len);
            (key.owner, key.floor) = (owner, len as u64);
        }
        for group in groups.into_iter().filter(|group| !found.contains_key(group)) {
            state.deletions.insert(group, Deletion::Done { last_serial: 0 });
            let lineage = state.parents.get(&group).and_then(|parent| recovered.get(parent));
            if lineage.is_some_and(|children| !children.contains(&group)) {
                state.parents.insert(group, GroupId::ZERO);
            }
        }
        state.decisions.retain(|(parent, _), _| !recovered.contains_key(parent));
        state.hashes.retain(|(group, _), _| !recovered.contains_key(group));
        state.recovery = None;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machines::shard::{KEYS, ROOT};

    /// The verdict on a root that had one acknowledged write of key 0, and has `len` after a recovery.
    fn verdict(tail: Option<u64>, len: u64, impaired: &[GroupId]) -> Result<(), String> {
        let (oracle, first) = (SplitOracle::new(Default::default()), Append { key: 0, serial: 1 });
        oracle.appended(ROOT, Index(4), first, 1);
        oracle.written(first, 1, 0);
        oracle.begin_recovery([HostId(3)].into());
        tail.into_iter()
            .for_each(|serial| oracle.applied_on(HostId(1), (ROOT, Index(4)), Append { key: 0, serial }, 1));
        let found = [(ROOT, (0..KEYS).map(|key| (key, if key == 0 { len } else { 0 })).collect())].into();
        oracle.end_recovery(&found, &BTreeMap::new(), (&impaired.iter().copied().collect(), true))
    }

    #[test]
    fn only_a_group_that_was_reported_may_lose_or_replace_an_acknowledged_write() {
        assert_eq!(verdict(Some(1), 1, &[]), Ok(()));
        for (tail, len) in [(None, 0), (Some(2), 1)] {
            assert!(verdict(tail, len, &[]).is_err_and(|what| what.contains("lacks acknowledged writes")));
            assert_eq!(verdict(tail, len, &[ROOT]), Ok(()));
        }
    }
}
