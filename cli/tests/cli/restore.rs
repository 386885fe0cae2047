//! `longboat cluster restore`.

use crate::cluster::{json, on, refusal, text};
use longboat::GroupId;
use serde_json::json;
use testkit::{Hosts, Sum, assert_has, temp_dir};

#[test]
fn restore_brings_back_a_deleted_group_and_names_each_refusal() {
    let mut hosts = Hosts::with_default_timing(3, |s| {
        s.options.admin.enabled = true;
        s.factory::<Sum>("sum");
    });
    hosts.finalized();
    let (dir, backup) = (hosts.dir(1).to_owned(), temp_dir());
    let restore = format!("cluster restore --from {}", backup.path().display());
    text(&dir, "cluster init");
    for group in [1, 2] {
        hosts.create(GroupId(group), "sum", &[1, 2, 3]).unwrap();
        hosts.put::<Sum>(1, GroupId(group), 5);
    }
    assert_has(&refusal(&dir, &restore), "manifest");
    assert_has(&refusal(&dir, "cluster restore --from gs://bucket/backup"), "is a URL");
    text(&dir, &format!("cluster backup --to {}", backup.path().display()));
    for (flags, kind) in [("", "nothing_to_restore"), ("--groups 2", "group_exists"), ("--groups 9", "no_such_group")] {
        let output = on(&dir, format!("{restore} --json {flags}").trim());
        assert_eq!((output.status.code(), &crate::json_of(&output)["error"]["kind"]), (Some(1), &json!(kind)));
    }

    let rollback = format!("{restore} --groups 2 --rollback");
    assert_eq!(hosts.put::<Sum>(1, GroupId(2), 1), 6);
    assert_eq!(json(&dir, &format!("{rollback} --dry-run"))["replaced"], json!([{ "group": 2, "kept": null }]));
    let rolled_back = text(&dir, &rollback);
    assert_has(&rolled_back, "rolled-back/2-before-epoch-2/snapshot-2-");
    assert_has(&rolled_back, "the backup is one moment");
    assert_has(&rolled_back, "the restored groups leave the moment of the other groups");
    assert_has(&rolled_back, "if the application has merged them");
    assert_eq!(hosts.read::<Sum>(3, GroupId(2)), 5);

    text(&dir, "cluster delete-group 1 --yes");
    assert_has(&text(&dir, &restore), "repeat this with --groups 1");
    assert_has(&text(&dir, &format!("{restore} --groups 1 --dry-run")), "1 to restore, 0 restored earlier");
    assert!(hosts.holders(GroupId(1)).is_empty());
    let group = &json(&dir, &format!("{restore} --groups 1"))["groups"][0];
    assert_eq!(
        (&group["outcome"], &group["epoch"], &group["voters"]),
        (&json!("restored"), &json!(2), &json!([1, 2, 3]))
    );
    assert_eq!(hosts.put::<Sum>(3, GroupId(1), 1), 6);
    let repeated = text(hosts.dir(2), &restore);
    assert_has(&repeated, "0 restored, 2 restored earlier");
    assert_has(&repeated, "keep their writes since then");

    text(&dir, "cluster delete-group 2 --yes");
    hosts[3].refuse_new_replicas(true);
    crate::expect(&on(&dir, &format!("{restore} --groups 2")), false, "too few hosts");
    hosts.close(3);
    assert_has(&refusal(&dir, &restore), "every host must answer");
}

#[test]
fn a_host_that_misses_the_founding_cannot_be_decommissioned_before_it() {
    let mut hosts = Hosts::with_default_timing(3, |s| {
        s.options.admin.enabled = true;
        s.options.cluster.strict = true;
    });
    let dir = hosts.dir(1).to_owned();
    hosts.close(3);
    assert_has(&refusal(&dir, "cluster init --new"), "remove them from every host's peers");
    assert_has(&refusal(&dir, "decommission 3"), "belongs to no cluster yet");
    assert!(hosts[1].cluster().layout().wait().unwrap().hosts.values().all(|host| !host.leaving));
}
