//! `longboat-bench`: see `--help`.

#![forbid(unsafe_code)]

use clap::{Args, Parser, Subcommand};
use longboat_bench::BoxError;
use longboat_bench::harness::probe::Probe;
use longboat_bench::harness::process;
use longboat_bench::report::{Report, figures};
use longboat_bench::scenarios::busy_neighbour::{self, BusyNeighbourReport};
use longboat_bench::scenarios::clients::{self, ClientsReport};
use longboat_bench::scenarios::contrast::Scenario;
use longboat_bench::scenarios::crashes::{self, KillReport, ReplaceReport};
use longboat_bench::scenarios::external::{self, ExternalReport};
use longboat_bench::scenarios::failover::{self, FailoverReport};
use longboat_bench::scenarios::founding::{self, FoundingReport};
use longboat_bench::scenarios::gray::{self, GrayReport};
use longboat_bench::scenarios::handover::{self, RollingRestartReport, TransferReport};
use longboat_bench::scenarios::idle::IdleReport;
use longboat_bench::scenarios::interfaces::{self, InterfacesReport};
use longboat_bench::scenarios::interference::InterferenceReport;
use longboat_bench::scenarios::links::LinkReport;
use longboat_bench::scenarios::placement::{self, PlacementReport};
use longboat_bench::scenarios::range_store::{self, RangeStoreReport};
use longboat_bench::scenarios::ranges::{self, RangesReport};
use longboat_bench::scenarios::restart::{CreateReport, RestartReport};
use longboat_bench::scenarios::snapshot::SnapshotReport;
use longboat_bench::scenarios::soak::{self, SoakReport};
use longboat_bench::scenarios::split::{self, SplitReport};
use longboat_bench::scenarios::transactions::{self, TransactionsReport};
use longboat_bench::scenarios::ycsb::{self, YcsbReport};
use longboat_bench::scenarios::{all, contrast, idle, interference, journal, links, restart, snapshot, throughput};
use longboat_io::RealDisk;
use longboat_logdb::{SharedLog, SharedLogConfig};
use longboat_raft::HostId;
use serde::Serialize;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use tracing_subscriber::EnvFilter;

