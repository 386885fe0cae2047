//! The types that describe a split to a state machine, and the reasons for refusing a split.
//!
//! The engine runs the protocol. This module knows neither where the child is stored nor when it starts.

mod entry;

pub use entry::{SplitBegin, SplitEntry};

use crate::machine::{DynMachine, MachineError};
use bytes::Bytes;
use longboat_raft::{GroupId, HostId, Index, ReplicaId, Run};

/// The maximum size of a split's argument.
pub const SPLIT_ARGUMENT_BYTES_MAX: usize = 64 << 10;

/// A committed split, as passed to [`StateMachine::check_split`](crate::StateMachine::check_split).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Split {
    index: Index,
    child: GroupId,
    argument: Bytes,
    pub(crate) nonce: HiddenNonce,
}

/// A [`SplitBegin::nonce`]. All values compare equal, because a state machine can neither see nor set a nonce.
#[derive(Clone, Debug, Eq)]
pub(crate) struct HiddenNonce(pub(crate) u32);

impl PartialEq for HiddenNonce {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Split {
    /// Creates a split, for example to test a state machine.
    pub fn new(index: Index, child: GroupId, argument: impl Into<Bytes>) -> Self {
        Self { index, child, argument: argument.into(), nonce: HiddenNonce(0) }
    }

    /// The index of the split in the parent's log. The child's log continues from this index.
    pub fn index(&self) -> Index {
        self.index
    }

    /// The new group.
    pub fn child(&self) -> GroupId {
        self.child
    }

    /// The application's description of the part that moves to the child.
    pub fn argument(&self) -> &[u8] {
        &self.argument
    }
}

/// How a child gets its state on one host. See [`DiskMachine::split_in_place`](crate::DiskMachine::split_in_place).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SplitMethod {
    /// Nothing has changed yet. `save_split` writes the child's state, and `apply_split` drops it from the parent.
    Copy,
    /// The storage now has the states of both the parent and the child.
    InPlace,
}

/// A completed split. The child has elected a leader and committed an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SplitDone {
    /// The new group.
    pub child: GroupId,
    /// The index of the split in the parent's log.
    pub index: Index,
}

impl SplitDone {
    /// Used by the engine.
    #[doc(hidden)]
    pub const fn new(child: GroupId, index: Index) -> Self {
        Self { child, index }
    }
}

/// The reason why a state machine refuses a split.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SplitRefusal {
    /// The state machine does not implement splits.
    #[error("the state machine does not support splits; implement check_split, save_split and apply_split")]
    Unsupported,
    /// The state machine rejected this split, for the given reason.
    #[error("the state machine rejected it: {0}")]
    Rejected(String),
}

impl SplitRefusal {
    /// Rejects a split, for example because its argument is outside the group's range.
    pub fn rejected(reason: impl Into<String>) -> Self {
        Self::Rejected(reason.into())
    }
}

/// The reason why a split was refused. The parent is unchanged and no child was created.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SplitError {
    /// A host has or had a replica of a group with the child's ID, or another split is about to use that ID.
    #[error("group ID {child} is already used on host {host}; choose an ID that was never used")]
    ChildExists {
        /// The requested ID.
        child: GroupId,
        /// A host that knows the ID.
        host: HostId,
    },
    /// The parent's state machine refused.
    #[error(transparent)]
    Machine(SplitRefusal),
    /// A member's host cannot build the child's state machine.
    #[error("host {host} has no factory for machine type {machine_type:?}; register one on every host")]
    NoFactory {
        /// The requested machine type.
        machine_type: String,
        /// The host.
        host: HostId,
    },
    /// An argument of the request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// A member's host has lost its data directory.
    #[error("replica {0} is fenced; replace it first")]
    Fenced(ReplicaId),
    /// An earlier split of the parent has not finished.
    #[error("another split of the group is in progress; retry later")]
    InProgress,
    /// The parent has a membership change in progress, a joint configuration or a pending promotion.
    #[error("a membership change is in progress; retry when it has finished")]
    MembershipChanging,
    /// A member's host has no space for the child.
    #[error("the disk of host {0} is full; free some space")]
    DiskFull(HostId),
    /// Fewer than a majority of the voters' hosts answered. The value is a host that did not answer.
    #[error("a majority of the voters must be reachable, and host {0} is not")]
    Unreachable(HostId),
    /// The cluster's catalog, which must reserve the child's ID, has no quorum.
    #[error("the cluster's catalog is unavailable: {0}; see `longboat cluster health`")]
    CatalogUnavailable(String),
}

impl SplitError {
    /// Returns whether the same request may succeed later.
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::InProgress
                | Self::MembershipChanging
                | Self::DiskFull(_)
                | Self::Unreachable(_)
                | Self::CatalogUnavailable(_)
        )
    }
}

/// The error of the default `save_split` and `apply_split`, which run only if `check_split` was overridden.
pub(crate) fn not_implemented(method: &str) -> MachineError {
    MachineError::user(format!("check_split accepted a split, but {method} is not implemented"))
}

/// Whether the state machine's own storage has already applied the split's log entry.
pub fn is_stored(machine: &dyn DynMachine, split: &Split) -> bool {
    machine.storage().is_some_and(|storage| storage.applied >= split.index)
}

/// Replays a run of log entries that precede a snapshot which the log store has recorded. If the run has a split, the
/// child already exists, so only the parent changes.
///
/// # Errors
/// The state machine's error.
pub fn replay_run(machine: &mut dyn DynMachine, run: &Run) -> Result<(), MachineError> {
    if let Some(SplitEntry::Begin(begin)) = SplitEntry::of(run) {
        let split = begin.at(run.first());
        if !is_stored(machine, &split) && machine.check_split(&split).is_ok() {
            machine.apply_split(&split)?;
        }
    }
    machine.apply_run(run, None)
}
