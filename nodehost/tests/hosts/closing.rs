//! A cleanly closed host has released its directory lock and its port.

mod references;

use crate::forked::Forked;
use crossbeam_channel::{Sender, unbounded};
use longboat::*;
use std::net::SocketAddr;
use std::time::Duration;
use testkit::*;

#[test]
fn a_host_is_opened_again_while_a_child_process_is_being_started() {
    let dir = temp_dir();
    // No other test uses this loopback address, so the port stays free while the host is closed.
    let listen_address = SocketAddr::from(([127, 0, 7, 1], 0));
    let mut host = NodeHost::open(NodeHostConfig { listen_address, ..host_config(&dir, 1) }).unwrap();
    let same = NodeHostConfig { listen_address: host.local_address(), ..host_config(&dir, 1) };
    // Run twice, because the kernel releases an automatically chosen port differently from a requested port.
    for _ in 0..2 {
        let child = Forked::new();
        host.close(TIMEOUT).unwrap();
        host = NodeHost::open(same.clone()).expect("directory and port are free");
        drop(child);
        let second = NodeHost::open(host_config(&dir, 1));
        assert!(matches!(second, Err(OpenError::Log(StoreError::Locked(_)))), "the new lock holds: {second:?}");
    }
    host.close(TIMEOUT).unwrap();
}

/// Blocks the snapshot thread that drops this value. The drop sends a sender to the test, and waits until the test
/// drops that sender.
#[derive(Debug)]
struct Lingers(Sender<Sender<()>>);

impl Drop for Lingers {
    fn drop(&mut self) {
        let (release, released) = unbounded();
        if std::thread::current().name().is_some_and(|name| name.contains("snap")) && self.0.send(release).is_ok() {
            let _ = released.recv();
        }
    }
}

#[test]
fn a_host_does_not_close_in_order_while_a_job_hangs() {
    // On a slow machine another thread may also miss the deadline, and the error then names that thread instead.
    let another_is_late = |closed: &_| matches!(closed, Err(CloseError::Hung(name)) if name != "lb1-snap");
    let closed =
        [0, 2, 10, 60].into_iter().map(Duration::from_secs).map(close_beside_a_job).find(|c| !another_is_late(c));
    assert!(matches!(closed, Some(Err(CloseError::Hung(_)))), "{closed:?}");
}

fn close_beside_a_job(deadline: Duration) -> Result<(), CloseError> {
    let dir = temp_dir();
    let host = NodeHost::open(host_config(&dir, 1)).unwrap();
    // A stopped replica is dropped by a job, unless another thread happens to have the last handle on it.
    let hanging = (1..=100).map(GroupId).find_map(|group| {
        let (tell, told) = unbounded();
        // The state machine owns the probe, whose hook owns `lingers`.
        let (probe, lingers) = (Probe::default(), Lingers(tell));
        probe.on(Call::Apply, move || Err(MachineError::user(format!("no command is expected: {lingers:?}"))));
        let machine = Sum::probed(&probe);
        drop(probe);
        drop(start_alone(&host, group.0, machine));
        host.stop_replica(group).unwrap();
        told.recv_timeout(TIMEOUT).ok()
    });
    assert!(hanging.is_some(), "no state machine was dropped by a job");
    let closed = host.close(deadline);
    drop(hanging);
    await_closed_store(dir.path());
    closed
}

#[test]
fn a_close_does_not_wait_for_proposals_that_have_timed_out() {
    let mut groups = Groups::start(1, 0);
    let leader = until("a proposal that only its leader has", || {
        let leader = groups.leader(1);
        let (group, followers) = (groups.group(leader, 1), [1, 2].map(|n| nth_after(leader, n)));
        followers.into_iter().for_each(|id| groups.abort(id));
        let outcome = group.propose(1, Duration::from_millis(100)).and_then(|pending| pending.wait());
        if outcome.is_err_and(|error| error.may_have_applied()) {
            return Some(leader);
        }
        followers.into_iter().for_each(|id| groups.open(id));
        None
    });
    let host = groups.take(leader);
    let closing = std::thread::spawn(move || host.close(100 * TIMEOUT));
    wait_for("the close", || closing.is_finished());
    closing.join().unwrap().unwrap();
}

#[test]
fn a_second_close_waits_for_the_first_until_its_own_deadline() {
    let (dir, probe) = (temp_dir(), Probe::default());
    let host = NodeHost::open(host_config(&dir, 1)).unwrap();
    let group = start_alone(&host, 1, Sum::probed(&probe));
    put(&group, 1);
    probe.hold(Call::Apply);
    let _held = group.propose(1, TIMEOUT).unwrap();
    probe.wait_until_held();
    std::thread::scope(|scope| {
        let first = scope.spawn(|| host.close(TIMEOUT));
        wait_for("the first close", || host.cluster().node().host().lifecycle.is_closing());
        assert!(matches!(host.close(Duration::ZERO), Err(CloseError::InUse)));
        probe.release();
        host.close(TIMEOUT).unwrap();
        NodeHost::open(host_config(&dir, 1)).expect("the directory is free");
        first.join().unwrap().unwrap();
    });
}
