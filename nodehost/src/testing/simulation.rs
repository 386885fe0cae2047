//! A seeded run of an application's state machine on simulated hosts: its settings and results.
//!
//! Invariant: a run reads no real clock and no other randomness than its seed, and uses one thread.

mod host;
mod observed;
mod oracle;
mod world;

use super::{Random, Storage};
use longboat_rsm::Machine;
use std::fmt::{self, Debug};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

/// The environment variable that selects one seed.
const SEED_VARIABLE: &str = "LONGBOAT_SEED";
/// Commands per seed. The expected output and answers of each stay in memory.
const COMMANDS: RangeInclusive<u64> = 1..=100_000;

type QueryGenerator<S> = Arc<dyn Fn(&mut Random) -> <S as Machine>::Query + Send + Sync>;

/// Runs your state machine on three simulated hosts, through crashes, power losses, partitions and snapshots.
///
/// A *reference* instance applies each committed command once, without faults. After every batch, recovery and restart, a
/// replica must agree with it on outputs, on the answers to generated queries and, if implemented, on `state_hash`. The
/// hosts run the production engine on the calling thread, so a seed replays exactly.
///
/// # Examples
/// ```
/// # use longboat::{Machine, testing::Simulation};
/// # fn test<Counter: Machine<Command = u64, Output = u64, Query = (), Answer = u64> + Default>() {
/// Simulation::new(|_| Counter::default(), |random| random.below(100), |_| ()).seeds(0..50).run();
/// # }
/// ```
#[must_use = "call `run` to run the simulation"]
pub struct Simulation<S: Machine> {
    machine: Box<dyn Fn(&Storage) -> S>,
    command: Generator<S::Command>,
    query: QueryGenerator<S>,
    seeds: Range<u64>,
    commands: u64,
}

type Generator<T> = Box<dyn Fn(&mut Random) -> T>;

/// A state machine whose results can be compared and shown.
trait Checkable: Machine<Command: Debug, Output: Debug + PartialEq, Query: Debug, Answer: Debug + PartialEq> {}

impl<S> Checkable for S where
    S: Machine<Command: Debug, Output: Debug + PartialEq, Query: Debug, Answer: Debug + PartialEq>
{
}

impl<S> Simulation<S>
where
    S: Machine<Command: Debug, Output: Debug + PartialEq, Query: Debug, Answer: Debug + PartialEq>,
{
    /// Creates a simulation from functions that create an empty state machine, a command and a query.
    ///
    /// The generators must depend only on their argument. Draw keys from a small range, so that commands and queries
    /// meet. An encoded command may have at most 256 KiB.
    pub fn new(
        machine: impl Fn(&Storage) -> S + 'static,
        command: impl Fn(&mut Random) -> S::Command + 'static,
        query: impl Fn(&mut Random) -> S::Query + Send + Sync + 'static,
    ) -> Self {
        Self {
            machine: Box::new(machine),
            command: Box::new(command),
            query: Arc::new(query),
            seeds: 0..20,
            commands: 200,
        }
    }

    /// Sets the seeds to run. Default: `0..20`. Panics if the range is empty.
    #[track_caller]
    pub fn seeds(self, seeds: Range<u64>) -> Self {
        assert!(!seeds.is_empty(), "seeds is {seeds:?}: must not be empty");
        Self { seeds, ..self }
    }

    /// Sets how many commands each seed commits while faults occur. Default: 200. Panics outside 1 to 100,000.
    #[track_caller]
    pub fn commands(self, commands: u64) -> Self {
        assert!(COMMANDS.contains(&commands), "commands is {commands}: must be within {COMMANDS:?}");
        Self { commands, ..self }
    }

    /// Runs each seed, or only the one in the environment variable `LONGBOAT_SEED`.
    ///
    /// # Panics
    /// At the first failure, with its seed, cause and preceding events. Also if `LONGBOAT_SEED` is not a number.
    #[track_caller]
    pub fn run(&self) -> Report {
        let outcome = match std::env::var_os(SEED_VARIABLE).filter(|text| !text.is_empty()) {
            None => self.try_run(),
            Some(text) => match text.to_str().and_then(|text| text.parse::<u64>().ok()) {
                Some(seed) => self.run_seeds([seed]),
                None => panic!("{SEED_VARIABLE} is {text:?}: must be a number"),
            },
        };
        match outcome {
            Ok(report) => report,
            Err(failure) => panic!("{failure}"),
        }
    }

    /// Runs each seed, regardless of `LONGBOAT_SEED`.
    ///
    /// # Errors
    /// Returns the first failure.
    pub fn try_run(&self) -> Result<Report, Failure> {
        self.run_seeds(self.seeds.clone())
    }

    fn run_seeds(&self, seeds: impl IntoIterator<Item = u64>) -> Result<Report, Failure> {
        seeds.into_iter().try_fold(Report::default(), |report, seed| world::run(self, seed, report))
    }
}

impl<S: Machine> Debug for Simulation<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Simulation")
            .field("seeds", &self.seeds)
            .field("commands", &self.commands)
            .finish_non_exhaustive()
    }
}

/// What a successful [`Simulation`] exercised, summed over its seeds and replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// Seeds that ran.
    pub seeds: u64,
    /// Commands that were committed.
    pub commands: u64,
    /// Power losses, kills and shutdowns of a host.
    pub crashes: u64,
    /// Partitions that isolated a host.
    pub partitions: u64,
    /// Complete saves of the state.
    pub saves: u64,
    /// Complete recoveries from a snapshot.
    pub recoveries: u64,
    /// Opens of on-disk storage that held commands.
    pub reopens: u64,
    /// Answers that matched the reference. Queries that fail on both sides do not count.
    pub answers: u64,
    /// The simulated time.
    pub elapsed: Duration,
}

/// A failed seed of a [`Simulation`]. `Debug` and `Display` both print the full report.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Failure {
    /// The seed that replays the failure.
    pub seed: u64,
    /// Where the failure was detected.
    pub kind: FailureKind,
    /// What differed or failed, and the likely cause.
    pub message: String,
    /// The last faults, starts and recoveries, oldest first.
    pub events: Vec<String>,
}

/// Where a [`Failure`] was detected. The cause may be earlier: a query can miss a difference that a later one finds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum FailureKind {
    /// A replica's output or state differed from the reference after it applied a batch.
    Apply,
    /// A replica's state differed from the reference after it recovered from a snapshot.
    Recover,
    /// On-disk storage did not match the index that `open` returned, or had lost durable commands.
    Open,
    /// The state machine or a generator returned an error or panicked, or a host could not run.
    Error,
    /// The group made no progress for a minute of simulated time.
    Stalled,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {} failed: {}", self.seed, self.message)?;
        self.events.iter().try_for_each(|event| writeln!(f, "  {event}"))?;
        write!(f, "to replay, run this test with {SEED_VARIABLE}={}", self.seed)
    }
}

impl Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Failure {}
