//! A seeded run of an application's state machine on simulated hosts: its settings and results.
//!
//! Invariant: a run reads no real clock and no randomness except from its seed, and uses one thread.

mod host;
mod observed;
mod oracle;
mod references;
mod world;

use super::{Random, Storage};
use crate::Factory;
use bytes::{Bytes, BytesMut};
use longboat_engine::MachineFactory;
use longboat_rsm::{Codec, DynMachine, Machine, MachineError};
use std::fmt::{self, Debug};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

/// The environment variable that selects one seed.
const SEED_VARIABLE: &str = "LONGBOAT_SEED";
const SEEDS: Range<u64> = 0..20;
const DEFAULT_COMMANDS: u64 = 200;
/// Commands per seed. The expected output and answers of each command stay in memory.
const COMMANDS: RangeInclusive<u64> = 1..=100_000;

type QueryGenerator<S> = Arc<dyn Fn(&mut Random) -> <S as Machine>::Query + Send + Sync>;

/// Runs your state machine on three simulated hosts, through crashes, power losses, partitions and snapshots.
///
/// A *reference* instance applies each committed command once, without faults. After every batch, recovery and restart,
/// a replica must agree with the reference on outputs, on the answers to generated queries and, if implemented, on
/// `state_hash`. The hosts run the production engine on the calling thread, so a seed replays exactly.
///
/// The run of each seed takes a snapshot every 5 to 40 entries, and crashes hosts at writes inside `apply_batch`,
/// `sync`, `recover` and `open`. Two queries that both fail count as equal. A real directory is copied at each crash,
/// which undoes the writes of `Drop` and `close_state_machine`. A state machine with attached snapshot files must keep
/// them in its `Storage`.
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
    /// Called at each start of a host.
    machines: Box<BuildMachines>,
    has_factory: bool,
    first_command: Option<Bytes>,
    split: Option<Generator<Vec<u8>>>,
    command: Generator<S::Command>,
    query: QueryGenerator<S>,
    seeds: Range<u64>,
    commands: u64,
}

type BuildMachines = dyn Fn(&Storage) -> Result<Machines, MachineError>;
type Generator<T> = Box<dyn Fn(&mut Random) -> T>;

/// The source of a simulated host's state machines until its next restart: a single instance, or a factory.
enum Machines {
    One(Box<dyn DynMachine>),
    Factory(Arc<dyn MachineFactory>),
}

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
    /// The generators must depend only on their argument. Draw keys from a small range, so that queries read the keys
    /// that commands write. An encoded command may have at most 256 KiB.
    pub fn new(
        machine: impl Fn(&Storage) -> S + 'static,
        command: impl Fn(&mut Random) -> S::Command + 'static,
        query: impl Fn(&mut Random) -> S::Query + Send + Sync + 'static,
    ) -> Self {
        Self {
            machines: Box::new(move |storage| Ok(Machines::One(machine(storage).into_dyn()))),
            has_factory: false,
            first_command: None,
            split: None,
            command: Box::new(command),
            query: Arc::new(query),
            seeds: SEEDS,
            commands: DEFAULT_COMMANDS,
        }
    }

    /// Like [`Simulation::new`], with a [`Factory`] of `S`, so that groups can [split](Self::splits) and share a store.
    ///
    /// `factory` is called at each start of a host, whose groups share the [`Storage`]. The factory's `config` is not
    /// used.
    pub fn with_factory(
        factory: impl Fn(&Storage) -> Result<Factory, MachineError> + 'static,
        command: impl Fn(&mut Random) -> S::Command + 'static,
        query: impl Fn(&mut Random) -> S::Query + Send + Sync + 'static,
    ) -> Self {
        let machines = move |storage: &Storage| {
            let mut checked = crate::host::factory::checked(&[factory(storage)?]).map_err(MachineError::user)?;
            Ok(Machines::Factory(checked.remove(0)))
        };
        let (command, query) = (Box::new(command), Arc::new(query));
        let (machines, first_command, split) = (Box::new(machines), None, None);
        Self {
            machines,
            has_factory: true,
            first_command,
            split,
            command,
            query,
            seeds: SEEDS,
            commands: DEFAULT_COMMANDS,
        }
    }

    /// Sets a command that every replica applies before any other command, as
    /// [`NewGroup::first_command`](crate::NewGroup::first_command) does.
    pub fn first_command(self, command: &S::Command) -> Self {
        let mut encoded = BytesMut::new();
        command.encode(&mut encoded);
        Self { first_command: Some(encoded.freeze()), ..self }
    }

    /// Also proposes splits with generated arguments, until the run of a seed has five groups. Commands then go to
    /// random groups, and each child is compared with a reference of its own. Panics without a
    /// [factory](Self::with_factory).
    #[track_caller]
    pub fn splits(self, argument: impl Fn(&mut Random) -> Vec<u8> + 'static) -> Self {
        assert!(self.has_factory, "splits need a factory: use Simulation::with_factory");
        Self { split: Some(Box::new(argument)), ..self }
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

    /// Runs each seed, or only the seed in the environment variable `LONGBOAT_SEED`.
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
        let (mut report, mut has_effect, mut last) = (Report::default(), false, 0);
        for seed in seeds {
            let outcome = world::run(self, seed, report)?;
            (report, has_effect, last) = (outcome.report, has_effect || outcome.has_effect, seed);
        }
        if has_effect {
            return Ok(report);
        }
        let advice = "generate commands that it accepts, give it a first_command, or implement state_hash";
        let message =
            format!("none of {} commands changed the state machine, so nothing was tested; {advice}", report.commands);
        Err(Failure { seed: last, kind: FailureKind::NothingApplied, message, events: Vec::new() })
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
    /// The number of times that an on-disk state machine opened storage which already contained applied commands.
    pub reopens: u64,
    /// Answers that matched the reference. Queries that fail on both the replica and the reference do not count.
    pub answers: u64,
    /// Splits that were accepted.
    pub splits: u64,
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

/// Where a [`Failure`] was detected. The cause may be earlier: a query can miss a difference that a later query finds.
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
    /// No command of any seed changed `state_hash`. If the state machine has no hash, no command changed any output or
    /// answer.
    NothingApplied,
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
