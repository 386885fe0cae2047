//! Assembles the cluster layer of one host, in the same way for real threads and for the simulator.

use crate::client::Clients;
use crate::external::ExtensionStates;
use crate::monitor::Monitor;
use crate::placement::Placement;
use crate::restart::MissingReplicas;
use crate::rpc::{self, Context, HostEntry, Method, Rpc};
use crate::timing::Timing;
use crate::view::host_warnings::FileCheck;
use crate::{ClusterError, PendingCluster};
use longboat_engine::calls::{CallError, Request, Service};
use longboat_engine::{GroupShared, Host, HostShared, HostedState};
use longboat_logdb::LogDb;
use longboat_raft::{GroupId, HostId, ReplicaId};
use parking_lot::Mutex;
use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

type Handler = Arc<dyn Fn(Arc<Node>, Request) + Send + Sync>;

/// The cluster layer of one host. It keeps neither the transport nor the data directory open.
pub struct Node {
    rpc: Rpc,
    placement: Arc<Placement>,
    clients: OnceLock<Clients>,
    methods: Mutex<BTreeMap<u8, Handler>>,
    pub(crate) catalog: OnceLock<crate::catalog::Local>,
    pub(crate) strays: Mutex<crate::upkeep::Strays>,
    pub(crate) founding: crate::upkeep::ImpliedFounding,
    pub(crate) registration: crate::upkeep::Registration,
    /// The managed replicas that could not be restarted.
    pub(crate) unstarted: Mutex<BTreeSet<(GroupId, ReplicaId)>>,
    pub(crate) sizes: crate::rebalance::Sizes,
    pub(crate) decommissions: crate::rebalance::Decommissions,
    pub(crate) controller: crate::controller::Published,
    pub(crate) fence_reports: Mutex<crate::fenced::FenceReports>,
    pub(crate) missing: MissingReplicas,
    pub(crate) unstarted_members: crate::restart::UnstartedMembers,
    monitor: Monitor,
    file_checks: Mutex<Vec<FileCheck>>,
    extension_states: ExtensionStates,
}

impl Node {
    /// Starts the services of `host`. `directory` lists the hosts that discovery knows, and must not block.
    pub fn new<L: LogDb>(
        host: &Host<L>,
        timing: Timing,
        directory: impl Fn() -> Vec<HostEntry> + Send + Sync + 'static,
    ) -> Arc<Self> {
        let rpc = Rpc::new(Arc::clone(&host.shared), timing, directory);
        crate::split::serve(&host.shared);
        let placement = Placement::new(rpc.clone(), &host.starter, Arc::clone(&host.snapshots.spawner));
        let node = Arc::new(Self {
            rpc,
            placement,
            clients: OnceLock::new(),
            methods: Mutex::default(),
            catalog: OnceLock::new(),
            strays: Mutex::default(),
            founding: Default::default(),
            registration: Default::default(),
            unstarted: Mutex::default(),
            sizes: Default::default(),
            decommissions: Default::default(),
            controller: Default::default(),
            fence_reports: Mutex::default(),
            missing: MissingReplicas::default(),
            unstarted_members: Default::default(),
            monitor: Monitor::default(),
            file_checks: Mutex::default(),
            extension_states: ExtensionStates::default(),
        });
        node.placement.attach(&node);
        crate::stream::serve(&node);
        crate::controller::serve(&node);
        crate::rebalance::serve(&node);
        let serving = Arc::clone(&node);
        host.shared.calls.serve(Service::Cluster, move |request| {
            let handler = request.payload().first().and_then(|id| serving.methods.lock().get(id).cloned());
            match handler {
                Some(handler) => handler(Arc::clone(&serving), request),
                None => request.refuse(CallError::NoService),
            }
        });
        crate::handle::verify::serve(&node);
        crate::survey::serve(&node);
        crate::locate::serve(&node);
        crate::ownership::serve(&node);
        crate::recovery::serve(&node);
        crate::restore::serve(&node);
        node
    }

    /// The engine's shared state.
    pub fn host(&self) -> &Arc<HostShared> {
        self.rpc.host()
    }

    /// The hosts that may have replicas, including this one.
    pub fn hosts(&self) -> BTreeSet<HostId> {
        self.rpc.hosts()
    }

    /// Adds a check of this host's files. Health, the status and a drain run these checks.
    pub fn add_file_check(&self, check: FileCheck) {
        self.file_checks.lock().push(check);
    }

