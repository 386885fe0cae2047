//! `Replica`: the untyped handle for snapshots, leadership, membership and status.

use crate::group::members::{self, ConfigChange, MemberInfo};
use longboat_engine::{
    AdminRequest, Changed, ConsistencyReport, GroupShared, Operation, Replacement, SnapshotOptions, SnapshotOutcome,
    Transferred,
};
use longboat_raft::{self as raft, ChangeError, GroupId, HostId, Index, Membership, ReplicaId, Term};
use longboat_rsm::{Pending, RequestError};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A group's leader, as known to the local replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Leader {
    /// The leader's replica ID.
    pub replica: ReplicaId,
    /// The leader's term.
    pub term: Term,
}

/// The status and statistics of a running replica, returned by [`Replica::info`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub struct GroupInfo {
    /// The group's ID.
    pub group: GroupId,
    /// The local replica's ID.
    pub replica: ReplicaId,
    /// The current term.
    pub term: Term,
    /// The leader, if one is known.
    pub leader: Option<ReplicaId>,
    /// The commit index.
    pub commit: Index,
    /// The index of the last applied entry.
    pub applied: Index,
    /// The index of the first entry retained in the log.
    pub first_index: Index,
    /// The index of the last entry in the log.
    pub last_index: Index,
    /// The index of the latest snapshot, or 0 if there is none.
    pub snapshot_index: Index,
    /// The number of snapshots saved since the replica started.
    pub snapshots_saved: u64,
    /// The number of snapshots installed from a leader since the replica started.
    pub snapshots_installed: u64,
    /// The number of log entries compacted since the replica started.
    pub entries_truncated: u64,
}

/// A handle to a local replica, for operations that do not depend on its state machine type.
///
/// The handle is cheap to clone and can be shared between threads. Use [`Group`](crate::Group) to propose and read.
#[derive(Clone)]
pub struct Replica {
    pub(crate) shared: Arc<GroupShared>,
}

impl std::fmt::Debug for Replica {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (group, replica) = (&self.shared.group, &self.shared.replica);
        f.debug_struct("Replica").field("group", group).field("replica", replica).finish_non_exhaustive()
    }
}

impl Replica {
    /// Returns the group's ID.
    pub fn id(&self) -> GroupId {
        self.shared.group
    }

    /// Returns the local replica's ID.
    pub fn replica(&self) -> ReplicaId {
        self.shared.replica
    }

    /// Requests a read index, and resolves to it once this replica has applied it.
    ///
    /// Pass the index to [`Group::local_read`](crate::Group::local_read) for any number of reads that are linearizable
    /// as of this call.
    ///
    /// # Errors
    /// See [`Group::read`](crate::Group::read).
    pub fn read_index(&self, timeout: Duration) -> Result<Pending<Index>, RequestError> {
        self.shared.submit(Operation::Read, 1, timeout, |times| self.shared.enqueue_read_index(times))
    }

    /// Resolves to the applied index once the applied index has reached `index`, which may be beyond the current end of
    /// the log.
    ///
    /// A follower learns of a commit up to 2 ms late, or up to 50 ms late when many groups are busy. The delay affects
    /// `wait_applied`, `stale_read` and change streams on that follower. There is no such delay while a `read` or
    /// `propose` of the follower waits for the commit.
    ///
    /// # Errors
    /// See [`Group::read`](crate::Group::read).
    pub fn wait_applied(&self, index: Index, timeout: Duration) -> Result<Pending<Index>, RequestError> {
        self.shared.enqueue_wait(index, self.shared.deadline_after(timeout))
    }

    /// Saves a snapshot so that the log can be compacted, or exports one to a directory.
    ///
    /// An export contains every write that was acknowledged before this call, so the export needs the group's quorum,
    /// unless you [allow a stale export](SnapshotOptions::allow_stale()). A local snapshot contains the commands that
    /// this replica has applied. A timeout does not cancel a save that has been queued.
    ///
    /// Resolves to [`SnapshotOutcome::Ignored`] if nothing was applied since the last snapshot or another save is in
    /// progress. To cover a specific index, retry until [`GroupInfo::snapshot_index`] reaches it. Exports are never
    /// ignored.
    ///
    /// # Errors
    /// Returns [`RequestError::Busy`] if another request is queued. Also fails if the options conflict or the replica
    /// is not accepting requests. [`RequestError::SnapshotRefused`] gives the reason if the snapshot cannot be started.
    pub fn request_snapshot(
        &self,
        options: SnapshotOptions,
        timeout: Duration,
    ) -> Result<Pending<SnapshotOutcome>, RequestError> {
        if let Some(dir) = &options.export_to {
            longboat_io::check_local_path(dir).map_err(|error| RequestError::Snapshot(error.to_string()))?;
        }
        self.shared.request_snapshot(options, self.shared.deadline_after(timeout))
    }

