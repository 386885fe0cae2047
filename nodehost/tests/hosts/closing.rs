//! A host that has closed in order holds neither its directory nor its port. Run as they are by `hosts`, and with each bug planted,
//! when they must fail, by `plants`.

use crate::forked::Forked;
use longboat::*;
use std::net::SocketAddr;
use std::time::Duration;
use tempfile::TempDir;

pub(crate) const GUARDS: &[(&str, fn())] = &[
    ("lock-left-to-a-child", a_host_is_opened_again_while_a_child_process_is_being_started),
    ("socket-left-to-a-child", a_host_is_opened_again_while_a_child_process_is_being_started),
];

const PATIENCE: Duration = Duration::from_secs(60);

#[test]
fn every_guard_of_closing_holds() {
    for (name, scenario) in GUARDS {
        eprintln!("the scenario for {name}");
        scenario();
    }
}

fn config(dir: &TempDir) -> NodeHostConfig {
    NodeHostConfig {
        data_dir: dir.path().to_owned(),
        host_id: HostId(1),
        // An address of loopback that no other test has: nobody takes the port while the host is closed.
        listen_address: SocketAddr::from(([127, 0, 7, 1], 0)),
        journal_segment_bytes: 4 << 20,
        journal_bytes_max: 16 << 20,
        payload_bytes_max: 1 << 20,
        ..NodeHostConfig::default()
    }
}

fn a_host_is_opened_again_while_a_child_process_is_being_started() {
    let dir = TempDir::new().unwrap();
    let mut host = NodeHost::open(config(&dir)).unwrap();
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
