//! Replica state that is rarely needed: after a membership change, around a snapshot, or on removal.
//!
//! Invariant: empty cold state is freed when the replica quiesces, and then costs one pointer.

use crate::replica::verify::Comparison;
use crate::shared::group::snapshot::SnapshotRequest;
use longboat_raft::spare::Emptied;
use longboat_raft::{HostId, Index, ReplicaId, SnapshotMeta};
use longboat_transport::wire::Starts;
use std::collections::BTreeSet;

/// What most replicas have nothing of.
#[derive(Debug, Default)]
pub(crate) struct ColdState {
    /// The membership change by which the replica is gone for good, once it was told so.
    pub(crate) removed: Option<Index>,
    /// Replicas of the group that were removed from this host before.
    pub(crate) gone: BTreeSet<ReplicaId>,
    /// A request for a snapshot that waits until the saves under way have ended.
    pub(crate) next_save: Option<Box<SnapshotRequest>>,
    /// Snapshots older than the newest one that are kept, ascending.
    pub(crate) older: Vec<Index>,
    /// Where those live that the membership does not name: proved by a handshake, or named by an earlier membership. Members are
    /// looked up in the membership, which groups with equal members share: for thousands of groups it is in the processor's caches.
    pub(crate) routes: Vec<(ReplicaId, HostId)>,
    /// A received snapshot that the core was just told of.
    pub(crate) delivered: Option<Index>,
    /// Restored from a snapshot that the state machine must recover from first.
    pub(crate) recover_first: Option<Box<SnapshotMeta>>,
    /// The snapshot that the log was just reset to, until its record is durable. Only then the state machine recovers from it:
    /// a crash must not leave it ahead of a log that never heard of the snapshot. Until then nothing may be read, saved or applied.
    pub(crate) installing: Option<Index>,
    /// Members whose hosts lost the stores that they spoke from.
    pub(crate) fenced: Vec<ReplicaId>,
    /// Members that have stopped, and as of which of its starts their host said so.
    pub(crate) missed: Vec<(ReplicaId, Starts)>,
    /// Comparisons of the group's replicas that were asked for here.
    pub(crate) comparisons: Vec<Comparison>,
}

impl Emptied for ColdState {
    const EMPTY: &'static Self = &Self {
        removed: None,
        gone: BTreeSet::new(),
        next_save: None,
        older: Vec::new(),
        routes: Vec::new(),
        delivered: None,
        recover_first: None,
        installing: None,
        fenced: Vec::new(),
        missed: Vec::new(),
        comparisons: Vec::new(),
    };

    fn is_emptied(&self) -> bool {
        let Self { removed, gone, next_save, older, routes, delivered, recover_first, installing, .. } = self;
        let Self { fenced, missed, comparisons, .. } = self;
        let none = removed.is_none() && next_save.is_none() && delivered.is_none() && recover_first.is_none();
        let no_list = gone.is_empty() && older.is_empty() && routes.is_empty() && fenced.is_empty();
        none && no_list && missed.is_empty() && installing.is_none() && comparisons.is_empty()
    }
}
