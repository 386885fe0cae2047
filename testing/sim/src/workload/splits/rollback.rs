//! Rolls a group back while its clients and operators go on, and often crashes the caller or a member.
//!
//! Checked: a rollback that has begun is never repeated, and finishes by itself. The new epoch appears only once every
//! old replica has stopped, and has exactly the writes of the backup. A rollback that fails before it has begun leaves
//! the group unchanged.

use super::backup::{Backup, Files};
use super::catalog::{LONG_TIMEOUT, RETRY_NANOS};
use super::context::{RunningHost, both, until};
use super::restore::SavedBackup;
use super::{Context, MILLI};
use crate::env::host::SimHost;
use longboat::{OnlineRestoreError, OnlineRestoreOptions, OnlineRestoreReport};
use longboat_cluster::catalog::{Contents, GroupState, LockKind};
use longboat_engine::GroupShared;
use longboat_raft::{GroupEpoch, GroupId, HostId, Time};
use std::cell::Cell;
use std::rc::Rc;

/// How many of 1,000 rollbacks include a host crash, and how many of 1,000 such crashes hit the caller's host.
const CRASH_PERMILLE: u32 = 700;
const CALLER_PERMILLE: u32 = 700;
/// How many of 1,000 crashes are delayed until an old replica refuses requests, which shows that the catalog has
/// recorded the rollback.
const AIMED_PERMILLE: u32 = 750;

/// A rollback of a group of the sharded store, whose new epoch has not appeared yet.
pub(super) struct Expected {
    group: GroupId,
    ended: GroupEpoch,
    saved: Rc<SavedBackup>,
}

impl Context {
    /// Rolls back a group of the sharded store, or a group that was started by hand.
    pub(super) async fn roll_back_any(&self) -> Option<()> {
        self.await_initializations().await;
        if self.starts_by_hand() && self.rng().chance(500) {
            self.roll_back_by_hand().await;
            return Some(());
        }
        let saved = match self.earlier_backup() {
            Some(saved) => saved,
            None => self.back_up_before_a_split().await?,
        };
        // The rollback of a group that has split since the backup must be refused. That case is less interesting, so
        // pick it rarely.
        let accepts_splits = self.rng().chance(150);
        let fits = |group: &GroupId| {
            self.oracle.heirs(&saved.history, *group).is_some_and(|heirs| accepts_splits || heirs == [*group].into())
        };
        let group = self.pick(&Vec::from_iter(self.oracle.live_groups().into_iter().filter(fits)))?;
        let (ended, (files, options)) = (self.current_epoch(group).await, self.draw_source(&saved.backup, group));
        self.oracle.unchecked_group(group);
        self.facts.rollback.replace(Some(Expected { group, ended, saved: Rc::clone(&saved) }));
        if self.roll_back(group, ended, &files, options).await {
            self.await_new_life(group, ended).await;
            self.oracle.end_restore();
        }
        self.facts.rollback.take();
        Some(())
    }

    /// Rolls back a range of an extension. Returns the time at which the range's new epoch appeared, or `None` if the
    /// range's keys have changed.
    pub async fn roll_back_range(&self, backup: &Backup, group: GroupId) -> Option<Time> {
        let (ended, (files, options)) = (self.current_epoch(group).await, self.draw_source(backup, group));
        self.oracle.unchecked_group(group);
        let (is_refused, mut appeared) = (Cell::new(false), None);
        let call = async {
            match self.roll_back(group, ended, &files, options).await {
                true => self.await_new_life(group, ended).await,
                false => is_refused.set(true),
            }
        };
        let watch = async {
            until(|| is_refused.get() || self.stored_epochs(group).iter().any(|epoch| *epoch > ended)).await;
            appeared = (!is_refused.get()).then(|| self.now());
        };
        both(call, watch).await;
        appeared
    }

