//! Times the recovery from a host that is alive but unwell.
//!
//! Host 1 leads every group at first, except in the cases of `operations`. Each group has one client, which writes
//! through a healthy host.

mod clients;
mod operations;

use crate::BoxError;
use crate::harness::slow_link::{Link, Relay};
use crate::machines::counter::{Counter, Load};
use crate::report::{rows, time_or};
use crate::scenarios::throughput::seconds;
use clap::ValueEnum;
use clients::{ATTEMPT, Detail, Outcome, Write, measure};
use longboat::{
    Factory, Group, GroupConfig, GroupId, HostId, InitialMembers, Machine, NodeHostConfig, ReplicaId, ReplicaStart,
};
use serde::Serialize;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use testkit::{Call, Hosts, Setup, SlowDisk, Sum, TIMEOUT, voters, wait_for};

const MIB: usize = 1 << 20;
const SMALL: Load = Load::Sent(&[7; 128]);
static LARGE: [u8; MIB] = [0; MIB];
/// The witness case: the rate of each link out of host 1, and a burst of commands that is twice as fast.
const LINK_BYTES_PER_S: u64 = 12 << 20;
const BURST: Duration = Duration::from_secs(3);
const BURST_COMMAND_BYTES: usize = MIB / 4;
const BURST_INTERVAL: Duration = Duration::from_millis(10);
/// The commands that wait for a hung disk, in MiB.
const BACKLOG_MIB: usize = 70;
const SLOW_SYNC: Duration = Duration::from_millis(300);
/// The number of groups that lose their quorum, per group that keeps its quorum.
const LOST_PER_GROUP: u64 = 250;

/// The fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Case {
    /// Two voters and a witness, on links of 12 MiB/s. Host 1 crashes after a burst of 3 s.
    Witness,
    /// The syncs of host 1 hang while 70 MiB wait.
    HungDisk,
    /// The state machines of host 1 block.
    StuckWorker,
    /// Host 1, the preferred leader, syncs in 300 ms.
    SlowDisk,
    /// Three of five hosts crash. For each group that keeps its quorum, 250 lose it and have a waiting proposal.
    LostQuorums,
    /// One of five hosts goes silent, while each client creates groups on three others.
    SilentHost,
    /// The clients' host, which has no replicas, is cut from host 1.
    PartialPartition,
    /// A follower needs --duration to load a snapshot, while its group takes 24 MiB/s.
    SlowLoad,
    /// A host is decommissioned. Of the two that can take its replicas, one syncs in 1.2 s.
    SlowTarget,
    /// Each group splits three times while a host is down. It returns, and the others are drained and restarted.
    MissedSplits,
}

/// The options of `longboat-bench gray`.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// The cases to run.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Case::value_variants().to_vec())]
    pub case: Vec<Case>,
    /// Groups, each with one client.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=200))]
    pub groups: u64,
    /// Seconds to measure from the start of the fault.
    #[arg(long, value_name = "S", default_value_t = 15.0, value_parser = seconds)]
    pub duration: f64,
}

/// The results of one case. `longboat-bench gray --help` describes the fields.
#[derive(Clone, Debug, Serialize)]
pub struct GrayReport {
    case: Case,
    groups: u64,
    #[serde(flatten)]
    outcome: Outcome,
}

impl GrayReport {
    /// The report as a table.
    pub fn table(&self) -> String {
        let Outcome { served_s, longest_pause_s, stalls, detail } = self.outcome;
        let [time, count] = match detail {
            Detail::Failover { leaders_left_s, elections } => [
                ("leaders left host 1 after", time_or(leaders_left_s, "they stayed")),
                ("elections", elections.to_string()),
            ],
            Detail::Operation { done_s, snapshots } => {
                [("done after", time_or(done_s, "not done")), ("snapshots installed", snapshots.to_string())]
            }
        };
        let table = [
            ("all groups served after", time_or(served_s, "not served")),
            ("longest pause of a group", format!("{longest_pause_s:.2} s")),
            ("most pauses over 1 s in a group", stalls.to_string()),
            time,
            count,
        ];
        let case = self.case.to_possible_value().expect("no case is hidden");
        format!("gray, {}: {} groups, hosts in this process, fsync on\n{}", case.get_name(), self.groups, rows(&table))
    }
}

