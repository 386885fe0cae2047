//! `Extension`: how a layer above this crate takes part in opening a host.

use crate::{Cluster, ConfigError, Factory, HostOptions, NodeHostConfig};
use std::any::Any;
use std::error::Error;
use std::fmt::Debug;

/// A layer that adds factories and services to a host. Pass it to
/// [`NodeHostBuilder::extension`](crate::NodeHostBuilder::extension).
///
/// Only Longboat's own crates implement this trait, whose method is not part of the public API.
pub trait Extension: Any + Debug + Send + Sync {
    /// Called each time a host opens, before anything is read or written.
    #[doc(hidden)]
    fn prepare(&self, config: &NodeHostConfig, options: &mut HostOptions) -> Result<ExtensionParts, ConfigError>;
}

type Start = Box<dyn FnOnce(&Cluster) -> Result<(), Box<dyn Error + Send + Sync>>>;

/// What an extension adds to a host each time the host opens.
pub struct ExtensionParts {
    /// The factories to register after the application's own factories.
    pub factories: Vec<Factory>,
    /// Runs once the host has locked its data directory, and before its managed replicas restart. An error closes the
    /// host.
    pub start: Start,
    /// Runs once the host is open.
    pub opened: Box<dyn FnOnce(&Cluster)>,
}

impl Debug for ExtensionParts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ExtensionParts").field("factories", &self.factories).finish_non_exhaustive()
    }
}
