//! A new replica's first write, while it waits for the log writer.
//!
//! As an update, a first write takes a kilobyte, mostly for a copy of the members. One call may start a million
//! replicas, so the log writer builds their updates one batch at a time.

use longboat_logdb::{Bootstrap, Record, Update};
use longboat_raft::{GroupId, HardState, History, Membership, ReplicaId, Run};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The most first writes in a batch. The log writer also ends its round after this many. They take about a megabyte in
/// the journal.
pub(crate) const FIRST_WRITES_MAX: usize = 4096;

/// The parts of an update with a bootstrap record, which replaces all that the store knows of the replica.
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
