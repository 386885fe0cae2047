//! The operator of the groups that the [application](super::application) starts by hand.
//!
//! No controller repairs these groups. So a group that has lost a member is deleted, and restored from its export.
//!
//! Invariant: between two episodes, every listed group serves, and all its members run.

use super::application::{HandGroup, Stage};
use super::backup::Backup;
use super::catalog::RETRY_NANOS;
use super::context::{RunningHost, all, both};
use super::restore::UNDONE_NANOS;
use super::{Context, MILLI};
use crate::workload::mixed::Feature;
use longboat::OnlineRestoreOptions;
use longboat_raft::{GroupEpoch, GroupId, HostId};
use std::collections::BTreeSet;
use std::rc::Rc;

/// The ID of the first group that is started by hand. These IDs stay below the IDs of the catalog's other groups.
const FIRST_ID: u64 = 401;

impl Context {
    /// The groups in the application's list.
    pub(super) fn hand_groups(&self) -> Vec<Rc<HandGroup>> {
        let groups = self.facts.by_hand.borrow();
        groups.iter().filter(|group| group.stage.get() != Stage::Dropped).cloned().collect()
    }

    /// Whether the run has groups that are started by hand.
    pub(super) fn starts_by_hand(&self) -> bool {
        self.features.with_catalog(Feature::ByHand) && !self.is_extension
    }

    /// Adds a group of one or three voters to the application's list.
    pub(super) fn add_hand_group(&self) -> Rc<HandGroup> {
        let (id, voters) = (FIRST_ID + self.facts.by_hand.borrow().len() as u64, *self.rng().pick(&[1, 3, 3, 3]));
        self.list_group(GroupId(id), self.draw_hosts(voters))
    }

    /// Adds a group, and often crashes one of its hosts while the host takes its seat.
    pub(super) async fn begin_by_hand(&self) -> Rc<HandGroup> {
        // Wait until all hosts know each other's current store IDs. A host that still knows a member's former store
        // would fence that member.
        let is_known = |host: &RunningHost, peer: &RunningHost| {
            let known = host.shared.stores.standing(peer.shared.config.host);
            known.is_none_or(|known| known.store == peer.shared.incarnations.store())
        };
        self.wait_until(|| self.hosts().iter().all(|host| self.hosts().iter().all(|peer| is_known(host, peer)))).await;
        let group = self.add_hand_group();
        if let Some(host) = self.pick(&Vec::from_iter(group.hosts.clone())).filter(|_| self.rng().chance(600)) {
            self.pause(50 * MILLI).await;
            self.crash(host).await;
        }
        self.await_hand_group(&group, GroupEpoch::ZERO).await;
        group
    }

    /// Returns once all listed groups serve with all their members.
    pub(super) async fn await_hand_groups(&self) {
        all(self.hand_groups().iter().map(|group| self.await_hand_group(group, GroupEpoch::ZERO))).await;
    }

    /// Returns once the group has acknowledged a write after epoch `ended`, and all members of the new epoch have the
    /// group's state.
    async fn await_hand_group(&self, group: &HandGroup, ended: GroupEpoch) {
        loop {
            if let Some(epoch) = self.ask_hand_group(group, true).await.filter(|epoch| *epoch > ended) {
                let mut replicas = self.replicas(group.id);
                replicas.retain(|replica| replica.epoch() == epoch && !replica.published.applied().is_zero());
                if replicas.first().is_some_and(|replica| replica.membership().hosts.len() == replicas.len()) {
                    return;
                }
            }
            let stored = Vec::from_iter(self.hosts().iter().filter_map(|host| host.shared.hosted_replica(group.id)));
            self.awaits(format!("group {} does not serve with all members after epoch {ended}: {stored:?}", group.id));
            self.pause(RETRY_NANOS / 2).await;
        }
    }

