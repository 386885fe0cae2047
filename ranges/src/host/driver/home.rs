//! The handles of a host: their constructors, and the [`Home`] that passes their tasks to a driver.

use super::Driver;
use crate::client::Ranges;
use crate::client::delegate::Task;
use crate::client::home::{Home, Running};
use crate::client::route::{Deadline, Router, Routes};
use crate::host::machine::Replica;
use crate::model::error::Result;
use crate::model::machine::RangeMachine;
use longboat::{NodeHost, OnDisk};
use longboat_cluster::Node;
use longboat_cluster::client::Clients;
use longboat_cluster::rpc::Requester;
use std::marker::PhantomData;
use std::sync::Arc;

impl<M: RangeMachine> Ranges<M> {
    /// Returns a handle to the key space `name`, which need not exist yet. Requires the `host` feature.
    ///
    /// The handle's requests fail with [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if the key space has a machine
    /// with another [name](RangeMachine::NAME).
    ///
    /// # Errors
    /// Fails if `name` is invalid, or if this host already uses `name` with another Rust type of the same machine name.
    pub fn new(host: &NodeHost, name: &str) -> Result<Self> {
        Self::on(host.cluster().node(), name)
    }

    /// Like [`Ranges::new`], for the simulator. The call also serves the key space's replicas to other hosts.
    #[doc(hidden)]
    pub fn on(node: &Arc<Node>, name: &str) -> Result<Self> {
        let home = LocalHost::<M> { node: Arc::clone(node), machine: PhantomData };
        Self::at::<OnDisk<Replica<M>>>(Arc::new(home), name)
    }
}

/// The home of a host's handles. The home makes a driver for each task. It cannot keep a driver, because a driver has a
/// handle, and a handle owns its home.
struct LocalHost<M> {
    node: Arc<Node>,
    machine: PhantomData<fn() -> M>,
}

impl<M: RangeMachine> Home for LocalHost<M> {
    fn rpc(&self) -> &Requester {
        self.node.rpc()
    }

    fn clients(&self) -> &Clients {
        self.node.clients()
    }

    fn routes(&self) -> Arc<Routes> {
        self.node.extension_state()
    }

    fn run<'a>(&'a self, router: &'a Router, task: Task, deadline: &'a mut Deadline<'_>) -> Running<'a> {
        Box::pin(async move { Driver::<M>::new(&self.node, &router.space)?.run(task, deadline).await })
    }
}

#[cfg(feature = "testing")]
impl<M: RangeMachine> Driver<M> {
    /// The driver behind a handle, unless the handle belongs to an external client.
    pub(crate) fn of(ranges: &Ranges<M>) -> Option<Self> {
        let home: &dyn std::any::Any = &*ranges.router.home;
        Some(Self { node: Arc::clone(&home.downcast_ref::<LocalHost<M>>()?.node), ranges: ranges.clone() })
    }
}