#[cfg(feature = "mimalloc")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Benchmarks for Longboat and for the machine that it runs on.
///
/// Unless noted, three hosts run in this process and communicate over loopback TCP; every write is synced before it
/// counts. Logs go to standard error; RUST_LOG sets the level.
#[derive(Parser)]
#[command(version = longboat::BUILD_VERSION, propagate_version = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Measure a database's load: independent clients, each with one request at a time to a random group.
    ///
    /// Each client is a tokio task that calls `propose` or `read` at the group's leader. --rate offers a fixed load
    /// instead, and --surge measures the recovery from an overload.
    #[command(after_long_help = CLIENTS_FIELDS)]
    Clients(Run<clients::Options>),
    /// Time the creation of many groups, the loss of a host and a restart of all hosts (three host processes).
    ///
    /// The host that leads the most groups is killed with SIGKILL. Once the others lead all groups they are killed too,
    /// and all three are started again.
    #[command(after_long_help = FAILOVER_FIELDS)]
    Failover(Run<failover::Options>),
    /// Time the recovery from a host that is slow, stuck or partly connected.
    ///
    /// In the failover cases, host 1 leads every group at first. Each group has one client on a healthy host, which
    /// waits 50 ms between requests. Groups have the default election timeout of 1 s.
    #[command(after_long_help = GRAY_FIELDS)]
    Gray(Run<gray::Options>),
    /// Measure batch calls: throughput and latency with a fixed number of operations in flight per group.
    ///
    /// Operations go to the group's leader through the public API. Each completed operation is replaced immediately.
    #[command(after_long_help = THROUGHPUT_FIELDS)]
    Throughput(Run<throughput::Options>),
    /// Like `throughput`, with 100% linearizable reads unless --reads is given.
    #[command(after_long_help = THROUGHPUT_FIELDS)]
    Reads(Run<throughput::Options>),
    /// Like `throughput`, with 50% linearizable reads unless --reads is given.
    #[command(after_long_help = THROUGHPUT_FIELDS)]
    Mixed(Run<throughput::Options>),
    /// Measure the log store alone: write multi-group batches with one sync each, then reopen it.
    ///
    /// One thread encodes runs, submits a batch and waits until it is durable. Checkpoints to RocksDB run in the
    /// background.
    #[command(after_long_help = JOURNAL_FIELDS)]
    Journal(Run<journal::Options>),
    /// Time the creation of many groups on three hosts, until each has completed a write.
    Create(Run<restart::CreateOptions>),
    /// Time the founding of three hosts, and the start of new groups by hand with and without a catalog.
    Founding(Run<founding::Options>),
    /// Measure each public way to write and read, with each kind of state machine and several sizes.
    Interfaces(Run<interfaces::Options>),
    /// Time the creation of groups through factories, and the moves of their empty replicas.
    Placement(Run<placement::Options>),
    /// Time a clean restart of three hosts with many groups, until each group has completed a write.
    Restart(Run<restart::Options>),
    /// Drain and restart three hosts in turn under load, and measure the clients' pauses (three host processes and a
    /// client).
    ///
    /// Requests go to any serving host and are not retried; one in four is a linearizable read. Leader balancing is on.
    /// The run fails if a request does. The balance of the leaders is only reported.
    RollingRestart(Run<handover::RollingRestartOptions>),
    /// Measure the CPU time, memory and messages of idle groups, awake or quiesced.
    Idle(Run<idle::Options>),
    /// Run all scenarios, each in its own process (about ten minutes).
    All(Run<all::Options>),
    /// Give one group batches of slow commands and measure the pauses of the others.
    BusyNeighbour(Run<busy_neighbour::Options>),
    /// Scan, verify, split and move a large range in RocksDB, and measure the writes beside it.
    Ranges(Run<ranges::Options>),
    /// Measure longboat-ranges: puts to many ranges, reads through new handles, or the move and split of a large range.
    RangeStore(Run<range_store::Options>),
    /// Measure longboat-txn: transfers and single keys beside a `Kv`, hot accounts, and large transactions.
    ///
    /// A transfer reads two accounts with `get_many`, and writes both. Both key spaces have the same hosts, clients,
    /// keys and ranges; splits by load are off. The run fails if the total of the balances changes.
    Transactions(Run<transactions::Options>),
    /// Load rows into the range store or a bare RocksDB, and run YCSB's workloads on them.
    #[command(after_long_help = YCSB_FIELDS)]
    Ycsb(Run<ycsb::Options>),
    /// Run the range store on more data than memory, while hosts restart, join and leave (three or four host
    /// processes).
    ///
    /// Clients send skewed reads and writes of mixed sizes, scans, a queue with a watch, and span deletions. The run
    /// fails if any data is wrong, a request fails, a host exceeds its memory limit, or memory or disk keep growing in
    /// a run of at least 15 minutes. The defaults need 25 GiB of disk.
    Soak(Run<soak::Options>),
    /// Measure external clients of the range store: their rate, many at once, and many in turn (three host processes).
    ///
    /// Half of the clients that come and go are killed. The run fails if a request of a long-lived client does, health
    /// has a finding afterwards, or a host's memory keeps growing. The rate is compared with that of a host without
    /// replicas.
    ExternalClients(Run<external::Options>),
    /// Split groups under load and measure the pause of their writes.
    Split(Run<split::Options>),
    /// Put half of the load on one group and measure the latency of the others.
    Skewed(Run<contrast::Options>),
    /// Put one host behind a slow link and measure the effect on throughput.
    SlowFollower(Run<contrast::Options>),
    /// Measure large commands, catch-up and a snapshot over a link with a finite rate and a delay.
    #[command(after_long_help = LINKS_FIELDS)]
    Links(Run<links::Options>),
    /// Close one host and measure the effect on throughput and memory.
    DeadFollower(Run<contrast::Options>),
    /// Transfer the leadership of all groups to another host under load (three host processes and a client).
    Transfer(Run<handover::TransferOptions>),
    /// Replace one replica of every group under load, killing the caller half-way and resuming from another host
    /// (four host processes and a client).
    Replace(Run<crashes::ReplaceOptions>),
    /// Kill all hosts under load at random times, and check that no acknowledged write is lost (three host processes
    /// and a client).
    Kill(Run<crashes::KillOptions>),
    /// Measure saving, sending and recovering snapshots, relative to this machine's raw speed.
    Snapshot(Run<snapshot::Options>),
    /// Draw the plots of a report again.
    Plot {
        /// A `latest.json` or `compare.json`. The plots are written beside it.
        file: PathBuf,
    },
    /// Measure this machine: fdatasync latency, loopback round trips and sequential writes.
    Probe {
        /// Directory for a temporary 64 MiB file [default: a new directory in the current one]
        #[arg(long)]
        dir: Option<PathBuf>,
        /// Print one line of JSON instead of a table.
        #[arg(long)]
        json: bool,
    },
}

