//! `sharded_kv` with groups and slot maps that are deleted, and restored from before a merge, while the cluster runs.

use crate::catalog::insist;
use crate::cluster::until;
use crate::processes::{Cluster, Keys, is_error};
use longboat_examples::client::Reply;
use longboat_examples::slot_map::MAP_GROUP;
use longboat_examples::slots::slot;

const MAP: u64 = MAP_GROUP.0;

/// A host with keys and a catalog.
fn filled() -> (Cluster, Keys) {
    let cluster = Cluster::new(1, "");
    insist(&cluster, "cluster init --data-dir 1");
    let keys = cluster.fill(1, 1);
    (cluster, keys)
}

fn back_up(cluster: &Cluster, name: &str) {
    insist(cluster, &format!("cluster backup --data-dir 1 --to {name}"));
}

fn delete(cluster: &Cluster, group: u64) {
    insist(cluster, &format!("cluster delete-group {group} --yes --data-dir 1"));
}

fn restore(cluster: &Cluster, name: &str, groups: &str) {
    insist(cluster, &format!("cluster restore --data-dir 1 --from {name} --groups {groups}"));
}

/// Repeats a command until it names a group.
fn group_of(cluster: &Cluster, command: &str) -> u64 {
    let Reply::Integer(group) = cluster.done(1, command) else { panic!("{command} failed") };
    group as u64
}

fn await_deletion(cluster: &Cluster, group: u64) {
    until("the deletion", || cluster.ask(1, &format!("LONGBOAT INFO {group}")), |reply| is_error(reply, "ERR"));
}

fn merge(cluster: &Cluster, at: u16, source: u64) {
    group_of(cluster, &format!("LONGBOAT MERGE {at}"));
    await_deletion(cluster, source);
}

fn restart(cluster: &mut Cluster) {
    cluster.kill(1);
    cluster.start(1);
}

#[test]
fn a_live_group_keeps_its_keys_when_the_slot_map_and_a_merged_group_come_back() {
    let (cluster, _) = filled();
    let child = group_of(&cluster, "LONGBOAT SPLIT 12288");
    back_up(&cluster, "backup");
    merge(&cluster, 12_288, child);
    let keys = cluster.fill(1, 4);
    delete(&cluster, MAP);
    restore(&cluster, "backup", &format!("{MAP},{child}"));
    cluster.assert_has(1, &keys);
    await_deletion(&cluster, child);
    group_of(&cluster, "LONGBOAT SPLIT 10000");
    cluster.assert_has(1, &keys);
}

#[test]
fn a_target_from_before_its_merge_serves_none_of_the_merged_slots() {
    let (cluster, keys) = filled();
    back_up(&cluster, "backup");
    merge(&cluster, 8192, 2);
    delete(&cluster, 1);
    restore(&cluster, "backup", "1");
    let key = keys.keys().find(|key| slot(key.as_bytes()) >= 8192).unwrap();
    cluster.assert_postponed(1, &format!("SET {key} new NX"), "");
    restore(&cluster, "backup", "2");
    cluster.assert_has(1, &keys);
}

#[test]
fn a_merged_group_that_comes_back_without_the_slot_map_serves_nothing() {
    let (mut cluster, _) = filled();
    back_up(&cluster, "backup");
    merge(&cluster, 8192, 2);
    let keys = cluster.fill(1, 4);
    delete(&cluster, MAP);
    restart(&mut cluster);
    restore(&cluster, "backup", "2");
    cluster.assert_has(1, &keys);
    await_deletion(&cluster, 2);
}

#[test]
fn a_group_that_has_served_keeps_its_slots_when_a_later_backup_is_restored() {
    let (cluster, _) = filled();
    back_up(&cluster, "early");
    merge(&cluster, 8192, 2);
    let mut keys = cluster.fill(1, 4);
    back_up(&cluster, "late");
    delete(&cluster, 1);
    restore(&cluster, "early", "2");
    for (key, value) in keys.iter_mut().filter(|(key, _)| slot(key.as_bytes()) >= 8192) {
        assert_eq!(cluster.done(1, &format!("SET {key} new")), Reply::Simple("OK".into()));
        *value = "new".to_owned();
    }
    restore(&cluster, "late", "1");
    cluster.assert_has(1, &keys);
}

