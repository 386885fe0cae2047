//! Measures replication over a link with a finite rate and a delay.
//!
//! The first of three hosts leads all groups, and everything that it sends shares one link. One more group writes
//! small commands throughout, to show how long the transfer pauses others.

use crate::harness::cluster::{BoxError, HOSTS};
use crate::harness::slow_link::{Link, Relay};
use crate::machines::bulk::{Bulk, BulkCommand};
use crate::report::rows;
use crate::scenarios::snapshot::{save_all, wait};
use clap::{ValueEnum, value_parser};
use longboat::{Group, GroupConfig, GroupId, HostId, NodeHost, NodeHostConfig, ReplicaId, ReplicaStart};
use serde::Serialize;
use std::collections::VecDeque;
use std::io::{self, Read};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::thread;
use std::time::{Duration, Instant};

/// The timeout of every request.
const TIMEOUT: Duration = Duration::from_secs(600);
/// How long a host may take to close. No request is pending then.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The interval between the small writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
/// The most bytes of proposals in flight, which the default queue limits accept.
const PIPELINE_BYTES: u64 = 32 << 20;
/// Traffic to a restarted host beyond this shows that the transfer has begun.
const BEGUN_BYTES: u64 = 64 << 10;

/// The largest command with default settings.
static PAYLOAD: LazyLock<Vec<u8>> = LazyLock::new(|| vec![7; 4 << 20]);

/// The data that crosses the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Case {
    /// Five 4 MiB commands, one at a time, at 12 MiB/s.
    Commands,
    /// A host misses 50 MiB in 200 groups and returns, at 12 MiB/s.
    CatchUp,
    /// 96 MiB of pipelined commands, at 48 MiB/s and a round trip of 150 ms.
    Pipeline,
    /// A host returns and needs a 96 MiB snapshot, at 48 MiB/s and a round trip of 150 ms.
    Snapshot,
}

/// The options of `longboat-bench links`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Options {
    /// The cases to run. The following options override their settings.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Case::value_variants().to_vec())]
    pub case: Vec<Case>,
    /// The link's rate, in KiB/s.
    #[arg(long, value_parser = value_parser!(u64).range(16..=1 << 30))]
    pub rate_kib: Option<u64>,
    /// The link's round trip, in milliseconds.
    #[arg(long, value_parser = value_parser!(u64).range(0..=500))]
    pub round_trip_ms: Option<u64>,
    /// The total size of the commands or snapshots, in MiB.
    #[arg(long, value_parser = value_parser!(u64).range(1..=4096))]
    pub total_mib: Option<u64>,
    /// The size of a command, in KiB.
    #[arg(long, value_parser = value_parser!(u64).range(1..=4096))]
    pub command_kib: Option<u64>,
    /// The groups that share the data.
    #[arg(long, value_parser = value_parser!(u64).range(1..=10_000))]
    pub groups: Option<u64>,
    /// The election timeout, in milliseconds [default: the library's]
    #[arg(long)]
    pub election_timeout_ms: Option<u64>,
}

/// The results of one case.
#[derive(Clone, Debug, Serialize)]
pub struct LinkReport {
    /// The case.
    pub case: Case,
    /// The link's rate, in KiB/s.
    pub rate_kib: u64,
    /// The link's round trip.
    pub round_trip_ms: u64,
    /// The size of the data, times the hosts that lack it.
    pub needed_bytes: u64,
    /// Everything that the link carried.
    pub sent_bytes: u64,
    /// Sent over needed bytes.
    pub bytes_ratio: f64,
    /// Until all hosts have applied the data.
    pub elapsed_s: f64,
    /// The needed bytes over the link's capacity in that time.
    pub link_use: f64,
    /// The time for a plain TCP copy of the needed bytes.
    pub copy_s: f64,
    /// The transfer's speed relative to the copy's.
    pub copy_ratio: f64,
    /// The longest time for a small write of another group to be applied on all hosts.
    pub pause_ms: f64,
}

impl LinkReport {
    /// The report as a table.
    pub fn table(&self) -> String {
        let head = format!("links: {:?} at {} KiB/s, {} ms round trip\n", self.case, self.rate_kib, self.round_trip_ms);
        head + &rows(&[
            ("bytes needed", format!("{:.1} MiB", self.needed_bytes as f64 / f64::from(1 << 20))),
            ("bytes sent", format!("{:.2}x", self.bytes_ratio)),
            ("time", format!("{:.2} s", self.elapsed_s)),
            ("link use", format!("{:.0} %", 100.0 * self.link_use)),
            ("speed relative to a plain copy", format!("{:.0} %", 100.0 * self.copy_ratio)),
            ("longest pause of another group", format!("{:.0} ms", self.pause_ms)),
        ])
    }
}

