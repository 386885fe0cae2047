//! A host's own part in placement: resuming its managed replicas, and refusing new ones.

use super::NodeHost;
use longboat_engine::StartError;
use longboat_raft::GroupId;

impl NodeHost {
    /// Restarts the managed replicas, and begins to answer placement requests.
    pub(super) fn with_resumed(self) -> Self {
        self.inner.node.placement().subscribe();
        for (group, error) in self.resume_managed() {
            tracing::error!(%group, %error, "cannot resume a managed replica");
        }
        self
    }

    /// Restarts the stopped replicas that a [`Factory`](crate::Factory) manages, and returns the replicas that fail to
    /// start.
    ///
    /// Opening the host also restarts these replicas and logs the failures, so call this method only to retry. Blocks
    /// while logs are read.
    pub fn resume_managed(&self) -> Vec<(GroupId, StartError)> {
        let has_factories = !self.inner.shared.factories.names().is_empty();
        let _starting = has_factories.then(|| self.starting());
        self.await_stops(self.shared_groups().iter().map(|shared| shared.group));
        let failures = self.inner.node.placement().resume();
        let stopped = self.stopped_replicas().into_iter().collect();
        longboat_cluster::restart::UnstartedMembers::watch(&self.inner.node, stopped);
        if has_factories {
            longboat_cluster::restart::MissingReplicas::search(&self.inner.node);
        }
        failures
    }

    /// Sets whether this host refuses new groups and members, as a host that is being decommissioned does.
    ///
    /// The setting is not persisted, and does not affect replicas that are started by hand.
    pub fn refuse_new_replicas(&self, refuse: bool) {
        self.inner.shared.factories.refuse_new_replicas(refuse);
    }
}
