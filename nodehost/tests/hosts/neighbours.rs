//! A group with slow commands or queries shares its apply worker with other groups.

use crate::cluster::{PATIENCE, config, until};
use crate::machine::List;
use longboat::*;
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::time::Duration;
use tempfile::TempDir;

const BATCH: u32 = 2000;

/// Numbers its calls. They are slow until the test has seen the other group's write.
#[derive(Clone, Default)]
struct Slow {
    calls: Arc<AtomicU32>,
    fast: Arc<AtomicBool>,
}

impl Slow {
    fn call(&self) -> Result<u32, MachineError> {
        if !self.fast.load(SeqCst) {
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(self.calls.fetch_add(1, SeqCst))
    }
}

impl StateMachine for Slow {
    type Command = u64;
    type Output = u32;
    type Query = ();
    type Answer = u32;

    fn apply(&mut self, _: Index, _: u64) -> Result<u32, MachineError> {
        self.call()
    }

    fn lookup(&self, (): ()) -> Result<u32, MachineError> {
        self.call()
    }

    fn save(&self, _: &mut dyn Write) -> Result<(), MachineError> {
        Ok(())
    }

    fn recover(&mut self, _: &mut dyn Read) -> Result<(), MachineError> {
        Ok(())
    }
}

impl ConcurrentMachine for Slow {
    type Command = u64;
    type Output = u32;
    type Query = ();
    type Answer = u32;
    type View = Self;

    fn apply(&mut self, _: Index, _: u64) -> Result<u32, MachineError> {
        self.call()
    }

    fn view(&self) -> Self {
        self.clone()
    }

    fn lookup(view: &Self, (): ()) -> Result<u32, MachineError> {
        view.call()
    }

    fn save(_: &Self, _: &mut dyn Write) -> Result<(), MachineError> {
        Ok(())
    }

    fn recover(&mut self, _: &mut dyn Read) -> Result<(), MachineError> {
        Ok(())
    }
}

impl DiskMachine for Slow {
    type Command = u64;
    type Output = u32;
    type Query = ();
    type Answer = u32;
    type Reader = Self;
    type View = ();

    fn open(&mut self, _: &StopSignal) -> Result<Index, MachineError> {
        Ok(Index::ZERO)
    }

    fn reader(&self) -> Self {
        self.clone()
    }

    fn lookup(reader: &Self, (): ()) -> Result<u32, MachineError> {
        reader.call()
    }

    /// Consumes the commands before it does their work, like a storage engine's write batch.
    fn apply_batch(&mut self, commands: &mut Commands<'_, u64>, outputs: &mut Vec<u32>) -> Result<(), MachineError> {
        (0..commands.count()).try_for_each(|_| self.call().map(|number| outputs.push(number)))
    }

    fn sync(&mut self) -> Result<(), MachineError> {
        Ok(())
    }

    fn prepare(&mut self) -> Result<(), MachineError> {
        Ok(())
    }

    fn save_part((): &mut (), _: &mut dyn Write) -> Result<SavePart, MachineError> {
        Ok(SavePart::Done)
    }

    fn recover(&mut self, _: &mut dyn Read) -> Result<(), MachineError> {
        Ok(())
    }
}

fn start<S: Machine>(host: &NodeHost, group: u64, machine: S) -> Group<S> {
    let config = GroupConfig { group: GroupId(group), replica: ReplicaId(1), ..GroupConfig::default() };
    host.start_replica(ReplicaStart::bootstrap([(ReplicaId(1), HostId(1))]), config, || machine).unwrap()
}

fn is_overtaken<S: Machine<Command = u64, Output = u32, Query = (), Answer = u32>>(wrap: fn(Slow) -> S) {
    for threads in [Threads::Compact, Threads::Separate] {
        let (dir, slow) = (TempDir::new().unwrap(), Slow::default());
        // The watchdog must not come to the rescue.
        let config = NodeHostConfig { threads, apply_workers: 1, apply_stall_ms: 60_000, ..config(&dir, 1) };
        let host = NodeHost::open(config).unwrap();
        let (busy, other) = (start(&host, 1, wrap(slow.clone())), start(&host, 2, List::default()));
        for reads in [false, true] {
            slow.calls.store(0, SeqCst);
            slow.fast.store(false, SeqCst);
            let batch = match reads {
                false => busy.propose_batch((0..BATCH).map(u64::from), PATIENCE),
                true => busy.read_batch((0..BATCH).map(|_| ()), PATIENCE),
            };
            until("a slow call", || (slow.calls.load(SeqCst) > 0).then_some(()));
            other.propose(1, PATIENCE).unwrap().wait().unwrap();
            assert!(slow.calls.load(SeqCst) < BATCH, "waited for the whole batch: {threads:?}, reads: {reads}");
            slow.fast.store(true, SeqCst);
            assert_eq!(batch.unwrap().wait(), (0..BATCH).map(Ok).collect::<Vec<_>>());
        }
    }
}

#[test]
fn a_write_overtakes_the_slow_batch_of_an_exclusive_machine() {
    is_overtaken(|slow| slow);
}

#[test]
fn a_write_overtakes_the_slow_batch_of_a_concurrent_machine() {
    is_overtaken(Concurrent);
}

#[test]
fn a_write_overtakes_the_slow_batch_of_an_on_disk_machine() {
    is_overtaken(OnDisk);
}
