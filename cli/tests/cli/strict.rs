//! `longboat cluster init --new`, and what the other commands say before it.

use crate::cluster::{administered, on, refusal, text};
use longboat::GroupId;
use testkit::*;

fn strict_hosts() -> Hosts {
    Hosts::with_default_timing(3, |setup| {
        administered(setup);
        setup.production();
        setup.factory::<Sum>("sum");
    })
}

#[test]
fn a_cluster_is_founded_once_and_restored_as_another() {
    let (hosts, backups) = (strict_hosts(), temp_dir());
    let (dir, backup) = (hosts.dir(1), backups.path().join("monday").display().to_string());
    for command in ["status --check", "cluster health", "cluster init", &format!("cluster backup --to {backup}")] {
        assert_has(&refusal(dir, command), "volumes");
    }
    assert_has(&refusal(dir, "cluster init --new --rebuild"), "cannot be used with");
    assert_has(&refusal(dir, "cluster init --from backup"), "--new");
    assert_has(&text(dir, "cluster init --new"), "founded a new cluster");
    assert_has(&refusal(hosts.dir(2), "cluster init --new"), "belongs to a cluster already");
    hosts.create(GroupId(1), "sum", &[1, 2, 3]).unwrap();
    hosts.put::<Sum>(1, GroupId(1), 5);
    text(dir, &format!("cluster backup --to {backup}"));

    let (new, restore) = (strict_hosts(), format!("cluster init --new --from {backup}"));
    assert_has(&refusal(dir, &restore), "belongs to a cluster already");
    refusal(new.dir(1), &format!("{restore}-mistyped"));
    assert_has(&text(new.dir(1), &restore), "founded a new cluster from the backup");
    assert_has(&refusal(new.dir(2), &restore), "restore is complete");
    assert_eq!(new.read::<Sum>(3, GroupId(1)), 5);
    wait_for("health", || on(new.dir(3), "cluster health").status.success());
}
