//! `sharded_kv` on restored groups that are incomplete, or were exported at different stages of a split or merge.

use crate::cluster::until;
use crate::processes::{Cluster, Keys, is_error, pipeline, word};
use longboat::{HostId, Import, InitialMembers, NodeHostConfig, ReplicaId};
use longboat_examples::client::Reply;
use longboat_examples::slot_map::{MAP_GROUP, SlotMap};
use longboat_examples::slots::slot;
use std::path::PathBuf;

const MAP: u64 = MAP_GROUP.0;
const CHILD: u64 = MAP + 1;

/// Exports groups of host 1.
fn export<const N: usize>(cluster: &Cluster, stage: &str, groups: [u64; N]) -> [PathBuf; N] {
    std::fs::create_dir(cluster.dir.path().join(stage)).unwrap();
    groups.map(|group| match cluster.done(1, &format!("LONGBOAT EXPORT {group} {stage}")) {
        Reply::Simple(line) => cluster.dir.path().join(line.split_once(" to ").unwrap().1),
        reply => panic!("{reply:?}"),
    })
}

/// Starts a single host from exports.
fn restore(exports: &[&PathBuf], flags: &'static str) -> Cluster {
    let mut cluster = Cluster::stopped(1, flags);
    let config = NodeHostConfig { data_dir: cluster.dir.path().join("1"), host_id: HostId(1), ..Default::default() };
    let members = InitialMembers::voters([(ReplicaId(1), HostId(1))]);
    let imports = exports.iter().map(|export| Import::new(export, ReplicaId(1), members.clone()));
    longboat::import_snapshots(&config, imports).unwrap();
    cluster.start(1);
    cluster
}

/// Checks that the keys that `is_restored` selects have their values, and that the others give errors.
pub fn assert_serves_only(cluster: &Cluster, host: u64, keys: &Keys, is_restored: impl Fn(&str) -> bool) {
    let (restored, missing): (Vec<_>, Vec<_>) = keys.iter().partition(|(key, _)| is_restored(key));
    assert!(!restored.is_empty() && !missing.is_empty());
    for (key, value) in restored {
        assert_eq!(cluster.done(host, &format!("GET {key}")), Reply::Bulk(Some(value.clone().into())), "{key}");
    }
    for name in ["GET", "INCR"] {
        let commands: Vec<_> =
            missing.iter().map(|(key, _)| format!("{name} {key}")).chain(["DBSIZE".into()]).collect();
        let replies = pipeline(&mut cluster.connect(host), &commands);
        assert!(replies.iter().all(|reply| is_error(reply, "")), "{name}: {replies:?}");
    }
}

fn restore_across_a_merge(flags: &'static str) {
    let cluster = Cluster::new(1, flags);
    let keys = cluster.fill(1, 1);
    // This only creates the slot map.
    cluster.done(1, "LONGBOAT SPLIT 8192");
    let [target, source, map] = &export(&cluster, "before", [1, 2, MAP]);
    assert_eq!(cluster.done(1, "LONGBOAT MERGE 8192"), Reply::Integer(1));
    let [merged, merged_map] = &export(&cluster, "after", [1, MAP]);

    for exports in [[target, source, merged_map], [merged, source, merged_map], [merged, source, map]] {
        let mut restored = restore(&exports, flags);
        let delete = "DEL key0 key1 key2 key3 key4 key5";
        match restored.ask(1, delete) {
            // The attempt may have deleted some of the keys, which a repeat does not count.
            reply if is_error(&reply, "TRYAGAIN") || is_error(&reply, "UNKNOWN") => {
                assert!(matches!(restored.done(1, delete), Reply::Integer(0..=6)));
            }
            reply => assert_eq!(reply, Reply::Integer(6)),
        }
        let mut keys = keys.clone();
        (0..6).for_each(|n| drop(keys.remove(&format!("key{n}"))));
        restored.assert_has(1, &keys);
        assert_eq!(restored.done(1, "LONGBOAT MERGE 8192"), Reply::Integer(1));
        restored.kill(1);
        restored.start(1);
        restored.assert_has(1, &keys);
    }
    let restored = restore(&[target, merged_map], flags);
    until("the slot map", || restored.slots(1), |slots| *slots == ["0 8191 1 stable", "8192 16383 0 stable"]);
    assert_serves_only(&restored, 1, &keys, |key| slot(key.as_bytes()) < 8192);
}

#[test]
fn a_backup_that_overlaps_a_merge_loses_no_key_in_memory() {
    restore_across_a_merge("");
}

#[test]
fn a_backup_that_overlaps_a_merge_loses_no_key_on_disk() {
    restore_across_a_merge("--on-disk");
}

#[test]
fn a_backup_that_overlaps_a_split_loses_no_key() {
    let cluster = Cluster::new(1, "");
    let keys = cluster.fill(1, 1);
    cluster.done(1, "LONGBOAT SPLIT 8192");
    let [other, parent, map] = &export(&cluster, "before", [1, 2, MAP]);
    cluster.done(1, "LONGBOAT SPLIT 12288");
    let [split, child, split_map] = &export(&cluster, "after", [2, CHILD, MAP]);
    let (unsplit, slots) = (["0 8191 1 stable", "8192 16383 2 stable"].map(String::from), cluster.slots(1));
    for (exports, expected) in [
        (&[other, parent, split_map][..], &unsplit[..]),
        (&[other, parent, child, split_map], &slots),
        (&[other, split, child, map], &slots),
        (&[other, split, child], &slots),
    ] {
        let restored = restore(exports, "");
        restored.assert_has(1, &keys);
        until("the slot map", || restored.slots(1), |now| now == expected);
    }
}