/// Runs one case in a temporary directory under `dir`. A group that does not recover is a result, not an error.
///
/// # Errors
/// If a directory or a relay cannot be created, or a replica cannot be started.
///
/// # Panics
/// If a host cannot be opened, or the healthy cluster does not become ready within a minute.
pub fn run(case: Case, options: &Options, dir: &Path) -> Result<GrayReport, BoxError> {
    let dir = tempfile::tempdir_in(dir)?;
    let mut run = Run::open(case, options, dir.path());
    let outcome = match case {
        Case::Witness => run.witness(),
        Case::HungDisk => run.hung_disk(),
        Case::StuckWorker => run.stuck_worker(),
        Case::SlowDisk => run.slow_disk(),
        Case::LostQuorums => run.lost_quorums(),
        Case::SilentHost => run.silent_host(),
        Case::PartialPartition => run.partial_partition(),
        Case::SlowLoad => run.slow_load(),
        Case::SlowTarget => run.slow_target(),
        Case::MissedSplits => run.missed_splits(),
    };
    // A host cannot stop while it is blocked.
    run.disk.recover();
    run.hosts.probe(1).release();
    Ok(GrayReport { case, groups: options.groups, outcome: outcome? })
}

struct Run {
    hosts: Hosts,
    /// The disk of host 1.
    disk: SlowDisk,
    groups: u64,
    duration: Duration,
}

impl Run {
    fn open(case: Case, options: &Options, dir: &Path) -> Self {
        let (disk, dir) = (SlowDisk::default(), dir.to_owned());
        let slow = Arc::new(disk.clone());
        let configure = move |setup: &mut Setup| {
            let data_dir = dir.join(format!("host-{}", setup.id));
            setup.config = NodeHostConfig { data_dir, host_id: HostId(setup.id), ..NodeHostConfig::default() };
            setup.factories.push(Factory::new("counter", |_, _| Ok(Counter::default())));
            if setup.id == 1 {
                let slow = Arc::clone(&slow);
                setup.builder(|builder| builder.file_system(slow));
            }
        };
        let hosts = match case {
            Case::Witness | Case::HungDisk | Case::StuckWorker | Case::SlowDisk | Case::SlowLoad => {
                Hosts::start(3, configure)
            }
            Case::MissedSplits => Hosts::start(4, configure),
            Case::LostQuorums | Case::SlowTarget => Hosts::start(5, configure),
            Case::SilentHost => Hosts::in_memory(5, configure),
            Case::PartialPartition => Hosts::in_memory(4, configure),
        };
        hosts.finalized();
        Self { hosts, disk, groups: options.groups, duration: Duration::from_secs_f64(options.duration) }
    }

    /// Starts groups on the hosts `on`, and waits until the first of them leads all. Returns the replicas of each host.
    fn start<S: Machine>(
        &self,
        groups: std::ops::RangeInclusive<u64>,
        (on, members): (&[u64], InitialMembers),
        machine: impl Fn(u64) -> S,
    ) -> Result<Vec<Vec<Group<S>>>, BoxError> {
        let start = |id: u64| {
            let config =
                GroupConfig { replica: ReplicaId(id), preferred_leader: ReplicaId(on[0]), ..Default::default() };
            let config = |group| GroupConfig { group: GroupId(group), ..config.clone() };
            let spec = |group| (ReplicaStart::Bootstrap(members.clone()), config(group), machine(id));
            self.hosts[id].start_replicas(groups.clone().map(spec))
        };
        let replicas = on.iter().copied().map(start).collect::<Result<Vec<_>, _>>()?;
        wait_for("the preferred leaders", || replicas[0].iter().all(|group| group.is_leader()));
        Ok(replicas)
    }

    fn start_counters(&self) -> Result<Vec<Vec<Group<Counter>>>, BoxError> {
        self.start(1..=self.groups, three_voters(&[1, 2, 3]), |_| Counter::default())
    }