/// A scenario's options, and the flags that all scenarios have.
#[derive(Args)]
struct Run<O: Args> {
    #[command(flatten)]
    options: O,
    /// Parent of the temporary data directories [default: a new directory in the current one]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Print one line of JSON per result instead of a table.
    #[arg(long)]
    json: bool,
}

/// A report, after the fields with which every scenario's JSON begins.
#[derive(Serialize)]
struct Labeled<'a, R> {
    system: &'a str,
    scenario: &'a str,
    #[serde(flatten)]
    report: &'a R,
}

impl<O: Args> Run<O> {
    fn in_dir(&self, f: impl FnOnce(&O, &Path) -> Result<(), BoxError>) -> Result<(), BoxError> {
        in_dir(self.dir.clone(), |dir| f(&self.options, dir))
    }

    fn print<R: Serialize>(
        &self,
        scenario: &str,
        report: &R,
        table: impl FnOnce(&R) -> String,
    ) -> Result<(), BoxError> {
        print(self.json, &Labeled { system: "longboat", scenario, report }, |_| table(report))
    }

    /// Runs a scenario and prints its report.
    fn report<R: Serialize>(
        &self,
        scenario: &str,
        run: impl FnOnce(&O, &Path) -> Result<R, BoxError>,
        table: impl FnOnce(&R) -> String,
    ) -> Result<(), BoxError> {
        self.in_dir(|options, dir| self.print(scenario, &run(options, dir)?, table))
    }
}

/// The default log filter. Hosts learn each other's ports one by one and refuse early connections, which is harmless.
const LOG_DEFAULT: &str = "warn,longboat_transport=error";

const CLIENTS_FIELDS: &str = "\
Fields of the JSON line. Counts and times cover the measured interval unless noted.
  system, scenario              longboat, clients
  groups, hosts, payload, reads, zipf, rtt_ms, rate, client_threads, remote
                                as given
  sessions                      whether proposals used client sessions
  clients                       as given; 0 with --rate
  ready                         whether all groups had leaders within --ready-limit; if not, there was no load
  leaderless                    groups without a leader at that limit
  start_s, elected_s            from opening the first host until all replicas were started, and until all groups had
                                leaders; null if not reached
  ops_per_s                     completed requests per second: the sum of proposals_per_s and reads_per_s
  cpu_us_per_op                 user and system time of the whole process, clients and relays included, per request
  cores                         CPU time over elapsed time
  p50_us, p99_us, p999_us, max_us
                                latency of completed requests; with --rate it includes any lag of the load generator
                                beyond the 2 ms of its timer
  errors, errors_by_cause       failed requests, which are not retried; `unsent` ones were beyond --inflight-max
  elections                     the increase of all groups' terms
  fdatasyncs, entries_per_fdatasync
                                syncs of all journals, and log entries per sync
  rss_mb, peak_rss_mb           resident memory at the end, and its peak since the process started
  rss_per_replica_kb            memory per replica once all groups have leaders, before load
  series                        ops_per_s, p99_us and rss_mb of each second
  roles                         per kind of thread (core, poll, step, apply, log, housekeeping, read, snapshot,
                                rocksdb, clients, relay and others): threads, cores, system_cores (the part in the kernel),
                                busiest_cores (of one thread) and cpu_us_per_op
  serial_threads                per host and role (log, housekeeping, and poll with --threads separate), for each operation
                                that passes through that host: cpu_us_per_op, disk_us_per_op (the elapsed time of writes
                                and syncs), and ceiling_per_s (the rate at which that CPU time would fill a core);
                                a role that has used no measurable CPU time is left out
  surge                         null without --surge; it follows the measured interval
    offered_per_s, ops_per_s    requests per second that were due, and that completed, during the surge
    recovered_s                 from the end of the surge to the end of the first second in which the ordinary load
                                is back at 90% of its rate, also on average with the next two; null if not reached
    after_per_s                 the ordinary load's rate in each second after the surge
    lag_entries                 the committed entries that replicas lack, at the end of the surge and of each such second
    caught_up_s                 the first of those times at which that is at most a tenth of a second's requests
    errors_by_cause, elections, peak_rss_mb
                                as above, for the surge and the recovery";

