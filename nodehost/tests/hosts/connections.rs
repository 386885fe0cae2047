//! Processes that claim another host's ID, and relays that hang.

use crate::cluster::{Cluster, PATIENCE, config, members, until};
use crate::machine::List;
use longboat::*;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use tempfile::TempDir;

/// Retries, since a proposal can be lost with its connection.
fn write(cluster: &Cluster, host: usize) {
    until("a write", || cluster.group(host, 1).propose(1, Duration::from_secs(1)).ok()?.wait().ok());
}

#[test]
fn an_empty_host_at_another_address_does_not_fence_the_real_one() {
    let mut cluster = Cluster::start(1, 0);
    (0..3).for_each(|host| write(&cluster, host));
    let store = Some(cluster.host(2).info().store);
    let is_known = |cluster: &Cluster| (0..2).all(|host| cluster.host(host).peer_store(HostId(3)) == store);
    until("host 3 to be known", || is_known(&cluster).then_some(()));
    cluster.close(2);
    let dir = TempDir::new().unwrap();
    let impostor = NodeHost::open(config(&dir, 3)).unwrap();
    cluster.hosts.iter().flatten().for_each(|host| impostor.set_peer_address(host.info().host, host.local_address()));
    impostor.start_replica(ReplicaStart::bootstrap(members()), cluster.config(2, 1), List::default).unwrap();
    until("the impostor's frames", || (impostor.info().transport.frames_sent > 20).then_some(()));
    assert!(is_known(&cluster), "the impostor's store was trusted");
    impostor.close(PATIENCE).unwrap();

    cluster.open(2);
    cluster.close(1);
    write(&cluster, 2);
    assert_eq!(cluster.host(0).info().dropped_fenced, 0);
}

/// Forwards connections to `target`. Each increment of `hangs` makes the existing ones discard their data and stay open.
fn relay(target: SocketAddr, hangs: Arc<AtomicUsize>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let Ok(far) = TcpStream::connect(target) else { return };
            let born = hangs.load(SeqCst);
            for (mut from, mut to) in [(near.try_clone().unwrap(), far.try_clone().unwrap()), (far, near)] {
                let hangs = Arc::clone(&hangs);
                std::thread::spawn(move || {
                    let mut bytes = [0; 4096];
                    while let Ok(read @ 1..) = from.read(&mut bytes) {
                        if hangs.load(SeqCst) == born && to.write_all(&bytes[..read]).is_err() {
                            break;
                        }
                    }
                    if hangs.load(SeqCst) == born {
                        let _ = to.shutdown(Shutdown::Both);
                    }
                });
            }
        }
    });
    address
}

#[test]
fn hosts_redial_through_a_relay_that_hangs_one_direction_or_both() {
    let mut cluster = Cluster::start(1, 0);
    cluster.close(2);
    let hangs = [0, 1].map(|from| {
        let (hangs, to) = (Arc::<AtomicUsize>::default(), cluster.host(1 - from));
        cluster.host(from).set_peer_address(to.info().host, relay(to.local_address(), Arc::clone(&hangs)));
        hangs
    });
    for hung in [&hangs[..0], &hangs[..1], &hangs[..]] {
        for direction in hung {
            direction.fetch_add(1, SeqCst);
        }
        (0..2).for_each(|host| write(&cluster, host));
    }
}
