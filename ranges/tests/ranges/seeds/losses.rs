//! Decides which writes of each key a deletion, recovery, restore or rollback may undo. All other keys must keep all
//! their writes.
//!
//! - A key may lose writes only if its range was deleted or rolled back, had no survivor, or was not reported as
//!   `Whole`.
//! - A key keeps the writes that began after that deletion, or after the loss of the hosts.
//! - If its range in the backup is then restored, it continues from the backup. A retired range may bring back later
//!   writes.

use super::backups::Saved;
use super::checker::{KEYS, Start};
use super::workload::{Host, Workload};
use longboat::{GroupEpoch, GroupId, HostId, RangeState};
use longboat_range_sim::{RETRY_NANOS, TIMEOUT};
use longboat_sim::workload::splits::both;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

/// The end of a key's history.
#[derive(Clone, Copy)]
pub(super) struct Loss {
    at: u64,
    /// The epoch, at the time of the loss, of the range that has the key in the backup.
    epoch: Option<GroupEpoch>,
}

/// For each key: its possible loss with the hosts, and the ranges that claim the key. The list of ranges is empty if
/// any of them has no surviving replica.
pub(super) type Risks = [(Loss, Vec<GroupId>); KEYS];

/// The losses of one episode.
pub(super) struct Losses<'a> {
    workload: &'a Workload,
    saved: Option<&'a Saved>,
    began: u64,
    /// Whether the backup belongs to the histories that the episode ends.
    is_recent: bool,
    by_key: RefCell<BTreeMap<usize, Loss>>,
    /// The groups that a restore may have brought back.
    restorable: RefCell<BTreeSet<GroupId>>,
    /// The keys that a retired range has had during a restore.
    revivable: RefCell<BTreeSet<usize>>,
    /// The keys that another range owned when their original range was about to be restored. The restored range gives
    /// up these keys.
    owned: RefCell<BTreeSet<usize>>,
}

impl<'a> Losses<'a> {
    pub(super) fn begin(workload: &'a Workload, saved: Option<&'a Saved>) -> Self {
        let is_recent = saved.is_some_and(|saved| Some(saved.began) > workload.undisturbed_since.get());
        let (by_key, restorable, revivable, owned) = Default::default();
        Self { workload, saved, began: workload.begin_disturbance(), is_recent, by_key, restorable, revivable, owned }
    }

    /// Deletes a range. The range may split or merge meanwhile.
    pub(super) async fn delete(&self, group: GroupId) {
        let claimed = || {
            self.workload.look_at_owners();
            let owners = self.workload.owners.borrow();
            let range = owners.ranges.get(&group).filter(|range| range.state != RangeState::Retired);
            Vec::from_iter(range.iter().flat_map(|range| range.keys()))
        };
        let before = claimed();
        self.workload.sim.say(format!("group {group}: it is to be deleted"));
        if self.workload.chance(500) {
            self.delete_as_seen(group).await;
        }
        self.workload.sim.delete_for_good(group).await;
        for key in before.into_iter().chain(claimed()) {
            self.by_key.borrow_mut().insert(key, self.loss_of(key));
        }
        self.workload.owners.borrow_mut().end(group);
    }

    /// Tries the deletion with a version, while the range is asked to take over its neighbour. The deletion and the
    /// merge must not both succeed.
    async fn delete_as_seen(&self, group: GroupId) -> Option<()> {
        let workload = self.workload;
        let seen = workload.owners.borrow().ranges.get(&group)?.clone();
        let (version, end) = (format!("{}.{}", seen.epoch, seen.generation).parse().unwrap(), seen.span.end()?);
        let is_deleted = Cell::new(false);
        let delete = async {
            workload.sim.pause(RETRY_NANOS / 5).await;
            let delete = async |host: &Host| host.running.cluster().delete_range(group, version, TIMEOUT).await;
            is_deleted.set(workload.attempt("the deletion of a range", delete).await.is_some());
        };
        both(delete, async { _ = workload.attempt("a merge", async |host| host.handle.merge_at(end).await).await })
            .await;
        if is_deleted.get() {
            workload.look_at_owners();
            let last = workload.owners.borrow().ranges[&group].span.clone();
            assert!(seen.span.covers(&last), "group {group} was deleted as {}, but had {last}", seen.span);
            workload.count("deletions by version", 1);
        }
        Some(())
    }