    /// The latest epoch that the catalog or a running host knows of.
    pub(super) async fn current_epoch(&self, group: GroupId) -> GroupEpoch {
        let recorded = self.read_catalog().await.groups.get(&group).map(|record| record.epoch);
        self.stored_epochs(group).into_iter().chain(recorded).max().unwrap_or_default()
    }

    /// The epoch of each replica that a running host stores.
    pub(super) fn stored_epochs(&self, group: GroupId) -> Vec<GroupEpoch> {
        self.hosts().iter().filter_map(|host| Some(host.shared.hosted_replica(group)?.epoch)).collect()
    }

    async fn read_catalog(&self) -> Contents {
        self.insist("a read of the catalog", |host| host.cluster().catalog(LONG_TIMEOUT)).await
    }

    /// Makes attempts until the catalog records an epoch after `ended`. Returns false if the group's keys have changed.
    pub(super) async fn roll_back(
        &self,
        group: GroupId,
        ended: GroupEpoch,
        files: &Files,
        options: OnlineRestoreOptions,
    ) -> bool {
        let (options, mut crashes) =
            (options.groups([group]).rollback(true).overwrite_storage(true), self.rng().chance(CRASH_PERMILLE));
        loop {
            self.pause(RETRY_NANOS).await;
            let Some(host) = self.any_host() else { continue };
            let outcome = self.call_rollback(&host, group, files, options.clone(), std::mem::take(&mut crashes)).await;
            let contents = self.await_end_of_rollback(group).await;
            let is_recorded = contents
                .groups
                .get(&group)
                .is_some_and(|record| record.state == GroupState::Live && record.epoch > ended)
                // Check the hosts too, since the rollback may have ended after the catalog's records were read and
                // before its locks were.
                || self.stored_epochs(group).iter().any(|epoch| *epoch > ended);
            match outcome {
                Some(Ok(_)) if !is_recorded => {
                    self.oracle.violate(format!("the rollback of group {group} has succeeded, but is not recorded"));
                }
                Some(Err(error)) if is_recorded && !may_have_begun(&error) => {
                    self.oracle.violate(format!("group {group} is rolled back, although its caller got {error:?}"));
                }
                Some(Err(OnlineRestoreError::KeysOwned { .. } | OnlineRestoreError::RangeHasGrown { .. })) => {
                    return false;
                }
                _ if is_recorded => {
                    let mut outcomes = self.outcomes.borrow_mut();
                    outcomes.rollbacks += 1;
                    outcomes.orphaned_rollbacks += u64::from(outcome.is_none());
                    return true;
                }
                _ => {}
            }
        }
    }

    /// Makes one call. Returns `None` once its process has ended without an outcome.
    async fn call_rollback(
        &self,
        host: &RunningHost,
        group: GroupId,
        files: &Files,
        options: OnlineRestoreOptions,
        crashes: bool,
    ) -> Option<Result<OnlineRestoreReport, OnlineRestoreError>> {
        let (has_returned, mut outcome) = (Cell::new(false), None);
        let call = async {
            outcome = self.restore_at(host, files, options).await;
            has_returned.set(true);
        };
        let crash = async {
            if crashes {
                self.crash_during_rollback(host.shared.config.host, group, &has_returned).await;
            }
        };
        both(call, crash).await;
        // A host that is closing may still go on with the call.
        until(|| outcome.is_some() || !self.closing_hosts().contains(&host.shared.config.host)).await;
        outcome
    }

    async fn crash_during_rollback(&self, caller: HostId, group: GroupId, has_returned: &Cell<bool>) {
        let (old, member) = (self.replicas(group), self.pick(&self.voter_hosts(group)));
        if self.rng().chance(AIMED_PERMILLE) {
            until(|| has_returned.get() || old.iter().any(|replica| replica.is_closed())).await;
        }
        let mean_nanos = self.rng().magnitude(1, 50) * MILLI;
        self.pause(mean_nanos).await;
        let victim = member.filter(|_| !self.rng().chance(CALLER_PERMILLE)).unwrap_or(caller);
        if !has_returned.get() {
            self.crash(victim).await;
        }
    }

