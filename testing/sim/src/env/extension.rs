//! Runs a layer above the host, such as the range store, on simulated hosts. The caller supplies the layer's clients
//! and their checks.

use crate::env::host::SimHost;
use crate::swarm::Swarm;
use crate::workload::mixed::{self, Feature};
use crate::workload::splits::Context;
use crate::world::{Trace, World};
use longboat::driven::{ExtensionParts, checked_factories};
use longboat::{Cluster, Extension, HostOptions, NodeHostConfig};
use longboat_cluster::Node;
use longboat_engine::MachineFactory;
use longboat_raft::Rng;
use std::rc::Rc;
use std::sync::Arc;

type Factories = Vec<Arc<dyn MachineFactory>>;

/// Returns the extension for one start of a host, given a number that identifies the host's directory.
pub(crate) type ExtensionSource = Rc<dyn Fn(u64) -> Box<dyn Extension>>;

impl World {
    /// Builds a mixed run with a catalog and front ends, and without the sharded store. Call [`World::extend`] next.
    pub fn for_extension(seed: u64, trace: Trace) -> Self {
        let mut rng = Rng::new(mixed::FIRST_SEED + seed);
        let mut swarm = Swarm::draw_mixed_with([Feature::Catalog, Feature::FrontEnds].into_iter().collect(), &mut rng);
        swarm.splits.iter_mut().for_each(|plan| plan.is_extension = true);
        Self::with(rng, swarm, trace)
    }

    /// Gives the hosts an extension, which must use no threads, files or real time. `source` is called at each start of
    /// a host, with a number that changes whenever the host's data directory is replaced.
    ///
    /// Returns the context for the extension's tasks. One of them must call [`Context::for_each_episode`].
    pub fn extend(&mut self, source: impl Fn(u64) -> Box<dyn Extension> + 'static) -> Context {
        self.around.oracle.expect_any_groups();
        let source: ExtensionSource = Rc::new(source);
        self.hosts.iter_mut().for_each(|host| host.extension = Some(Rc::clone(&source)));
        self.splits.as_ref().expect("the run was built for an extension").context.clone()
    }
}

impl SimHost {
    /// Returns the extension's factories for one start, and what must run once they are installed.
    pub(super) fn prepare_extension(&self) -> (Factories, impl FnOnce(&Arc<Node>) + use<>) {
        let extension = self.extension.as_ref().map(|source| source(self.store_seed()));
        let parts = extension.map(|it| it.prepare(&NodeHostConfig::default(), &mut HostOptions::default()));
        let parts = parts.transpose().expect("the extension's settings are valid");
        let (factories, start) = parts.map(|ExtensionParts { factories, start, .. }| (factories, start)).unzip();
        let factories = checked_factories(&factories.unwrap_or_default()).expect("its factories are valid");
        let start = |node: &Arc<Node>| {
            start.into_iter().for_each(|start| start(&Cluster::new(Arc::clone(node))).expect("the extension starts"));
        };
        (factories, start)
    }
}
