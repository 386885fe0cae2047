//! The model configurations: their members, their action budgets, and the planted bugs that each must detect.

use super::node::{ELECTION, HEARTBEAT};
use super::state::{BUDGETS, Budget};
use longboat_raft::{ConfigChange, CoreConfig, HostId, Member, Membership, ReplicaId};

/// A small group, and the bounds on the actions applied to it.
#[derive(Clone, Debug)]
pub struct Config {
    /// The configuration's name on the command line.
    pub name: &'static str,
    /// A one-line description.
    pub about: &'static str,
    /// The planted bugs that it must catch.
    pub plants: &'static [&'static str],
    /// The number of replicas, including non-members. IDs start at 1.
    pub(crate) replicas: u8,
    pub(crate) voters: &'static [u64],
    pub(crate) witnesses: &'static [u64],
    /// The membership changes that can be proposed.
    pub(crate) changes: Vec<ConfigChange>,
    /// The highest term.
    pub(crate) terms: u8,
    pub(crate) budgets: [u8; BUDGETS],
    pub(crate) pre_vote: bool,
    pub(crate) check_quorum: bool,
    pub(crate) step_down: bool,
    /// Followers forward proposals.
    pub(crate) forward: bool,
    /// Appends use a separate lane from other messages.
    pub(crate) lanes: bool,
    /// One entry per append.
    pub(crate) single: bool,
    /// Runs are evicted from memory as early as possible.
    pub(crate) cold: bool,
    /// Idle groups quiesce.
    pub(crate) silent: bool,
    /// Failure detection is left to the hosts, which also confirm reads.
    pub(crate) delegates: bool,
    /// The replicas that, as leader, propose to enable read leases. The other replicas propose to disable them.
    pub(crate) leases: &'static [u64],
    /// Replica 1 receives no message with a term above 1, so it never hears of later elections.
    pub(crate) cuts_off: bool,
    /// In every state, the recovery from a lost quorum is also checked, for each set of replicas that could be lost.
    pub(crate) recovers: bool,
    /// The search also starts from a state in which replica 1 leads term 1.
    pub(crate) led: bool,
}

/// The default budgets, including three proposals, two crashes, one lost packet and one duplicate.
const DEFAULT_BUDGETS: [(Budget, u8); 7] = [
    (Budget::Proposals, 3),
    (Budget::Timeouts, 5),
    (Budget::Heartbeats, 2),
    (Budget::Crashes, 2),
    (Budget::Losses, 1),
    (Budget::Copies, 1),
    (Budget::Stalls, 2),
];

impl Config {
    fn new(name: &'static str, about: &'static str, voters: &'static [u64]) -> Self {
        let mut config = Self {
            name,
            about,
            plants: &[],
            replicas: voters.len() as u8,
            voters,
            witnesses: &[],
            changes: Vec::new(),
            terms: 4,
            budgets: [0; BUDGETS],
            pre_vote: false,
            check_quorum: false,
            step_down: true,
            forward: false,
            lanes: false,
            single: false,
            cold: false,
            silent: false,
            delegates: false,
            leases: &[],
            cuts_off: false,
            recovers: false,
            led: true,
        };
        config.allow(&DEFAULT_BUDGETS);
        config.allow(&[(Budget::Delays, 1)]);
        config
    }

    /// Whether its budgets allow three proposals and two crashes.
    pub fn allows_long_histories(&self) -> bool {
        self.budgets[Budget::Proposals as usize] >= 3 && self.budgets[Budget::Crashes as usize] >= 2
    }

    fn allow(&mut self, budgets: &[(Budget, u8)]) {
        for (budget, times) in budgets {
            self.budgets[*budget as usize] = *times;
        }
    }

    /// The initial membership. Host IDs have no meaning in the model.
    pub(crate) fn membership(&self) -> Membership {
        let member = |id: &u64| (ReplicaId(*id), Member { host: HostId(*id), ..Member::default() });
        let mut members = Membership::from_voters(self.voters.iter().map(member));
        members.witnesses = self.witnesses.iter().map(|id| ReplicaId(*id)).collect();
        members
    }

    /// The settings of the replica at a position.
    pub(crate) fn core(&self, at: u8) -> CoreConfig {
        CoreConfig {
            replica: ReplicaId(u64::from(at) + 1),
            seed: 1,
            election_timeout_nanos: ELECTION,
            heartbeat_interval_nanos: HEARTBEAT,
            append_bytes_max: if self.single { 1 } else { CoreConfig::default().append_bytes_max },
            log_cache_bytes_max: if self.cold { 0 } else { CoreConfig::default().log_cache_bytes_max },
            pre_vote: self.pre_vote,
            // Quiesce after two idle heartbeats.
            quiesce_after_nanos: if self.silent { HEARTBEAT } else { 0 },
            check_quorum: self.check_quorum,
            delegates: self.delegates,
            paced_elections: self.delegates,
            leases: !self.leases.is_empty(),
            lease_nanos: if self.leases.contains(&(u64::from(at) + 1)) { longboat_raft::LEASE_NANOS_MAX } else { 0 },
            step_down_on_removal: self.step_down,
            witness: self.witnesses.contains(&(u64::from(at) + 1)),
            ..CoreConfig::default()
        }
    }