/// Runs one case in a temporary directory under `dir`.
///
/// # Errors
/// If a host or a relay cannot start, or a request fails.
pub fn run(case: Case, options: &Options, dir: &Path) -> Result<LinkReport, BoxError> {
    let (rate_kib, round_trip_ms, total_mib, command_kib, groups) = match case {
        Case::Commands => (12 << 10, 0, 20, 4096, 1),
        Case::CatchUp => (12 << 10, 0, 50, 16, 200),
        Case::Pipeline | Case::Snapshot => (48 << 10, 150, 96, 64, 1),
    };
    let rate_kib = options.rate_kib.unwrap_or(rate_kib);
    let round_trip_ms = options.round_trip_ms.unwrap_or(round_trip_ms);
    let command_bytes = options.command_kib.unwrap_or(command_kib) << 10;
    let commands = (options.total_mib.unwrap_or(total_mib) << 20).div_ceil(command_bytes);
    let (total_bytes, groups) = (commands * command_bytes, options.groups.unwrap_or(groups));
    let pipeline = if case == Case::Commands { 1 } else { PIPELINE_BYTES / command_bytes };
    let is_live = matches!(case, Case::Commands | Case::Pipeline);

    let dir = tempfile::tempdir_in(dir)?;
    let open = |id| Host::open(dir.path(), id, groups, options);
    let mut hosts = [open(1)?, open(2)?, open(3)?];
    let delay = Duration::from_millis(round_trip_ms) / 2;
    let (link, back) = (Link::new(rate_kib << 10, delay), Link::new(u64::MAX, delay));
    let connect = |leader: &Host, follower: &Host| -> io::Result<_> {
        Ok([leader.route_over(&link, follower)?, follower.route_over(&back, leader)?])
    };
    hosts[1].connect_directly(&hosts[2]);
    let mut relays = vec![connect(&hosts[0], &hosts[2])?];
    if is_live {
        relays.push(connect(&hosts[0], &hosts[1])?);
    } else {
        // This follower takes no part in the measured transfer.
        hosts[0].connect_directly(&hosts[1]);
    }
    wait("the preferred leaders", || hosts[0].groups.iter().all(|group| group.is_leader()))?;
    write_small(&hosts)?;

    if !is_live {
        hosts[2].host.abort()?;
        relays.clear();
        match case {
            Case::Snapshot => hosts[0].save(total_bytes / groups)?,
            _ => hosts[0].write(commands, command_bytes, pipeline)?,
        }
        hosts[2] = open(3)?;
        hosts[1].connect_directly(&hosts[2]);
    }
    let before = link.carried_bytes();
    if !is_live {
        relays.push(connect(&hosts[0], &hosts[2])?);
        wait("the transfer", || link.carried_bytes() > before + BEGUN_BYTES)?;
    }
    let (elapsed, pause) = measure(&hosts, || {
        if is_live {
            hosts[0].write(commands, command_bytes, pipeline)?;
        }
        (1..=groups as usize).try_for_each(|group| wait_applied(&hosts, group))
    })?;
    // This write queues behind any duplicates, so that they are counted.
    write_small(&hosts)?;
    let sent_bytes = link.carried_bytes() - before;
    for host in &hosts {
        host.host.close(CLOSE_TIMEOUT)?;
    }
    drop(relays);

    let needed_bytes = if is_live { 2 * total_bytes } else { total_bytes };
    let (elapsed_s, copy_s) = (elapsed.as_secs_f64(), copy(&link, needed_bytes)?.as_secs_f64());
    Ok(LinkReport {
        case,
        rate_kib,
        round_trip_ms,
        needed_bytes,
        sent_bytes,
        bytes_ratio: sent_bytes as f64 / needed_bytes as f64,
        elapsed_s,
        link_use: needed_bytes as f64 / (rate_kib << 10) as f64 / elapsed_s,
        copy_s,
        copy_ratio: copy_s / elapsed_s,
        pause_ms: pause.as_secs_f64() * 1e3,
    })
}

struct Host {
    id: HostId,
    host: NodeHost,
    /// The group for small writes, then those that share the data.
    groups: Vec<Group<Bulk>>,
}

