//! The mistakes that strict hosts and the handshake refuse.
//!
//! Checked: hosts without their volumes begin nothing, and a host of another cluster exchanges no frame.

use super::catalog::{LEDGER, Ledgers, RETRY_NANOS, SUBJECT};
use super::context::{RunningHost, all, both, next_poll};
use super::{Context, SECOND};
use crate::workload::mixed::Feature;
use longboat::{InitOptions, NewGroup};
use longboat_engine::{MachineFactory, Start, StartSpec};
use longboat_raft::{HostId, Member, Membership, ReplicaId, StoreId};
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

#[derive(Clone, Copy, Debug)]
pub(super) enum Mistake {
    UnmountedVolumes,
    ForeignHost,
}

impl Context {
    pub(super) fn draw_mistakes(&self) -> Vec<Mistake> {
        let (is_strict, has_catalog) = (self.features.is_strict(), self.has(Feature::Catalog));
        let drawn = [
            (Mistake::UnmountedVolumes, is_strict),
            (Mistake::ForeignHost, self.has(Feature::ForeignHosts) && has_catalog && self.swarm.streams.is_some()),
        ];
        drawn.into_iter().filter(|(_, is_drawn)| *is_drawn).map(|(mistake, _)| mistake).collect()
    }

    pub(super) async fn make_mistake(&self, mistake: Mistake) {
        self.await_catalog_voters().await;
        self.awaits(format!("the mistake {mistake:?} does not end"));
        match mistake {
            Mistake::UnmountedVolumes => self.start_without_volumes().await,
            Mistake::ForeignHost => self.run_foreign_host().await,
        }
    }

    /// The other hosts stay down, so that nothing tells the empty ones of their cluster.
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

    /// Does what a program or an operator may do at each start, or on a finding's advice.
    async fn try_to_begin(&self, id: HostId, members: &BTreeSet<HostId>) -> Option<()> {
        let (host, timeout) = (self.outsider(id)?, self.timeout());
        let lost = self.all_hosts().filter(|host| !members.contains(host));
        let options = InitOptions::default().timeout(timeout);
        let inits = [options.clone(), options.rebuild(lost)].map(|options| host.cluster().init(options));
        let group = NewGroup::new(SUBJECT, LEDGER, members.iter().copied()).unreachable_hosts_max(usize::MAX);
        let begins = both(host.node.placement().create_group(group, timeout), self.try_to_bootstrap(&host, members));
        while_running(&host, both(all(inits), begins)).await;
        if host.cluster().record().is_some() || !host.shared.registry.groups().is_empty() {
            self.oracle.violate(format!("host {id} has begun a cluster or a group without its volume"));
        }
        Some(())
    }

    async fn try_to_bootstrap(&self, host: &RunningHost, members: &BTreeSet<HostId>) {
        let id = host.shared.config.host;
        let voters = members.iter().map(|host| (ReplicaId(host.0), Member { host: *host, store: StoreId::ZERO }));
        let built = Ledgers(Arc::clone(&self.swarm)).build(SUBJECT, ReplicaId(id.0), false).expect("it cannot fail");
        let spec = StartSpec::of(Start::Bootstrap(Arc::new(Membership::from_voters(voters))), built);
        if host.node.take_seats([&spec]).await.is_ok() {
            self.oracle.violate(format!("host {id} may bootstrap a group without its volume"));
        }
    }

    /// The host keeps its directory, and only claims another ID. So the checkers see a partition.
    async fn run_foreign_host(&self) {
        // An empty host would rightly talk to it.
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

/// Like [`Context::on`], for a host that is an outsider.
async fn while_running(host: &RunningHost, request: impl Future<Output = ()>) {
    let mut request = pin!(request);
    poll_fn(|cx| if host.life.strong_count() == 0 { Poll::Ready(()) } else { request.as_mut().poll(cx) }).await;
}
