//! `make demo`: kills three servers under load, singly and together, and checks that no acknowledged write is lost.

#![forbid(unsafe_code)]

mod cluster;
mod repair;

use clap::Parser;
use cluster::{Cluster, HOSTS, Plan};
use longboat_drivers::client::{Client, Reply};
use longboat_drivers::progress::Progress;
use longboat_drivers::run_directory;
use longboat_drivers::writes::{self, Acknowledged, Load};
use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// Kill hosts of a three-host key-value cluster under load and check that no acknowledged write is lost.
#[derive(Debug, Parser)]
struct Options {
    /// Kill all three hosts at once, this many times, and check every acknowledged write after each.
    #[arg(long, value_name = "TIMES")]
    torture: Option<usize>,
    /// Run the cluster on client ports 6401 to 6403, without load or faults, until Enter is pressed.
    #[arg(long, conflicts_with = "torture")]
    serve: bool,
    /// Lose two of the three hosts, then found a new cluster from exported snapshots.
    #[arg(long, conflicts_with_all = ["torture", "serve"])]
    repair: bool,
    /// Number of concurrent clients.
    #[arg(long, default_value_t = 48)]
    clients: usize,
    /// Number of Raft groups.
    #[arg(long, default_value_t = 64)]
    groups: u16,
    /// Parent directory for host data, which is deleted on exit [default: the temporary directory]
    #[arg(long)]
    dir: Option<PathBuf>,
}

/// Applied entries between snapshots: few enough that a host that is down for seconds needs a snapshot to catch up.
const SNAPSHOT_ENTRIES: u64 = 1_000;
const COMPACTION_OVERHEAD: u64 = 100;
const ELECTION_TIMEOUT_MS: u64 = 500;
const SERVE_PORTS: [u16; HOSTS] = [6401, 6402, 6403];

fn main() -> ExitCode {
    let options = Options::parse();
    let shown = match options.torture {
        Some(times) => torture(&options, times),
        None if options.serve => serve(&options),
        None if options.repair => repair::repair(&options),
        None => demo(&options),
    };
    match shown {
        Ok(0) => ExitCode::SUCCESS,
        Ok(lost) => {
            eprintln!("demo: {lost} acknowledged writes were lost");
            ExitCode::FAILURE
        }
        Err(error) => {
            eprintln!("demo: {error}");
            ExitCode::FAILURE
        }
    }
}

fn plan(options: &Options) -> Plan {
    Plan {
        groups: options.groups,
        snapshot_entries: SNAPSHOT_ENTRIES,
        compaction_overhead: COMPACTION_OVERHEAD,
        election_timeout_ms: ELECTION_TIMEOUT_MS,
    }
}

/// The extra time that a step of the demo waits on a slow machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// The demo's steps, and the seconds before each.
const SCRIPT: &[(u64, Step)] =
    &[(4, Step::KillFirst), (4, Step::RestartFirst), (4, Step::KillBusiestLeader), (3, Step::End)];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    KillFirst,
    RestartFirst,
    KillBusiestLeader,
    End,
}

/// Runs the script and reports; returns how many acknowledged writes were lost.
fn demo(options: &Options) -> Result<u64, Box<dyn Error>> {
    let start = Instant::now();
    let dir = run_directory("demo", options.dir.as_deref())?;
    let mut progress = Progress::default();
    progress.say(&format!("starting {HOSTS} hosts with {} groups each", options.groups));
    let mut cluster = Cluster::start(dir.path(), plan(options), None)?;
    let elected = cluster.wait_ready()?;
    progress.say(&format!(
        "all groups have leaders after {:.1} s; starting {} clients",
        elected.as_secs_f64(),
        options.clients
    ));
    let load = Load::start("d", options.clients, &cluster.addresses())?;
    let caught_up = run_script(&mut cluster, &load, &mut progress)?;
    let written = load.finish();
    show_snapshots(&cluster, dir.path(), &mut progress)?;

    progress.say("killing and restarting all hosts");
    cluster.poll_stats();
    cluster.kill(0..HOSTS);
    for n in 0..HOSTS {
        cluster.start_host(n)?;
    }
    let restarted = cluster.wait_ready()?;
    let count = writes::count(&written);
    progress.say(&format!("cluster recovered in {:.1} s; reading {count} writes back", restarted.as_secs_f64()));
    let lost = writes::count_lost(&written, &cluster.addresses())?;
    cluster.poll_stats();
    let totals = cluster.totals();
    progress.end();
    println!();
    println!("writes acknowledged          {count}");
    println!("writes lost                  {lost}");
    println!("longest client stall         {:.2} s", writes::longest_pause(&written).as_secs_f64());
    println!("snapshots taken              {}", totals.snapshots_saved);
    println!("log entries compacted        {}", totals.entries_truncated);
    println!("requests failed              {}", writes::failures(&written));
    println!("caught up by snapshot        host 1 installed {caught_up} snapshots");
    println!("time                         {:.0} s", start.elapsed().as_secs_f64());
    println!();
    println!("To try it yourself:  {} --serve", std::env::current_exe()?.display());
    println!(
        "and then             redis-cli -p 6401 set boat long; redis-cli -p 6402 get boat; redis-cli -p 6403 info"
    );
    if caught_up == 0 {
        return Err("host 1 was expected to catch up by snapshot, but installed none".into());
    }
    Ok(lost)
}