    /// Aborts this replica's queued and running snapshots, and returns `true` if there were any.
    ///
    /// This includes exports and automatic snapshots. A snapshot that does not finish first stops at its next block,
    /// deletes its files and fails with [`RequestError::SnapshotAborted`].
    pub fn abort_snapshots(&self) -> bool {
        self.shared.abort_snapshots()
    }

    /// Checks that all replicas have the same state at one log index. Writes can continue during the check.
    ///
    /// The call appends an entry at which each replica calls its state machine's `state_hash`. A replica that replays
    /// the entry after a restart calls `state_hash` again. The call resolves when all members have reported. At the
    /// timeout it resolves to a partial report, whose [`not_compared`](ConsistencyReport::not_compared) lists the
    /// remaining members and the reasons.
    ///
    /// # Errors
    /// Returns [`RequestError::Busy`] if the queue is full, or [`RequestError::LookupFailed`] on a witness. Also fails
    /// if the replica is not accepting requests. Resolves to [`RequestError::Timeout`] if the entry is not committed in
    /// time.
    pub fn verify(&self, timeout: Duration) -> Result<Pending<ConsistencyReport>, RequestError> {
        self.shared.enqueue_check(self.shared.deadline_after(timeout))
    }

    // ---- leadership ---------------------------------------------------------------------------------------------

    /// Returns the leader known to this replica, or `None` once this replica has stopped. The call reads local state,
    /// which may be stale.
    pub fn leader(&self) -> Option<Leader> {
        self.shared.leader().map(|(term, replica)| Leader { replica, term })
    }

    /// Returns `true` if this replica considers itself the leader.
    pub fn is_leader(&self) -> bool {
        self.shared.leader().is_some_and(|(_, replica)| replica == self.shared.replica)
    }

    /// Transfers leadership to the voter `to`. A follower forwards the request to the leader.
    ///
    /// The target has one election timeout to take over, during which proposals at the leader wait. Resolves when the
    /// target is the leader, or immediately if it already is.
    ///
    /// Draining, balancing and `preferred_leader` use the same steps:
    ///
    /// 1. The leader checks that the target's state machine is at most 40 ms behind its own. It keeps accepting
    ///    proposals meanwhile. If the target stays behind for an election timeout, `transfer_leader` fails with
    ///    `TooFarBehind`.
    /// 2. The leader holds new proposals, completes the target's log and tells it to campaign.
    /// 3. The held proposals, and the proposals that other replicas had forwarded, go to the new leader in their
    ///    original order. Reads are repeated.
    ///
    /// A forwarded proposal is repeated only when the log proves that the old leader did not append it, so it is
    /// applied at most once. This also holds after a leader crashes. Requests can still fail, without having been
    /// applied, in these cases:
    ///
    /// | Request | Error |
    /// | --- | --- |
    /// | The request has `forward: false` or an `expected_term` | `NotLeader`, `TermChanged` or `Dropped` |
    /// | Its replica has more than 16 MiB of forwarded proposals in flight, or 32 KiB while the host is over its memory limit | `Dropped` |
    /// | The leader already holds 16 MiB of forwarded proposals for the group | `Busy` |
    ///
    /// # Errors
    /// Returns [`RequestError::Busy`] if too many admin requests are queued. Also fails if the replica is not accepting
    /// requests. Resolves to [`RequestError::TransferFailed`] if the target is not a voter, is a witness, lags too far
    /// or does not win in time. After [`RequestError::Timeout`], the transfer may still succeed.
    pub fn transfer_leader(&self, to: ReplicaId, timeout: Duration) -> Result<Pending<Transferred>, RequestError> {
        self.shared.request(self.shared.deadline_after(timeout), |reply| AdminRequest::Transfer(to, reply))
    }

