//! The wakers of pending requests: what they observe, how long they are kept, and their panics.

use crossbeam_channel::{Sender, unbounded};
use longboat::*;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use testkit::*;

/// A waker that calls a function.
pub(crate) struct OnWake<F>(pub(crate) F);

impl<F: Fn()> Wake for OnWake<F> {
    fn wake(self: Arc<Self>) {
        self.0();
    }
}

/// Polls an unresolved future, and returns a handle to its waker.
pub(crate) fn poll<F: Fn() + Send + Sync + 'static>(future: &mut (impl Future + Unpin), on_wake: F) -> Arc<OnWake<F>> {
    let waker = Arc::new(OnWake(on_wake));
    assert!(Pin::new(future).poll(&mut Context::from_waker(&Waker::from(Arc::clone(&waker)))).is_pending());
    waker
}

/// A group that applies one command per message, so that a request can be polled before it resolves.
fn start() -> (Hosts, Group<Sum>, Sender<()>) {
    let (hosts, (gate, gated)) = (Hosts::start(1, |_| {}), unbounded());
    hosts.probe(1).on(Call::Apply, move || gated.recv().map_err(MachineError::user));
    let group = start_alone(&hosts[1], 1, Sum::probed(hosts.probe(1)));
    (hosts, group, gate)
}

#[test]
fn a_write_counts_as_applied_before_its_waiter_wakes() {
    let (_hosts, group, gate) = start();
    let mut pending = group.propose(1, TIMEOUT).unwrap();
    let ((report, seen), handle) = (unbounded(), group.clone());
    poll(&mut pending, move || report.send(handle.local_read(Index(u64::MAX), ())).unwrap());
    gate.send(()).unwrap();
    pending.wait().unwrap();
    let applied = group.read_index(TIMEOUT).unwrap().wait().unwrap();
    assert_eq!(group.local_read(applied, ()), Ok(1));
    assert_eq!(seen.recv().unwrap(), Err(RequestError::NotApplied { asked: Index(u64::MAX), applied }));
}

#[test]
fn a_dropped_request_releases_its_waker() {
    let (_hosts, group, _gate) = start();
    let single = poll(&mut group.propose(1, TIMEOUT).unwrap(), || ());
    let batch = poll(&mut group.propose_batch([2, 3], TIMEOUT).unwrap(), || ());
    assert_eq!((Arc::strong_count(&single), Arc::strong_count(&batch)), (1, 1));
}

#[test]
fn a_waker_that_panics_affects_no_other_request() {
    let (_hosts, group, gate) = start();
    let [mut first, mut second] = [1, 2].map(|command| group.propose(command, TIMEOUT).unwrap());
    let (report, woken) = unbounded();
    poll(&mut first, || panic!("planned"));
    poll(&mut second, move || report.send(()).unwrap());
    (0..3).for_each(|_| gate.send(()).unwrap());
    woken.recv_timeout(TIMEOUT).unwrap();
    first.wait().unwrap();
    second.wait().unwrap();
    group.propose(3, TIMEOUT).unwrap().wait().unwrap();
}
