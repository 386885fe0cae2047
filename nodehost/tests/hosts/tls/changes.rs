//! Changes of mode, certificate and CA on running hosts, and certificates that expire.

use super::pki::{Authority, expiring, of, trust};
use super::{Single, settle, start_tls, under_load};
use longboat::*;
use std::io::Read;
use std::net::{Shutdown, SocketAddr};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};
use testkit::*;

#[test]
fn a_cluster_migrates_to_tls_and_back_host_by_host_under_load() {
    let (cluster, files) = (Groups::start(1, 0), Authority::new().directory());
    let (accept, dial, require) = (Some(TlsMode::Accept), Some(TlsMode::Dial), Some(TlsMode::Require));
    under_load(&cluster, |await_writes| {
        for mode in [accept, dial, require, dial, accept, None] {
            for host in cluster.iter() {
                let options = TlsOptions::in_dir(files.path(), host.info().host);
                host.set_tls(mode.map(|mode| options.with_mode(mode))).unwrap();
                settle(&cluster);
                await_writes();
            }
            for host in cluster.iter() {
                let expected = mode.map(|mode| (mode, mode == TlsMode::Accept));
                let found = || host.tls_status().map(|status| (status.mode, status.plaintext_connections > 0));
                wait_for("the step's connections", || found() == expected);
            }
        }
    });
}

#[test]
fn hosts_in_adjacent_modes_connect() {
    let ca = Authority::new();
    let host = |mode: Option<_>| mode.into_iter().fold(Single::plaintext(), |host, mode| host.secure(&[&ca], mode));
    for pair in [None, Some(TlsMode::Accept), Some(TlsMode::Dial), Some(TlsMode::Require)].windows(2) {
        let (one, other) = (host(pair[0]), host(pair[1]));
        one.introduce(&other);
        wait_for("connections", || one.has_connected() && other.has_connected());
    }
}

/// The three steps of replacing a CA, host by host. `between` runs after each reload.
fn rotate(cluster: &Groups, dir: &Path, old: &Authority, between: &dyn Fn()) {
    let new = Authority::new();
    let step = |change: &dyn Fn(HostId)| {
        for host in cluster.iter() {
            change(host.info().host);
            host.reload_tls().unwrap();
            between();
        }
        settle(cluster);
    };
    step(&|_| trust(dir, &[old, &new]));
    step(&|host| _ = new.issue_to(host).install(dir, host, &[old, &new]));
    step(&|_| trust(dir, &[&new]));
}

#[test]
fn the_ca_is_rotated_under_load_and_a_restarted_host_returns() {
    let ca = Authority::new();
    let files = ca.directory();
    let mut cluster = start_tls(files.path());
    under_load(&cluster, |await_writes| rotate(&cluster, files.path(), &ca, await_writes));
    cluster.close(1);
    cluster.open(1);
    cluster.close(2);
    write(&cluster.group(1, 1), 1);
}

/// Forwards connections to `target`. Until `is_open`, each connection stops after it has sent half of a full TLS record
/// to `target`.
fn narrow_relay(target: SocketAddr, is_open: Arc<OnceLock<()>>) -> SocketAddr {
    relay(target, move |mut from, mut to| {
        let budget = if to.peer_addr().is_ok_and(|peer| peer == target) { 8 << 10 } else { u64::MAX };
        if std::io::copy(&mut (&from).take(budget), &mut to).is_ok_and(|copied| copied == budget) {
            is_open.wait();
            let _ = std::io::copy(&mut from, &mut to);
        }
        let _ = to.shutdown(Shutdown::Both);
    })
}

#[test]
fn a_snapshot_transfer_survives_a_ca_rotation() {
    let ca = Authority::new();
    let files = ca.directory();
    let mut cluster = start_tls(files.path());
    cluster.close(3);
    until("a state of many records", || {
        let batch = cluster.group(1, 1).propose_batch((0..30_000).collect::<Vec<_>>(), TIMEOUT).ok()?;
        batch.wait().iter().all(Result::is_ok).then_some(())
    });
    for host in 1..=2 {
        cluster.read(host, 1);
        cluster.group(host, 1).request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap().wait().unwrap();
    }
    cluster.open_with(3, |host| host.is_introduced = false);
    let is_open = Arc::new(OnceLock::new());
    for id in 1..=2 {
        cluster[id].set_peer_address(HostId(3), narrow_relay(cluster[3].local_address(), Arc::clone(&is_open)));
        cluster[3].set_peer_address(HostId(id), cluster[id].local_address());
    }
    let replica = cluster.start_replica(3, 1).unwrap();
    until("a transfer", || (1..=2).find(|host| !cluster.host(*host).snapshot_transfers().is_empty()));

    rotate(&cluster, files.path(), &ca, &|| ());
    assert_eq!(replica.info().snapshots_installed, 0, "the transfer ended before the rotation");
    is_open.set(()).unwrap();
    wait_for("the snapshot", || replica.info().snapshots_installed > 0);
    assert!(cluster.read(3, 1) == cluster.read(1, 1));
}

