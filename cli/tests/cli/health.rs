//! A host with a slow or hung disk, as its peers and the operator see it.

use crate::cluster::{administered, json, on, text};
use longboat::view::{Finding, FindingKind};
use longboat::*;
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use testkit::*;

const GROUP: GroupId = GroupId(1);

/// Three hosts and a group that host 1 leads, with the disk of that host.
fn start() -> (Groups, SlowDisk) {
    let disk = SlowDisk::default();
    let shared = disk.clone();
    let hosts = Groups::start_with(1, move |setup| {
        administered(setup);
        if setup.id == 1 {
            let disk = Arc::new(shared.clone());
            setup.builder(|builder| builder.file_system(disk));
        }
    });
    // A host that cannot write its store version closes the connections of finalized peers.
    hosts.finalized();
    let transfer = || hosts.group(1, 1).transfer_leader(ReplicaId(1), TIMEOUT).unwrap().wait();
    wait_for("host 1 to lead", || transfer().is_ok());
    (hosts, disk)
}

#[test]
fn a_hung_disk_loses_its_leader_and_is_named_until_it_recovers() {
    let (hosts, disk) = start();
    disk.hang();
    let _write = hosts.group(1, 1).propose(1, TIMEOUT).unwrap();
    let stalled = HostHealth::Unfit(HealthCause::DiskStalled);
    wait_for("the report", || hosts.iter().all(|host| host.health_of(HostId(1)) == stalled));
    wait_for("another leader", || [2, 3].iter().any(|id| hosts[*id].replica(GROUP).unwrap().is_leader()));

    let health = json!({ "state": "unfit", "cause": "disk_stalled" });
    assert_eq!(json(hosts.dir(1), "status")["health"], health);
    assert_has(&text(hosts.dir(1), "status"), "unfit (disk_stalled)");
    assert!(!on(hosts.dir(1), "status --check").status.success());
    assert_has(&hosts[1].metrics(), r#"longboat_host_health{cause="disk_stalled",state="unfit"} 1"#);
    wait_for("the peer's status", || json(hosts.dir(2), "status")["peers"][0]["health"] == health);
    wait_for("the peer's table", || text(hosts.dir(2), "status").contains("1     unfit (disk_stalled)"));
    wait_for("the peer's metric", || {
        hosts[2].metrics().contains(r#"longboat_peer_health{cause="disk_stalled",peer="1",state="unfit"} 1"#)
    });
    wait_for("the cluster's view", || text(hosts.dir(2), "cluster hosts").contains("unfit (disk_stalled)"));
    wait_for("the finding", || {
        let health = hosts[2].cluster().health(TIMEOUT).wait().unwrap();
        let is_named = |finding: &Finding| finding.kind == FindingKind::HostUnfit && finding.hosts == [HostId(1)];
        !health.healthy && health.findings.iter().any(is_named)
    });

    disk.recover();
    wait_for("recovery", || hosts.iter().all(|host| host.health_of(HostId(1)).is_fit()));
    // A pause can make the host unfit again for a moment.
    wait_for("the status", || json(hosts.dir(1), "status")["health"]["state"] == "fit");
}

#[test]
fn a_slow_disk_gives_its_leader_away_and_takes_no_other() {
    let (hosts, disk) = start();
    disk.delay(Duration::from_millis(300));
    let slow = HostHealth::Degraded(HealthCause::SlowDisk);
    wait_for("the report", || {
        hosts.put(2, 1, 7);
        hosts[2].health_of(HostId(1)) == slow
    });
    wait_for("another leader", || hosts.leader(1) != 1);
    let refusal = Err(RequestError::TransferFailed(TransferError::Unhealthy(ReplicaId(1))));
    wait_for("the refusal", || hosts.group(1, 1).transfer_leader(ReplicaId(1), TIMEOUT).unwrap().wait() == refusal);
    disk.recover();
}