    /// The checks that were added.
    pub fn file_checks(&self) -> Vec<FileCheck> {
        self.file_checks.lock().clone()
    }

    /// The host's one value of type `T`, for a layer above this crate. It must not own the node.
    pub fn extension_state<T: Any + Default + Send + Sync>(&self) -> Arc<T> {
        self.extension_states.get()
    }

    /// The sources of metrics.
    pub fn monitor(&self) -> &Monitor {
        &self.monitor
    }

    /// Calls to other hosts.
    pub fn rpc(&self) -> &Rpc {
        &self.rpc
    }

    pub(crate) fn timing(&self) -> &Timing {
        self.rpc.timing()
    }

    /// Placement operations.
    pub fn placement(&self) -> &Arc<Placement> {
        &self.placement
    }

    /// The replicas that this host lacks after its start.
    pub fn missing_replicas(&self) -> &MissingReplicas {
        &self.missing
    }

    /// The groups whose managed replica is still stopped and needed, because its factory could not restart it. Without
    /// the factory, a replica stays even after its deletion, so nothing shows whether the replica is needed.
    pub fn unstarted_groups(&self) -> BTreeSet<GroupId> {
        let factories = self.host().factories.names();
        let is_stopped = |(group, replica): &(GroupId, ReplicaId)| {
            let hosted = self.host().hosted_replica(*group);
            let hosted = hosted.filter(|it| it.machine.as_ref().is_some_and(|name| factories.contains(name)));
            hosted.is_some_and(|it| it.replica == *replica && it.state != HostedState::Running)
        };
        let unstarted = self.unstarted.lock().clone();
        let stopped = BTreeSet::from_iter(unstarted.into_iter().filter(is_stopped).map(|(group, _)| group));
        &stopped - &self.stray_replicas().iter().map(|stray| stray.group).collect()
    }

    /// The client service, which the first call starts.
    pub fn clients(&self) -> &Clients {
        self.clients.get_or_init(|| {
            let placement = Arc::downgrade(&self.placement);
            Clients::with_record(&self.rpc, Arc::new(move || placement.upgrade()?.node()?.catalog_record()))
        })
    }

    /// Whether external clients may use a replica: it is not the catalog's, and its type is served.
    pub(crate) fn offers_externally(&self, replica: &GroupShared) -> bool {
        self.clients.get().is_some_and(|clients| clients.offers_externally(replica))
    }

    /// Sets the handler of a method. Its future runs on the poller, and must not block.
    pub fn serve<M: Method, F: Future<Output = M::Reply> + Send + 'static>(
        &self,
        handler: impl Fn(Arc<Self>, M, Context) -> F + Send + Sync + 'static,
    ) {
        let decoding = move |node: Arc<Self>, request: Request| {
            if request.is_external() && !M::IS_FOR_CLIENTS {
                return request.refuse(CallError::Denied);
            }
            let Ok(method) = postcard::from_bytes(&request.payload()[1..]) else { return };
            let context = Context { from: request.from(), deadline: request.deadline() };
            let reply = handler(Arc::clone(&node), method, context);
            node.spawn(async move { request.reply(rpc::encode(Vec::new(), &reply.await)) });
        };
        let earlier = self.methods.lock().insert(M::ID, Arc::new(decoding));
        assert!(earlier.is_none(), "method {} has two handlers", M::ID);
    }

    /// Polls `task` once on this thread, and afterwards on the poller. It must not block, and is dropped when the host
    /// closes.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.host().calls.spawn(task);
    }

    /// Like [`Node::spawn`], with a result.
    pub fn run<T: Send + 'static>(
        &self,
        task: impl Future<Output = Result<T, ClusterError>> + Send + 'static,
    ) -> PendingCluster<T> {
        PendingCluster::spawn(&self.host().calls, task)
    }

    /// Runs `work`, which may block, on the snapshot pool.
    pub async fn on_pool<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ClusterError> {
        Ok(self.placement.on_pool(|_, _| Ok(work())).await?)
    }

    /// Waits on the host's clock.
    ///
    /// # Errors
    /// If the host closes.
    pub async fn sleep(&self, duration: Duration) -> Result<(), ClusterError> {
        Ok(self.placement.sleep(duration).await?)
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("host", &self.rpc.id()).finish_non_exhaustive()
    }
}
