//! The mishaps after which all hosts return with their data.

use super::{Context, LEDGER, LONG_TIMEOUT, MILLI, RETRY_NANOS, SECOND, SUBJECT, VICTIM};
use crate::workload::splits::context::both;
use longboat::{InitOptions, NewGroup, OnlineRestoreOptions, PlacementError};
use longboat_engine::config::FIRST_EPOCH;
use longboat_raft::HostId;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::Path;

/// A majority of five hosts, without those of the run's ordinary group.
pub(super) const MAJORITY: [HostId; 3] = [VICTIM, HostId(4), HostId(5)];
const OUTAGES: usize = 3;

impl Context {
    /// Takes these hosts down and keeps them down. Returns once they have stopped.
    pub async fn hold(&self, hosts: impl IntoIterator<Item = HostId>) {
        self.facts.held.borrow_mut().extend(hosts);
        // Wait for the driver's next turn. A host that is shutting down is already missing from the list of running
        // hosts, but uses its disk until then.
        self.pause(MILLI).await;
        self.wait_until(|| self.facts.held.borrow().iter().all(|host| self.host(*host).is_none())).await;
    }

    /// Cuts the power of a host, and lets it restart after a moment.
    pub(crate) async fn crash(&self, host: HostId) {
        self.hold([host]).await;
        self.pause(RETRY_NANOS).await;
        self.facts.held.borrow_mut().remove(&host);
    }

    /// Waits for the operators' requests in progress. Call this before stopping hosts, since an initialization cannot
    /// finish without every host that it has contacted.
    pub(crate) async fn await_initializations(&self) {
        self.pause_requests().await;
        self.resume_requests();
    }

    pub(super) async fn interrupt_operations(&self) {
        self.wait_until(|| self.can_lose_victim()).await;
        for _ in 0..OUTAGES {
            let interrupt = async {
                let mean_nanos = self.rng().magnitude(1, 100) * MILLI;
                self.pause(mean_nanos).await;
                self.hold(MAJORITY).await;
                self.create_without_a_quorum().await;
                self.pause(SECOND).await;
                self.facts.held.take();
            };
            both(self.request_once(), interrupt).await;
            self.pause(SECOND).await;
        }
    }

    /// Tries to create a group while the catalog has no quorum. If the creation takes effect, now or later, the final
    /// check finds the unexpected group.
    async fn create_without_a_quorum(&self) -> Option<()> {
        let host = self.any_host()?;
        let catalog = self.replicas(host.cluster().record()?.group);
        // A smaller catalog may have kept its quorum.
        if catalog.len() < 2 || catalog.iter().any(|replica| replica.membership().voters.len() < 5) {
            return None;
        }
        let new = NewGroup::new(SUBJECT, LEDGER, [HostId(1), HostId(2)]).unreachable_hosts_max(usize::MAX);
        let outcome = self.on(&host.shared, host.node.placement().create_group(new, self.timeout())).await?;
        self.say(format!("group {SUBJECT}: its creation without the catalog gave {outcome:?}"));
        Some(())
    }

    pub(super) async fn rebuild_without_a_copy(&self) {
        self.wait_until(|| self.can_lose_victim()).await;
        self.create_subject(&[VICTIM]).await;
        self.await_initializations().await;
        self.hold(MAJORITY).await;
        self.rebuild(MAJORITY.into()).await;
        self.facts.rejoining.replace(MAJORITY.into());
        self.pause(SECOND).await;
        self.facts.held.take();
    }