impl Host {
    fn open(dir: &Path, id: u64, groups: u64, options: &Options) -> Result<Self, BoxError> {
        let host = NodeHost::builder(NodeHostConfig {
            data_dir: dir.join(format!("host-{id}")),
            host_id: HostId(id),
            deployment_id: 1,
            listen_address: "127.0.0.1:0".parse()?,
            ..NodeHostConfig::default()
        });
        let host = host.waive_catalog().open()?;
        let start = ReplicaStart::bootstrap((1..=HOSTS as u64).map(|n| (ReplicaId(n), HostId(n))));
        let mut config = GroupConfig { replica: ReplicaId(id), preferred_leader: ReplicaId(1), ..Default::default() };
        config.election_timeout_ms = options.election_timeout_ms.unwrap_or(config.election_timeout_ms);
        let spec = |group| (start.clone(), GroupConfig { group: GroupId(group), ..config.clone() }, Bulk::default());
        let groups = host.start_replicas((1..=groups + 1).map(spec))?;
        Ok(Self { id: HostId(id), host, groups })
    }

    fn connect_directly(&self, other: &Self) {
        self.host.set_peer_address(other.id, other.host.local_address());
        other.host.set_peer_address(self.id, self.host.local_address());
    }

    fn route_over(&self, link: &Arc<Link>, to: &Self) -> io::Result<Relay> {
        let relay = Relay::start(to.host.local_address(), link)?;
        self.host.set_peer_address(to.id, relay.address());
        Ok(relay)
    }

    /// Writes to the groups in turn, with up to `pipeline` commands in flight.
    fn write(&self, commands: u64, command_bytes: u64, pipeline: u64) -> Result<(), BoxError> {
        // The first byte of an encoded command is its kind.
        let command = BulkCommand::Noise(&PAYLOAD[1..command_bytes as usize]);
        let mut pending = VecDeque::new();
        for group in self.groups[1..].iter().cycle().take(commands as usize) {
            pending.push_back(group.propose(command, TIMEOUT)?);
            if pending.len() as u64 == pipeline {
                pending.pop_front().expect("one was just pushed").wait()?;
            }
        }
        Ok(pending.into_iter().try_for_each(|pending| pending.wait().map(drop))?)
    }

    /// Replaces each group's log with a snapshot of this size.
    fn save(&self, bytes: u64) -> Result<(), BoxError> {
        for group in &self.groups[1..] {
            group.propose(BulkCommand::Resize(bytes), TIMEOUT)?.wait()?;
        }
        save_all(&self.groups[1..])
    }
}

/// Returns the duration of `transfer`, and that of the slowest small write meanwhile.
fn measure(
    hosts: &[Host],
    transfer: impl FnOnce() -> Result<(), BoxError> + Send,
) -> Result<(Duration, Duration), BoxError> {
    thread::scope(|scope| {
        let begun = Instant::now();
        let transfer = scope.spawn(move || transfer().map(|()| begun.elapsed()));
        let mut pause = Duration::ZERO;
        while !transfer.is_finished() {
            pause = pause.max(write_small(hosts)?);
            thread::sleep(WRITE_INTERVAL);
        }
        Ok((transfer.join().expect("the transfer does not panic")?, pause))
    })
}

/// Times a small write until all hosts have applied it.
fn write_small(hosts: &[Host]) -> Result<Duration, BoxError> {
    let begun = Instant::now();
    hosts[0].groups[0].propose(BulkCommand::Noise(&[]), TIMEOUT)?.wait()?;
    wait_applied(hosts, 0)?;
    Ok(begun.elapsed())
}

/// Waits until all hosts have applied what the leader has committed.
fn wait_applied(hosts: &[Host], group: usize) -> Result<(), BoxError> {
    let commit = hosts[0].groups[group].info().commit;
    for host in hosts {
        host.groups[group].wait_applied(commit, TIMEOUT)?.wait()?;
    }
    Ok(())
}

/// Times a plain TCP copy over the link.
fn copy(link: &Arc<Link>, bytes: u64) -> io::Result<Duration> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let relay = Relay::start(listener.local_addr()?, link)?;
    let mut sender = TcpStream::connect(relay.address())?;
    let (mut receiver, _) = listener.accept()?;
    let begun = Instant::now();
    let sending = thread::spawn(move || io::copy(&mut io::repeat(7).take(bytes), &mut sender));
    io::copy(&mut receiver, &mut io::sink())?;
    sending.join().expect("copying does not panic")?;
    Ok(begun.elapsed())
}