    /// Sets or clears the preferred leader.
    ///
    /// Whenever this replica leads, it transfers leadership to the preferred replica once the preferred replica has
    /// caught up. Voting and election timeouts are unaffected. The setting is local and lasts until the replica stops,
    /// so set it on every replica or use [`GroupConfig::preferred_leader`](crate::GroupConfig::preferred_leader).
    ///
    /// # Errors
    /// Fails if too many admin requests are queued or the replica is not accepting requests.
    pub fn set_preferred_leader(&self, replica: Option<ReplicaId>) -> Result<Pending<()>, RequestError> {
        let never = raft::Time(u64::MAX);
        self.shared.request(never, |reply| AdminRequest::Prefer(replica, reply))
    }

    // ---- membership ---------------------------------------------------------------------------------------------

    /// Returns the membership in effect at this replica, including any joint configuration and the change ID.
    pub fn membership(&self) -> Arc<Membership> {
        self.shared.membership()
    }

    /// Performs a linearizable read of the membership, on a leader or follower.
    ///
    /// Unlike [`Replica::membership`], which may be stale, the answer includes every membership change that completed
    /// on any host before this call. Like other reads, this read needs a quorum and waits until this replica has
    /// applied the read index.
    ///
    /// # Errors
    /// Returns [`RequestError::LookupFailed`] on a witness. See also [`Group::read`](crate::Group::read).
    pub fn read_membership(&self, timeout: Duration) -> Result<Pending<Arc<Membership>>, RequestError> {
        self.shared.enqueue_membership_read(self.shared.deadline_after(timeout))
    }

    /// Returns the members known to this replica, sorted by replica ID.
    pub fn members(&self) -> Vec<MemberInfo> {
        members::infos(&self.membership())
    }

    /// Changes the group's membership. A follower forwards the request to the leader.
    ///
    /// Resolves when the change is in effect locally, including the automatic exit from a joint configuration. Only one
    /// change can be in progress at a time.
    ///
    /// The host of a new voter, or of a member that is to be promoted, must be a
    /// [peer](crate::NodeHost::set_peer_address) of this host and of the leader's host. No host may get a second member
    /// of the group, unless its first member is fenced or is being replaced.
    ///
    /// A new voter counts towards the quorum at once, so prefer `ConfigChange::add_and_promote`, which lets it catch up
    /// first. The new member's host need not be running. A member on a host that has lost its data directory cannot be
    /// promoted: remove that member.
    ///
    /// # Errors
    /// Returns [`RequestError::Busy`] if too many admin requests are queued. Also fails if the replica is not accepting
    /// requests. Resolves to [`RequestError::ConfigRefused`] if the leader rejects the change.
    pub fn change_membership(&self, change: ConfigChange, timeout: Duration) -> Result<Pending<Changed>, RequestError> {
        let change = change.into_inner();
        self.shared.request(self.shared.deadline_after(timeout), |reply| AdminRequest::Change(change, reply))
    }

    /// Adds a voter. Start it on `host` with [`ReplicaStart::Join`](crate::ReplicaStart::Join).
    ///
    /// # Errors
    /// See [`Replica::change_membership`].
    pub fn add_voter(
        &self,
        replica: ReplicaId,
        host: HostId,
        timeout: Duration,
    ) -> Result<Pending<Changed>, RequestError> {
        self.change_membership(ConfigChange::new().add_voter(replica, host), timeout)
    }

    /// Adds a non-voting member (a learner), which receives the log but does not count towards a quorum.
    ///
    /// # Errors
    /// See [`Replica::change_membership`].
    pub fn add_non_voting(
        &self,
        replica: ReplicaId,
        host: HostId,
        timeout: Duration,
    ) -> Result<Pending<Changed>, RequestError> {
        self.change_membership(ConfigChange::new().add_non_voting(replica, host), timeout)
    }

    /// Adds a witness. Start it on `host` with [`NodeHost::start_witness`](crate::NodeHost::start_witness).
    ///
    /// In a group of two voters and a witness, the witness gets an entry only once both voters have the entry. So the
    /// group fails over like a group of three voters, and writes at the speed of the voter that is not the leader. If
    /// that voter is down, or stores nothing for an election timeout, the leader commits with the witness alone and
    /// reports `single_copy`. If the leader then fails before the voter has caught up, the group is unavailable until
    /// the leader returns.
    ///
    /// # Errors
    /// See [`Replica::change_membership`].
    pub fn add_witness(
        &self,
        replica: ReplicaId,
        host: HostId,
        timeout: Duration,
    ) -> Result<Pending<Changed>, RequestError> {
        self.change_membership(ConfigChange::new().add_witness(replica, host), timeout)
    }

