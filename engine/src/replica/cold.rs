//! Replica state that is rarely needed: after a membership change, around a snapshot, or on removal.
//!
//! Invariant: empty cold state is freed by ready handling, and then costs one pointer.

use crate::group::snapshot::SnapshotRequest;
use crate::replica::origin::Mismatch;
use crate::replica::redirect::HeldForwards;
use crate::replica::removal::RemovalNotice;
use crate::replica::snapshot::unsynced::Unsynced;
use crate::replica::split::OpenSplit;
use crate::replica::verify::Comparison;
use longboat_raft::lazy_box::Emptied;
use longboat_raft::{HostId, Index, ReplicaId, SnapshotMeta};
use longboat_transport::wire::Starts;
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub(crate) struct ColdState {
    /// The notice of the replica's removal, once it has arrived.
    pub(crate) removed: Option<RemovalNotice>,
    /// Replicas of the group that were removed from this host before.
    pub(crate) gone: BTreeSet<ReplicaId>,
    /// A snapshot request that waits for the running saves.
    pub(crate) next_save: Option<Box<SnapshotRequest>>,
    /// The saved snapshots that wait for the state machine's sync, oldest first.
    pub(super) unsynced: Vec<Unsynced>,
    /// Snapshots older than the newest one that are kept, ascending.
    pub(crate) older: Vec<Index>,
    /// The hosts of non-members, known from a handshake or an earlier membership. Members are looked up in the interned
    /// membership, which stays in the CPU cache even with thousands of groups.
    pub(crate) routes: Vec<(ReplicaId, HostId)>,
    /// A received snapshot that was just delivered to the core.
    pub(crate) delivered: Option<Index>,
    /// The snapshot from which a starting replica's state machine must recover before it applies entries.
    pub(crate) recover_first: Option<Box<SnapshotMeta>>,
    /// The snapshot that reset the log, until its record is durable. Recovery, reads, saves and applies wait for the
    /// record, so that a crash cannot leave the state machine ahead of the log.
    pub(crate) installing: Option<Index>,
    /// Members whose hosts have lost their stores.
    pub(crate) fenced: Vec<ReplicaId>,
    /// Peers with another origin.
    pub(crate) mismatches: Vec<Mismatch>,
    /// Stopped members, with their host's start count at the time of the notice.
    pub(crate) missed: Vec<(ReplicaId, Starts)>,
    /// Locally requested consistency checks.
    pub(crate) comparisons: Vec<Comparison>,
    /// The splits in progress, in log order. Only the last split can lack its `End` entry.
    pub(super) splits: Vec<OpenSplit>,
    /// Forwarded proposals that wait for the end of a leader transfer.
    pub(super) held_forwards: HeldForwards,
    /// The log position and membership of the current state, while pins watch for the state's next change.
    pub(super) pinned: Option<Box<SnapshotMeta>>,
}

impl Emptied for ColdState {
    const EMPTY: &'static Self = &Self {
        removed: None,
        gone: BTreeSet::new(),
        next_save: None,
        unsynced: Vec::new(),
        older: Vec::new(),
        routes: Vec::new(),
        delivered: None,
        recover_first: None,
        installing: None,
        fenced: Vec::new(),
        mismatches: Vec::new(),
        missed: Vec::new(),
        comparisons: Vec::new(),
        splits: Vec::new(),
        held_forwards: HeldForwards::new(),
        pinned: None,
    };

    fn is_emptied(&self) -> bool {
        let Self { removed, gone, next_save, older, routes, delivered, recover_first, installing, .. } = self;
        let Self { fenced, mismatches, missed, comparisons, .. } = self;
        let none = removed.is_none() && next_save.is_none() && delivered.is_none() && recover_first.is_none();
        let none = none && self.held_forwards.is_empty() && self.splits.is_empty() && self.unsynced.is_empty();
        let none = none && self.pinned.is_none();
        let no_list = gone.is_empty() && older.is_empty() && routes.is_empty() && fenced.is_empty();
        none && no_list && mismatches.is_empty() && missed.is_empty() && installing.is_none() && comparisons.is_empty()
    }
}
