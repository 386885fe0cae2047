//! Finds the keys of `sharded_kv`. The groups' own states say which group owns a slot, so the slot map is not read.

use crate::copies::{ATTEMPT, HostCopy, Hosts};
use crate::shard::{SLOTS, Shard, slot};
use crate::{Dump, Result, owners};
use longboat::{Factory, GroupId, OnDisk};
use rocksdb::DB;
use std::collections::BTreeMap;
use std::fs;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

const SLOT_MAPS: RangeInclusive<u64> = 970_000..=1_000_000;

/// What a group says about its slots.
struct Claim {
    /// The slots whose keys the group holds.
    slots: Range<u16>,
    /// Whether the group has given up its slots, as the source of a merge.
    is_frozen: bool,
    /// The last split or merge in which the group took part.
    operation: u64,
}

pub(crate) fn dump(copies: &[HostCopy], groups: Option<u64>, timeout: Duration, out: &mut Dump) -> Result {
    let groups = initial_groups(copies, groups)?;
    let on_disk = copies.iter().any(|copy| copy.has_disk_snapshot || copy.config.data_dir.join("kv-on-disk").exists());
    let hosts = Hosts::open(copies, |copy| factory(copy, on_disk))?;
    let shards = hosts.read_all(has_keys, timeout, |_, host, group| match on_disk {
        true => host.group::<OnDisk<Shard>>(group)?.read((), ATTEMPT)?.wait(),
        false => host.group::<Shard>(group)?.read((), ATTEMPT)?.wait(),
    })?;

    let claims = shards.iter().map(|(group, shard)| (*group, claim(shard, initial_slots(*group, groups)))).collect();
    let owned = owned_slots(&claims);
    owners::check("slots", 0..SLOTS, owned.clone().into_iter())?;
    for (group, shard) in shards {
        for pair in shard.pairs() {
            let (key, value) = pair?;
            if owned.get(&group).is_some_and(|slots| slots.contains(&slot(&key))) {
                out.set(&key, &value)?;
            } else if !shard.is_resharded() {
                return Err(format!("group {group} has keys that it would not own among {groups} groups").into());
            }
        }
    }
    Ok(())
}

fn initial_groups(copies: &[HostCopy], mut groups: Option<u64>) -> Result<u64> {
    for copy in copies {
        let path = copy.config.data_dir.join("kv-groups");
        if path.try_exists()? {
            let recorded = fs::read_to_string(path)?.trim().parse()?;
            let expected = *groups.get_or_insert(recorded);
            if recorded != expected {
                return Err(format!("{} records {recorded} groups, not {expected}", copy.original.display()).into());
            }
        }
    }
    let problem = "no directory records the number of groups; pass the --groups of sharded_kv, or --store for range_kv";
    Ok(groups.ok_or(problem)?)
}

fn has_keys(group: GroupId) -> bool {
    !SLOT_MAPS.contains(&group.0)
}

/// Groups in memory also get their storage in the copy, so that the dump needs little memory.
fn factory(copy: &HostCopy, on_disk: bool) -> Result<Factory> {
    let db = Arc::new(DB::open_default(copy.config.data_dir.join("kv-state"))?);
    let factory = match on_disk {
        true => Factory::new("kv-disk", move |group, replica| Shard::stored(&db, group, replica).map(OnDisk)),
        false => Factory::new("kv", move |group, replica| Ok(Shard::empty(&db, group, replica))),
    };
    // The rows of a replica that has answered must stay, even if the replica is removed afterwards.
    Ok(factory.adopts(has_keys).on_delete(|_, _| Ok(())))
}

/// Groups 1 to `groups` begin with equal ranges.
fn initial_slots(group: GroupId, groups: u64) -> Range<u16> {
    let start = |n: u64| (n.min(groups) * u64::from(SLOTS)).div_ceil(groups) as u16;
    start(group.0 - 1)..start(group.0)
}

fn claim(shard: &Shard, initial: Range<u16>) -> Claim {
    let assigned = shard.history().iter().map(|change| change.slots.clone()).rfind(|slots| !slots.is_empty());
    let is_frozen = shard.history().last().is_some_and(|change| change.slots.is_empty());
    Claim { slots: assigned.unwrap_or(initial), is_frozen, operation: shard.operation() }
}

/// A frozen source has the only complete copy of its keys until its left neighbour completes the merge. Afterwards its
/// values are outdated, even if the group that has the slots by now is missing.
fn owned_slots(claims: &BTreeMap<GroupId, Claim>) -> BTreeMap<GroupId, Range<u16>> {
    let serving = || claims.values().filter(|claim| !claim.is_frozen);
    let is_owner = |claim: &Claim| {
        let is_target = |left: &Claim| left.slots.end == claim.slots.start && left.operation < claim.operation;
        let is_taken = serving().any(|other| other.slots.contains(&claim.slots.start));
        !claim.is_frozen || !is_taken && serving().any(is_target)
    };
    claims.iter().filter(|(_, claim)| is_owner(claim)).map(|(group, claim)| (*group, claim.slots.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the groups that own slots, given `others` and a group 2 that operation 5 has frozen.
    fn owners_beside(others: &[(u64, Range<u16>, u64)]) -> Result<Vec<u64>> {
        let mut claims = BTreeMap::from([(GroupId(2), Claim { slots: 100..SLOTS, is_frozen: true, operation: 5 })]);
        for (group, slots, operation) in others.iter().cloned() {
            claims.insert(GroupId(group), Claim { slots, is_frozen: false, operation });
        }
        let owned = owned_slots(&claims);
        owners::check("slots", 0..SLOTS, owned.clone().into_iter())?;
        Ok(owned.keys().map(|group| group.0).collect())
    }

    #[test]
    fn a_frozen_source_counts_only_until_its_merge_is_complete() -> Result {
        assert_eq!(owners_beside(&[(1, 0..100, 0)])?, [1, 2]);
        assert_eq!(owners_beside(&[(1, 0..SLOTS, 5)])?, [1]);
        assert_eq!(owners_beside(&[(1, 0..100, 7), (3, 100..SLOTS, 7)])?, [1, 3]);
        let error = owners_beside(&[(1, 0..100, 7)]).expect_err("the child of the later split is missing");
        assert!(error.to_string().contains("slots from 100 have no owner"), "{error}");
        Ok(())
    }

    #[test]
    fn a_parent_from_before_its_split_is_refused_beside_the_child() {
        let error = owners_beside(&[(1, 0..SLOTS, 5), (3, 200..SLOTS, 7)]).expect_err("two groups have slot 200");
        assert!(error.to_string().contains("slots from 200 have an owner besides group 3"), "{error}");
    }
}
