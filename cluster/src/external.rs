//! The cluster layer of an external client: a process that uses a cluster and is no host of it.

use crate::client::Clients;
use crate::rpc::Requester;
use parking_lot::Mutex;
use std::any::Any;
use std::sync::Arc;

/// What an external client has in place of a node.
#[derive(Debug)]
pub struct ExternalClient {
    rpc: Requester,
    clients: Clients,
    extension_states: ExtensionStates,
}

impl ExternalClient {
    /// Creates the layer on an [external](Requester::external) requester.
    pub fn new(rpc: Requester) -> Self {
        Self { clients: Clients::external(&rpc), rpc, extension_states: ExtensionStates::default() }
    }

    /// Calls to the hosts.
    pub fn rpc(&self) -> &Requester {
        &self.rpc
    }

    /// The layer's clients.
    pub fn clients(&self) -> &Clients {
        &self.clients
    }

    /// The only value of type `T` in this layer, for use by a layer above this crate. The value must not own this
    /// layer.
    pub fn extension_state<T: Any + Default + Send + Sync>(&self) -> Arc<T> {
        self.extension_states.get()
    }
}

/// At most one value of each type.
#[derive(Debug, Default)]
pub(crate) struct ExtensionStates(Mutex<Vec<Arc<dyn Any + Send + Sync>>>);

impl ExtensionStates {
    pub(crate) fn get<T: Any + Default + Send + Sync>(&self) -> Arc<T> {
        let mut states = self.0.lock();
        if let Some(state) = states.iter().find_map(|state| Arc::clone(state).downcast().ok()) {
            return state;
        }
        let state = Arc::<T>::default();
        states.push(Arc::clone(&state) as _);
        state
    }
}
