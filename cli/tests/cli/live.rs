//! The commands for a running host, on a cluster of three.

use crate::cluster::{assert_printable, json, json_lines, on, open, refusal, spec, text, three_hosts};
use longboat::*;
use testkit::*;

#[test]
fn status_shows_groups_and_a_lost_peer() {
    let cluster = three_hosts(2);
    let (host, dir) = (&cluster[1], cluster.dir(1));
    let status = json(dir, "status");
    assert_eq!((&status["host"], &status["groups"]), (&1.into(), &2.into()));
    assert_eq!(status["store"], host.info().store.to_string());
    assert_eq!((&status["peers"][1]["host"], &status["peers"][1]["shared_groups"]), (&3.into(), &2.into()));
    cluster[3].close(TIMEOUT).unwrap();
    wait_for("suspicion", || json(dir, "status")["peers"][1]["suspected"] == true);
    let status = text(dir, "status");
    for part in [&format!("host 1 at {}", host.local_address()), "2 running", "3     suspected"] {
        assert_has(&status, part);
    }
}

#[test]
fn transfer_moves_leadership_to_a_replica_or_a_host() {
    let cluster = three_hosts(1);
    let dir = cluster.dir(1);
    for (target, at) in [("--to 12", 1), ("--to-host 3", 2), ("--to 11", 0)] {
        let leads = || cluster[at + 1].replica(GroupId(1)).unwrap().is_leader();
        wait_for("transfer", || on(dir, &format!("transfer 1 {target}")).status.success() && leads());
    }
    assert_has(&refusal(dir, "transfer 9 --to 12"), "group 9");
    assert_has(&refusal(dir, "transfer 1 --to-host 7"), "no voter on host 7");
    assert_has(&refusal(dir, "transfer 1 --to 7"), "not transferred");
    assert_has(&refusal(dir, "transfer 1"), "--to");
}

#[test]
fn upgrade_finalize_needs_every_known_host() {
    let cluster = three_hosts(0);
    let (host, dir) = (&cluster[1], cluster.dir(1));
    let mute = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    host.set_peer_address(HostId(9), mute.local_addr().unwrap());
    wait_for("refusal", || refusal(dir, "upgrade finalize").contains("host 9 is not connected"));
    assert_eq!(json(dir, "status")["finalized_level"], 4);
    host.remove_peer(HostId(9));
    wait_for("finalization", || on(dir, "upgrade finalize").status.success());
    assert_eq!(host.finalized_level(), FEATURE_LEVEL);
    let level = format!("finalized at level {FEATURE_LEVEL}");
    assert!(text(dir, "upgrade finalize").contains(&level) && text(dir, "status").contains(&level));
    host.close(TIMEOUT).unwrap();
    assert!(text(dir, "store inspect").contains(&level));
    assert_eq!(json(dir, "store inspect")["finalized_level"], FEATURE_LEVEL);
    let version = format!("longboat {} (feature level {FEATURE_LEVEL})\n", env!("CARGO_PKG_VERSION"));
    assert_eq!(crate::said(&crate::run(&["--version"])), version);
}

#[test]
fn groups_and_group_name_a_lost_quorum() {
    let cluster = three_hosts(2);
    let dir = cluster.dir(1);
    wait_for("health", || text(dir, "groups --unhealthy").contains("no unhealthy groups among 2"));
    assert_eq!(text(dir, "groups").lines().count(), 3);
    wait_for("followers", || {
        on(dir, "transfer 2 --to 11");
        let group = text(dir, "group 2");
        group.contains("group 2: replica 11, leader") && group.matches("replicating").count() == 2
    });
    assert_has(&refusal(dir, "group 9"), "group 9");

    cluster.iter().skip(1).for_each(|host| host.close(TIMEOUT).unwrap());
    wait_for("diagnosis", || text(dir, "groups --unhealthy").matches("no_quorum").count() == 2);
    let diagnosis = &json(dir, "group 1")["diagnoses"][0];
    assert_has(&text(dir, "group 1"), diagnosis["remedy"].as_str().unwrap());
    assert_eq!(json(dir, "status")["unhealthy"], 2);
}

#[test]
fn a_failed_state_machine_is_listed_and_its_message_stays_text() {
    let dir = temp_dir();
    let dir = dir.path();
    let host = open(dir, 1);
    let probe = Probe::default();
    // This message would clear a terminal.
    probe.on(Call::Apply, || Err(std::io::Error::other("bad\x1b[2J\u{9b}\x7f").into()));
    let groups = host.start_replicas([1, 2].map(|group| spec(group, 1, 1, Sum::probed(&probe)))).unwrap();
    host.wait_ready(TIMEOUT).unwrap();
    groups[1].propose(1, TIMEOUT).unwrap().wait().unwrap_err();
    wait_for("failure", || json_lines(dir, "groups --unhealthy").iter().any(|row| row["problem"] == "machine_failed"));
    assert_eq!(json(dir, "groups --unhealthy")["group"], 2);
    assert_eq!(json(dir, "top --interval 100ms")["lagging"][0]["group"], 2);
    for command in ["group 2", "group 2 --json", "transfer 2 --to 11"] {
        let output = crate::said(&on(dir, command));
        assert_has(&output, "bad");
        assert_printable(&output);
    }
    assert!(json(dir, "group 2")["diagnoses"][0]["cause"].is_string());
}

#[test]
fn drain_moves_the_leaders_until_it_is_undone_and_fails_if_a_quorum_needs_the_host() {
    let cluster = three_hosts(4);
    let (host, dir) = (&cluster[1], cluster.dir(1));
    let lead = || wait_for("transfer", || on(dir, "transfer 1 --to 11").status.success());
    lead();
    wait_for("drain", || on(dir, "drain").status.success());
    assert_eq!(host.info().leaders, 0);
    assert_has(&text(dir, "status"), "draining");
    text(dir, "drain --undo");
    assert!(!host.is_draining());
    lead();

    cluster[3].close(TIMEOUT).unwrap();
    wait_for("suspicion", || host.info().suspected_hosts.contains(&HostId(3)));
    assert_has(&refusal(dir, "drain --timeout 1s"), "without a quorum if this host stops: 4 (1, 2, 3, 4)");
}