    /// Rolls a group back to its latest export, or to a new export.
    pub(super) async fn roll_back_by_hand(&self) {
        let group = match self.pick(&self.hand_groups()) {
            Some(group) => group,
            None => self.begin_by_hand().await,
        };
        let earlier = group.export.borrow().clone().filter(|_| self.rng().chance(500));
        let export = match earlier {
            Some(export) => export,
            None => self.export(&group).await,
        };
        self.pause(UNDONE_NANOS).await;
        let ended = self.current_epoch(group.id).await;
        self.expect_restore(&group, export.len);
        if !self.roll_back(group.id, ended, &export.files, OnlineRestoreOptions::default()).await {
            self.oracle.violate(format!("the rollback of group {} is refused, although it never splits", group.id));
        }
        self.await_hand_group(&group, ended).await;
    }

    /// Exports the groups that a loss of hosts may hit.
    pub(super) async fn export_hand_groups(&self) {
        if self.has(Feature::Exports) {
            all(self.hand_groups().iter().map(|group| self.export(group))).await;
        }
    }

    /// Tells the groups' oracles that a recovery follows, after which each group may continue from any of its earlier
    /// states.
    pub(super) fn expect_recovery(&self) {
        self.hand_groups().iter().for_each(|group| group.oracle.borrow_mut().expect_lives(None));
    }

    /// Handles a recovery which reported that the catalog may have lost writes. A group that has no surviving replica
    /// and is not in `named` is now unknown to the cluster. Nothing could stop its hosts from creating it again, so it
    /// is dropped from the application's list.
    pub(super) fn forget_with_catalog(&self, named: &BTreeSet<GroupId>) {
        for group in self.hand_groups() {
            group.oracle.borrow_mut().forget_seats();
            if self.stored_epochs(group.id).is_empty() && !named.contains(&group.id) {
                group.stage.set(Stage::Dropped);
            }
        }
    }

    /// Announces that a new cluster restores the groups from this backup.
    pub(super) fn expect_founding(&self, backup: &Backup) {
        let states = self.exported_states(backup).expect("the backup has been checked");
        for group in self.hand_groups() {
            match states.get(&group.id).and_then(|state| state.first_chunk()) {
                Some(len) => self.expect_restore(&group, u64::from_le_bytes(*len)),
                None => self.oracle.violate(format!("a complete backup lacks group {}", group.id)),
            }
        }
    }

    fn expect_restore(&self, group: &HandGroup, len: u64) {
        self.oracle.unchecked_group(group.id);
        group.oracle.borrow_mut().expect_lives(Some(len));
    }

    /// Lets the `wiped` hosts run their start-up code, and then replaces the groups that had members there.
    pub(super) async fn mend_hand_groups(&self, wiped: &BTreeSet<HostId>) {
        let mend = async |group: Rc<HandGroup>| {
            self.await_answers(&group, wiped).await;
            let members = self.newest_members(group.id);
            let is_hit = |host: &HostId| wiped.contains(host);
            if members.is_none_or(|members| members.hosts.values().any(|member| is_hit(&member.host)))
                || group.hosts.iter().any(is_hit)
            {
                self.delete_and_restore_export(&group).await;
            }
        };
        all(self.hand_groups().into_iter().filter(|_| !wiped.is_empty()).map(mend)).await;
    }

    /// Deletes a group, and restores it from its latest export. A group without an export stays deleted.
    async fn delete_and_restore_export(&self, group: &HandGroup) {
        self.delete_for_good(group.id).await;
        self.awaits(format!("replicas of the deleted group {} remain", group.id));
        self.wait_until(|| self.is_nowhere(group.id)).await;
        let Some(export) = group.export.borrow().clone() else { return group.stage.set(Stage::Dropped) };
        self.expect_restore(group, export.len);
        group.stage.set(Stage::Runs);
        let restore = || async {
            let options = OnlineRestoreOptions::default().groups([group.id]);
            while !matches!(self.restore_files(&export.files, options.clone()).await, Some(Ok(_))) {
                self.pause(RETRY_NANOS).await;
            }
        };
        both(restore(), restore()).await;
        self.outcomes.borrow_mut().restored_exports += 1;
    }
}
