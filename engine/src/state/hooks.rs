//! Tells the cluster layer, if there is one, what the host's workers have seen.

use crate::group::admin::{Changed, Replacement, Reply};
use longboat_raft::{GroupEpoch, GroupId, HostId, ReplicaId};
use longboat_rsm::{Pending, RequestError, SplitDone};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

/// Called on workers, so no method may block.
pub trait ClusterHooks: Send + Sync {
    /// A message has arrived for a group that does not run here.
    fn stray_message(self: Arc<Self>, from: HostId, group: GroupId);

    /// A split has started its child, which may have been removed meanwhile.
    fn child_started(self: Arc<Self>, group: GroupId);

    /// Asks the hosts of a child's first `voters` for its tombstone, and sets `is_removed` if a majority has the
    /// tombstone.
    fn confirm_child_removed(&self, child: GroupId, voters: &[HostId], is_removed: Arc<AtomicBool>);

    /// A replica has stopped because it received its removal notice, or in order to be deleted.
    fn replica_removed(self: Arc<Self>, group: GroupId, replica: ReplicaId, epoch: GroupEpoch);

    /// A replica was removed while it waited for its own replacement. `known` is the result, if the replica can infer
    /// it.
    fn replaced_itself(
        self: Arc<Self>,
        group: GroupId,
        what: Replacement,
        known: Option<Changed>,
        reply: Reply<Changed>,
    );

    /// Makes the catalog reserve the ID of a child, and splits the child off its parent with this factory and argument.
    ///
    /// # Errors
    /// If an argument is invalid, or the host has closed.
    fn split_recorded(
        &self,
        groups: (GroupId, GroupId),
        arguments: (&str, &[u8]),
        timeout: Duration,
    ) -> Result<Pending<SplitDone>, RequestError>;
}

/// The receiver of the events, if there is one.
#[derive(Default)]
pub struct Hooks(OnceLock<Weak<dyn ClusterHooks>>);

impl Hooks {
    /// Sets the receiver. Only the first call counts.
    pub fn subscribe(&self, subscriber: Weak<dyn ClusterHooks>) {
        self.0.get_or_init(|| subscriber);
    }

    /// The receiver, unless it is gone.
    pub fn get(&self) -> Option<Arc<dyn ClusterHooks>> {
        self.0.get()?.upgrade()
    }

    pub(crate) fn stray_message(&self, from: HostId, group: GroupId) {
        if let Some(subscriber) = self.get() {
            subscriber.stray_message(from, group);
        }
    }
}
