//! Processes that start on restored groups.

use crate::processes::{Cluster, GROUPS, to_text};
use longboat_drivers::client::Reply;

/// Starts empty hosts, and founds their cluster with `--from` and these arguments.
fn found_from(hosts: usize, flags: &str, arguments: &str) -> Cluster {
    let mut cluster = Cluster::stopped(hosts, flags);
    (1..=hosts as u64).for_each(|id| cluster.configure(id, "[cluster]\nstrict = true\n"));
    cluster.start_all();
    cluster.run(&format!("cluster init --data-dir 1 --new --from {arguments}"));
    cluster
}

#[test]
fn a_cluster_backup_restores_the_children_of_splits_on_empty_disks() {
    for kind in ["", "--on-disk"] {
        let cluster = Cluster::new(2, &format!("--members 1,2 {kind}"));
        let keys = cluster.fill(1, "old");
        cluster.run("cluster init --data-dir 1");
        cluster.done(1, "LONGBOAT SPLIT 2048");
        cluster.run("cluster backup --data-dir 1 --to backup");
        let restored = found_from(2, kind, &cluster.path("backup").display().to_string());
        [1, 2].into_iter().for_each(|id| restored.assert_has(id, &keys));
    }
}

#[test]
fn an_online_restore_brings_back_a_parent_from_before_its_split() {
    let cluster = Cluster::new(1, "--members 1");
    let keys = cluster.fill(1, "");
    cluster.run("cluster init --data-dir 1");
    cluster.run("cluster backup --data-dir 1 --to backup");
    let child = to_text(cluster.done(1, "LONGBOAT SPLIT 2048"));
    for group in [&child, "1"] {
        cluster.run(&format!("cluster delete-group {group} --yes --data-dir 1"));
    }
    cluster.run("cluster restore --data-dir 1 --from backup --groups 1");
    cluster.assert_has(1, &keys);
}

#[test]
fn the_exports_of_a_parent_and_its_child_are_restored_on_a_new_host() {
    for kind in ["", "--on-disk"] {
        let cluster = Cluster::new(1, &format!("--members 1 {kind}"));
        let keys = cluster.fill(1, "");
        let child = to_text(cluster.done(1, "LONGBOAT SPLIT 2048")).parse().unwrap();
        std::fs::create_dir(cluster.path("exports")).unwrap();
        (1..=GROUPS)
            .chain([child])
            .for_each(|group| drop(cluster.done(1, &format!("LONGBOAT EXPORT {group} exports"))));
        let restored = found_from(1, kind, &format!("{} --factory shard", cluster.path("exports").display()));
        restored.assert_has(1, &keys);
    }
}

#[test]
fn a_group_that_a_backup_lacks_does_not_start_empty() {
    let cluster = Cluster::new(1, "--members 1");
    let keys = cluster.fill(1, "");
    let is_in_first = |key: &&String| cluster.done(1, &format!("LONGBOAT GROUP {key}")) == Reply::Integer(1);
    let missing = keys.keys().find(is_in_first).unwrap();
    let present = keys.keys().find(|key| !is_in_first(key)).unwrap();
    cluster.run("cluster init --data-dir 1");
    cluster.run("cluster backup --data-dir 1 --to backup --groups 2,3,4");

    let restored = found_from(1, "", &format!("{} --allow-partial", cluster.path("backup").display()));
    assert_eq!(to_text(restored.done(1, &format!("GET {present}"))), keys[present]);
    restored.ask(1, &format!("GET {missing}")).unwrap_err();
}
