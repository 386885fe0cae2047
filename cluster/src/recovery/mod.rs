//! Recovery from a lost quorum: one surviving replica continues each such group alone, in a new epoch.
//!
//! The calling host coordinates and stores nothing of its own, so repeating the call resumes it.
//!
//! 1. Every survivor checks that the lost hosts do not answer, and bans their stores.
//! 2. The catalog takes the following steps first, so that its whole log decides on the other groups. The replicas of
//!    each group without a quorum stop, and report their logs. [`decide`] chooses one replica.
//! 3. Every survivor accepts that order durably, in the order of their IDs.
//! 4. The chosen replica applies its whole log and starts in the new epoch. The other replicas are deleted.
//!
//! Invariants:
//! - An order is carried out only after all survivors have accepted it. A coordinator adopts any order that it meets,
//!   so a group has one order per epoch.
//! - A recorded deletion exempts a group from recovery only in the deleted epoch and earlier epochs. The new epoch is
//!   above the catalog's, and a survivor from another epoch or origin than the catalog's is never reported as *whole*,
//!   that is, as having every acknowledged write. Without the catalog, a survivor is not whole if it has had no leader
//!   since some host started, or if it is among a minority of the hosts. A survivor that has not seen the latest known
//!   incarnation of a lost host is never whole.
//! - A superseded replica is deleted only after the new epoch has had a leader.
//! - A recovery never gives a key two owners: a parent whose log lacks the split of an existing child is refused. A
//!   parent is also refused if it lacks the split towards a later descendant, or may lack it because nothing records
//!   the groups between them. A parent is refused too if its log has a different split into the ID of a child. A
//!   superseded child is refused if its ancestor continues from before their split. A gone child whose keys return to
//!   its parent is recorded on all survivors and in the catalog. The survivors then refuse to restore the child alone,
//!   and the catalog supersedes any returning replica of the child.

mod coordinator;
#[doc(hidden)]
pub mod decide;
mod keys;
mod plan;
mod report;
mod service;
mod stores;

pub(crate) use coordinator::{declare_lost, record_absent_relatives};
pub use report::{GroupRecovery, RecoveryOutcome, RecoveryPhase, RecoveryProgress, RecoveryReport};
pub(crate) use service::serve;

use crate::{Cluster, PendingCluster};
use longboat_raft::HostId;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The arguments of [`Cluster::recover`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoverOptions {
    lost: BTreeSet<HostId>,
    dry_run: bool,
    accepts_overlap: bool,
    timeout: Duration,
}

impl RecoverOptions {
    /// Recovers from the loss of these hosts. Do not name a host that has come back with an empty data directory: its
    /// former replicas count as lost anyway.
    pub fn new(lost: impl IntoIterator<Item = HostId>) -> Self {
        Self {
            lost: lost.into_iter().collect(),
            dry_run: false,
            accepts_overlap: false,
            timeout: Duration::from_secs(600),
        }
    }

    /// Changes nothing, and reports the outcomes that a recovery would have.
    #[must_use]
    pub fn dry_run(self, dry_run: bool) -> Self {
        Self { dry_run, ..self }
    }

    /// Also recovers a group that may be the ancestor of a surviving group. By default, such a group is not recovered
    /// if neither the catalog nor a surviving replica knows the chain of splits between the two groups.
    ///
    /// The option also recovers a group whose keys an earlier restore or recovery gave back to an ancestor that is now
    /// deleted or `gone`. Another group that split off that ancestor may own the keys by now. **If the risk is real,
    /// both groups will own the same keys.**
    #[must_use]
    pub fn accept_overlap(self, accepts_overlap: bool) -> Self {
        Self { accepts_overlap, ..self }
    }

    /// Sets the time limit of the whole call. The default is ten minutes.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }
}

impl Cluster {
    /// Brings back every group that has lost its quorum for good and has an intact replica. **Acknowledged writes may
    /// be lost**: the report says in which groups. Other groups keep serving, and no catalog is needed.
    ///
    /// The lost hosts must be off, and all other hosts must answer. The data directories of the lost hosts can never
    /// rejoin the cluster. Each recovered group continues in a new epoch with one voter, so its `Group` handles must be
    /// fetched again. If the call fails or is interrupted, repeat it at any surviving host.
    pub fn recover(&self, options: RecoverOptions) -> PendingCluster<RecoveryReport> {
        self.recover_with_progress(options, |_| {})
    }

    /// Like [`recover`](Self::recover). `progress` is called on one of the host's threads, and must not block.
    pub fn recover_with_progress(
        &self,
        options: RecoverOptions,
        progress: impl Fn(RecoveryProgress) + Send + Sync + 'static,
    ) -> PendingCluster<RecoveryReport> {
        self.node.run(coordinator::recover(Arc::clone(&self.node), options, Box::new(progress)))
    }
}
