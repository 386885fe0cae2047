//! Simulations with factories and splits.

use longboat::testing::{FailureKind, Simulation};
use longboat::{Concurrent, Factory, Machine, MachineError, SplitRefusal};
use testkit::{InMemory, KEYS, Shard, State, Viewed, assert_has};

fn simulation<S>(machine: fn() -> S) -> Simulation<S>
where
    S: Machine<Command = u64, Output = u64, Query = (), Answer = Shard>,
{
    let factory = move |_: &_| Ok(Factory::new("shard", move |_, _| Ok(machine())));
    Simulation::with_factory(factory, |random| random.below(KEYS), |_| ())
        .splits(|random| vec![random.below(KEYS) as u8])
        .seeds(0..3)
}

#[test]
fn groups_that_copy_their_children_pass_and_replay_exactly() {
    let run = || simulation(InMemory::<Shard>::default).try_run().unwrap();
    let report = run();
    assert!(report.splits >= 3, "{report:?}");
    assert_eq!(run(), report);
    assert!(simulation::<Viewed<_>>(|| Concurrent(InMemory::<Shard>::default())).try_run().unwrap().splits >= 3);
}

/// A shard whose split point depends on how many splits the process has seen.
#[derive(Clone, Default)]
struct Drifting(Shard);

impl State for Drifting {
    type Query = ();
    type Answer = Shard;

    fn apply(&mut self, key: u64) -> u64 {
        self.0.apply(key)
    }

    fn lookup(&self, (): ()) -> Result<Shard, MachineError> {
        self.0.lookup(())
    }

    fn to_words(&self) -> Vec<u64> {
        self.0.to_words()
    }

    fn from_words(words: &[u64]) -> Self {
        Self(Shard::from_words(words))
    }

    fn split(&mut self, _: &[u8]) -> Result<Self, SplitRefusal> {
        thread_local!(static CALLS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) });
        CALLS.set(CALLS.get() + 1);
        self.0.split(&[(1 + CALLS.get() % (KEYS - 1)) as u8]).map(Self)
    }
}

#[test]
fn a_nondeterministic_split_is_caught() {
    let failure = simulation(InMemory::<Drifting>::default).try_run().unwrap_err();
    assert_has(&failure.to_string(), "the replica diverged");
    assert_has(&failure.to_string(), "the split of group");
}

#[test]
fn a_run_in_which_every_command_is_refused_fails() {
    let refused = Simulation::new(|_| InMemory::<Shard>::default(), |_| KEYS, |_| ()).first_command(&0);
    assert_eq!(refused.seeds(0..2).commands(20).try_run().unwrap_err().kind, FailureKind::NothingApplied);
}

#[test]
fn a_factory_of_another_type_is_reported() {
    let factory = |_: &_| Ok(Factory::new("shard", |_, _| Ok(InMemory::<Drifting>::default())));
    let failure = Simulation::<InMemory<Shard>>::with_factory(factory, |_| 0, |_| ()).try_run().unwrap_err();
    assert_has(&failure.message, "the factory does not build");
}
