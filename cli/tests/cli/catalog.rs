//! `longboat cluster init` and `cleanup`.

use crate::cluster::{on, refusal, text};
use longboat::*;
use serde_json::Value;
use testkit::{Hosts, Sum, TIMEOUT, assert_has, bootstrap, group_config, put, wait_for};

#[test]
fn init_is_repeatable_and_cleanup_deletes_only_when_told_to() {
    let mut hosts = Hosts::with_default_timing(3, |setup| setup.options.admin.enabled = true);
    let start = |id| hosts[id].start_replica(bootstrap(1..=3), group_config(1, id), Sum::default).unwrap();
    put(&[1, 2, 3].map(start)[0], 1);
    let dir = hosts.dir(1).to_owned();
    let error: Value = serde_json::from_slice(&on(&dir, "cluster cleanup --json").stdout).unwrap();
    assert_eq!(error["error"]["kind"], "no_catalog");
    assert_has(&refusal(&dir, "cluster init --lost 2"), "--rebuild");
    assert_has(&text(&dir, "cluster init"), "created the catalog");
    let again: Value = serde_json::from_slice(&on(hosts.dir(2), "cluster init --json").stdout).unwrap();
    assert_eq!((&again["created"], &again["groups"]), (&false.into(), &1.into()));
    assert_has(&text(&dir, "cluster cleanup"), "no stray replicas");

    hosts.abort(3);
    hosts[1].cluster().remove_replica(GroupId(1), ReplicaId(3), None, TIMEOUT).wait().unwrap();
    hosts.open(3);
    wait_for("the stray", || String::from_utf8_lossy(&on(&dir, "cluster cleanup").stdout).contains("removed"));
    assert_has(&refusal(&dir, "cluster cleanup"), "--yes");
    assert!(hosts[3].has_replica(GroupId(1)));
    assert_has(&text(&dir, "cluster cleanup --yes"), "deleted");
    assert!(!hosts[3].has_replica(GroupId(1)));
}