const FAILOVER_FIELDS: &str = "\
Fields of the JSON line. A time is null if it was not reached within --limit; later phases are then skipped.
  system, scenario, groups      longboat, failover, as given
  ready                         whether all three phases finished
  election_timeout_s            the groups' shortest election timeout
  groups_lost                   groups that the killed host led
  create, loss, restart         the phases, timed from the first start call, the kill, and the start of the first process:
    started_s                   until all replicas were started; 0 for the loss
    leaders_s                   until every running replica knew a running leader and had applied its commit index
    probes, served              random groups that were sent a write every 50 ms from started_s on, and those that
                                completed one; for the loss, groups that the killed host led
    served_p50_s, served_max_s  until a probed group completed a write
    served_p50_timeouts, served_max_timeouts
                                the same in election timeouts";

const GRAY_FIELDS: &str = "\
Fields of the JSON lines, one per case. A time counts from the start of the fault, and is null if it was not reached.
  system, scenario, case, groups
                             longboat, gray, as given
  served_s                   until every client has completed a request
  longest_pause_s            the longest time for which a client completed none
  stalls                     the most pauses of over a second that one client had
  leaders_left_s             until other hosts than host 1 led all groups, and went on doing so
  elections                  the increase of all groups' terms
In place of the last two, slow-load, slow-target and missed-splits have:
  done_s                     until the follower had caught up, the host was retired, or the last host was back
  snapshots                  installed by the replicas that run at the end, since they started";

const THROUGHPUT_FIELDS: &str = "\
Fields of the JSON line. Counts and times cover the measured interval unless noted.
  system, scenario          longboat, throughput
  groups, payload, inflight as given
  proposals_per_s           proposals that were committed, applied and seen by their client, per second
  reads_per_s               linearizable reads that were answered, per second
  cpu_us_per_op             user and system time of the whole process, clients included, per proposal or read, in us
  cores                     CPU time over elapsed time
  p50_us, p99_us, p999_us   latency from call to completion as the client sees it, in us
  fdatasyncs                syncs of the three hosts' journals
  entries_per_fdatasync     log entries per sync; a proposal is an entry on each of three hosts
  peak_rss_mb               peak resident memory since the process started
  rss_per_replica_kb        memory per replica once all groups have leaders, before load
  start_s                   from opening the first host until all replicas were started
  elected_s                 from opening the first host until all groups had leaders
  errors                    operations that failed or were refused; each was replaced by a new one";

const LINKS_FIELDS: &str = "\
Fields of the JSON lines, one per case.
  system, scenario, case     longboat, links, as given
  rate_kib, round_trip_ms    the link out of the leaders' host
  needed_bytes               the commands or the snapshot, times the hosts that lack them
  sent_bytes, bytes_ratio    everything that the link carried, and its ratio to needed_bytes
  elapsed_s                  until all hosts have applied the data; excludes the time to reconnect
  link_use                   needed_bytes over the link's capacity in elapsed_s
  copy_s, copy_ratio         the time for a plain TCP copy of needed_bytes, and its ratio to elapsed_s
  pause_ms                   the longest time for a small write of another group to be applied on all hosts";

const YCSB_FIELDS: &str = "\
Fields of the JSON line. PHASE is load, or the letter of a workload.
  system, scenario             longboat, ycsb
  PHASE_per_s                  completed requests per second
  PHASE_cpu_us                 user and system time of the whole process, clients included, per request
  PHASE_p50_us, PHASE_p99_us, PHASE_max_us
                               latency of the requests
  load_written_ratio           bytes written to the disk per byte and replica, until compactions had settled
  load_tables_ratio            the same for the size of RocksDB's tables and blobs then; it omits rows in memtables
  end_ranges                   ranges after the last workload
  end_least_led_ratio          the smallest share of the rows that a host led then
  end_peak_rss_mb              peak resident memory of the process";

