//! A cleanly closed host holds neither its directory nor its port.

use crate::forked::Forked;
use crossbeam_channel::{Sender, unbounded};
use longboat::*;
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::time::Duration;
use tempfile::TempDir;

const PATIENCE: Duration = Duration::from_secs(60);

fn config(dir: &TempDir) -> NodeHostConfig {
    NodeHostConfig {
        data_dir: dir.path().to_owned(),
        host_id: HostId(1),
        journal_segment_bytes: 4 << 20,
        journal_bytes_max: 16 << 20,
        payload_bytes_max: 1 << 20,
        ..NodeHostConfig::default()
    }
}

#[test]
fn a_host_is_opened_again_while_a_child_process_is_being_started() {
    let dir = TempDir::new().unwrap();
    // No other test uses this loopback address, so the port stays free while the host is closed.
    let listen_address = SocketAddr::from(([127, 0, 7, 1], 0));
    let mut host = NodeHost::open(NodeHostConfig { listen_address, ..config(&dir) }).unwrap();
    let same = NodeHostConfig { listen_address: host.local_address(), ..config(&dir) };
    // Twice: the kernel lets go of a port that it has chosen in another way than of one that was asked for.
    for _ in 0..2 {
        let child = Forked::new();
        host.close(PATIENCE).unwrap();
        host = NodeHost::open(same.clone()).expect("directory and port are free");
        drop(child);
        let second = NodeHost::open(config(&dir));
        assert!(matches!(second, Err(OpenError::Log(StoreError::Locked(_)))), "the new lock holds: {second:?}");
    }
    host.close(PATIENCE).unwrap();
}

/// A state machine that hangs when it is dropped by the snapshot pool, until whoever is told of that drops the sender that it is given.
struct Lingers(Sender<Sender<()>>);

impl Drop for Lingers {
    fn drop(&mut self) {
        let (release, released) = unbounded();
        if std::thread::current().name().is_some_and(|name| name.contains("snap")) && self.0.send(release).is_ok() {
            let _ = released.recv();
        }
    }
}

impl StateMachine for Lingers {
    type Command = u64;
    type Output = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _: Index, _: u64) -> Result<(), MachineError> {
        Ok(())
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

#[test]
fn a_host_does_not_close_in_order_while_a_job_hangs() {
    // On a slow machine another thread may be late as well, and is named first.
    let another_is_late = |closed: &_| matches!(closed, Err(CloseError::Hung(name)) if name != "lb1-snap");
    let closed =
        [0, 2, 10, 60].into_iter().map(Duration::from_secs).map(close_beside_a_job).find(|c| !another_is_late(c));
    assert!(matches!(closed, Some(Err(CloseError::Hung(_)))), "{closed:?}");
}

fn close_beside_a_job(deadline: Duration) -> Result<(), CloseError> {
    let dir = TempDir::new().unwrap();
    let host = NodeHost::open(config(&dir)).unwrap();
    // A stopped replica is dropped by a job, unless another thread happens to have the last handle on it.
    let hanging = (1..=100).map(GroupId).find_map(|group| {
        let (tell, told) = unbounded();
        let members = ReplicaStart::bootstrap([(ReplicaId(1), HostId(1))]);
        let settings = GroupConfig { group, replica: ReplicaId(1), ..GroupConfig::default() };
        drop(host.start_replica(members, settings, || Lingers(tell)).unwrap());
        host.stop_replica(group).unwrap();
        told.recv_timeout(PATIENCE).ok()
    });
    assert!(hanging.is_some(), "no state machine was dropped by a job");
    host.close(deadline)
}
