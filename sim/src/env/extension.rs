//! Runs a layer above the host, such as the range store, on simulated hosts. The caller brings its clients and their checks.

use crate::env::host::SimHost;
use crate::workload::mixed;
use crate::world::{Trace, World};
use longboat::driven::{ExtensionParts, checked_factories};
use longboat::{Cluster, Extension, HostOptions, NodeHostConfig};
use longboat_cluster::Node;
use longboat_engine::MachineFactory;
use longboat_raft::{GroupId, HostId};
use std::sync::Arc;

type Factories = Vec<Arc<dyn MachineFactory>>;

/// The one ordinary group, at which faults and the checks of convergence aim.
const ORDINARY: GroupId = GroupId(900);
/// It only has to stay available.
const REQUEST_EVERY_NANOS: u64 = 100_000_000;

impl World {
    /// Builds a run with the hosts, settings and faults of a mixed seed, without its sharded store. Call [`World::extend`] next.
    pub fn for_extension(seed: u64, trace: Trace) -> Self {
        let (rng, mut swarm) = Self::drawn(mixed::FIRST_SEED + seed, true);
        swarm.splits = None;
        swarm.groups = vec![(ORDINARY, (1..=3).map(HostId).collect())];
        swarm.request_every_nanos = REQUEST_EVERY_NANOS;
        Self::with(rng, swarm, trace)
    }

    /// Gives a host an extension, the catalog and the controller. The extension must use no threads, files or real time.
    pub fn extend(&mut self, host: HostId, extension: impl Extension) {
        self.around.oracle.expect_any_groups();
        let host = &mut self.hosts[host.0 as usize - 1];
        host.factories.push(longboat_cluster::catalog::factory());
        host.extension = Some(Arc::new(extension));
        (host.serves_planner, host.runs_controller) = (true, true);
    }

    /// Begins no new fault for `nanos`.
    pub fn postpone_faults(&mut self, nanos: u64) {
        self.plan.postpone(self.now().plus_nanos(nanos));
    }
}

impl SimHost {
    /// The cluster as this host sees it, while its process runs.
    pub fn cluster(&self) -> Option<Cluster> {
        Some(Cluster::new(Arc::clone(&self.incarnation.as_ref()?.node)))
    }

    /// Returns the extension's factories for one start, and what must run once they are installed.
    pub(super) fn prepare_extension(&self) -> (Factories, impl FnOnce(&Arc<Node>) + use<>) {
        let parts =
            self.extension.as_ref().map(|it| it.prepare(&NodeHostConfig::default(), &mut HostOptions::default()));
        let parts = parts.transpose().expect("the extension's settings are valid");
        let (factories, start) = parts.map(|ExtensionParts { factories, start }| (factories, start)).unzip();
        let factories = checked_factories(&factories.unwrap_or_default()).expect("its factories are valid");
        let start = |node: &Arc<Node>| {
            start.into_iter().for_each(|start| start(&Cluster::new(Arc::clone(node))).expect("the extension starts"));
        };
        (factories, start)
    }
}