const JOURNAL_FIELDS: &str = "\
Fields of the JSON line.
  system, scenario               longboat, journal
  groups, per_group, payload     as given
  entries_per_s                  durable entries per second
  cpu_us_per_entry               user and system time of the process per entry, checkpoints included, in us
  writer_cpu_us_per_entry        the same for the writer thread only, encoding included
  write_p50_us, write_p99_us     from a batch's submission until it is durable
  journal_bytes_per_entry        bytes written to the journal per entry, padding included
  reopen_s                       time to reopen and recover the store
  entries                        entries written";

fn main() -> ExitCode {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(LOG_DEFAULT));
    let ansi = std::io::stderr().is_terminal();
    tracing_subscriber::fmt().with_env_filter(filter).with_ansi(ansi).with_writer(std::io::stderr).init();
    match run(Arguments::parse().command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("longboat-bench: {error}");
            ExitCode::FAILURE
        }
    }
}

fn load(run: &Run<throughput::Options>) -> Result<(), BoxError> {
    run.in_dir(|options, dir| {
        let (report, counts) = throughput::run(options, dir.to_path_buf(), run.json)?;
        run.print("throughput", &report, Report::table)?;
        if let Some(error) = counts.last_error {
            eprintln!("the last error was: {error}");
        }
        Ok(())
    })
}

fn run(command: Command) -> Result<(), BoxError> {
    match command {
        Command::Clients(run) => run.report("clients", clients::run, ClientsReport::table),
        Command::Failover(run) => run.in_dir(|options, dir| {
            let Some(report) = failover::run(options, dir)? else { return Ok(()) };
            run.print("failover", &report, FailoverReport::table)
        }),
        Command::Gray(run) => run.in_dir(|options, dir| {
            let run_case = |&case| run.print("gray", &gray::run(case, options, dir)?, GrayReport::table);
            options.case.iter().try_for_each(run_case)
        }),
        Command::Throughput(run) => load(&run),
        Command::Reads(run) => load(&Run { options: run.options.with_reads(100), ..run }),
        Command::Mixed(run) => load(&Run { options: run.options.with_reads(50), ..run }),
        Command::Journal(run) => run.in_dir(|options, dir| {
            let store = dir.join("store");
            let open = || -> Result<SharedLog, BoxError> {
                Ok(SharedLog::open(Arc::new(RealDisk), SharedLogConfig::new(&store, HostId(1)))?.log)
            };
            let report = journal::run(options, open)?;
            std::fs::remove_dir_all(&store)?;
            run.print("journal", &report, journal::JournalReport::table)
        }),
        Command::Create(run) => run.report("create", restart::create, CreateReport::table),
        Command::Interfaces(run) => run.report("interfaces", interfaces::run, InterfacesReport::table),
        Command::Founding(run) => run.report("founding", founding::run, FoundingReport::table),
        Command::Placement(run) => run.report("placement", placement::run, PlacementReport::table),
        Command::Restart(run) => run.report("restart", restart::run, RestartReport::table),
        Command::RollingRestart(run) => run.in_dir(|options, dir| {
            let Some(report) = handover::rolling_restart(options, dir)? else { return Ok(()) };
            run.print("rolling-restart", &report, RollingRestartReport::table)?;
            if report.requests_failed == 0 { Ok(()) } else { Err("requests failed".into()) }
        }),
        Command::Idle(run) => run.report("idle", idle::run, IdleReport::table),
        Command::All(run) => run.in_dir(|options, dir| {
            println!("{}", all::run(options, dir, run.json)?.trim_end());
            Ok(())
        }),
        Command::BusyNeighbour(run) => run.report("busy-neighbour", busy_neighbour::run, BusyNeighbourReport::table),
        Command::Ranges(run) => run.report("ranges", ranges::run, RangesReport::table),
        Command::RangeStore(run) => run.report("range-store", range_store::run, RangeStoreReport::table),
        Command::Transactions(run) => run.in_dir(|options, dir| {
            transactions::run(options, dir, |report| run.print("transactions", report, TransactionsReport::table))
        }),
        Command::Ycsb(run) => run.report("ycsb", ycsb::run, YcsbReport::table),
        Command::Soak(run) => run.in_dir(|options, dir| {
            let Some(report) = soak::run(options, dir)? else { return Ok(()) };
            run.print("soak", &report, SoakReport::table)?;
            if report.problems.is_empty() { Ok(()) } else { Err(report.problems.join("; ").into()) }
        }),
        Command::ExternalClients(run) => run.in_dir(|options, dir| {
            let Some(report) = external::run(options, dir)? else { return Ok(()) };
            run.print("external-clients", &report, ExternalReport::table)?;
            if report.problems.is_empty() { Ok(()) } else { Err(report.problems.join("; ").into()) }
        }),
        Command::Split(run) => run.report("split", split::run, SplitReport::table),
        Command::Skewed(run) => contrast(Scenario::Skewed, &run),
        Command::SlowFollower(run) => contrast(Scenario::SlowFollower, &run),
        Command::DeadFollower(run) => contrast(Scenario::DeadFollower, &run),
        Command::Links(run) => run.in_dir(|options, dir| {
            options
                .case
                .iter()
                .try_for_each(|&case| run.print("links", &links::run(case, options, dir)?, LinkReport::table))
        }),
        Command::Kill(run) => run.in_dir(|options, dir| {
            let Some(report) = crashes::kill(options, dir, run.json)? else { return Ok(()) };
            run.print("kill", &report, KillReport::table)?;
            if report.lost == 0 { Ok(()) } else { Err("acknowledged proposals were lost".into()) }
        }),
        Command::Transfer(run) => run.in_dir(|options, dir| {
            let Some(report) = handover::transfer(options, dir)? else { return Ok(()) };
            run.print("transfer", &report, TransferReport::table)?;
            if report.is_good() { Ok(()) } else { Err("not every leader moved, or writes failed".into()) }
        }),
        Command::Replace(run) => run.in_dir(|options, dir| {
            let Some(report) = crashes::replace(options, dir)? else { return Ok(()) };
            run.print("replace", &report, ReplaceReport::table)?;
            if report.is_good() { Ok(()) } else { Err("not every replica was replaced, or writes were lost".into()) }
        }),
        Command::Snapshot(run) => snapshots(&run),
        Command::Plot { file } => {
            let (dir, name) = file.parent().zip(file.file_name()).ok_or("expected the path of a JSON file")?;
            let drawn = figures::draw(dir, &name.to_string_lossy())?;
            drawn.iter().for_each(|(_, file)| println!("{}", dir.join(file).display()));
            if drawn.is_empty() { Err(format!("{} has no runs to plot", file.display()).into()) } else { Ok(()) }
        }
        Command::Probe { dir, json } => in_dir(dir, |dir| print(json, &Probe::run(dir)?, Probe::table)),
    }
}

