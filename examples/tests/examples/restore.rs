//! Processes that start on restored or imported groups.

use crate::processes::{Cluster, GROUPS, to_text};
use longboat::{HostId, Import, InitialMembers, NodeHostConfig, ReplicaId};
use longboat_examples::client::Reply;

#[test]
fn a_cluster_backup_restores_the_children_of_splits_on_empty_disks() {
    for kind in ["", "--on-disk"] {
        let mut cluster = Cluster::new(2, &format!("--members 1,2 {kind}"));
        let keys = cluster.fill(1, "old");
        cluster.run("cluster init --data-dir 1");
        cluster.done(1, "LONGBOAT SPLIT 2048");
        cluster.run("cluster backup --data-dir 1 --to backup");
        cluster.fill(2, "new");
        cluster.kill_all();
        for id in [1, 2] {
            cluster.wipe(id);
            cluster.run(&format!("restore --from backup --data-dir {id} --host-id {id}"));
        }
        cluster.start_all();
        [1, 2].into_iter().for_each(|id| cluster.assert_has(id, &keys));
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
fn the_exports_of_a_parent_and_its_child_are_imported_on_a_new_host() {
    for flags in ["--members 1", "--members 1 --on-disk"] {
        let cluster = Cluster::new(1, flags);
        let keys = cluster.fill(1, "");
        let child = to_text(cluster.done(1, "LONGBOAT SPLIT 2048")).parse().unwrap();
        std::fs::create_dir(cluster.path("exports")).unwrap();
        let members = InitialMembers::voters([(ReplicaId(1), HostId(1))]);
        let imports = (1..=GROUPS).chain([child]).map(|group| {
            let reply = to_text(cluster.done(1, &format!("LONGBOAT EXPORT {group} exports")));
            Import::new(cluster.path(reply.split_once(" to ").unwrap().1), ReplicaId(1), members.clone())
        });
        let mut restored = Cluster::stopped(1, flags);
        let config = NodeHostConfig { data_dir: restored.path("1"), host_id: HostId(1), ..Default::default() };
        longboat::import_snapshots(&config, imports).unwrap();
        restored.start(1);
        restored.assert_has(1, &keys);
    }
}

#[test]
fn a_group_that_a_backup_lacks_does_not_start_empty_until_it_is_abandoned() {
    let cluster = Cluster::new(2, "--members 1");
    let keys = cluster.fill(1, "");
    cluster.done(2, "LONGBOAT JOIN 1 2");
    cluster.done(1, "LONGBOAT REPLACE 1 1 2 2");
    cluster.expect(1, "INFO", "groups:3\r");
    let is_in_first = |key: &&String| cluster.done(1, &format!("LONGBOAT GROUP {key}")) == Reply::Integer(1);
    let missing = keys.keys().find(is_in_first).unwrap();
    let present = keys.keys().find(|key| !is_in_first(key)).unwrap();
    cluster.run("backup --data-dir 1 --to backup --allow-partial");

    let mut restored = Cluster::stopped(1, "--members 1");
    let backup = cluster.path("backup");
    restored.run(&format!("restore --from {} --data-dir 1 --host-id 1 --allow-partial", backup.display()));
    restored.start(1);
    assert_eq!(to_text(restored.done(1, &format!("GET {present}"))), keys[present]);
    restored.ask(1, &format!("GET {missing}")).unwrap_err();

    restored.kill(1);
    restored.run("backup abandon --data-dir 1 --host-id 1 --groups 1");
    restored.start(1);
    assert_eq!(restored.done(1, &format!("GET {missing}")), Reply::Bulk(None));
}
