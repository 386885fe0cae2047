//! A new replica's first write, while it waits for the log writer.
//!
//! A first write needs a kilobyte of memory once it is converted to an `Update`, mostly for a copy of the membership.
//! One call may start a million replicas, so the log writer converts their first writes only one batch at a time.

use longboat_logdb::{Bootstrap, Record, Update};
use longboat_raft::{GroupId, HardState, History, Membership, ReplicaId, Run};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The most first writes in a batch. The log writer also ends its round after this many. That many fill about a
/// megabyte of the journal.
pub(crate) const FIRST_WRITES_MAX: usize = 4096;

/// The data from which a new replica's first update is built. That update contains a bootstrap record, which replaces
/// everything that the log store has stored for the replica.
#[derive(Debug)]
pub struct FirstWrite {
    pub(crate) group: GroupId,
    pub(crate) replica: ReplicaId,
    pub(crate) history: History,
    pub(crate) members: Arc<Membership>,
    pub(crate) gone: BTreeSet<ReplicaId>,
    pub(crate) hard_state: HardState,
    pub(crate) run: Option<Box<Run>>,
}

impl FirstWrite {
    pub(crate) fn into_update(self) -> Update {
        let Self { group, replica, history, members, gone, hard_state, run } = self;
        let (epoch, fingerprint, membership) = (history.epoch(), history.fingerprint(), Arc::unwrap_or_clone(members));
        let record = Record::Bootstrap(Bootstrap { replica, epoch, fingerprint, membership, gone });
        let runs = run.map(|run| *run).into_iter().collect();
        Update { group, hard_state, runs, record: Some(Box::new(record)), ..Update::default() }
    }
}