fn snapshots(run: &Run<snapshot::Options>) -> Result<(), BoxError> {
    // Set the limit first, because it re-executes the process and would leave behind anything created earlier.
    run.options.memory_limit.map_or(Ok(()), process::limit_memory)?;
    if run.options.interference {
        return run.report("snapshot-interference", interference::run, InterferenceReport::table);
    }
    run.report("snapshot", snapshot::run, SnapshotReport::table)
}

fn contrast(scenario: Scenario, run: &Run<contrast::Options>) -> Result<(), BoxError> {
    run.report(scenario.name(), |options, dir| contrast::run(scenario, options, dir), |report| report.table(scenario))
}

fn print<R: Serialize>(json: bool, report: &R, table: impl FnOnce(&R) -> String) -> Result<(), BoxError> {
    println!("{}", if json { serde_json::to_string(report)? } else { table(report) });
    Ok(())
}

/// Runs `f` in `dir`, or in a new directory of the current directory. The new directory is removed afterwards.
fn in_dir(dir: Option<PathBuf>, f: impl FnOnce(&Path) -> Result<(), BoxError>) -> Result<(), BoxError> {
    let made = match &dir {
        Some(_) => None,
        None => Some(tempfile::Builder::new().prefix("longboat-bench-").tempdir_in(".")?),
    };
    let dir = dir.as_deref().or(made.as_ref().map(tempfile::TempDir::path)).expect("given or made");
    std::fs::create_dir_all(dir)?;
    if process::is_in_memory(dir) {
        eprintln!(
            "note: {} is on an in-memory file system, where fsync is free; pass --dir to use a disk",
            dir.display()
        );
    }
    f(dir)
}
