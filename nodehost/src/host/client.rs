//! Clients for groups on any host, and serving them. See `docs/guide/client.md`.

use super::NodeHost;
use crate::ConfigError;
use longboat_cluster::client::{Client, RemoteMachine};

impl NodeHost {
    /// Returns a client for all groups whose state machine is `S`, whether or not this host has a replica of them.
    ///
    /// This also calls [`NodeHost::serve_clients`]. Every host with replicas of type `S` must call one of the two
    /// methods, with the same `name`.
    ///
    /// # Errors
    /// See [`NodeHost::serve_clients`].
    ///
    /// # Examples
    /// ```
    /// # use longboat::*;
    /// # async fn f<Counter>(host: NodeHost) -> Result<(), Box<dyn std::error::Error>>
    /// # where Counter: Machine<Command = u64, Output = u64, Query = (), Answer = u64> {
    /// let timeout = std::time::Duration::from_secs(5);
    /// let client = host.client::<Counter>("counter")?;
    /// let total = client.propose(GroupId(7), &5, timeout).await?;
    /// assert!(client.read(GroupId(7), &(), timeout).await? >= total);
    /// # Ok(()) }
    /// ```
    pub fn client<S: RemoteMachine>(&self, name: &str) -> Result<Client<S>, ConfigError> {
        let invalid = |limit| ConfigError { field: "state machine type name", value: format!("{name:?}"), limit };
        self.inner.node.clients().client::<S, S>(name).map_err(invalid)
    }

    /// Lets the clients of other hosts use this host's replicas of type `S`, including replicas that start later.
    ///
    /// `name` identifies the type across hosts and builds. Repeating the call has no effect.
    ///
    /// # Errors
    /// Fails if `name` is empty or longer than 64 bytes. Also fails if this host already uses `name` for another type,
    /// or `S` under another name.
    pub fn serve_clients<S: RemoteMachine>(&self, name: &str) -> Result<(), ConfigError> {
        self.client::<S>(name).map(drop)
    }
}
