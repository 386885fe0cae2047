//! Processes that claim another host's ID, and relays that hang.

mod full_link;

use longboat::*;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use testkit::*;

#[test]
fn an_empty_host_at_another_address_does_not_fence_the_real_one() {
    let mut cluster = Groups::start(1, 0);
    (1..=3).for_each(|host| write(&cluster.group(host, 1), 1));
    let store = Some(cluster.host(3).info().store);
    let is_known = |cluster: &Groups| (1..=2).all(|host| cluster.host(host).peer_store(HostId(3)) == store);
    wait_for("host 3 to be known", || is_known(&cluster));
    cluster.close(3);
    let dir = temp_dir();
    let impostor = NodeHost::builder(host_config(&dir, 3)).waive_catalog().open().unwrap();
    cluster.iter().for_each(|host| impostor.set_peer_address(host.info().host, host.local_address()));
    impostor.start_replica(bootstrap(1..=3), cluster.config(3, 1), List::default).unwrap();
    wait_for("the impostor's frames", || impostor.info().transport.frames_sent > 20);
    assert!(is_known(&cluster), "the impostor's store was trusted");
    impostor.close(TIMEOUT).unwrap();

    cluster.open(3);
    cluster.close(2);
    write(&cluster.group(3, 1), 1);
    assert_eq!(cluster.host(1).info().dropped_fenced, 0);
}

/// Forwards connections to `target`. Each increment of `hangs` makes the existing ones discard their data and stay
/// open.
fn hanging_relay(target: SocketAddr, hangs: Arc<AtomicUsize>) -> SocketAddr {
    relay(target, move |mut from, mut to| {
        let (born, mut bytes) = (hangs.load(SeqCst), [0; 4096]);
        while let Ok(read @ 1..) = from.read(&mut bytes) {
            if hangs.load(SeqCst) == born && to.write_all(&bytes[..read]).is_err() {
                break;
            }
        }
        if hangs.load(SeqCst) == born {
            let _ = to.shutdown(Shutdown::Both);
        }
    })
}

#[test]
fn hosts_redial_through_a_relay_that_hangs_one_direction_or_both() {
    let mut cluster = Groups::start(1, 0);
    cluster.close(3);
    let hangs = [1, 2].map(|from| {
        let (hangs, to) = (Arc::<AtomicUsize>::default(), cluster.host(3 - from));
        cluster.host(from).set_peer_address(to.info().host, hanging_relay(to.local_address(), Arc::clone(&hangs)));
        hangs
    });
    for hung in [&hangs[..0], &hangs[..1], &hangs[..]] {
        for direction in hung {
            direction.fetch_add(1, SeqCst);
        }
        (1..=2).for_each(|host| write(&cluster.group(host, 1), 1));
    }
}