    /// Rolls a range back. Returns false if the rollback is refused, in which case no key may lose anything.
    pub(super) async fn roll_back(&self, saved: &Saved, group: GroupId) -> bool {
        self.expect_restore(group);
        let Some(appeared) = self.workload.sim.roll_back_range(&saved.backup, group).await else { return false };
        self.expect_restore(group);
        // The ranges that had those keys are replaced.
        self.owned.take();
        let keys = (0..KEYS).filter(|key| saved.owner(*key) == group);
        self.by_key.borrow_mut().extend(keys.map(|key| (key, Loss { at: appeared.0, epoch: None })));
        true
    }

    /// Call this once the hosts are down.
    pub(super) fn lose_hosts(&self, lost: &BTreeSet<HostId>) -> Risks {
        self.workload.look_at_owners();
        self.workload.owners.borrow_mut().set_lost(lost.clone());
        let owners = self.workload.owners.borrow();
        std::array::from_fn(|key| {
            let ranges = owners.ranges.iter().filter(|(_, range)| range.state != RangeState::Retired);
            let groups = Vec::from_iter(ranges.filter(|(_, it)| it.keys().any(|own| own == key)).map(|(id, _)| *id));
            (self.loss_of(key), if groups.iter().all(|group| owners.is_stored(*group)) { groups } else { Vec::new() })
        })
    }

    /// `impaired` are the groups that the recovery has not reported as `Whole`.
    pub(super) fn accept_report(&self, risks: Risks, impaired: &BTreeSet<GroupId>) {
        for (key, (loss, groups)) in risks.into_iter().enumerate() {
            if groups.is_empty() || groups.iter().any(|group| impaired.contains(group)) {
                self.by_key.borrow_mut().entry(key).or_insert(loss);
            }
        }
    }

    /// Call this before each attempt that may restore the group.
    pub(super) fn expect_restore(&self, group: GroupId) {
        self.workload.sim.exempt(group);
        self.restorable.borrow_mut().insert(group);
        self.workload.look_at_owners();
        let owners = self.workload.owners.borrow();
        let stored = owners.ranges.iter().filter(|(id, _)| owners.is_stored(**id));
        let (retired, claiming): (Vec<_>, Vec<_>) = stored.partition(|(_, range)| range.state == RangeState::Retired);
        self.revivable.borrow_mut().extend(retired.iter().flat_map(|(_, range)| range.keys()));
        if claiming.iter().all(|(id, _)| **id != group) {
            let is_own = |key: &usize| self.saved.is_some_and(|saved| saved.owner(*key) == group);
            let mut owned = self.owned.borrow_mut();
            owned.retain(|key| !is_own(key));
            owned.extend(claiming.iter().flat_map(|(_, range)| range.keys()).filter(is_own));
        }
    }

    /// Begins the new histories.
    pub(super) fn end(self) {
        self.workload.look_at_owners();
        for (key, loss) in self.by_key.take() {
            let is_restored = |saved: &&Saved| {
                self.restorable.borrow().contains(&saved.owner(key))
                    && !self.owned.borrow().contains(&key)
                    && self.loss_of(key).epoch > loss.epoch
            };
            let start = match self.saved.filter(is_restored).map(|saved| saved.contents[key].clone()) {
                Some(list) if !self.revivable.borrow().contains(&key) => Start::Exactly(list),
                Some(list) if self.is_recent => Start::AtLeast(list),
                _ => Start::Anything,
            };
            self.workload.count(if matches!(start, Start::Anything) { "keys at risk" } else { "keys restored" }, 1);
            self.workload.checker.borrow_mut().restart(key, (self.began, loss.at), start).unwrap();
        }
    }

    fn loss_of(&self, key: usize) -> Loss {
        let owners = self.workload.owners.borrow();
        let range = self.saved.and_then(|saved| owners.ranges.get(&saved.owner(key)));
        Loss { at: self.workload.now(), epoch: range.map(|range| range.epoch) }
    }
}
