//! A group with slow commands or queries shares its apply worker with other groups.

use longboat::*;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;
use testkit::*;

const BATCH: u64 = 2000;

/// Numbers its commands and queries. Clones share the count, so that views continue it.
#[derive(Clone, Default)]
struct Numbers(Arc<AtomicU64>);

impl State for Numbers {
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _: u64) -> u64 {
        self.0.fetch_add(1, SeqCst)
    }

    fn lookup(&self, (): ()) -> Result<u64, MachineError> {
        Ok(self.0.fetch_add(1, SeqCst))
    }

    fn to_words(&self) -> Vec<u64> {
        Vec::new()
    }

    fn from_words(_: &[u64]) -> Self {
        Self::default()
    }
}

fn is_overtaken<S: TestMachine<Query = (), Answer = u64>>() {
    for threads in [Threads::Compact, Threads::Separate] {
        let (dir, probe) = (temp_dir(), Probe::default());
        // The watchdog must not move the groups to a spare thread.
        let config = NodeHostConfig { threads, apply_workers: 1, apply_stall_ms: 60_000, ..host_config(&dir, 1) };
        let host = NodeHost::open(config).unwrap();
        let (busy, other) = (start_alone(&host, 1, S::probed(&probe)), start_alone(&host, 2, List::default()));
        for (call, first) in [(Call::Apply, 0), (Call::Lookup, BATCH)] {
            probe.delay(call, Duration::from_millis(10));
            let batch = match call {
                Call::Apply => busy.propose_batch(vec![0; BATCH as usize], TIMEOUT),
                _ => busy.read_batch([(); BATCH as usize], TIMEOUT),
            };
            probe.wait_for(call, 2);
            other.propose(1, TIMEOUT).unwrap().wait().unwrap();
            assert!(probe.count(call) < BATCH as usize, "waited for the whole batch: {threads:?}, {call:?}");
            probe.clear();
            assert_eq!(batch.unwrap().wait(), (first..first + BATCH).map(Ok).collect::<Vec<_>>());
        }
    }
}

#[test]
fn a_write_overtakes_the_slow_batch_of_an_exclusive_machine() {
    is_overtaken::<InMemory<Numbers>>();
}

#[test]
fn a_write_overtakes_the_slow_batch_of_a_concurrent_machine() {
    is_overtaken::<Viewed<InMemory<Numbers>>>();
}

#[test]
fn a_write_overtakes_the_slow_batch_of_an_on_disk_machine() {
    is_overtaken::<Filed<InMemory<Numbers>>>();
}