    /// Rebuilds the catalog while hosts are down. They return, and those that are excluded rejoin as the runbook says.
    /// Returns the number of excluded hosts.
    pub async fn rebuild_and_rejoin(&self) -> u64 {
        self.await_catalog_voters().await;
        let away = self.lose_hosts().await;
        self.rebuild(away.clone()).await;
        self.facts.rejoining.replace(away.clone());
        self.facts.held.take();
        self.awaits(format!("the hosts {away:?} do not join the rebuilt catalog"));
        let (catalog, excluded) = (self.facts.record.get().map(|record| record.group), RefCell::new(BTreeSet::new()));
        let has_joined = |id: &&HostId| {
            let Some(host) = self.host(**id) else { return false };
            let is_rejoining = host.shared.stores.timeline.exclusion.is_rejoining();
            excluded.borrow_mut().extend(is_rejoining.then_some(**id));
            !is_rejoining && host.cluster().record().map(|record| record.group) == catalog
        };
        self.wait_until(|| away.iter().filter(has_joined).count() == away.len()).await;
        self.resume_requests();
        excluded.into_inner().len() as u64
    }

    pub(super) async fn rebuild(&self, lost: BTreeSet<HostId>) {
        let options = InitOptions::default().rebuild(lost);
        let report = self.insist("the rebuild", |host| host.cluster().init(options.clone())).await;
        self.say(format!("the rebuild gave {report:?}"));
        if self.facts.record.replace(Some(report.record)).is_some_and(|old| old.cluster != report.record.cluster) {
            self.oracle.violate("a rebuild changed the cluster's ID".to_owned());
        }
        self.set_policy().await;
    }

    pub(super) async fn restore_deleted_group(&self) {
        self.wait_until(|| self.can_lose_victim()).await;
        self.create_subject(&[HostId(1), HostId(2), VICTIM]).await;
        let backup = loop {
            self.pause(RETRY_NANOS).await;
            let Some(host) = self.any_host() else { continue };
            let backup = self.attempt(host, Path::new(&format!("/backup-{}", self.fresh_number()))).await;
            if let Some(backup) = backup.filter(|b| b.manifest.groups.iter().any(|g| g.group == SUBJECT && !g.stale)) {
                break backup;
            }
        };
        // If the victim is down, the deletion stays incomplete, so the catalog's leader is still retrying it when the
        // restore begins.
        if self.rng().chance(500) {
            self.hold([VICTIM]).await;
        }
        let delete = |host: &super::RunningHost| {
            let deletion = host.node.placement().delete_group(SUBJECT, LONG_TIMEOUT / 4);
            async {
                deletion.await.or_else(|e| if matches!(e, PlacementError::Incomplete(_)) { Ok(()) } else { Err(e) })
            }
        };
        self.insist("the deletion", delete).await;
        let restore = async {
            let options = OnlineRestoreOptions::default().groups([SUBJECT]);
            while !matches!(self.restore_at_any_host(&backup, options.clone()).await, Some(Ok(_))) {
                self.pause(RETRY_NANOS).await;
            }
        };
        let release = async {
            self.pause(SECOND).await;
            self.facts.held.take();
        };
        both(restore, release).await;
        // A replica that has missed the deletion is superseded now, and only an operator removes its data.
        let is_clean = |host: HostId| {
            self.host(host)
                .is_some_and(|host| host.shared.hosted_replica(SUBJECT).is_none_or(|r| r.epoch > FIRST_EPOCH))
        };
        while !(1..=self.host_count).map(HostId).all(is_clean) {
            self.insist("the cleanup", |host| host.cluster().remove_stray_replicas(LONG_TIMEOUT)).await;
        }
    }

    /// Creates [`SUBJECT`], and has it acknowledge a write.
    async fn create_subject(&self, hosts: &[HostId]) {
        self.create(NewGroup::new(SUBJECT, LEDGER, hosts.iter().copied())).await;
        while self.write_subject().await.is_none() {
            self.pause(RETRY_NANOS).await;
        }
        self.facts.subject_voters.set(Some(hosts.len()));
    }

    pub(crate) async fn write_subject(&self) -> Option<u64> {
        self.write_ledger(&*self.any_replica(SUBJECT)?).await
    }

    /// Returns the number of writes in `SUBJECT`.
    pub(crate) async fn read_subject(&self) -> Option<u64> {
        self.read_ledger(&*self.any_replica(SUBJECT)?).await
    }
}
