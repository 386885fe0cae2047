//! `longboat cluster recover`.

use crate::cluster::{json, refusal, text};
use longboat::{GroupId, HostId, InitOptions};
use testkit::{Hosts, Sum, assert_has};

#[test]
fn recover_needs_confirmation_and_reports_each_group() {
    let mut hosts = Hosts::with_default_timing(3, |s| {
        s.options.admin.enabled = true;
        s.factory::<Sum>("sum");
    });
    hosts.finalized();
    hosts.create(GroupId(1), "sum", &[1, 2, 3]).unwrap();
    hosts.put::<Sum>(1, GroupId(1), 5);
    let dir = hosts.dir(1).to_owned();
    hosts.abort(3);
    assert_has(&refusal(&dir, "cluster recover --lost 2,3 --yes"), "host 2 is named as lost but still answers");
    hosts.abort(2);

    let plan = text(&dir, "cluster recover --lost 2,3 --dry-run");
    assert_has(&plan, "0 whole, 1 may have lost writes, 0 gone");
    let unconfirmed = crate::cluster::on(&dir, "cluster recover --lost 2,3");
    assert_has(&String::from_utf8_lossy(&unconfirmed.stderr), "--yes");
    assert!(!unconfirmed.status.success() && !dir.join("recovery").exists());

    let report = json(&dir, "cluster recover --lost 2,3 --yes --accept-overlap");
    let group =
        serde_json::json!({ "group": 1, "outcome": "may_have_lost_writes", "host": 1, "epoch": 2, "reason": null });
    assert_eq!(report["groups"], serde_json::json!([group]));
    assert_eq!(report["recovered_earlier"], serde_json::json!([]));
    assert_eq!(hosts.put::<Sum>(1, GroupId(1), 1), 6);
    let later = text(&dir, "cluster recover --lost 2,3 --dry-run");
    assert_has(&later, "1 kept their quorum, 0 whole, 0 may have lost writes");
    assert_has(&later, "since an earlier recovery, whose outcome was `may have lost writes`: 1");

    let health = refusal(&dir, "cluster health");
    assert_has(&health, "was declared lost");
    assert_has(&health, "has reduced the voters to 1");
    assert_has(&String::from_utf8_lossy(&crate::cluster::on(&dir, "cluster delete-group 1").stderr), "--yes");
    assert!(hosts[1].has_replica(GroupId(1)));
    assert_has(&text(&dir, "cluster delete-group 1 --yes"), "deleted group 1");
    assert!(!hosts[1].has_replica(GroupId(1)));
    let unknown = crate::cluster::on(&dir, "cluster delete-group 9 --yes --json").stdout;
    assert_eq!(serde_json::from_slice::<serde_json::Value>(&unknown).unwrap()["error"]["kind"], "unknown_group");
}

#[test]
fn recover_warns_of_unlisted_groups_only_after_a_rebuild() {
    let mut hosts = Hosts::with_default_timing(1, |s| {
        s.options.admin.enabled = true;
        s.factory::<Sum>("sum");
    });
    hosts.finalized();
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    assert!(!text(hosts.dir(1), "cluster recover --dry-run").contains("may be missing"));

    hosts.add_host();
    testkit::until("the catalog's record", || hosts[2].cluster().record());
    hosts.abort(1);
    let rebuild = || hosts[2].cluster().init(InitOptions::default().rebuild([HostId(1)])).wait();
    testkit::until("the rebuild", || rebuild().ok());
    assert_has(&text(hosts.dir(2), "cluster recover --lost 1 --dry-run"), "the catalog was rebuilt");
}