    /// Returns the catalog's contents once no rollback holds the catalog's lock. From then on, no earlier call can
    /// change the group.
    async fn await_end_of_rollback(&self, group: GroupId) -> Contents {
        loop {
            let contents = self.read_catalog().await;
            let Some(lock) = contents.summary.locks.iter().find(|lock| lock.kind == LockKind::Rollback) else {
                return contents;
            };
            self.awaits(format!("the rollback of group {group} does not finish: {lock:?}"));
            self.pause(RETRY_NANOS).await;
        }
    }

    /// Returns once the new epoch has a leader, and no host stores an earlier epoch.
    async fn await_new_life(&self, group: GroupId, ended: GroupEpoch) {
        self.awaits(format!("group {group} gets no leader after its rollback from epoch {ended}"));
        until(|| self.replicas(group).iter().any(|replica| replica.epoch() > ended && replica.leader().is_some()))
            .await;
        // If the caller has failed, only an operator removes the old replicas on hosts that have no new replica.
        while self.stored_epochs(group).iter().any(|epoch| *epoch <= ended) {
            self.awaits(format!("replicas of group {group} remain in epoch {ended}"));
            self.insist("the cleanup", |host| host.cluster().remove_stray_replicas(LONG_TIMEOUT)).await;
        }
        self.facts.ended_lives.borrow_mut().insert(group, ended);
    }

    /// Repeats the operator's cleanup if a host missed it, and has returned with a replica of an ended epoch.
    pub(super) async fn clean_up_returned_hosts(&self) -> Option<()> {
        let remains = |(group, ended): (&GroupId, &GroupEpoch)| self.stored_epochs(*group).iter().any(|it| it <= ended);
        let is_needed = self.facts.ended_lives.borrow().iter().any(remains);
        let host = is_needed.then(|| self.any_host())??;
        self.on(&host.shared, host.cluster().remove_stray_replicas(LONG_TIMEOUT)).await?.ok().map(drop)
    }

    /// Continues the reference history from the backup, as soon as a host stores the new epoch of a group that is
    /// rolled back. The driver calls this after each round, since the new epoch may serve before the tasks are polled
    /// again.
    pub(crate) fn follow_rollback(&self, hosts: &[SimHost], at: usize) {
        let engine = |host: &'_ SimHost| host.incarnation.as_ref().map(|it| std::sync::Arc::clone(&it.host.shared));
        let has_appeared = |expected: &mut Expected| {
            let stored = engine(&hosts[at]).and_then(|host| host.hosted_replica(expected.group));
            stored.is_some_and(|stored| stored.epoch > expected.ended)
        };
        let Some(Expected { group, ended, saved }) = self.facts.rollback.borrow_mut().take_if(has_appeared) else {
            return;
        };
        let serves = |replica: &GroupShared| {
            replica.epoch() <= ended && !replica.is_closed() && !replica.published.applied().is_zero()
        };
        if let Some(old) = hosts.iter().filter_map(|host| engine(host)?.group(group)).find(|replica| serves(replica)) {
            let host = old.host.config.host;
            self.oracle.violate(format!("group {group} has a new life, while host {host} runs epoch {ended}"));
        }
        let heirs = self.oracle.heirs(&saved.history, group).unwrap_or_default();
        if let Some(heir) = heirs.into_iter().find(|heir| *heir != group && self.oracle.deletion(*heir).is_none()) {
            self.oracle.violate(format!("group {group} is rolled back, although group {heir} owns keys of it"));
        }
        self.oracle.begin_restore(&saved.history, group);
    }
}

fn may_have_begun(error: &OnlineRestoreError) -> bool {
    use OnlineRestoreError::{Closed, Interrupted, RollbackUnfinished};
    matches!(error, Closed | Interrupted(_) | RollbackUnfinished(_))
        || error.to_string().contains("has replaced its groups")
}
