//! Initial membership, start modes and membership changes.

use longboat_raft as raft;
use longboat_raft::{HostId, Index, Member, Membership, Promotion, ReplicaId, ReplicaKind, StoreId, Transition};
use std::path::PathBuf;

/// A member of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub struct MemberInfo {
    /// The member's replica ID.
    pub replica: ReplicaId,
    /// The member's role.
    pub kind: ReplicaKind,
    /// The member's host.
    pub host: HostId,
}

/// The members of a group, sorted by replica.
pub(crate) fn infos(membership: &Membership) -> Vec<MemberInfo> {
    let info = |replica| {
        let kind = membership.kind(replica)?;
        Some(MemberInfo { replica, kind, host: membership.host_of(replica).unwrap_or_default() })
    };
    let mut infos: Vec<_> = membership.replicas().filter_map(info).collect();
    infos.sort_unstable_by_key(|m| m.replica);
    infos
}

/// How to start a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReplicaStart {
    /// Creates a group with these members, which must be the same on all hosts. Restarts the replica if it exists.
    ///
    /// On a restart, pass the initial or the current members. Passing additional members does not add them to the
    /// group: see [`StartError::MembersMismatch`](crate::StartError::MembersMismatch).
    ///
    /// On a host that has lost its data directory, the start fails with
    /// [`StartError::SeatTaken`](crate::StartError::SeatTaken), because the lost replica may have voted. On that host,
    /// [`Join`](Self::Join) under a new replica ID, and call [`replace_replica`](crate::Replica::replace_replica).
    Bootstrap(InitialMembers),
    /// Joins an existing group, which must add the replica through a membership change.
    ///
    /// Restarts the replica if it exists. A replica that was bootstrapped but never had a log entry or snapshot forgets
    /// its initial members. That replica keeps its term and vote, and waits for the group to contact it.
    Join,
    /// Restarts a replica that is stored on this host.
    Restart,
    /// Creates a group from an exported snapshot. See [`ReplicaStart::from_snapshot`].
    FromSnapshot {
        /// The export's directory.
        dir: PathBuf,
        /// The members of the new group.
        members: InitialMembers,
    },
}

/// The members of a new or imported group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InitialMembers {
    pub(crate) membership: Box<Membership>,
}

impl InitialMembers {
    /// Creates a membership of voters from `(replica, host)` pairs.
    pub fn voters(members: impl IntoIterator<Item = (ReplicaId, HostId)>) -> Self {
        members.into_iter().fold(Self::default(), |all, (id, host)| all.and_voter(id, host))
    }

    /// Adds a voter.
    #[must_use]
    pub fn and_voter(self, replica: ReplicaId, host: HostId) -> Self {
        self.and(replica, host, |m| {
            m.voters.insert(replica);
        })
    }

    /// Adds a witness, which votes and acknowledges entries but has no state machine.
    #[must_use]
    pub fn and_witness(self, replica: ReplicaId, host: HostId) -> Self {
        self.and(replica, host, |m| {
            m.voters.insert(replica);
            m.witnesses.insert(replica);
        })
    }

    /// Adds a non-voting member.
    #[must_use]
    pub fn and_non_voting(self, replica: ReplicaId, host: HostId) -> Self {
        self.and(replica, host, |m| {
            m.learners.insert(replica);
        })
    }

    fn and(mut self, replica: ReplicaId, host: HostId, add: impl FnOnce(&mut Membership)) -> Self {
        self.membership.hosts.insert(replica, member(host));
        add(&mut self.membership);
        self
    }
}

impl ReplicaStart {
    /// Creates a group of voters from `(replica, host)` pairs. See [`ReplicaStart::Bootstrap`].
    pub fn bootstrap(members: impl IntoIterator<Item = (ReplicaId, HostId)>) -> Self {
        Self::Bootstrap(InitialMembers::voters(members))
    }

    /// Creates a group with a *new* group ID from another group's exported snapshot, for example to split a shard.
    ///
    /// Start every member from the same export. The new group inherits the export's log position and client sessions,
    /// but not the old group's cursors or children. Starting the replica blocks while the export is copied and
    /// verified. If the replica already exists, it is restarted.
    pub fn from_snapshot(dir: impl Into<PathBuf>, members: InitialMembers) -> Self {
        Self::FromSnapshot { dir: dir.into(), members }
    }