    fn witness(&mut self) -> Result<Outcome, BoxError> {
        let mut relays = Vec::new();
        for id in [2, 3] {
            let relay = Relay::start(self.hosts[id].local_address(), &Link::new(LINK_BYTES_PER_S, Duration::ZERO))?;
            self.hosts[1].set_peer_address(HostId(id), relay.address());
            relays.push(relay);
        }
        let members = voters([1, 2]).and_witness(ReplicaId(3), HostId(3));
        for group in (1..=self.groups).map(GroupId) {
            let config = GroupConfig { group, replica: ReplicaId(3), ..GroupConfig::default() };
            self.hosts[3].start_witness(ReplicaStart::Bootstrap(members.clone()), config)?;
        }
        let replicas = self.start(1..=self.groups, (&[1, 2], members), |_| Counter::default())?;
        let (began, mut pending) = (Instant::now(), Vec::new());
        for group in replicas[0].iter().cycle().take_while(|_| began.elapsed() < BURST) {
            pending.push(group.propose(Load::Sent(&LARGE[..BURST_COMMAND_BYTES]), TIMEOUT));
            std::thread::sleep(BURST_INTERVAL);
        }
        self.hosts.abort(1);
        drop(relays);
        Ok(self.measure(&replicas[1], SMALL))
    }

    fn hung_disk(&self) -> Result<Outcome, BoxError> {
        let replicas = self.start_counters()?;
        let bulk = self.start(self.groups + 1..=self.groups + 1, three_voters(&[1, 2, 3]), |_| Counter::default())?;
        self.disk.hang();
        let _pending: Vec<_> = (0..BACKLOG_MIB).map(|_| bulk[0][0].propose(Load::Sent(&LARGE), TIMEOUT)).collect();
        let _waiting: Vec<_> = replicas[0].iter().map(|group| group.propose(SMALL, TIMEOUT)).collect();
        Ok(self.measure(&replicas[1], SMALL))
    }

    fn stuck_worker(&self) -> Result<Outcome, BoxError> {
        let machine = |id| self.hosts.machine::<Sum>(id, GroupId::ZERO);
        let replicas = self.start(1..=self.groups, three_voters(&[1, 2, 3]), machine)?;
        self.hosts.probe(1).hang(Call::Apply);
        Ok(self.measure(&replicas[1], 1))
    }

    fn slow_disk(&self) -> Result<Outcome, BoxError> {
        let replicas = self.start_counters()?;
        self.disk.delay(SLOW_SYNC);
        Ok(self.measure(&replicas[1], SMALL))
    }

    fn lost_quorums(&mut self) -> Result<Outcome, BoxError> {
        let replicas = self.start_counters()?;
        let lost = self.groups + 1..=self.groups * (LOST_PER_GROUP + 1);
        let lost = self.start(lost, three_voters(&[4, 2, 5]), |_| Counter::default())?;
        [4, 5, 1].into_iter().for_each(|id| self.hosts.abort(id));
        let _pending: Vec<_> = lost[1].iter().map(|group| group.propose(SMALL, TIMEOUT)).collect();
        Ok(self.measure(&replicas[1], SMALL))
    }

    fn silent_host(&self) -> Result<Outcome, BoxError> {
        let replicas = self.start_counters()?;
        self.hosts.network().intercept(|from, to, _| from == 1 || to == 1);
        let next = AtomicU64::new(self.groups + 1);
        let create = || self.hosts.create(GroupId(next.fetch_add(1, Ordering::Relaxed)), "counter", &[3, 4, 5]).is_ok();
        let creations = replicas[1].iter().map(|_| Box::new(create) as Write<'_>);
        Ok(measure(creations.collect(), &replicas[1], self.duration))
    }

    fn partial_partition(&self) -> Result<Outcome, BoxError> {
        let replicas = self.start_counters()?;
        (1..=3).try_for_each(|id| self.hosts[id].serve_clients::<Counter>("counter"))?;
        let client = &self.hosts[4].client::<Counter>("counter")?;
        let writes = operations::writes(client, self.groups);
        wait_for("the client's routes", || writes.iter().all(|write| write()));
        self.hosts.network().intercept(|from, to, _| matches!((from, to), (1, 4) | (4, 1)));
        Ok(measure(writes, &replicas[1], self.duration))
    }

    /// Writes through each of these replicas.
    fn measure<S: Machine<Command: Copy + Sync>>(&self, replicas: &[Group<S>], command: S::Command) -> Outcome {
        let writes = replicas.iter().map(|group| {
            Box::new(move || group.propose(command, ATTEMPT).is_ok_and(|pending| pending.wait().is_ok())) as Write<'_>
        });
        measure(writes.collect(), replicas, self.duration)
    }
}

fn three_voters(hosts: &[u64; 3]) -> (&[u64], InitialMembers) {
    (hosts, voters(*hosts))
}