    /// The position of a replica, if the model has it.
    pub(crate) fn position(&self, id: ReplicaId) -> Option<u8> {
        (1..=u64::from(self.replicas)).contains(&id.0).then(|| id.0 as u8 - 1)
    }
}

fn member(id: u64) -> Member {
    Member { host: HostId(id), ..Member::default() }
}

/// All configurations.
pub fn all() -> Vec<Config> {
    vec![
        voters3_crash(),
        voters2(),
        voter_witness(),
        joint_crash(),
        transfer_prevote(),
        read_index(),
        quiesce(),
        delegation(),
        host_reads(),
        leases(),
        leases_cut_off(),
        remove_readd(),
        forwards(),
        recover_changes(),
        recover_witness(),
    ]
}

/// The configuration of this name.
pub fn named(name: &str) -> Option<Config> {
    all().into_iter().find(|c| c.name == name)
}

fn voters3_crash() -> Config {
    let mut c =
        Config::new("voters3-crash", "three voters, one entry per append, crashes and stalling disks", &[1, 2, 3]);
    c.single = true;
    c.plants = &[
        "ack-before-durable",
        "request-vote-before-durable",
        "two-votes-in-a-term",
        "vote-for-an-older-log",
        "commit-old-term-by-counting",
        "aba-token",
        "duplicate-append-acked-in-flight",
        "apply-before-durable",
    ];
    c
}

fn voters2() -> Config {
    let mut c =
        Config::new("voters2", "two voters, snapshots, forwarded proposals, appends on a separate lane", &[1, 2]);
    c.allow(&[(Budget::Compactions, 1), (Budget::Delays, 2), (Budget::Stalls, 3)]);
    (c.lanes, c.forward, c.cold) = (true, true, true);
    c.plants = &["ack-before-durable", "request-vote-before-durable", "duplicate-append-acked-in-flight"];
    c
}

fn voter_witness() -> Config {
    let mut c = Config::new("voter-witness", "two voters and a witness, snapshots", &[1, 2, 3]);
    c.witnesses = &[3];
    c.allow(&[(Budget::Compactions, 1)]);
    c.plants = &["witness-campaigns", "payload-to-witness", "vote-for-an-older-log"];
    c
}

fn joint_crash() -> Config {
    let about = "three voters; one is replaced, or two are removed at once, by joint consensus";
    let mut c = Config::new("joint-crash", about, &[1, 2, 3]);
    let mut replace = ConfigChange::add_voter(ReplicaId(4), member(4));
    replace.changes.extend(ConfigChange::remove(ReplicaId(2)).changes);
    let mut shrink = ConfigChange::remove(ReplicaId(2));
    shrink.changes.extend(ConfigChange::remove(ReplicaId(3)).changes);
    c.changes = vec![shrink, replace];
    c.replicas = 4;
    c.allow(&[(Budget::Changes, 2), (Budget::Stalls, 1)]);
    c.plants = &["joint-by-one-half", "two-changes-in-flight", "two-votes-in-a-term"];
    c
}

fn transfer_prevote() -> Config {
    let mut c =
        Config::new("transfer-prevote", "three voters with pre-vote, check-quorum and leader transfer", &[1, 2, 3]);
    c.allow(&[
        (Budget::Transfers, 2),
        (Budget::Lapses, 3),
        (Budget::Stalls, 1),
        (Budget::Heartbeats, 3),
        (Budget::Timeouts, 8),
    ]);
    (c.pre_vote, c.check_quorum) = (true, true);
    c.plants = &["transfer-to-a-laggard", "vote-for-an-older-log", "duplicate-append-acked-in-flight"];
    c
}

fn read_index() -> Config {
    let mut c = Config::new("read-index", "three voters, reads at all of them", &[1, 2, 3]);
    c.allow(&[(Budget::Reads, 3), (Budget::Stalls, 1), (Budget::Delays, 2)]);
    c.lanes = true;
    c.plants = &["leader-reads-alone", "read-before-own-commit", "read-joins-a-running-round", "apply-before-durable"];
    c
}

fn quiesce() -> Config {
    let mut c = Config::new("quiesce", "three voters that quiesce and wake", &[1, 2, 3]);
    c.allow(&[(Budget::Heartbeats, 6), (Budget::Suspicions, 2), (Budget::Stalls, 1)]);
    (c.silent, c.lanes) = (true, true);
    c.plants = &["quiesce-without-match", "quiesce-before-commit-durable", "suspected-leader-kept"];
    c
}