    /// Promotes a non-voting member to a voter.
    ///
    /// # Errors
    /// Fails immediately if this replica knows no such member. See also [`Replica::change_membership`].
    pub fn promote(&self, replica: ReplicaId, timeout: Duration) -> Result<Pending<Changed>, RequestError> {
        if !self.membership().contains(replica) {
            return Err(RequestError::ConfigRefused(ChangeError::Unknown(replica)));
        }
        // Host 0 means that the member keeps its host, as recorded in the membership when the change takes effect. That
        // membership may be newer than the one that this replica knows.
        self.add_voter(replica, HostId::ZERO, timeout)
    }

    /// Removes a member permanently. The removed replica is notified and stops.
    ///
    /// The call resolves when the change takes effect locally. The other members may not yet have stored that the
    /// change is committed. The removed replica keeps running until a leader that has the group's state confirms the
    /// removal. **Do not stop the removed replica while its group has no leader.** The removed replica may have the
    /// only copy of the state. In that case it leads until it has sent the voters a snapshot.
    ///
    /// After the confirmation, the replica stops. A managed replica then deletes its data. For any other replica, call
    /// `remove_data`. To retire a host, decommission it, or replace all its replicas and call `remove_peer` on the
    /// other hosts.
    ///
    /// A command from the removed replica is not applied if it reaches the leader after the removal. An earlier command
    /// normally gets its result. But in two cases that command fails with `Removed`, and may have been applied. In the
    /// first, the removed replica never receives the last log entries before its removal, as can happen after a change
    /// of leader. In the second, its state machine is more than 20 s behind. A `Client` avoids both cases by sending
    /// commands to the leader while the local follower is being replaced.
    ///
    /// # Errors
    /// See [`Replica::change_membership`].
    pub fn remove(&self, replica: ReplicaId, timeout: Duration) -> Result<Pending<Changed>, RequestError> {
        self.change_membership(ConfigChange::new().remove(replica), timeout)
    }

    /// Replaces the voter `old` with the replica `new` on `host`.
    ///
    /// The leader adds `new`, waits for it to catch up, then promotes it and removes `old` in one change. The intent is
    /// stored in the membership, so it survives leader changes and the loss of the caller. Repeating the call at any
    /// replica waits for the same replacement or reports that it is complete. Conflicting arguments are rejected.
    ///
    /// Resolves when the remaining members durably know that `new` is a voter and `old` is removed. The group then
    /// tolerates the loss of any minority without `old`, so a host can be retired once all its replicas are replaced.
    ///
    /// You may call this method on `old` itself, which then stops.
    ///
    /// If `host` has lost its data directory, prefer [`repair_replica`](crate::Cluster::repair_replica), or first check
    /// that [`peer_store`](crate::NodeHost::peer_store) returns the host's new [store ID](crate::HostInfo::store).
    /// Otherwise `new` is recorded with the lost store ID and is fenced. You must then remove `new`, and repeat the
    /// replacement with another replica ID.
    ///
    /// # Errors
    /// See [`Replica::change_membership`].
    pub fn replace_replica(
        &self,
        old: ReplicaId,
        new: ReplicaId,
        host: HostId,
        timeout: Duration,
    ) -> Result<Pending<Changed>, RequestError> {
        let what = Replacement { old, new, member: members::member(host) };
        self.shared.request(self.shared.deadline_after(timeout), |reply| AdminRequest::Replace(what, reply))
    }

    // ---- status -------------------------------------------------------------------------------------------------

    /// Returns this replica's status and statistics from local state. The fields are not read atomically as a set.
    pub fn info(&self) -> GroupInfo {
        let p = &self.shared.published;
        GroupInfo {
            group: self.shared.group,
            replica: self.shared.replica,
            term: p.term(),
            leader: self.shared.leader().map(|l| l.1),
            commit: p.commit(),
            applied: p.applied(),
            first_index: p.start().next(),
            last_index: p.last(),
            snapshot_index: p.snapshot(),
            snapshots_saved: p.counters.saved.load(Ordering::Relaxed),
            snapshots_installed: p.counters.installed.load(Ordering::Relaxed),
            entries_truncated: p.counters.truncated.load(Ordering::Relaxed),
        }
    }
}
