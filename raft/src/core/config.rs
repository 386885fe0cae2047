//! A core's settings and their defaults. The caller must enforce the constraints documented on each field.

use crate::ids::ReplicaId;

/// The settings of one replica.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CoreConfig {
    /// This replica.
    pub replica: ReplicaId,
    /// The seed for randomised election timeouts.
    pub seed: u64,
    /// The base election timeout `t`, in nanoseconds. Each actual timeout is drawn from `t..2t`.
    pub election_timeout_nanos: u64,
    /// The heartbeat interval, in nanoseconds. Must be below the election timeout.
    pub heartbeat_interval_nanos: u64,
    /// The most bytes of entries in one append; one entry may be larger.
    pub append_bytes_max: usize,
    /// The most runs in one append. The transport has a limit, which very small runs reach before the byte limit.
    pub append_runs_max: usize,
    /// The most unacknowledged appends to one member.
    pub inflight_appends_max: usize,
    /// The most unacknowledged bytes to one member; `u64::MAX` for no bound.
    pub inflight_bytes_max: u64,
    /// The approximate limit on the bytes of entries sent to one member in one round. The rest waits for the next
    /// round.
    pub peer_round_bytes_max: usize,
    /// The approximate limit on the bytes of entries sent to all members together in one round.
    pub round_bytes_max: usize,
    /// Proposals are refused while more bytes of log than this are in memory. Applied entries are evicted first, so
    /// reaching the limit means that the majority, the disk or the state machine is far behind.
    pub unapplied_bytes_max: usize,
    /// Runs in memory beyond this many bytes are dropped by [`Core::trim`](crate::Core::trim) once durable and applied.
    pub log_cache_bytes_max: usize,
    /// Runs a pre-vote first, so that a replica that cannot win does not disrupt the group (thesis section 9.6).
    pub pre_vote: bool,
    /// A leader without an active quorum steps down, and a follower with a live leader ignores candidates.
    pub check_quorum: bool,
    /// The disk timeout, in nanoseconds; 0 disables it. A replica with a write pending this long does not campaign, and
    /// steps down as leader if the other members can elect a new leader.
    pub disk_timeout_nanos: u64,
    /// The idle time after which a leader quiesces its group, in nanoseconds; 0 disables quiescing.
    pub quiesce_after_nanos: u64,
    /// A leader steps down when a change that removes it, or makes it non-voting, takes effect.
    pub step_down_on_removal: bool,
    /// Notifies removed replicas when they can be deleted, which may cost an empty entry per change. Replicas that
    /// cannot campaign ask whether they were removed when the leader times out, and a removed leader transfers
    /// leadership.
    pub see_off_removed: bool,
    /// The preferred leader. Any other leader transfers leadership to it when possible.
    pub preferred: Option<ReplicaId>,
    /// Whether this replica is a witness. Must be set on every start, unless the restored membership says so.
    pub witness: bool,
    /// The most bytes of committed entries that one [`Core::take_output`](crate::Core::take_output) hands out. A single
    /// entry may exceed the limit. Later calls hand out the remaining entries.
    pub handout_bytes_max: usize,
    /// How a leader validates a membership change before proposing it.
    pub change_checks: ChangeChecks,
    /// Sends a commit index update as an empty append, which also detects lost appends. Otherwise the update is a
    /// cheaper `Commit` message, and the next heartbeat detects losses.
    pub commit_by_append: bool,
    /// The caller paces all but small appends, through [`Core::demand`](crate::Core::demand). Repeated probes are then
    /// empty, a member that makes no progress is retried with backoff, and witnesses wait for the other voters.
    /// Otherwise replication behaves as in etcd.
    pub paced: bool,
    /// Leaders offer, and followers accept, to leave failure detection to their hosts. The caller must then watch the
    /// hosts: see [`Core::is_delegated`](crate::Core::is_delegated).
    pub delegates: bool,
    /// A replica whose election timeout has passed waits for
    /// [`Core::permit_campaign`](crate::Core::permit_campaign), and one of two concurrent pre-candidates yields.
    pub paced_elections: bool,
    /// A leader transfer or an automatic promotion first checks the target's applied index. The caller must answer
    /// `Check` messages, and pass the answers to [`Core::target_answered`](crate::Core::target_answered).
    pub checks_transfer_target: bool,
    /// The group may have read leases, which a new leader then waits for. The caller must pass the setting of each
    /// snapshot to [`Core::restore_lease`](crate::Core::restore_lease).
    pub leases: bool,
    /// The lease duration that this replica proposes as a leader, at most [`LEASE_NANOS_MAX`](crate::LEASE_NANOS_MAX);
    /// 0 for none.
    pub lease_nanos: u64,
}

impl Default for CoreConfig {
    fn default() -> Self {
        Self {
            replica: ReplicaId::ZERO,
            seed: 0,
            election_timeout_nanos: 1_000_000_000,
            heartbeat_interval_nanos: 100_000_000,
            append_bytes_max: 256 * 1024,
            append_runs_max: 4 << 10,
            inflight_appends_max: 256,
            inflight_bytes_max: 64 << 20,
            peer_round_bytes_max: 4 << 20,
            round_bytes_max: 16 << 20,
            unapplied_bytes_max: 64 << 20,
            log_cache_bytes_max: 1 << 20,
            pre_vote: true,
            check_quorum: true,
            disk_timeout_nanos: 0,
            quiesce_after_nanos: 0,
            step_down_on_removal: true,
            see_off_removed: true,
            preferred: None,
            witness: false,
            handout_bytes_max: usize::MAX,
            change_checks: ChangeChecks::Full,
            commit_by_append: false,
            paced: false,
            delegates: false,
            paced_elections: false,
            checks_transfer_target: false,
            leases: false,
            lease_nanos: 0,
        }
    }
}

/// How a leader validates a membership change before proposing it. An invalid change is a no-op on every replica, so a
/// caller that orders changes itself can check less.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum ChangeChecks {
    /// Checks that every earlier change is in effect, that the configuration allows the new change, and that each of
    /// its steps is valid.
    #[default]
    Full,
    /// Checks that every earlier change is in effect. A change may enter a joint configuration only if the current
    /// configuration is not joint, and may leave only if it is joint. Steps that change nothing are accepted.
    Order,
    /// Checks nothing.
    Nothing,
}