    /// Adds a voter to the initial members. Has no effect on `Join` or `Restart`.
    #[must_use]
    pub fn and_voter(self, replica: ReplicaId, host: HostId) -> Self {
        self.with(|members| members.and_voter(replica, host))
    }

    /// Adds a witness to the initial members. Has no effect on `Join` or `Restart`.
    #[must_use]
    pub fn and_witness(self, replica: ReplicaId, host: HostId) -> Self {
        self.with(|members| members.and_witness(replica, host))
    }

    /// Adds a non-voting member to the initial members. Has no effect on `Join` or `Restart`.
    #[must_use]
    pub fn and_non_voting(self, replica: ReplicaId, host: HostId) -> Self {
        self.with(|members| members.and_non_voting(replica, host))
    }

    fn with(self, add: impl FnOnce(InitialMembers) -> InitialMembers) -> Self {
        match self {
            Self::Bootstrap(members) => Self::Bootstrap(add(members)),
            Self::FromSnapshot { dir, members } => Self::FromSnapshot { dir, members: add(members) },
            other => other,
        }
    }
}

pub(crate) fn member(host: HostId) -> Member {
    Member { host, store: StoreId::ZERO }
}

/// A membership change for [`Replica::change_membership`](crate::Replica::change_membership).
///
/// Multiple steps take effect atomically, through joint consensus.
///
/// # Examples
/// ```
/// # use longboat::*;
/// # fn f(replica: Replica, timeout: std::time::Duration) -> Result<(), RequestError> {
/// // Swap two voters, unless the membership changes first.
/// let current = replica.membership().change_id;
/// let swap = ConfigChange::new().add_voter(ReplicaId(4), HostId(4)).remove(ReplicaId(3)).after(current);
/// replica.change_membership(swap, timeout)?.wait()?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfigChange {
    inner: raft::ConfigChange,
}

impl ConfigChange {
    /// Creates an empty change.
    pub fn new() -> Self {
        Self::default()
    }

    /// Leaves a joint configuration that was entered with [`ConfigChange::explicit`].
    pub fn leave_joint() -> Self {
        Self { inner: raft::ConfigChange::leave_joint() }
    }

    /// Adds a voter, or promotes a non-voting member.
    #[must_use]
    pub fn add_voter(self, replica: ReplicaId, host: HostId) -> Self {
        self.with(raft::ConfigChange::add_voter(replica, member(host)))
    }

    /// Adds a non-voting member, or demotes a voter.
    #[must_use]
    pub fn add_non_voting(self, replica: ReplicaId, host: HostId) -> Self {
        self.with(raft::ConfigChange::add_learner(replica, member(host)))
    }

    /// Adds a non-voting member that the leader promotes once it has caught up.
    #[must_use]
    pub fn add_and_promote(self, replica: ReplicaId, host: HostId) -> Self {
        let mut change = raft::ConfigChange::add_learner(replica, member(host));
        change.changes.iter_mut().for_each(|c| c.promotion = Promotion::WhenCaughtUp);
        self.with(change)
    }

    /// Adds a witness. An existing member cannot become a witness, and a witness cannot change its role.
    #[must_use]
    pub fn add_witness(self, replica: ReplicaId, host: HostId) -> Self {
        self.with(raft::ConfigChange::add_witness(replica, member(host)))
    }

    /// Removes a member. Its replica ID cannot be reused.
    #[must_use]
    pub fn remove(self, replica: ReplicaId) -> Self {
        self.with(raft::ConfigChange::remove(replica))
    }

    /// Always enters a joint configuration, and stays in it until [`ConfigChange::leave_joint`].
    ///
    /// By default, a joint configuration is entered only when needed and is left automatically.
    #[must_use]
    pub fn explicit(mut self) -> Self {
        self.inner.transition = Transition::JointExplicit;
        self
    }

    /// Makes the change conditional: it is rejected unless [`Membership::change_id`] still equals `change_id`.
    #[must_use]
    pub fn after(mut self, change_id: Index) -> Self {
        self.inner.after = Some(change_id);
        self
    }

    fn with(mut self, step: raft::ConfigChange) -> Self {
        self.inner.changes.extend(step.changes);
        self
    }

    pub(crate) fn into_inner(self) -> raft::ConfigChange {
        self.inner
    }
}