impl Single {
    /// Waits until this host closes its established connections with `peer` in both directions. Only inbound
    /// connections have an address.
    fn expect_closed(&self, peer: &Self, reason: &str) {
        self.expect_warning(&[&format!("connection closed host={} why=", peer.id), reason]);
        self.expect_warning(&[&format!("connection closed host={} address=", peer.id), reason]);
    }
}

fn connected(host: Single, peer: Single) -> (Single, Single) {
    host.introduce(&peer);
    wait_for("connections", || host.has_connected() && peer.has_connected());
    (host, peer)
}

#[test]
fn no_connection_outlives_its_ca() {
    let (ours, theirs) = (Authority::new(), Authority::new());
    let (host, peer) = connected(
        Single::plaintext().secure(&[&ours, &theirs], TlsMode::Require),
        Single::plaintext().secure(&[&theirs, &ours], TlsMode::Require),
    );
    trust(host.files.path(), &[&ours]);
    host.host.reload_tls().unwrap();
    host.expect_closed(&peer, "not signed by a trusted");
    peer.expect_warning(&["handshake failed", "TLS alert UnknownCA"]);
}

#[test]
fn no_connection_outlives_its_mode() {
    let ca = Authority::new();
    let (host, peer) = connected(Single::plaintext(), Single::plaintext());
    host.secure(&[&ca], TlsMode::Require).expect_closed(&peer, "TLS is required");

    let secure = || Single::plaintext().secure(&[&ca], TlsMode::Require);
    let (host, peer) = connected(secure(), secure());
    host.host.set_tls(None).unwrap();
    host.expect_closed(&peer, "no TLS settings");
    assert!(matches!((host.host.tls_status(), host.host.reload_tls()), (None, Err(TlsError::Off))));
}

#[derive(Clone, Copy, PartialEq)]
enum Expiring {
    Leaf,
    Intermediate,
    Root,
}

/// Connects a host to a peer whose chain expires after `lifetime`. Returns `None` if that took longer.
fn connect_for(lifetime: Duration, part: Expiring, theirs: &Authority, ours: &Authority) -> Option<(Single, Single)> {
    let (host, peer) = (Single::plaintext(), Single::plaintext());
    let at = SystemTime::now() + lifetime;
    let identity = match part {
        Expiring::Leaf => theirs.issue(&expiring(of(peer.id), at)),
        Expiring::Intermediate => theirs.intermediate(at).issue_to(peer.id),
        Expiring::Root => theirs.issue_to(peer.id),
    };
    let host = host
        .secure(&[ours, &theirs.until(if part == Expiring::Root { at } else { at + TIMEOUT * 10 })], TlsMode::Require);
    peer.host.set_tls(Some(identity.install(peer.files.path(), peer.id, &[theirs, ours]))).ok()?;
    assert_eq!(peer.host.tls_status().unwrap().expires <= at, part != Expiring::Root);
    host.introduce(&peer);
    let is_late = || SystemTime::now() + Duration::from_secs(1) > at;
    wait_for("connections", || host.has_connected() || is_late());
    (!is_late()).then_some((host, peer))
}

#[test]
fn no_connection_outlives_a_certificate_of_its_chain_and_a_renewal_restores_it() {
    let (ours, theirs) = (Authority::new(), Authority::new());
    let pairs = [Expiring::Leaf, Expiring::Intermediate, Expiring::Root].map(|part| {
        let mut lifetimes = [3, 10, 40].map(Duration::from_secs).into_iter();
        (part, lifetimes.find_map(|lifetime| connect_for(lifetime, part, &theirs, &ours)).unwrap())
    });
    for (part, (host, peer)) in pairs {
        host.expect_closed(&peer, if part == Expiring::Root { "unexpired CA" } else { "has expired" });
        let before = host.host.info().transport.connected;
        let _peer = peer.secure(&[&ours], TlsMode::Require);
        wait_for("new connections", || host.host.info().transport.connected >= before + 4);
    }
}
