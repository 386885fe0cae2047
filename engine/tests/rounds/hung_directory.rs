//! A snapshot directory that hangs while the journal works.

use crate::three_hosts::ThreeHosts;
use crossbeam_channel::{Receiver, Sender, unbounded};
use longboat_engine::{HealthCause, HostHealth};
use longboat_io::Interceptor;
use longboat_raft::HostId;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle, ThreadId};

const STALLED: HostHealth = HostHealth::Degraded(HealthCause::SnapshotsStalled);

/// Blocks each call until the senders of `release` are dropped.
#[derive(Clone, Debug)]
struct Gate {
    /// The disk works while this channel contains a message, and calls block while it is empty.
    works: Receiver<()>,
    entered: Sender<()>,
    release: Receiver<()>,
    workers: ThreadId,
}

impl Interceptor for Gate {
    fn call<T>(&self, action: &'static str, _: &Path, call: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        if self.works.is_empty() {
            assert_ne!(thread::current().id(), self.workers, "a worker would hang in `{action}`");
            self.entered.send(()).unwrap();
            self.release.recv().unwrap_err();
        }
        call()
    }
}

/// The controls of a [`Gate`].
struct Directory {
    gate: Gate,
    works: Sender<()>,
    entered: Receiver<()>,
    release: Sender<()>,
}

impl Directory {
    /// Routes the snapshot file calls of the hosts that start from now on through a `Gate`, which can block them.
    fn new(three: &mut ThreeHosts) -> Self {
        let [works, entered, release] = [(); 3].map(|()| unbounded());
        let gate = Gate { works: works.1, entered: entered.0, release: release.1, workers: thread::current().id() };
        let shared = gate.clone();
        three.snapshot_disk = Box::new(move |disk| shared.clone().intercept(&disk));
        works.0.send(()).unwrap();
        Self { gate, works: works.0, entered: entered.1, release: release.0 }
    }

    fn hang(&self, three: &mut ThreeHosts, id: u64) {
        self.gate.works.recv().unwrap();
        three.one(id).pool_paused = true;
    }

    /// Steps the jobs of a host on another thread, and waits until a job hangs.
    fn enter(&self, three: &mut ThreeHosts, id: u64) -> JoinHandle<()> {
        let jobs = Arc::clone(&three.one(id).jobs);
        let pool = thread::spawn(move || jobs.step_all());
        self.entered.recv().unwrap();
        pool
    }

    fn recover(self, three: &mut ThreeHosts, id: u64, pool: JoinHandle<()>) {
        self.works.send(()).unwrap();
        drop(self.release);
        pool.join().unwrap();
        three.one(id).pool_paused = false;
    }
}

fn health(three: &mut ThreeHosts, observer: u64, id: u64) -> HostHealth {
    three.one(observer).host.shared.health_of(HostId(id))
}

/// While the transfer to one follower hangs, a second follower waits for the send permit, or for the view of an on-disk
/// state machine.
#[test]
fn a_receiver_reports_the_stall_and_its_transfer_makes_way() {
    [true, false].into_iter().for_each(transfer_to_a_hung_directory);
}

fn transfer_to_a_hung_directory(in_memory: bool) {
    let mut three = ThreeHosts::down(3, |_| {});
    three.in_memory = in_memory;
    let has_snapshot = |three: &mut ThreeHosts| !three.files(3).is_empty();
    three.engine = |config| config.snapshot_sends_max = 1;
    three.begin();
    three.put(0..300);
    three.save(1).unwrap();
    let directory = Directory::new(&mut three);
    three.join(2);
    three.snapshot_disk = Box::new(|disk| disk);
    directory.hang(&mut three, 2);
    three.until("a transfer", |three| !three.one(1).host.shared.transfers.list().is_empty());
    three.pass(100);
    let pool = directory.enter(&mut three, 2);
    three.join(3);
    three.pass(9_000);
    assert_eq!((health(&mut three, 2, 2), has_snapshot(&mut three)), (HostHealth::Fit, false));
    three.pass(3_000);
    assert_eq!([1, 2].map(|observer| health(&mut three, observer, 2)), [STALLED; 2]);
    assert!(has_snapshot(&mut three));
    directory.recover(&mut three, 2, pool);
    three.until("the snapshot", |three| !three.files(2).is_empty());
    three.until("the recovery", |three| health(three, 1, 2).is_fit());
}

#[test]
fn leaders_leave_a_host_whose_saves_hang() {
    let mut three = ThreeHosts::down(3, |_| {});
    let directory = Directory::new(&mut three);
    three.in_memory = true;
    three.bootstrap();
    let id = three.leader();
    three.put_on(id, 0..10);
    three.pass(100);
    directory.hang(&mut three, id);
    let _save = three.one(id).shared.enqueue_snapshot(Default::default(), longboat_raft::Time(u64::MAX)).unwrap();
    three.pass(100);
    let pool = directory.enter(&mut three, id);
    three.pass(12_000);
    assert_eq!(health(&mut three, id % 3 + 1, id), STALLED);
    assert_ne!(three.leader(), id);
    directory.recover(&mut three, id, pool);
}