#[test]
fn a_backup_that_has_only_the_later_of_two_splits_loses_no_key() {
    let cluster = Cluster::new(1, "");
    let keys = cluster.fill(1, 1);
    cluster.done(1, "LONGBOAT SPLIT 8192");
    let [unsplit, map] = &export(&cluster, "before", [1, MAP]);
    cluster.done(1, "LONGBOAT SPLIT 4096");
    let child = word(cluster.done(1, "LONGBOAT SPLIT 12288"));
    let [parent, exported] = &export(&cluster, "after", [2, child.parse().unwrap()]);
    let restored = restore(&[unsplit, map, parent, exported], "");
    restored.done(1, "LONGBOAT FINALIZE");
    restored.assert_has(1, &keys);
    until("the slot map", || restored.slots(1), |slots| slots.last() == Some(&format!("12288 16383 {child} stable")));
}

#[test]
fn a_backup_of_one_of_five_hosts_serves_its_groups_and_no_others() {
    let mut cluster = Cluster::stopped(5, "");
    let flags = |cluster: &Cluster, id, groups| format!("{} --groups {groups}", cluster.flags(id, 5));
    for id in 1..=5 {
        cluster.start_with(id, &format!("{} --replicas 3", flags(&cluster, id, 8)));
    }
    let keys = cluster.fill(1, 1);
    let has = |group| matches!(cluster.ask(1, &format!("LONGBOAT INFO {group}")), Reply::Bulk(_));
    let groups: Vec<u64> = (1..=8).filter(|group| has(*group)).collect();
    assert_eq!(groups, [1, 2, 4, 6, 7]);
    cluster.run("backup --data-dir 1 --to backup --allow-partial");
    cluster.kill_all();

    let (backup, map) = (cluster.dir.path().join("backup"), SlotMap::initial(8));
    for replicas in ["--replicas 3", ""] {
        let mut restored = Cluster::stopped(5, "");
        for id in 1..=5 {
            let command = format!("restore --from {} --data-dir {id} --host-id {id} --allow-partial", backup.display());
            restored.run(&command);
        }
        for wrong in [7, 16] {
            restored.assert_refused(&flags(&restored, 1, wrong), "has 8 groups");
        }
        for id in 1..=5 {
            restored.start_with(id, &format!("{} {replicas}", flags(&restored, id, 8)));
        }
        for id in [1, 5] {
            assert_serves_only(&restored, id, &keys, |key| groups.contains(&map.owner_of(key.as_bytes()).0));
        }

        restored.kill_all();
        restored.assert_refused(&format!("{} {replicas} --recreate 8", flags(&restored, 2, 8)), "group 8");
        for id in 1..=5 {
            restored.run(&format!("backup abandon --data-dir {id} --host-id {id} --groups 3,5,8"));
            restored.start_with(id, &format!("{} {replicas} --recreate 3,5,8", flags(&restored, id, 8)));
        }
        restored.assert_has(1, &restored.fill(5, 2));
    }
}

#[test]
fn a_backup_without_the_slot_map_serves_the_children_of_splits() {
    let mut cluster = Cluster::new(2, "--replicas 1");
    let keys = cluster.fill(1, 1);
    cluster.done(1, "LONGBOAT SPLIT 12288");
    cluster.run("backup --data-dir 2 --to backup --allow-partial");
    cluster.kill_all();

    let (backup, mut restored) = (cluster.dir.path().join("backup"), Cluster::stopped(2, "--replicas 1"));
    for id in [1, 2] {
        let command = format!("restore --from {} --data-dir {id} --host-id {id} --allow-partial", backup.display());
        restored.run(&command);
        restored.start(id);
    }
    for id in [1, 2] {
        assert_serves_only(&restored, id, &keys, |key| slot(key.as_bytes()) >= 8192);
    }
    restored.assert_postponed(2, "LONGBOAT MERGE 8192", "");
}

#[test]
fn a_host_refuses_a_restored_host_backup_of_the_other_kind_of_storage() {
    for (right, wrong, advice) in [("", " --on-disk", "without it"), (" --on-disk", "", "with it")] {
        let mut cluster = Cluster::new(1, right.trim());
        let keys = cluster.fill(1, 1);
        cluster.run("backup --data-dir 1 --to backup");
        cluster.kill_all();
        let restore =
            format!("restore --from {} --data-dir 1 --host-id 1", cluster.dir.path().join("backup").display());

        let mut empty = Cluster::stopped(1, right.trim());
        empty.run(&restore);
        empty.assert_refused(&format!("{} --groups 2{wrong}", empty.flags(1, 1)), &format!("restart {advice}"));
        empty.start(1);
        empty.assert_has(1, &keys);

        let mut used = Cluster::new(1, wrong.trim());
        used.fill(1, 1);
        used.kill_all();
        used.run(&restore);
        used.assert_refused(&format!("{} --groups 2{wrong}", used.flags(1, 1)), "into an empty directory");
    }
}
