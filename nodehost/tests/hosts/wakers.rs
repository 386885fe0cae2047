//! The wakers of pending requests: what they observe, how long they are kept, and their panics.

use crate::cluster::{PATIENCE, config};
use crossbeam_channel::{Receiver, Sender, unbounded};
use longboat::*;
use std::io::{Read, Write};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use tempfile::TempDir;

/// Applies one command per message, so that a request can be polled before it resolves.
struct Gated(Receiver<()>);

impl StateMachine for Gated {
    type Command = u64;
    type Output = Index;
    type Query = ();
    type Answer = ();

    fn apply(&mut self, index: Index, _: u64) -> Result<Index, MachineError> {
        self.0.recv().map(|()| index).map_err(MachineError::user)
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

struct OnWake<F>(F);

impl<F: Fn()> Wake for OnWake<F> {
    fn wake(self: Arc<Self>) {
        self.0();
    }
}

/// Polls an unresolved future, and returns a handle to its waker.
fn poll<F: Fn() + Send + Sync + 'static>(future: &mut (impl Future + Unpin), on_wake: F) -> Arc<OnWake<F>> {
    let waker = Arc::new(OnWake(on_wake));
    assert!(Pin::new(future).poll(&mut Context::from_waker(&Waker::from(Arc::clone(&waker)))).is_pending());
    waker
}

fn start() -> (TempDir, NodeHost, Group<Gated>, Sender<()>) {
    let (dir, (gate, gated)) = (TempDir::new().unwrap(), unbounded());
    let host = NodeHost::open(config(&dir, 1)).unwrap();
    let config = GroupConfig { group: GroupId(1), replica: ReplicaId(1), ..GroupConfig::default() };
    let group = host.start_replica(ReplicaStart::bootstrap([(ReplicaId(1), HostId(1))]), config, || Gated(gated));
    (dir, host, group.unwrap(), gate)
}

#[test]
fn a_write_counts_as_applied_before_its_waiter_wakes() {
    let (_dir, _host, group, gate) = start();
    let mut pending = group.propose(1, PATIENCE).unwrap();
    let ((report, seen), handle) = (unbounded(), group.clone());
    poll(&mut pending, move || report.send(handle.local_read(Index(u64::MAX), ())).unwrap());
    gate.send(()).unwrap();
    let applied = pending.wait().unwrap();
    assert_eq!(group.local_read(applied, ()), Ok(()));
    assert_eq!(seen.recv().unwrap(), Err(RequestError::NotApplied { asked: Index(u64::MAX), applied }));
}

#[test]
fn a_dropped_request_releases_its_waker() {
    let (_dir, _host, group, _gate) = start();
    let single = poll(&mut group.propose(1, PATIENCE).unwrap(), || ());
    let batch = poll(&mut group.propose_batch([2, 3], PATIENCE).unwrap(), || ());
    assert_eq!((Arc::strong_count(&single), Arc::strong_count(&batch)), (1, 1));
}

#[test]
fn a_waker_that_panics_affects_no_other_request() {
    let (_dir, _host, group, gate) = start();
    let [mut first, mut second] = [1, 2].map(|command| group.propose(command, PATIENCE).unwrap());
    let (report, woken) = unbounded();
    poll(&mut first, || panic!("planned"));
    poll(&mut second, move || report.send(()).unwrap());
    (0..3).for_each(|_| gate.send(()).unwrap());
    woken.recv_timeout(PATIENCE).unwrap();
    first.wait().unwrap();
    second.wait().unwrap();
    group.propose(3, PATIENCE).unwrap().wait().unwrap();
}