fn delegation() -> Config {
    let mut c =
        Config::new("delegation", "three voters that leave failure detection to their hosts, and quiesce", &[1, 2, 3]);
    c.allow(&[
        (Budget::Heartbeats, 6),
        (Budget::Suspicions, 3),
        (Budget::Stalls, 1),
        (Budget::Timeouts, 8),
        (Budget::Lapses, 2),
    ]);
    (c.delegates, c.silent, c.lanes, c.pre_vote, c.check_quorum) = (true, true, true, true, true);
    c.plants = &["rest-before-match", "lost-commit-not-noticed"];
    c
}

fn host_reads() -> Config {
    let mut c = Config::new("host-reads", "three voters whose hosts confirm the leader's reads", &[1, 2, 3]);
    c.allow(&[(Budget::Reads, 3), (Budget::Suspicions, 2), (Budget::Stalls, 1), (Budget::Delays, 2)]);
    (c.delegates, c.lanes) = (true, true);
    c.plants = &["leader-reads-alone", "read-before-own-commit"];
    c
}

fn leases() -> Config {
    let mut c =
        Config::new("leases", "lease reads beside transfers, a removal, and a leader that turns them off", &[1, 2, 3]);
    c.allow(&[
        (Budget::Reads, 4),
        (Budget::Elapses, 3),
        (Budget::Transfers, 2),
        (Budget::Changes, 1),
        (Budget::Stalls, 1),
    ]);
    c.allow(&[(Budget::Proposals, 1), (Budget::Delays, 2)]);
    (c.leases, c.changes) = (&[1, 3], vec![ConfigChange::remove(ReplicaId(1)), ConfigChange::remove(ReplicaId(3))]);
    c.plants = &["lease-wait-skipped", "lease-kept-after-a-transfer"];
    c
}

fn leases_cut_off() -> Config {
    let mut c = Config::new(
        "leases-cut-off",
        "two quick leader changes that the holder of a lease does not notice",
        &[1, 2, 3],
    );
    c.budgets = [0; BUDGETS];
    c.allow(&[
        (Budget::Reads, 2),
        (Budget::Elapses, 1),
        (Budget::Transfers, 1),
        (Budget::Timeouts, 2),
        (Budget::Crashes, 1),
    ]);
    (c.leases, c.cuts_off) = (&[1, 2, 3], true);
    c.plants = &["lease-wait-skipped", "lease-wait-always-waived"];
    c
}

fn forwards() -> Config {
    let about = "three voters, forwarded commands closed by the leader; a command reported as lost is never committed";
    let mut c = Config::new("forwards", about, &[1, 2, 3]);
    c.allow(&[(Budget::Closings, 2), (Budget::Delays, 2), (Budget::Stalls, 1)]);
    (c.lanes, c.forward) = (true, true);
    c.plants = &[
        "closed-forward-appended",
        "closed-at-the-commit-index",
        "closed-by-another-terms-leader",
        "forward-of-another-term-appended",
    ];
    c
}

fn remove_readd() -> Config {
    let mut c =
        Config::new("remove-readd", "voters are removed, made non-voting and added again, one by one", &[1, 2, 3]);
    c.changes = vec![
        ConfigChange::remove(ReplicaId(3)),
        ConfigChange::add_learner(ReplicaId(2), member(2)),
        ConfigChange::add_voter(ReplicaId(2), member(2)),
        ConfigChange::add_voter(ReplicaId(3), member(3)),
        ConfigChange::add_voter(ReplicaId(4), member(4)),
    ];
    c.replicas = 4;
    c.allow(&[(Budget::Changes, 3), (Budget::Stalls, 1), (Budget::Compactions, 1)]);
    c.plants = &["two-changes-in-flight", "vote-for-an-older-log"];
    c
}

fn recover_changes() -> Config {
    let mut c = Config::new("recover-changes", "any replicas are lost while voters are added and removed", &[1, 2, 3]);
    let mut replace = ConfigChange::add_voter(ReplicaId(4), member(4));
    replace.changes.extend(ConfigChange::remove(ReplicaId(2)).changes);
    c.changes = vec![ConfigChange::add_voter(ReplicaId(4), member(4)), ConfigChange::remove(ReplicaId(3)), replace];
    c.allow(&[(Budget::Changes, 2), (Budget::Stalls, 1), (Budget::Compactions, 1)]);
    (c.replicas, c.single, c.recovers) = (4, true, true);
    c.plants = &["ack-before-durable", "request-vote-before-durable"];
    c
}

fn recover_witness() -> Config {
    let mut c = Config::new("recover-witness", "any of three voters and a witness are lost", &[1, 2, 3, 4]);
    (c.witnesses, c.single, c.recovers) = (&[4], true, true);
    c.plants = &["ack-before-durable", "request-vote-before-durable"];
    c
}
