//! Operator mistakes that start hosts on empty directories or with another cluster's ID. The catalog and the handshake
//! must make these mistakes harmless.
//!
//! Checked: hosts without their data create no cluster and no group, although they run their usual start-up code, and a
//! host of another cluster exchanges no frame.

use super::application::first_members;
use super::catalog::{LEDGER, Ledgers, RETRY_NANOS, SUBJECT};
use super::context::{RunningHost, all, both, next_poll};
use super::{Context, SECOND};
use crate::workload::mixed::Feature;
use longboat::{InitOptions, NewGroup};
use longboat_engine::{MachineFactory, Start, StartSpec};
use longboat_raft::{GroupId, HostId, ReplicaId};
use std::collections::BTreeSet;
use std::sync::Arc;

#[derive(Clone, Copy, Debug)]
pub(super) enum Mistake {
    UnmountedVolumes,
    WipedHost,
    ForeignHost,
}

impl Context {
    pub(super) fn draw_mistakes(&self) -> Vec<Mistake> {
        let has = |feature| self.features.with_catalog(feature);
        let drawn = [
            (Mistake::UnmountedVolumes, has(Feature::Wipes)),
            (Mistake::WipedHost, has(Feature::Wipes) && !self.is_extension),
            (Mistake::ForeignHost, has(Feature::ForeignHosts) && self.swarm.streams.is_some()),
        ];
        drawn.into_iter().filter(|(_, is_drawn)| *is_drawn).map(|(mistake, _)| mistake).collect()
    }

    /// Returns the hosts whose directories it has emptied.
    pub(super) async fn make_mistake(&self, mistake: Mistake) -> BTreeSet<HostId> {
        self.await_catalog_voters().await;
        self.awaits(format!("the mistake {mistake:?} does not end"));
        match mistake {
            Mistake::UnmountedVolumes => self.start_without_volumes().await,
            Mistake::WipedHost => return self.wipe_one_host().await,
            Mistake::ForeignHost => self.run_foreign_host().await,
        }
        BTreeSet::new()
    }

    /// Wipes one host while the catalog keeps its quorum. It is then up to the catalog to stop the host from creating
    /// its initial members a second time.
    async fn wipe_one_host(&self) -> BTreeSet<HostId> {
        let mut hosts = Vec::from_iter(self.all_hosts());
        if self.starts_by_hand() {
            hosts = Vec::from_iter(self.begin_by_hand().await.hosts.clone());
        }
        self.export_hand_groups().await;
        self.awaits("the voters of the catalog do not all run".to_owned());
        self.wait_until(|| self.catalog_can_spare_a_host()).await;
        let wiped = BTreeSet::from_iter(self.pick(&hosts));
        self.wipe(wiped.clone()).await;
        next_poll().await;
        self.outcomes.borrow_mut().wipes += 1;
        wiped
    }

    fn catalog_can_spare_a_host(&self) -> bool {
        let Some(catalog) = self.facts.record.get().map(|record| record.group) else { return false };
        let running = BTreeSet::from_iter(self.replicas(catalog).iter().map(|replica| replica.replica));
        self.newest_members(catalog).is_some_and(|members| {
            !members.is_joint() && members.voters.len() >= 3 && members.voters.is_subset(&running)
        })
    }

    /// Lets hosts that are down run on empty directories beside the others, and then stops them again.
    pub(super) async fn run_wiped(&self, hosts: &BTreeSet<HostId>) {
        self.facts.runs_wiped.set(true);
        self.restart_empty(hosts).await;
        self.pause(SECOND).await;
        self.outcomes.borrow_mut().wipes += 1;
        self.hold(hosts.clone()).await;
        self.facts.runs_wiped.set(false);
    }

    /// Whether every replica of the group was on the hosts that now [run wiped](Self::run_wiped).
    pub(super) fn is_wiped_out(&self, group: GroupId) -> bool {
        let lacks = |host: &RunningHost| host.shared.hosted_replica(group).is_none_or(|replica| replica.is_blank());
        self.facts.runs_wiped.get() && self.hosts().iter().all(lacks)
    }

    /// Starts a majority of the hosts on empty disks. The other hosts stay down, so that the empty hosts cannot learn
    /// that their cluster exists.
    async fn start_without_volumes(&self) {
        let count = self.rng().between(self.host_count / 2 + 1, self.host_count);
        let empty = self.draw_hosts(count);
        self.hold(self.all_hosts()).await;
        self.pause_requests().await;
        self.set_unmounted(empty.clone()).await;
        self.facts.held.borrow_mut().retain(|host| !empty.contains(host));
        self.pause(RETRY_NANOS).await;
        all(empty.iter().map(|host| self.try_to_begin(*host, &empty))).await;
        self.outcomes.borrow_mut().empty_starts += 1;

        self.hold(self.all_hosts()).await;
        self.set_unmounted(BTreeSet::new()).await;
        self.facts.held.take();
        self.resume_requests();
    }

    async fn set_unmounted(&self, hosts: BTreeSet<HostId>) {
        self.facts.unmounted.replace(hosts.clone());
        next_poll().await;
        self.drop_frames();
        self.oracle.timelines().begin(hosts);
    }

    /// Tries to create a cluster and groups on an empty host, as a program might at each start, or an operator on the
    /// advice of a health finding.
    async fn try_to_begin(&self, id: HostId, members: &BTreeSet<HostId>) -> Option<()> {
        let (host, timeout) = (self.outsider(id)?, self.timeout());
        let lost = self.all_hosts().filter(|host| !members.contains(host));
        let options = InitOptions::default().timeout(timeout);
        let inits = [options.clone(), options.rebuild(lost)].map(|options| host.cluster().init(options));
        let group = NewGroup::new(SUBJECT, LEDGER, members.iter().copied()).unreachable_hosts_max(usize::MAX);
        let begins = both(host.node.placement().create_group(group, timeout), self.try_to_bootstrap(&host, members));
        host.while_running(both(all(inits), begins)).await;
        if host.cluster().record().is_some() || !host.shared.registry.groups().is_empty() {
            self.oracle.violate(format!("host {id} has begun a cluster or a group without its volume"));
        }
        Some(())
    }

    async fn try_to_bootstrap(&self, host: &RunningHost, members: &BTreeSet<HostId>) {
        let id = host.shared.config.host;
        let built = Ledgers(Arc::clone(&self.swarm)).build(SUBJECT, ReplicaId(id.0), false).expect("it cannot fail");
        let spec = StartSpec::of(Start::Bootstrap(first_members(members)), built);
        if host.node.take_seats([&spec]).await.is_ok() {
            self.oracle.violate(format!("host {id} may bootstrap a group without its volume"));
        }
    }

    /// Runs one host with another cluster's ID for a while. The host keeps its directory, so to the checkers this looks
    /// like a network partition.
    async fn run_foreign_host(&self) {
        // Wait until every host knows its cluster, since a host without one is allowed to talk to the foreign host.
        let has_cluster = |id| self.host(id).is_some_and(|host| host.cluster().record().is_some());
        self.wait_until(|| self.all_hosts().all(has_cluster)).await;
        let id = HostId(self.rng().between(1, self.host_count));
        self.hold([id]).await;
        self.oracle.timelines().set_foreign(Some(id));
        self.facts.held.take();
        self.pause(SECOND).await;
        self.outcomes.borrow_mut().foreign_hosts += 1;
        self.hold([id]).await;
        self.oracle.timelines().set_foreign(None);
        self.facts.held.take();
    }
}
