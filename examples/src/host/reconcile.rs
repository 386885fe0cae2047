//! Makes the groups agree with each other, and the slot map with them, after any of them was restored or recovered.
//!
//! The groups' own state decides, in these steps. In a consistent cluster none of them changes anything.
//!
//! 1. Of two groups that own a slot, a group that has not served in its present incarnation gives the slot up to a
//!    group that has. Otherwise the group with the earlier operation gives it up.
//! 2. A merge whose source is frozen is completed.
//! 3. The map records what the groups own. If the map is lost, a new map does.
//! 4. A restored or recovered group takes the map's version as its operation, and records its epoch, so that it wins
//!    against any group that comes back later. Then it [serves](super::lives).
//!
//! Slots that no group owns stay unavailable until their group is restored, or [`Cluster::recreate`] gives up their keys.

use super::catalog;
use super::claims::{Claims, overlaps};
use super::cluster::{Cluster, Described, READ_TIMEOUT, Result, TIMEOUT, only};
use super::machines::MAP;
use super::reshard::DELETE_SOON;
use crate::kv::{Command, Pair, Reshard};
use crate::slot_map::{Boundary, MAP_GROUP, MAP_GROUP_MIN, MapCommand, NO_GROUP, Operation, SlotMap, is_map};
use longboat::GroupId;
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Instant;

/// The feature level of [`MapCommand::Adopt`], [`Reshard::Confirm`], stamps, and a slot map with another ID than
/// [`MAP_GROUP`].
pub(super) const LEVEL: u32 = 3;
/// The most deletions in a batch.
const DELETIONS_MAX: usize = 1024;

/// A step of the reconciliation, which returns whether it has changed anything.
type Repair = fn(&Cluster, &Claims) -> Result<bool>;

