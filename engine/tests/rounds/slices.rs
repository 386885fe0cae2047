//! Time slices of the apply worker, with state machines that advance the test's clock.

use crate::single_host::{MILLI, SingleHost, TestClock, voters};
use longboat_engine::{EngineConfig, GroupShared, Worker};
use longboat_io::Clock;
use longboat_raft::{Index, Time};
use longboat_rsm::{Commands, MachineError, PendingBatch, StateMachine};
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;

const BATCH: usize = 2000;

#[derive(Clone, Copy)]
pub enum Style {
    Iterates,
    /// Collects a whole batch before applying it.
    Collects,
    /// Spends this many milliseconds before each batch.
    SetsUp(u64),
}

/// Each command or query is a number of milliseconds, by which it advances the clock.
pub struct Timed(pub Arc<TestClock>, pub Style);

impl StateMachine for Timed {
    type Command = u64;
    type Output = Index;
    type Query = u64;
    type Answer = ();

    fn apply(&mut self, index: Index, millis: u64) -> Result<Index, MachineError> {
        self.lookup(millis).map(|()| index)
    }

    fn apply_batch(&mut self, commands: &mut Commands<'_, u64>, outputs: &mut Vec<Index>) -> Result<(), MachineError> {
        let mut collected = Vec::new();
        match self.1 {
            Style::Iterates => {}
            Style::Collects => collected.extend(&mut *commands),
            Style::SetsUp(millis) => self.lookup(millis)?,
        }
        for (index, millis) in collected.into_iter().chain(commands) {
            outputs.push(self.apply(index, millis)?);
        }
        Ok(())
    }

    fn lookup(&self, millis: u64) -> Result<(), MachineError> {
        self.0.0.fetch_add(millis * MILLI, Ordering::Relaxed);
        Ok(())
    }

    fn save(&self, _: &mut dyn Write) -> Result<(), MachineError> {
        Ok(())
    }

    fn recover(&mut self, _: &mut dyn Read) -> Result<(), MachineError> {
        Ok(())
    }
}

struct Groups {
    single: SingleHost,
    groups: Vec<Arc<GroupShared>>,
}

impl Groups {
    fn start(count: u64, style: Style) -> Self {
        let config = EngineConfig {
            chunk_entries_max: BATCH,
            queue_entries_max: BATCH,
            queue_reads_max: BATCH,
            ..SingleHost::engine()
        };
        let mut single = SingleHost::temporary_with(config);
        let config = SingleHost::config_of;
        let start = |group| single.start_machine(config(group), voters(1), Timed(Arc::clone(&single.clock), style));
        let groups = (1..=count).map(start).collect();
        single.pass(300);
        Self { single, groups }
    }

    /// Commits commands and hands them to the apply worker.
    fn commit(&mut self, group: usize, commands: &[u64]) -> PendingBatch<Index> {
        let parts = self.groups[group].enqueue::<Timed>(commands.iter().copied(), Default::default(), Time(u64::MAX));
        self.single.commit();
        PendingBatch::new(parts.unwrap().into_vec())
    }

    /// The duration of each apply round in milliseconds, until the worker is idle.
    fn rounds(&mut self) -> impl Iterator<Item = u64> {
        std::iter::from_fn(|| {
            let start = self.single.clock.now();
            let work = self.single.host.applies[0].run_round(start);
            work.did.then(|| self.single.clock.now().nanos_since(start) / MILLI)
        })
    }

    fn applied(&self, group: usize) -> u64 {
        self.groups[group].published.applied().0
    }
}

#[test]
fn the_first_slow_batch_after_cheap_ones_is_sliced() {
    let mut host = Groups::start(1, Style::Iterates);
    drop(host.commit(0, &[0; BATCH]));
    assert_eq!(host.rounds().count(), 1);
    let (first, batch) = (host.applied(0) + 1, host.commit(0, &[1; BATCH]));
    assert_eq!(host.rounds().max(), Some(4));
    assert_eq!(batch.wait(), (first..).take(BATCH).map(|index| Ok(Index(index))).collect::<Vec<_>>());
}

#[test]
fn a_machine_that_collects_its_commands_gets_small_batches() {
    let mut host = Groups::start(1, Style::Collects);
    drop(host.commit(0, &[1; BATCH]));
    assert_eq!(host.rounds().max(), Some(24));
}

#[test]
fn a_fixed_cost_per_batch_does_not_keep_batches_small() {
    let mut host = Groups::start(1, Style::SetsUp(30));
    let totals = [(); 3].map(|()| {
        drop(host.commit(0, &[0; BATCH]));
        host.rounds().sum::<u64>()
    });
    assert_eq!(totals[2], 30, "{totals:?}");
}

#[test]
fn a_sliced_read_batch_is_answered_at_one_index() {
    let mut host = Groups::start(1, Style::Iterates);
    let reads = host.groups[0].enqueue_reads::<Timed>([1; BATCH].into_iter(), Time(u64::MAX)).unwrap();
    host.single.step();
    let before = host.applied(0);
    drop(host.commit(0, &[0]));
    assert_eq!(host.rounds().take(900).max(), Some(4));
    assert_eq!(host.applied(0), before);
    assert_eq!(host.rounds().max(), Some(2));
    assert_eq!((host.applied(0), PendingBatch::new(vec![reads]).wait()), (before + 1, vec![Ok(()); BATCH]));
}

#[test]
fn busy_groups_take_turns_and_another_waits_for_one_round() {
    let mut host = Groups::start(4, Style::Iterates);
    (0..100).for_each(|_| drop(host.commit(0, &[1])));
    (1..3).for_each(|group| drop(host.commit(group, &[1; BATCH])));
    assert_eq!(host.rounds().take(3).count(), 3);
    let before = [0, 1, 2, 3].map(|group| host.applied(group));
    for written in 1..=30 {
        drop(host.commit(3, &[0]));
        assert_eq!(host.rounds().next(), Some(2));
        assert_eq!(host.applied(3), before[3] + written);
    }
    assert_eq!([0, 1, 2].map(|group| host.applied(group) - before[group]), [20; 3]);
}
