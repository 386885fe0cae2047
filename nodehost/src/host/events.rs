//! Event listeners and the thread that calls them.

use longboat_engine::{HostEvent, HostShared, ReplicaEvent};
use longboat_raft::{GroupId, Membership, ReplicaId, Term};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::thread::JoinHandle;

/// Reports that a local replica has learned of a new leader or lost its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderChange {
    /// The group's ID.
    pub group: GroupId,
    /// The local replica's ID.
    pub replica: ReplicaId,
    /// The leader, if one is known.
    pub leader: Option<ReplicaId>,
    /// The term in which the change was observed.
    pub term: Term,
}

/// Reports that a new membership took effect at a local replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MembershipChange {
    /// The group's ID.
    pub group: GroupId,
    /// The local replica's ID.
    pub replica: ReplicaId,
    /// The new membership.
    pub membership: Arc<Membership>,
}

/// Receives leader and membership changes of every group but the cluster's catalog.
///
/// All listeners run on one dedicated thread, so a slow listener delays only other events. When 65,536 events are
/// queued, further events are dropped and counted in [`HostInfo::events_dropped`](crate::HostInfo::events_dropped). So
/// a job that must run only at the leader should also check `is_leader`. [`HostEvent::LogFailed`],
/// [`HostEvent::RolledBack`] and [`HostEvent::ShuttingDown`] are never dropped. A panic in a listener is caught and
/// logged.
pub trait RaftEventListener: Send + Sync + 'static {
    /// Called when a local replica learns of a new leader or loses its leader. A leader that stops or fails reports
    /// that it has no leader.
    fn leader_changed(&self, change: &LeaderChange) {
        let _ = change;
    }

    /// Called when a new membership takes effect at a local replica.
    fn membership_changed(&self, change: &MembershipChange) {
        let _ = change;
    }
}

/// Receives events about the replica lifecycle, snapshots, peers and the log store.
///
/// Leader and membership changes go to [`RaftEventListener`], which also describes how events are delivered.
pub trait SystemEventListener: Send + Sync + 'static {
    /// Called for each event.
    fn event(&self, event: &HostEvent);
}

/// The event listeners passed to [`NodeHostBuilder::listeners`](crate::NodeHostBuilder::listeners). The default has
/// none.
#[derive(Clone, Default)]
pub struct Listeners {
    /// Receives leader and membership changes.
    pub raft: Option<Arc<dyn RaftEventListener>>,
    /// Receives all other events.
    pub system: Option<Arc<dyn SystemEventListener>>,
}

impl std::fmt::Debug for Listeners {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (raft, system) = (self.raft.is_some(), self.system.is_some());
        f.debug_struct("Listeners").field("raft", &raft).field("system", &system).finish()
    }
}

impl Listeners {
    /// Spawns the listener thread, unless there are no listeners.
    pub(crate) fn start(self, shared: &Arc<HostShared>) -> std::io::Result<Option<JoinHandle<()>>> {
        if self.raft.is_none() && self.system.is_none() {
            return Ok(None);
        }
        shared.events.listen();
        let host = Arc::downgrade(shared);
        shared.peers.listen(Box::new(move |peer, suspected| {
            if let Some(host) = host.upgrade() {
                let event = if suspected { HostEvent::HostSuspected(peer) } else { HostEvent::HostReachable(peer) };
                host.events.emit(event);
            }
        }));
        let shared = Arc::clone(shared);
        let name = format!("lb{}-events", shared.config.host);
        let thread = std::thread::Builder::new().name(name).spawn(move || {
            while let Some(event) = shared.events.next() {
                // A panicking listener must not stop event delivery.
                if std::panic::catch_unwind(AssertUnwindSafe(|| self.tell(&shared, &event))).is_err() {
                    tracing::error!(?event, "an event listener panicked");
                }
            }
        })?;
        Ok(Some(thread))
    }

    fn tell(&self, host: &HostShared, event: &HostEvent) {
        let HostEvent::Replica { group, replica, what } = event else { return self.tell_system(event) };
        let (group, replica) = (*group, *replica);
        let raft = self.raft.as_ref().filter(|_| !host.factories.is_catalog(group));
        match what {
            ReplicaEvent::LeaderChanged { leader, term } => {
                if let Some(raft) = raft {
                    raft.leader_changed(&LeaderChange { group, replica, leader: *leader, term: *term });
                }
            }
            ReplicaEvent::MembershipChanged(membership) => {
                if let Some(raft) = raft {
                    let membership = Arc::clone(membership);
                    raft.membership_changed(&MembershipChange { group, replica, membership });
                }
            }
            _ => self.tell_system(event),
        }
    }

    fn tell_system(&self, event: &HostEvent) {
        if let Some(system) = &self.system {
            system.event(event);
        }
    }
}
