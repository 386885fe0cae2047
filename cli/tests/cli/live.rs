//! The commands for a running host, on a cluster of three.

use crate::PATIENCE;
use crate::cluster::{Cluster, assert_has, json, on, refusal, text, until};
use longboat::*;

#[test]
fn status_shows_groups_and_a_lost_peer() {
    let cluster = Cluster::start(2);
    let (host, dir) = (&cluster.hosts[0], cluster.dirs[0].path());
    let status = json(dir, "status");
    assert_eq!((&status["host"], &status["groups"]), (&1.into(), &2.into()));
    assert_eq!(status["store"], host.info().store.to_string());
    assert_eq!((&status["peers"][1]["host"], &status["peers"][1]["shared_groups"]), (&3.into(), &2.into()));
    cluster.hosts[2].close(PATIENCE).unwrap();
    until("suspicion", || json(dir, "status")["peers"][1]["suspected"] == true);
    let status = text(dir, "status");
    for part in [&format!("host 1 at {}", host.local_address()), "2 running", "3     suspected"] {
        assert_has(&status, part);
    }
}

#[test]
fn transfer_moves_leadership_to_a_replica_or_a_host() {
    let cluster = Cluster::start(1);
    let dir = cluster.dirs[0].path();
    for (target, at) in [("--to 12", 1), ("--to-host 3", 2), ("--to 11", 0)] {
        let leads = || cluster.hosts[at].replica(GroupId(1)).unwrap().is_leader();
        until("transfer", || on(dir, &format!("transfer 1 {target}")).status.success() && leads());
    }
    assert_has(&refusal(dir, "transfer 9 --to 12"), "group 9");
    assert_has(&refusal(dir, "transfer 1 --to-host 7"), "no voter on host 7");
    assert_has(&refusal(dir, "transfer 1 --to 7"), "not transferred");
    assert_has(&refusal(dir, "transfer 1"), "--to");
}

#[test]
fn upgrade_finalize_needs_every_known_host() {
    let cluster = Cluster::start(0);
    let (host, dir) = (&cluster.hosts[0], cluster.dirs[0].path());
    let mute = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    host.set_peer_address(HostId(9), mute.local_addr().unwrap());
    until("refusal", || refusal(dir, "upgrade finalize").contains("host 9 is not connected"));
    assert_eq!(json(dir, "status")["upgrade_finalized"], false);
    host.remove_peer(HostId(9));
    until("finalization", || on(dir, "upgrade finalize").status.success());
    assert!(host.info().upgrade_finalized);
}