impl Cluster {
    /// Makes all repairs that the available groups allow, and lets those serve that have no rival. Fails if more
    /// remains to be done.
    pub(super) fn reconcile(&self) -> Result<()> {
        let _turn = self.lives.reconciling.lock();
        let repairs: [Repair; 5] =
            [Self::settle_rivals, Self::complete_merges, Self::replace_map, Self::correct_map, Self::renew_claims];
        'compare: while !self.is_stopped() {
            let claims = self.claims();
            let mut obstacle = claims.require_all().err();
            for repair in repairs {
                match repair(self, &claims) {
                    Ok(true) => continue 'compare,
                    Ok(false) => {}
                    Err(error) => obstacle = obstacle.or(Some(error.to_string())),
                }
            }
            self.route_by(claims.routes());
            let mut unconfirmed = self.confirm_lives(&claims);
            let epochs = claims.settled_epochs().filter(|id| !unconfirmed.contains_key(&id));
            let obstacle = obstacle.or(unconfirmed.pop_first().map(|(_, error)| error));
            self.lives.admit(&epochs, obstacle.clone());
            obstacle.map_or(Ok(()), Err)?;
            self.delete_leftovers(&claims)?;
            let timeline =
                self.host().info().timeline.id.ok_or("the restored hosts have yet to agree on a timeline")?;
            return Ok(self.lives.settle(timeline, &epochs)?);
        }
        Err("the host is closing".into())
    }

    /// Has the groups that may serve record their epoch. Returns the errors of those that have not.
    fn confirm_lives(&self, claims: &Claims) -> BTreeMap<GroupId, String> {
        let is_due = |(id, group): &(GroupId, &Described)| {
            group.shard.confirmed() < claims.epoch(*id) && claims.is_undisputed(*id, group)
        };
        let confirm = |(id, _): (GroupId, &Described)| {
            let command = Command::Reshard { operation: u64::MAX, step: Reshard::Confirm(claims.epoch(id).0) };
            (id, self.propose(id, &[command], TIMEOUT))
        };
        let due = claims.available().filter(is_due).filter(|_| self.require_level().is_ok());
        let pending: Vec<_> = due.map(confirm).collect();
        pending.into_iter().filter_map(|(id, it)| Some((id, only(it.wait()).err()?.to_string()))).collect()
    }

    fn settle_rivals(&self, claims: &Claims) -> Result<bool> {
        let mut outcome = Ok(false);
        for (id, group) in claims.available() {
            let winners: Vec<_> = claims.winners_over(id, group).collect();
            if !winners.is_empty() {
                match self.give_way(claims, id, group, &winners) {
                    Ok(()) => return Ok(true),
                    Err(error) => outcome = Err(format!("group {id} has slots of another group: {error}").into()),
                }
            }
        }
        outcome
    }

    /// Takes the last slots from a group: those that the winners own or, into a new group, those beyond them.
    fn give_way(
        &self,
        claims: &Claims,
        id: GroupId,
        loser: &Described,
        winners: &[(GroupId, &Described)],
    ) -> Result<()> {
        // The groups were read at different moments, so a merge, a confirmation or a restore may have come between.
        for &(party, before) in winners.iter().chain(&[(id, loser)]) {
            let now = self.describe(party)?;
            if (now.operation(), now.shard.confirmed()) != (before.operation(), before.shard.confirmed()) {
                return Ok(());
            }
            if self.host().cluster().locate_group(party, TIMEOUT).wait()?.epoch > claims.epoch(party) {
                return Err(format!("group {party} has just been restored or recovered").into());
            }
        }
        let (Range { start, end }, next) = (loser.slots.clone(), loser.operation() + 1);
        let mut kept = end;
        while let Some((_, winner)) =
            winners.iter().find(|(_, winner)| kept > start && winner.slots.contains(&(kept - 1)))
        {
            kept = winner.slots.start.max(start);
        }
        let next_rank = (claims.rank(id, loser).0, next);
        if winners.iter().any(|(other, it)| overlaps(&it.slots, &(start..kept)) && claims.rank(*other, it) <= next_rank)
        {
            return Err("delete it, and restore it from a later backup".into());
        }
        if kept == end {
            claims.require_all()?;
            let at = winners.iter().map(|(_, winner)| winner.slots.end).max().expect("there is a winner");
            let split = Boundary { left: id.0, right: self.new_group_id(claims)?.0, slots: start..end, at };
            return Ok(self.split_group(next, &split)?);
        }
        if kept == start {
            return self.step(id, next, Reshard::Assign(0..0));
        }
        self.scan(id, None, &(kept..end), |pairs: Vec<Pair>| {
            let deletions: Vec<_> = pairs.into_iter().map(|(key, _)| Command::Del { key: key.into() }).collect();
            let delete = |batch| self.propose(id, batch, TIMEOUT).wait();
            Ok(deletions.chunks(DELETIONS_MAX).flat_map(delete).try_for_each(|result| result.map(drop))?)
        })?;
        self.step(id, next, Reshard::Assign(start..kept))
    }

    fn complete_merges(&self, claims: &Claims) -> Result<bool> {
        for (id, source) in claims.available().filter(|(_, source)| !source.stored.is_empty()) {
            let at = source.stored.start;
            let Some((left, target)) = claims.ending_at(at) else { continue };
            if !source.is_frozen() && claims.is_importing(left, target) && !claims.has_served(id, source) {
                // The target may have copied keys already, and would miss later writes.
                let pending = claims.map().operation_at(at).map(|(operation, _)| operation);
                let operation = pending.filter(|_| claims.is_busy(id, source)).unwrap_or(0);
                self.step(id, operation.max(source.operation() + 1), Reshard::Assign(0..0))?;
                return Ok(true);
            }
            let is_abandoned = source.is_frozen()
                && claims.is_vacant(&source.stored)
                && [id, left, NO_GROUP].contains(&claims.map().owner(at))
                && !claims.is_busy(id, source)
                && !claims.is_busy(left, target);
            let merge = Boundary { left: left.0, right: id.0, slots: target.slots.start..source.stored.end, at };
            // With the operation that froze the source, so that the target ignores any host that still runs it.
            if is_abandoned && self.copy_and_activate(source.operation().max(target.operation() + 1), &merge)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn replace_map(&self, claims: &Claims) -> Result<bool> {
        if claims.needs_map() { self.create_next_map(claims).map(|()| true) } else { Ok(false) }
    }

    /// The ID of a lost group cannot be used again, so the next map has the next lower ID.
    fn create_next_map(&self, claims: &Claims) -> Result<()> {
        claims.require_all()?;
        let mut id = self.map_group();
        if claims.is_map_used_up() {
            self.require_level()?;
            id = GroupId(id.0 - 1).max(MAP_GROUP_MIN);
        } else if self.host().unrestored_groups().contains(&id) {
            return Err(format!("restore the slot map, group {id}, or run `longboat backup abandon` for it").into());
        }
        self.create_slot_map_as(id, claims.inventory().new_group(id, MAP), Instant::now() + TIMEOUT)
    }

    fn correct_map(&self, claims: &Claims) -> Result<bool> {
        let Some(wanted) = claims.corrected_map() else { return Ok(false) };
        match self.require_level() {
            Ok(()) => self.adopt(claims, wanted),
            Err(refusal) if claims.contradicts_map() => match self.approach(claims, &wanted)? {
                true => Ok(true),
                false => Err(refusal.into()),
            },
            Err(_) => Ok(false),
        }
    }

    /// Removes one difference between the map and the groups, if the commands of earlier releases can do that.
    fn approach(&self, claims: &Claims, wanted: &SlotMap) -> Result<bool> {
        let map = claims.map();
        let outdated = map.operations().keys().find(|id| !wanted.operations().contains_key(id));
        let surplus = map.ranges().map(|(slots, _)| slots.start).find(|at| !wanted.starts_range(*at));
        let starts = wanted.ranges().map(|(slots, group)| (group, slots.start));
        let missing = starts.filter(|(group, at)| !map.starts_range(*at) || map.owner(*at) != *group).min();
        let may_skip_ids = self.host().finalized_level() >= catalog::LEVEL;
        let command = match (outdated, surplus, missing) {
            (Some(id), ..) => return Ok(self.change_slot_map(MapCommand::Cancel(*id)).map(|_| true)?),
            (_, Some(at), _) => MapCommand::Merge(at),
            (.., Some((child, at))) if child == map.next_child() => MapCommand::Split(at),
            (.., Some((child, at))) if child > map.next_child() && may_skip_ids => MapCommand::SplitInto(at, child.0),
            // The map cannot take a merged group in again, so the merge is repeated.
            (.., Some((id, at))) => {
                let has_target = claims.ending_at(at).is_some_and(|(target, _)| target == map.owner(at));
                let source = claims.available().find(|(other, _)| *other == id && id < map.next_child() && has_target);
                let Some((_, source)) = source else { return Ok(false) };
                return self.step(id, source.operation() + 1, Reshard::Assign(0..0)).map(|()| true);
            }
            (None, None, None) => {
                // No operation has this ID, so only the version rises.
                while self.change_slot_map(MapCommand::Cancel(0))?.version() < claims.last_operation() {}
                return Ok(true);
            }
        };
        // The operation has this ID unless another change has come first.
        let id = map.version() + 1;
        let changed = self.change_slot_map(command)?;
        let has_begun = changed.version() == id && changed.operations().contains_key(&id);
        if has_begun {
            self.change_slot_map(MapCommand::Commit(id))?;
        }
        Ok(has_begun)
    }

    /// Returns whether the map is now as wanted. It is not if another change has come first.
    fn adopt(&self, claims: &Claims, wanted: SlotMap) -> Result<bool> {
        let command = MapCommand::Adopt { replaces: claims.map().version(), map: Box::new(wanted.clone()) };
        match self.change_slot_map(command)?.ranges().eq(wanted.ranges()) {
            true => Ok(true),
            false => Err("the slot map has changed meanwhile".into()),
        }
    }

    /// The groups were read after the map, so a split or merge that they lack has a higher ID than its version.
    fn renew_claims(&self, claims: &Claims) -> Result<bool> {
        let coming = claims.coming_version().filter(|_| self.host().finalized_level() >= LEVEL);
        let Some(operation) = claims.current_version().or(coming) else { return Ok(false) };
        let (mut pending, mut has_changed) = (Vec::new(), false);
        for (id, group) in claims.available().filter(|(id, group)| !claims.is_busy(*id, group)) {
            let slots = if group.is_blank() {
                Some(claims.map().slots_of(id)).filter(|slots| claims.is_vacant(slots))
            } else {
                (!claims.is_settled_life(id) && claims.is_undisputed(id, group)).then(|| group.slots.clone())
            };
            if let Some(slots) = slots.filter(|slots| !slots.is_empty() && group.operation() < operation) {
                pending.push(self.propose(
                    id,
                    &[Command::Reshard { operation, step: Reshard::Assign(slots) }],
                    TIMEOUT,
                ));
                has_changed |= group.is_blank();
            }
        }
        pending.into_iter().try_for_each(|pending| only(pending.wait()).map(drop))?;
        Ok(has_changed)
    }

    /// Deletes the groups that a restore has brought back and others have replaced: merged ones, and earlier slot maps.
    fn delete_leftovers(&self, claims: &Claims) -> Result<()> {
        let is_merged = |(id, group): &(GroupId, &Described)| {
            let is_recorded = claims.map().operations().values().any(|next| *next == Operation::Delete(id.0));
            group.is_frozen() && claims.is_covered(&group.stored) && !claims.is_busy(*id, group) && !is_recorded
        };
        let merged = claims.available().filter(is_merged).map(|(id, _)| id);
        let hosted = claims.inventory().replicas().map(|replica| replica.group);
        let earlier_map = hosted.filter(|id| is_map(*id)).find(|id| *id > self.map_group());
        for group in merged.chain(earlier_map).filter(|_| self.has_catalog()) {
            // The restore holds the lock until the group has its voters, and would fail without it.
            if !self.host().cluster().catalog(READ_TIMEOUT).wait()?.summary.locks.is_empty() {
                return Err(format!("group {group} was replaced, and is deleted once the catalog is unlocked").into());
            }
            let _lock = self.exclude_backups(&format!("the deletion of group {group}"))?;
            match is_map(group) {
                true => self.host().cluster().delete_group(group, DELETE_SOON).wait().map(drop)?,
                false => self.delete_source(group, DELETE_SOON)?,
            }
            tracing::info!(%group, "deleted a restored group that another has replaced");
        }
        Ok(())
    }

    /// Gives the range of `slot`, which no group owns, to a new group. Returns as [`Cluster::split`] does.
    pub(super) fn recreate(&self, slot: u16) -> Result<GroupId, String> {
        self.require_level().map_err(|error| format!("ERR {error}"))?;
        if !self.has_catalog() {
            return Err("ERR this needs a catalog; run `longboat cluster init`".to_owned());
        }
        let postponed = |error: Box<dyn std::error::Error + Send + Sync>| format!("TRYAGAIN {error}");
        let mut claims = self.claims();
        if claims.owner(slot) != Some(claims.map().owner(slot)) {
            if claims.owner(slot).is_none() && claims.lacks_map() {
                self.create_next_map(&claims).map_err(postponed)?;
            }
            // What it leaves undone matters only if the checks below fail.
            let _ = self.reconcile();
            claims = self.claims();
        }
        if let Some(owner) = claims.owner(slot) {
            return Ok(owner);
        }
        let (slots, former) = (claims.map().range_of(slot), claims.map().owner(slot));
        if former != NO_GROUP && self.is_recorded(former) == Some(true) && !self.is_deleted(former) {
            // The frozen source of a merge owns no slots, but has the only complete copy of their keys.
            if claims.available().any(|(id, _)| id == former) {
                return Err(format!("TRYAGAIN group {former} runs, and its slots are moving; see LONGBOAT SLOTS"));
            }
            return Err(format!(
                "ERR group {former} has these slots and does not answer; start its hosts, or recover or restore it. \
                 `longboat cluster delete-group` gives up its keys"
            ));
        }
        claims.require_all().map_err(|error| format!("TRYAGAIN {error}"))?;
        if claims.current_version().is_none() || !claims.is_vacant(&slots) || !claims.map().is_idle(slot) {
            return Err("TRYAGAIN the slot map is unavailable or changing".to_owned());
        }
        self.assign_vacant(&claims, slots).map_err(|error| format!("UNKNOWN {error}; it is safe to repeat the command"))
    }

    fn assign_vacant(&self, claims: &Claims, slots: Range<u16>) -> Result<GroupId> {
        // The source of a merge whose target is lost still has its keys.
        if let Some((id, source)) = claims.available().find(|(_, group)| group.stored == slots) {
            self.step(id, source.operation() + 1, Reshard::Assign(slots))?;
            return self.reconcile().map(|()| id);
        }
        let id = self.new_group_id(claims)?;
        self.host().cluster().create_group(claims.inventory().new_group(id, self.machine_type()), TIMEOUT).wait()?;
        // The map goes first, so that only one of two such commands succeeds.
        let mut wanted = claims.map().clone();
        wanted.assign(slots.clone(), id);
        self.adopt(claims, wanted)?;
        self.step(id, claims.map().version() + 1, Reshard::Assign(slots))?;
        Ok(id)
    }

    fn new_group_id(&self, claims: &Claims) -> Result<GroupId> {
        let highest = claims.inventory().data_groups().max().unwrap_or(MAP_GROUP);
        let lowest = claims.map().next_child().max(GroupId(highest.0 + 1));
        Ok(self.allocate_id(Instant::now() + TIMEOUT)?.filter(|id| *id >= lowest).unwrap_or(lowest))
    }

    fn require_level(&self) -> Result<(), &'static str> {
        let is_finalized = self.host().finalized_level() >= LEVEL;
        is_finalized.then_some(()).ok_or("the slot map cannot be corrected yet; run `longboat upgrade finalize`")
    }
}
