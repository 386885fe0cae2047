//! Finalization between hosts of this build. `testing/compat/` covers the cases that need the released binary.

use longboat::*;
use testkit::*;

fn store_version(cluster: &Groups, i: u64) -> u8 {
    std::fs::read(cluster.dir(i).join("store")).unwrap()[8]
}

fn expect_finalized(cluster: &Groups, i: u64) {
    wait_for("finalization", || cluster.host(i).finalized_level() == FEATURE_LEVEL);
    assert_eq!(store_version(cluster, i), 8);
}

#[test]
fn a_new_cluster_finalizes_by_itself_and_stays_finalized() {
    let mut cluster = Groups::start(1, 0);
    (1..=3).for_each(|i| expect_finalized(&cluster, i));
    (1..=3).for_each(|i| cluster.close(i));
    cluster.open(1);
    assert_eq!(cluster.host(1).info().finalized_level, FEATURE_LEVEL);
    cluster.host(1).finalize_upgrade().expect("repeating it needs no peer");
}

#[test]
fn finalization_needs_every_known_host_and_reaches_them_all() {
    let mut cluster = Groups::start(0, 0);
    let host = cluster.host(1).clone();
    let mute = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    host.set_peer_address(HostId(9), mute.local_addr().unwrap());
    wait_for("refusal", || matches!(host.finalize_upgrade().unwrap_err(), UpgradeError::Unreachable(HostId(9))));
    assert_eq!([1, 2, 3].map(|i| store_version(&cluster, i)), [7; 3]);
    host.remove_peer(HostId(9));
    until("finalization", || host.finalize_upgrade().ok());
    (1..=3).for_each(|i| expect_finalized(&cluster, i));
    cluster.close(1);
    assert!(matches!(host.finalize_upgrade(), Err(UpgradeError::Closed)));
}

#[test]
fn a_host_reads_no_frame_of_a_finalized_peer_until_its_own_store_is_finalized() {
    let cluster = Groups::start(0, 0);
    let obstacle = cluster.dir(2).join("store.next");
    std::fs::create_dir(&obstacle).unwrap();
    let blocked = cluster.host(2);
    wait_for("write error", || matches!(blocked.finalize_upgrade(), Err(UpgradeError::Io(_))));
    let announce = || cluster.host(1).finalize_upgrade().ok();
    let await_closes = |count: u64| {
        let goal = blocked.info().transport.closed_bad + count;
        until("closed connections", || announce().filter(|()| blocked.info().transport.closed_bad >= goal));
    };
    until("finalization", announce);
    expect_finalized(&cluster, 3);
    // Frames from before the finalization may be in transit. They are read by the time that a peer has reconnected.
    await_closes(3);
    let before = blocked.info().transport;
    await_closes(1);
    assert_eq!((blocked.info().transport.frames_received, store_version(&cluster, 2)), (before.frames_received, 7));
    std::fs::remove_dir(&obstacle).unwrap();
    until("frame", || announce().filter(|()| blocked.info().transport.frames_received > before.frames_received));
    assert_eq!(store_version(&cluster, 2), 8);
}

#[test]
fn an_upgraded_cluster_has_every_feature_of_level_4_and_leaves_finalization_to_the_operator() {
    let mut hosts = Hosts::in_memory(0, |setup| setup.factory::<Sum>("sum"));
    let (old, new) = (hosts.add_closed(), hosts.add_closed());
    older_store(&hosts.config(old));
    hosts.open(old);
    hosts.open(new);
    hosts.create(GroupId(1), "sum", &[old, new]).unwrap();
    hosts[new].require_finalized().unwrap();
    hosts[new].cluster().init(InitOptions::default()).wait().unwrap();
    hosts[new].cursor(GroupId(1), "feed").unwrap().create(CursorOptions::default(), TIMEOUT).wait().unwrap();
    assert_eq!([old, new].map(|id| hosts[id].finalized_level()), [4, 4]);
    until("finalization", || hosts[old].finalize_upgrade().ok());
    wait_for("the other host", || hosts[new].finalized_level() == FEATURE_LEVEL);
}

#[test]
fn a_new_cluster_of_one_host_finalizes_when_it_is_initialized() {
    let hosts = Hosts::in_memory(1, |_| {});
    assert_eq!(hosts[1].finalized_level(), 4);
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    assert_eq!(hosts[1].finalized_level(), FEATURE_LEVEL);
}

#[test]
fn the_version_names_the_feature_level() {
    assert_eq!(BUILD_VERSION, format!("{} (feature level {FEATURE_LEVEL})", env!("CARGO_PKG_VERSION")));
}
