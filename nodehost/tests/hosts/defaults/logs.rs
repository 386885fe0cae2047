//! Default settings limit the size of each log, and that compaction never loses a state machine's state.

use super::Unfinished;
use longboat::*;
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use testkit::*;

const COMMANDS: u64 = 150_000;

/// Counts its commands. It saves `state_bytes`, which begin with the count, or fails to save if that is `None`.
#[derive(Clone, Default)]
struct Counter<C> {
    count: u64,
    state_bytes: Option<usize>,
    saves: Arc<AtomicU64>,
    command: std::marker::PhantomData<C>,
}

impl<C: Codec> StateMachine for Counter<C> {
    type Command = C;
    type Output = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _: Index, _: C) -> Result<u64, MachineError> {
        self.count += 1;
        Ok(self.count)
    }

    fn lookup(&self, (): ()) -> Result<u64, MachineError> {
        Ok(self.count)
    }

    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        self.saves.fetch_add(1, Ordering::Relaxed);
        let mut state = self.count.to_le_bytes().to_vec();
        state.resize(self.state_bytes.ok_or(MachineError::user("a stub"))?, 0);
        Ok(out.write_all(&state)?)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        let mut count = [0; 8];
        input.read_exact(&mut count)?;
        self.count = u64::from_le_bytes(count);
        Ok(std::io::copy(input, &mut std::io::sink()).map(drop)?)
    }
}

fn start<M: Machine>(hosts: &Hosts, machine: M) -> Group<M> {
    let config = GroupConfig { group: GroupId(1), replica: ReplicaId(1), ..GroupConfig::default() };
    hosts[1].start_replica(bootstrap([1]), config, || machine).unwrap()
}

fn fill<M: Machine<Command = u64>>(group: &Group<M>) {
    put(group, 1);
    (0..COMMANDS / 1000).for_each(|_| put_batch(group, [1; 1000]));
}

fn status(group: &Replica) -> ReplicaStatus {
    group.status().unwrap().wait().unwrap()
}

fn compacts_its_log<M: TestMachine<Query = (), Answer = u64>>() {
    let mut hosts = Hosts::start(1, |_| {});
    let group = start(&hosts, hosts.machine::<M>(1, GroupId(1)));
    fill(&group);
    wait_for("the compaction", || group.info().first_index > Index(COMMANDS / 2));
    assert_eq!(status(&group).problem, None);
    hosts.restart(1);
    assert_eq!(read(&start(&hosts, hosts.machine::<M>(1, GroupId(1)))), COMMANDS + 1);
}

for_each_kind!(Sum: compacts_its_log,);

#[track_caller]
fn assert_log_is_kept(group: &Replica) {
    let status = until("the finding", || Some(status(group)).filter(|it| it.problem == Some(Problem::LogNotCompacted)));
    assert_has(&status.diagnoses[0].cause, "default snapshot has failed");
    assert_eq!((group.info().first_index, group.info().snapshot_index), (Index(1), Index::ZERO));
}

#[test]
fn a_save_that_fails_or_writes_nothing_keeps_the_log() {
    for state_bytes in [None, Some(0)] {
        let mut hosts = Hosts::start(1, |_| {});
        let machine = Counter::<u64> { state_bytes, ..Counter::default() };
        let group = start(&hosts, machine.clone());
        fill(&group);
        assert_log_is_kept(&group);
        hosts.restart(1);
        assert_eq!(read(&start(&hosts, machine)), COMMANDS + 1);
    }
}

#[test]
fn an_on_disk_machine_that_cannot_be_streamed_keeps_the_log_and_runs_on() {
    for fails_to_prepare in [false, true] {
        let hosts = Hosts::start(1, |_| {});
        let group = start(&hosts, OnDisk(Unfinished { fails_to_prepare }));
        fill(&group);
        assert_log_is_kept(&group);
        assert_eq!(put(&group, 5), 5);
    }
}

/// Writes 100 commands of 1 MiB. Returns the number of saves, and of the entries that the log then keeps.
fn write_large_commands(state_bytes: usize) -> (u64, u64) {
    let hosts = Hosts::start(1, |_| {});
    let machine = Counter::<Vec<u8>> { state_bytes: Some(state_bytes), ..Counter::default() };
    let group = start(&hosts, machine.clone());
    read(&group);
    for _ in 0..100 {
        group.propose(vec![0; 1 << 20], TIMEOUT).unwrap().wait().unwrap();
        // Wait until any saved snapshot has been recorded, before the next command is proposed.
        read(&group);
        wait_for("the record", || group.info().snapshots_saved == machine.saves.load(Ordering::Relaxed));
    }
    let info = group.info();
    (machine.saves.load(Ordering::Relaxed), info.last_index.0 + 1 - info.first_index.0)
}

#[test]
fn the_log_is_weighed_in_bytes_and_against_the_last_snapshot() {
    let (saves, kept) = write_large_commands(8);
    assert!((5..=6).contains(&saves) && kept <= 40, "{saves} saves, {kept} entries");
    let (saves, _) = write_large_commands(48 << 20);
    assert_eq!(saves, 2);
}
