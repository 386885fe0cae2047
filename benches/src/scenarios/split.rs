//! Measures how long a split pauses the writes of its group, and how soon the child commits.

use crate::harness::cluster::{BoxError, Cluster, ClusterConfig, leader_of};
use crate::report::{Latencies, rows};
use longboat::{Factory, Group, GroupId, Index, MachineError, Split, SplitRefusal, StateMachine};
use serde::Serialize;
use std::io::{Read, Write};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(600);
const MACHINE_TYPE: &str = "blob";
/// The writes before each split that measure the normal latency.
const WRITES_BEFORE: usize = 20;

/// The groups to split.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Groups, which are split in half one after another.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub groups: u32,
    /// The state of each group before its split, in KiB.
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=1 << 20))]
    pub state_kb: u64,
}

/// The results of the benchmark.
#[derive(Clone, Debug, Serialize)]
pub struct SplitReport {
    /// The number of splits.
    pub groups: u32,
    /// The state of each group before its split, in KiB.
    pub state_kb: u64,
    /// The median latency of a write without a split.
    pub write_p50_ms: f64,
    /// The median pause. A split's pause is the latency of the longest write that overlaps it.
    pub pause_p50_ms: f64,
    /// The longest pause.
    pub pause_max_ms: f64,
    /// The median time from a request until the child has committed an entry and the request completes.
    pub split_p50_ms: f64,
    /// The longest such time.
    pub split_max_ms: f64,
}

impl SplitReport {
    /// The report as a table.
    pub fn table(&self) -> String {
        let (groups, state_kb) = (self.groups, self.state_kb);
        let head = format!("split: {groups} groups of {state_kb} KiB on three hosts in this process, fsync on\n");
        let table = [
            ("write without a split, median", self.write_p50_ms),
            ("write pause, median", self.pause_p50_ms),
            ("write pause, longest", self.pause_max_ms),
            ("until the child commits, median", self.split_p50_ms),
            ("until the child commits, longest", self.split_max_ms),
        ];
        head + &rows(&table.map(|(name, ms)| (name, format!("{ms:.1} ms"))))
    }
}

/// Splits the groups on hosts in directories under `dir`.
///
/// # Errors
/// If the cluster cannot be started or closed, or a write or a split fails.
pub fn run(options: &Options, dir: &Path) -> Result<SplitReport, BoxError> {
    let factory = || Factory::new(MACHINE_TYPE, |_, _| Ok(Blob::default()));
    let config = ClusterConfig {
        dir: dir.into(),
        groups: options.groups as usize,
        factory: Some(factory),
        ..Default::default()
    };
    let cluster = Cluster::<Blob>::start(&config)?;
    let [mut writes, mut pauses, mut splits] = <[Latencies; 3]>::default();
    let bytes = options.state_kb << 10;
    for (child, handles) in (u64::from(options.groups) + 1..).zip(&cluster.groups) {
        let parent = &handles[leader_of(handles).unwrap_or(0)];
        parent.propose(bytes, TIMEOUT)?.wait()?;
        for _ in 0..WRITES_BEFORE {
            writes.record(timed_write(parent)?, 1);
        }
        let (pause, took) = split_under_load(parent, GroupId(child))?;
        pauses.record(pause, 1);
        splits.record(took, 1);
        let kept = parent.read((), TIMEOUT)?.wait()?;
        if kept != bytes / 2 {
            return Err(format!("group {} has {kept} of {bytes} bytes after its split", parent.id()).into());
        }
    }
    cluster.close()?;
    Ok(SplitReport {
        groups: options.groups,
        state_kb: options.state_kb,
        write_p50_ms: writes.micros(0.5) / 1e3,
        pause_p50_ms: pauses.micros(0.5) / 1e3,
        pause_max_ms: pauses.micros(1.0) / 1e3,
        split_p50_ms: splits.micros(0.5) / 1e3,
        split_max_ms: splits.micros(1.0) / 1e3,
    })
}

/// Writes without a break during a split. Returns the longest write and the duration of the split, in nanoseconds.
fn split_under_load(parent: &Group<Blob>, child: GroupId) -> Result<(u64, u64), BoxError> {
    thread::scope(|scope| {
        let split = scope.spawn(|| {
            let began = Instant::now();
            parent.split(child, MACHINE_TYPE, &[], TIMEOUT)?.wait().map(|_| began.elapsed().as_nanos() as u64)
        });
        let mut longest = timed_write(parent)?;
        while !split.is_finished() {
            longest = longest.max(timed_write(parent)?);
        }
        Ok((longest, split.join().map_err(|_| "the split's client panicked")??))
    })
}

fn timed_write(group: &Group<Blob>) -> Result<u64, BoxError> {
    let began = Instant::now();
    group.propose(0, TIMEOUT)?.wait()?;
    Ok(began.elapsed().as_nanos() as u64)
}

/// Incompressible bytes. A command appends that many, and a split moves the second half.
#[derive(Default)]
struct Blob(Vec<u8>);

impl StateMachine for Blob {
    type Command = u64;
    type Output = ();
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, index: Index, bytes: u64) -> Result<(), MachineError> {
        let from = self.0.len();
        self.0.resize(from + bytes as usize, 0);
        fastrand::Rng::with_seed(index.0).fill(&mut self.0[from..]);
        Ok(())
    }

    fn lookup(&self, (): ()) -> Result<u64, MachineError> {
        Ok(self.0.len() as u64)
    }

    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        Ok(out.write_all(&self.0)?)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        self.0.clear();
        input.read_to_end(&mut self.0)?;
        Ok(())
    }

    fn check_split(&self, _: &Split) -> Result<(), SplitRefusal> {
        Ok(())
    }

    fn save_split(&self, _: &Split, out: &mut dyn Write) -> Result<(), MachineError> {
        Ok(out.write_all(&self.0[self.0.len() / 2..])?)
    }

    fn apply_split(&mut self, _: &Split) -> Result<(), MachineError> {
        self.0.truncate(self.0.len() / 2);
        Ok(())
    }
}