#[test]
fn a_slot_map_that_was_given_up_is_rebuilt_from_the_groups() {
    let (mut cluster, keys) = filled();
    let child = group_of(&cluster, "LONGBOAT SPLIT 4096");
    let slots = cluster.slots(1);
    back_up(&cluster, "backup");
    delete(&cluster, MAP);
    restart(&mut cluster);
    cluster.assert_has(1, &keys);
    until("the slot map", || cluster.slots(1), |now| *now == slots);
    merge(&cluster, 4096, child);
    restore(&cluster, "backup", &MAP.to_string());
    restart(&mut cluster);
    cluster.assert_has(1, &keys);
    await_deletion(&cluster, MAP);
    group_of(&cluster, "LONGBOAT SPLIT 4096");
    cluster.assert_has(1, &keys);
}

#[test]
fn the_slots_of_groups_that_were_given_up_can_be_used_again() {
    let (mut cluster, mut keys) = filled();
    back_up(&cluster, "backup");
    assert_eq!(group_of(&cluster, "LONGBOAT RECREATE 0"), 1, "a live group is left alone");
    delete(&cluster, 1);
    let first = group_of(&cluster, "LONGBOAT RECREATE 0");
    keys.retain(|key, _| slot(key.as_bytes()) >= 8192);
    cluster.assert_has(1, &keys);

    delete(&cluster, 2);
    until("the cancellation", || cluster.done(1, "LONGBOAT MERGE 8192"), |reply| is_error(reply, "ERR"));
    let second = group_of(&cluster, "LONGBOAT RECREATE 9000");
    assert_eq!(cluster.slots(1), [format!("0 8191 {first} stable"), format!("8192 16383 {second} stable")]);
    let keys = cluster.fill(1, 4);
    restore(&cluster, "backup", "1,2");
    restart(&mut cluster);
    cluster.assert_has(1, &keys);
    merge(&cluster, 8192, second);
    cluster.assert_has(1, &keys);
}

fn roll_back(cluster: &mut Cluster, name: &str) {
    cluster.kill(1);
    cluster.run(&format!("restore --from {name} --data-dir 1 --host-id 1 --remove-unknown-groups"));
    cluster.start(1);
}

#[test]
fn a_group_that_has_served_since_a_rollback_keeps_its_slots_without_a_slot_map() {
    let (mut cluster, _) = filled();
    back_up(&cluster, "early");
    merge(&cluster, 8192, 2);
    let mut keys = cluster.fill(1, 4);
    back_up(&cluster, "late");
    roll_back(&mut cluster, "early");
    keys.extend(cluster.fill(1, 5).into_iter().filter(|(key, _)| slot(key.as_bytes()) >= 8192));
    delete(&cluster, 1);
    // Like a host that has joined since, it then knows only what the groups have recorded.
    cluster.kill(1);
    let _ = std::fs::remove_file(cluster.dir.path().join("1/kv-epochs"));
    cluster.start(1);
    restore(&cluster, "late", "1");
    cluster.assert_has(1, &keys);
}

#[test]
fn a_restore_that_is_repeated_after_a_rollback_serves_again() {
    let (mut cluster, keys) = filled();
    let (key, value) = keys.iter().find(|(key, _)| slot(key.as_bytes()) >= 8192).unwrap();
    back_up(&cluster, "early");
    merge(&cluster, 8192, 2);
    delete(&cluster, 1);
    back_up(&cluster, "late");
    for is_repeated in [false, true] {
        if is_repeated {
            roll_back(&mut cluster, "late");
        }
        restore(&cluster, "early", "2");
        assert_eq!(cluster.done(1, &format!("GET {key}")), Reply::Bulk(Some(value.clone().into())));
    }
}

#[test]
fn a_source_that_is_restored_right_after_its_merge_answers_no_client() {
    let (mut cluster, _) = filled();
    back_up(&cluster, "backup");
    cluster.start(2);
    let mut keys = cluster.fill(1, 4);
    cluster.assert_has(2, &keys);
    merge(&cluster, 8192, 2);
    restore(&cluster, "backup", "2");
    let (key, value) = keys.iter_mut().find(|(key, _)| slot(key.as_bytes()) >= 8192).unwrap();
    assert_eq!(cluster.done(2, &format!("GET {key}")), Reply::Bulk(Some(value.clone().into())));
    assert_eq!(cluster.done(2, &format!("SET {key} new")), Reply::Simple("OK".into()));
    *value = "new".to_owned();
    await_deletion(&cluster, 2);
    cluster.assert_has(1, &keys);
}