/// Requests one snapshot and exports another.
fn show_snapshots(cluster: &Cluster, dir: &Path, progress: &mut Progress) -> Result<(), Box<dyn Error>> {
    let up = cluster.running().ok_or("no host is running")?;
    let mut client = Client::connect(cluster.addresses()[up], Duration::from_secs(20))?;
    let to = dir.join("exports");
    std::fs::create_dir(&to)?;
    let to = to.to_str().ok_or("--dir is not valid UTF-8")?.as_bytes();
    let mut ask = |what: &[&[u8]]| match client.ask(what)? {
        Reply::Simple(line) => Ok(line),
        other => Err(std::io::Error::other(format!("unexpected reply: {other:?}"))),
    };
    let saved = ask(&[b"LONGBOAT", b"SNAPSHOT", b"1"])?;
    progress.say(&format!("requested a snapshot of group 1 on host {}: {saved}", up + 1));
    let exported = ask(&[b"LONGBOAT", b"EXPORT", b"1", to])?;
    let (_, dir) = exported.split_once(" to ").ok_or("the EXPORT reply contains no directory")?;
    let info = longboat::inspect_snapshot(Path::new(dir))?;
    let (index, bytes) = (info.meta.pos.index, info.file_bytes);
    progress.say(&format!("exported and verified a snapshot: index {index}, {bytes} bytes"));
    Ok(())
}

/// Kills and restarts hosts while the load runs. Returns the number of snapshots that the first host installed to catch
/// up.
fn run_script(cluster: &mut Cluster, load: &Load, progress: &mut Progress) -> Result<u64, Box<dyn Error>> {
    let start = Instant::now();
    let (mut caught_up, mut written_before_kill, mut last_step) = (0, 0, start);
    let mut steps = SCRIPT.iter();
    let mut next = steps.next();
    while let Some((pause, step)) = next {
        std::thread::sleep(Duration::from_millis(100));
        cluster.check_running()?;
        cluster.poll_stats();
        let elapsed = start.elapsed();
        progress.show(&format!("{:4.1} s  {} writes acknowledged", elapsed.as_secs_f64(), load.acknowledged()));
        let is_ready = match step {
            // The other hosts have then compacted entries that host 1 lacks.
            Step::RestartFirst => (1..HOSTS).all(|n| cluster.stats(n).entries_truncated > 2 * written_before_kill),
            Step::KillBusiestLeader => cluster.stats(0).snapshots_installed > 0,
            Step::KillFirst | Step::End => true,
        };
        if last_step.elapsed() < Duration::from_secs(*pause) + if is_ready { Duration::ZERO } else { PATIENCE } {
            continue;
        }
        match step {
            Step::KillFirst => {
                progress.say("kill -9 host 1");
                cluster.kill([0]);
                written_before_kill = load.acknowledged();
            }
            Step::RestartFirst => {
                progress.say("restarting host 1");
                cluster.start_host(0)?;
            }
            Step::KillBusiestLeader => {
                let (leader, led) = (cluster.busiest_leader(), cluster.stats(cluster.busiest_leader()).groups_led);
                caught_up = cluster.stats(0).snapshots_installed;
                progress.say(&format!("kill -9 host {}, which leads {led} groups", leader + 1));
                cluster.kill([leader]);
            }
            Step::End => {}
        }
        (next, last_step) = (steps.next(), Instant::now());
    }
    Ok(caught_up)
}

/// Kills all hosts under full load, again and again. Returns how many acknowledged writes were lost.
fn torture(options: &Options, times: usize) -> Result<u64, Box<dyn Error>> {
    let dir = run_directory("demo", options.dir.as_deref())?;
    let mut progress = Progress::default();
    let mut cluster = Cluster::start(dir.path(), plan(options), None)?;
    cluster.wait_ready()?;
    let mut all: Vec<Acknowledged> = Vec::new();
    let mut lost = 0;
    for round in 1..=times {
        let load = Load::start(&format!("t{round}-"), options.clients, &cluster.addresses())?;
        // Vary the kill time relative to the hosts' periodic work.
        std::thread::sleep(Duration::from_millis(1_000 + 137 * (round as u64 % 8)));
        cluster.poll_stats();
        cluster.kill(0..HOSTS);
        let written = load.finish();
        for n in 0..HOSTS {
            cluster.start_host(n)?;
        }
        let ready = cluster.wait_ready()?;
        let new = writes::count(&written);
        all.extend(written);
        let missing = writes::count_lost(&all, &cluster.addresses())?;
        lost += missing;
        progress.say(&format!(
            "kill {round} of {times}: {new} writes acknowledged, {} in total, {missing} lost; recovered in {:.1} s",
            writes::count(&all),
            ready.as_secs_f64()
        ));
    }
    cluster.poll_stats();
    let totals = cluster.totals();
    println!(
        "{times} kills of all hosts: {} writes acknowledged, {lost} lost, {} snapshots taken, {} log entries compacted",
        writes::count(&all),
        totals.snapshots_saved,
        totals.entries_truncated
    );
    Ok(lost)
}

/// Runs the cluster for interactive use.
fn serve(options: &Options) -> Result<u64, Box<dyn Error>> {
    let dir = run_directory("demo", options.dir.as_deref())?;
    let plan = Plan { snapshot_entries: 100_000, compaction_overhead: 10_000, ..plan(options) };
    let mut cluster = Cluster::start(dir.path(), plan, Some(SERVE_PORTS))?;
    cluster.wait_ready()?;
    println!("serving {} groups on ports 6401, 6402 and 6403; press Enter to stop", options.groups);
    println!("  redis-cli -p 6401 set boat long; redis-cli -p 6402 get boat; redis-cli -p 6403 info");
    println!("  redis-benchmark -p 6401 -t set,get -n 200000 -c 50 -P 16 -r 100000 -q");
    std::io::stdin().read_line(&mut String::new())?;
    Ok(0)
}
