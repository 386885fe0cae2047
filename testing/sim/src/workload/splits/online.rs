//! Restores single groups into the running cluster: after their deletion, and when a recovery has reported them as
//! gone.
//!
//! Checked: a group is refused while it or a later child of it owns its keys. Otherwise a repeated restore succeeds,
//! and the reference history of those keys continues from the backup.

use super::backup::Files;
use super::catalog::{LONG_TIMEOUT, RETRY_NANOS};
use super::context::{RunningHost, both};
use super::restore::{SavedBackup, UNDONE_NANOS};
use super::{Backup, Context};
use crate::check::splits::Deletion;
use crate::workload::mixed::Feature;
use longboat::{OnlineRestoreError, OnlineRestoreOptions, OnlineRestoreReport, RestoreOutcome};
use longboat_raft::GroupId;
use std::rc::Rc;

impl Context {
    /// Deletes a group and the children that it has got since a backup, and restores it at two hosts at once.
    pub(super) async fn delete_and_restore(&self) -> Option<()> {
        self.await_initializations().await;
        let saved = match self.earlier_backup() {
            Some(saved) => saved,
            None => self.back_up_before_a_split().await?,
        };
        let heirs = |group| self.oracle.heirs(&saved.history, group);
        let group = self.pick(&Vec::from_iter(self.oracle.groups().into_iter().filter(|id| heirs(*id).is_some())))?;
        self.pause_requests().await;
        // Recompute the owners of the group's keys each time, since a split that has timed out may still add one.
        while let Some(heirs) = heirs(group) {
            if let Some(&heir) = heirs.iter().find(|heir| self.oracle.deletion(**heir).is_none()) {
                self.refuse_and_delete(&saved, group, heir).await;
            } else if heirs.iter().all(|heir| self.is_nowhere(*heir)) {
                break;
            } else {
                self.awaits(format!("replicas of the deleted groups {heirs:?} remain"));
                self.pause(RETRY_NANOS / 4).await;
            }
        }
        self.resume_requests();
        self.oracle.begin_restore(&saved.history, group);
        let restore = || async {
            while !matches!(self.restore_online(&saved, group).await, Some(Ok(_))) {
                self.pause(RETRY_NANOS).await;
            }
        };
        both(restore(), restore()).await;
        self.oracle.end_restore();
        let mut outcomes = self.outcomes.borrow_mut();
        outcomes.online_restores += 1;
        outcomes.restored_exports += u64::from(self.has(Feature::Exports));
        Some(())
    }

    /// Takes a backup and then splits a group, so that the group may no longer own all the keys that it has in the
    /// backup.
    pub(super) async fn back_up_before_a_split(&self) -> Option<Rc<SavedBackup>> {
        let saved = self.take_complete_backup().await?;
        self.halve(self.oracle.owner(self.any_key())).await;
        self.pause(UNDONE_NANOS).await;
        Some(saved)
    }

    async fn refuse_and_delete(&self, saved: &SavedBackup, group: GroupId, heir: GroupId) {
        // A child that has never served may have been deleted with its parent.
        if self.oracle.has_written(heir)
            && let Some(Ok(RestoreOutcome::Restored)) = self.restore_online(saved, group).await
        {
            self.oracle.violate(format!("group {group} is restored, although group {heir} owns keys of it"));
        }
        self.oracle.deletes(heir, Deletion::Requested);
        self.delete_for_good(heir).await;
        self.oracle.deletes(heir, Deletion::Done { last_serial: self.fresh_number() });
    }

    /// Whether all hosts run, and none has a state of the group.
    pub(super) fn is_nowhere(&self, group: GroupId) -> bool {
        let lacks =
            |id| self.host(id).is_some_and(|host| host.shared.hosted_replica(group).is_none_or(|r| r.is_blank()));
        self.all_hosts().all(lacks)
    }

    /// Restores a group that a recovery has reported as gone, or deletes it if other groups own its keys. After any
    /// other failure, the next recovery reports the group again.
    pub(super) async fn restore_or_delete(&self, saved: &SavedBackup, group: GroupId) {
        self.oracle.unchecked_group(group);
        match self.restore_online(saved, group).await {
            Some(Ok(RestoreOutcome::Restored)) => self.outcomes.borrow_mut().online_restores += 1,
            Some(Err(OnlineRestoreError::KeysOwned { .. })) => self.delete_for_good(group).await,
            _ => {}
        }
    }

    /// Copies the backup to a host, and makes one attempt there. Returns `None` if a fault prevents an outcome.
    pub async fn restore_at_any_host(
        &self,
        backup: &Backup,
        options: OnlineRestoreOptions,
    ) -> Option<Result<OnlineRestoreReport, OnlineRestoreError>> {
        self.restore_files(&backup.files, options).await
    }

    /// Like `restore_at_any_host`, from the files of a backup or of exports.
    pub(super) async fn restore_files(
        &self,
        files: &Files,
        options: OnlineRestoreOptions,
    ) -> Option<Result<OnlineRestoreReport, OnlineRestoreError>> {
        self.restore_at(&self.any_host()?, files, options).await
    }

    /// Like `restore_files`, at `host`.
    pub(super) async fn restore_at(
        &self,
        host: &RunningHost,
        files: &Files,
        options: OnlineRestoreOptions,
    ) -> Option<Result<OnlineRestoreReport, OnlineRestoreError>> {
        let (id, options) = (host.shared.config.host, options.timeout(LONG_TIMEOUT));
        files.write_to(&self.disk(id).0).ok()?;
        let outcome = self.on(&host.shared, host.cluster().restore(&files.dir, options.clone())).await?;
        self.awaits(format!("host {id}: the restore with {options:?} gave {outcome:?}"));
        Some(outcome)
    }

    /// Makes one attempt at any host.
    async fn restore_online(
        &self,
        SavedBackup { backup, .. }: &SavedBackup,
        group: GroupId,
    ) -> Option<Result<RestoreOutcome, OnlineRestoreError>> {
        let (files, options) = self.draw_source(backup, group);
        let outcome = self.restore_files(&files, options.groups([group])).await?;
        match outcome.as_ref().map(|report| &report.groups[..]) {
            Ok([restored]) if restored.group == group => Some(Ok(restored.outcome)),
            Ok(others) => {
                self.oracle.violate(format!("the restore of group {group} reports {others:?}"));
                None
            }
            Err(_) => outcome.err().map(Err),
        }
    }
}
