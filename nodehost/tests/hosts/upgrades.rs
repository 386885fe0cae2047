//! Finalization between hosts of this build. `compat/` covers the cases that need the released binary.

use crate::cluster::{Cluster, until};
use longboat::*;

fn store_version(cluster: &Cluster, i: usize) -> u8 {
    std::fs::read(cluster.dirs[i].path().join("store")).unwrap()[8]
}

fn expect_finalized(cluster: &Cluster, i: usize) {
    until("finalization", || (cluster.host(i).finalized_level() == 2).then_some(()));
    assert_eq!(store_version(cluster, i), 5);
}

#[test]
fn a_new_cluster_finalizes_by_itself_and_stays_finalized() {
    let mut cluster = Cluster::start(1, 0);
    (0..3).for_each(|i| expect_finalized(&cluster, i));
    (0..3).for_each(|i| cluster.close(i));
    cluster.open(0);
    assert!(cluster.host(0).info().upgrade_finalized);
    cluster.host(0).finalize_upgrade().expect("repeating it needs no peer");
}

#[test]
fn finalization_needs_every_known_host_and_reaches_them_all() {
    let mut cluster = Cluster::start(0, 0);
    let host = cluster.host(0).clone();
    let mute = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    host.set_peer_address(HostId(9), mute.local_addr().unwrap());
    until("refusal", || {
        matches!(host.finalize_upgrade().unwrap_err(), UpgradeError::Unreachable(HostId(9))).then_some(())
    });
    assert_eq!([0, 1, 2].map(|i| store_version(&cluster, i)), [3; 3]);
    host.remove_peer(HostId(9));
    until("finalization", || host.finalize_upgrade().ok());
    (0..3).for_each(|i| expect_finalized(&cluster, i));
    cluster.close(0);
    assert!(matches!(host.finalize_upgrade(), Err(UpgradeError::Closed)));
}

#[test]
fn a_host_reads_no_frame_of_a_finalized_peer_until_its_own_store_is_finalized() {
    let cluster = Cluster::start(0, 0);
    let obstacle = cluster.dirs[1].path().join("store.next");
    std::fs::create_dir(&obstacle).unwrap();
    let blocked = cluster.host(1);
    until("write error", || matches!(blocked.finalize_upgrade(), Err(UpgradeError::Io(_))).then_some(()));
    let before = blocked.info().transport;
    let announce = || cluster.host(0).finalize_upgrade().ok();
    until("closed connection", || announce().filter(|()| blocked.info().transport.closed_bad > before.closed_bad));
    assert_eq!((blocked.info().transport.frames_received, store_version(&cluster, 1)), (before.frames_received, 3));
    std::fs::remove_dir(&obstacle).unwrap();
    until("frame", || announce().filter(|()| blocked.info().transport.frames_received > before.frames_received));
    assert_eq!(store_version(&cluster, 1), 5);
}

#[test]
fn require_finalized_finalizes_only_level_one() {
    // A new host that has not met its cluster yet must not shut out hosts of level 1.
    let cluster = Cluster::start(0, 0);
    until("finalization", || cluster.host(0).require_finalized().ok());
    let info = cluster.host(0).info();
    assert_eq!((info.upgrade_finalized, info.finalized_level, store_version(&cluster, 0)), (true, 1, 4));
    until("finalization", || cluster.host(0).finalize_upgrade().ok());
    (0..3).for_each(|i| expect_finalized(&cluster, i));
}

#[test]
fn the_version_names_the_feature_level() {
    assert_eq!(BUILD_VERSION, format!("{} (feature level {FEATURE_LEVEL})", env!("CARGO_PKG_VERSION")));
}
