//! Measures the writes of light groups while one group applies batches of slow commands.

use crate::harness::cluster::{BoxError, Cluster, ClusterConfig};
use crate::report::{Latencies, rows};
use longboat::{Group, Index, MachineError, StateMachine, Threads};
use serde::Serialize;
use std::io::{Read, Write};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(600);

/// The load.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Light groups, which get one write at a time in turn.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub groups: u32,
    /// Batches for the busy group, one after another.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub batches: u32,
    /// Commands per batch.
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..=4000))]
    pub batch: u32,
    /// How long each of those commands sleeps, in microseconds.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(..=100_000))]
    pub command_us: u64,
    /// Give each worker its own thread instead of using the compact layout.
    #[arg(long)]
    pub separate: bool,
}

/// The results of the benchmark.
#[derive(Clone, Debug, Serialize)]
pub struct BusyNeighbourReport {
    /// The mean duration of a batch.
    pub batch_s: f64,
    /// The median latency of the light groups' writes.
    pub p50_us: f64,
    /// The longest latency of the light groups' writes.
    pub max_us: f64,
    /// The terms by which all groups together advanced.
    pub elections: u64,
    /// Failed commands, in any group.
    pub errors: usize,
}

impl BusyNeighbourReport {
    /// The report as a table.
    pub fn table(&self) -> String {
        let table = [
            ("busy group, per batch", format!("{:.2} s", self.batch_s)),
            ("other groups, median write", format!("{:.1} ms", self.p50_us / 1e3)),
            ("other groups, longest write", format!("{:.1} ms", self.max_us / 1e3)),
            ("elections", self.elections.to_string()),
            ("errors", self.errors.to_string()),
        ];
        "busy-neighbour: three hosts in this process, one apply worker each, fsync on\n".to_owned() + &rows(&table)
    }
}

/// Runs the load on hosts in directories under `dir`.
///
/// # Errors
/// If the cluster cannot be started or closed, or a proposal is refused.
pub fn run(options: &Options, dir: &Path) -> Result<BusyNeighbourReport, BoxError> {
    let threads = if options.separate { Threads::Separate } else { Threads::Compact };
    let config = ClusterConfig {
        dir: dir.into(),
        groups: options.groups as usize + 1,
        apply_workers: 1,
        threads,
        ..Default::default()
    };
    let cluster = Cluster::<Sleeper>::start(&config)?;
    let groups: Vec<_> = cluster.groups.iter().map(|handles| handles[0].clone()).collect();
    for group in &groups {
        group.propose(0, TIMEOUT)?.wait()?;
    }
    let terms = || groups.iter().map(|group| group.info().term.0).sum::<u64>();
    let (terms_before, began, mut latencies) = (terms(), Instant::now(), Latencies::default());
    let errors = thread::scope(|scope| {
        let (busy, mut errors) = (scope.spawn(|| write_batches(&groups[0], options)), 0);
        for group in groups[1..].iter().cycle().take_while(|_| !busy.is_finished()) {
            let sent = Instant::now();
            errors += usize::from(group.propose(0, TIMEOUT)?.wait().is_err());
            latencies.record(sent.elapsed().as_nanos() as u64, 1);
        }
        busy.join().map_err(|_| "the busy group's client panicked")?.map(|failed| failed + errors)
    })?;
    let report = BusyNeighbourReport {
        batch_s: began.elapsed().as_secs_f64() / f64::from(options.batches),
        p50_us: latencies.micros(0.5),
        max_us: latencies.micros(1.0),
        elections: terms() - terms_before,
        errors,
    };
    cluster.close()?;
    Ok(report)
}

/// Returns the number of failed commands.
fn write_batches(group: &Group<Sleeper>, options: &Options) -> Result<usize, BoxError> {
    let mut errors = 0;
    for _ in 0..options.batches {
        let results = group.propose_batch((0..options.batch).map(|_| options.command_us), TIMEOUT)?.wait();
        errors += results.iter().filter(|result| result.is_err()).count();
    }
    Ok(errors)
}

/// A stateless machine whose commands are microseconds to sleep. Spinning would make the hosts compete for cores.
#[derive(Default)]
struct Sleeper;

impl StateMachine for Sleeper {
    type Command = u64;
    type Output = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _: Index, micros: u64) -> Result<(), MachineError> {
        thread::sleep(Duration::from_micros(micros));
        Ok(())
    }

    fn lookup(&self, (): ()) -> Result<(), MachineError> {
        Ok(())
    }

    fn save(&self, _: &mut dyn Write) -> Result<(), MachineError> {
        Ok(())
    }

    fn recover(&mut self, _: &mut dyn Read) -> Result<(), MachineError> {
        Ok(())
    }
}
