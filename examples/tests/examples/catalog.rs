//! `sharded_kv` with a catalog: its creation, the loss of its quorum, the lock of merges, wiped hosts, restores and recoveries.

use crate::cluster::until;
use crate::processes::{Cluster, is_error, word};
use crate::restore::assert_serves_only;
use longboat_examples::client::Reply;
use longboat_examples::slots::slot;
use std::fs;
use testkit::Process;

/// A new cluster that has created its catalog.
fn initialized(members: u64, flags: &'static str) -> Cluster {
    let cluster = Cluster::new(members, flags);
    await_health(&cluster);
    cluster
}

fn await_health(cluster: &Cluster) {
    let health = || cluster.longboat("cluster health --data-dir 1 --json").output().unwrap();
    let has_catalog = |said: &[u8]| String::from_utf8_lossy(said).contains(r#""catalog":"available""#);
    until("a healthy cluster", health, |output| output.status.success() && has_catalog(&output.stdout));
}

/// Moves a group's replica 1.
fn move_to(cluster: &Cluster, group: u64, host: u64) {
    let moved = format!("LONGBOAT MOVE {group} 1 {host}");
    until(&moved, || cluster.ask(1, &moved), |reply| matches!(reply, Reply::Integer(_)));
}

fn ok(reply: Reply) -> Option<Reply> {
    Some(reply).filter(|reply| !is_error(reply, ""))
}

#[test]
fn a_host_that_joins_before_the_members_have_agreed_does_not_prevent_the_catalog() {
    let mut cluster = Cluster::stopped(3, "");
    let await_status = |cluster: &Cluster, part: &str| {
        let status = || cluster.longboat("status --data-dir 1 --json").output().unwrap().stdout;
        until(part, status, |said| String::from_utf8_lossy(said).contains(part));
    };
    // A majority of the members meets the host that joins while they wait for the last member.
    cluster.start(1);
    let mut joining = Process::spawn(&mut cluster.command(4, ""));
    await_status(&cluster, r#""connected":true"#);
    cluster.start(2);
    await_status(&cluster, r#""groups":2,"#);
    cluster.start(3);
    await_health(&cluster);
    assert!(joining.0.try_wait().unwrap().is_none());
}

#[test]
fn all_groups_are_verified_after_a_split() {
    for flags in ["", "--on-disk"] {
        let cluster = initialized(2, flags);
        cluster.fill(1, 1);
        cluster.done(1, "LONGBOAT SPLIT 4096");
        let verify = || cluster.longboat("cluster verify --data-dir 1").output().unwrap();
        until("equal groups", verify, |output| output.status.success() && !output.stdout.starts_with(b"verified: 0"));
    }
}

#[test]
fn keys_are_served_while_the_catalog_has_no_quorum_but_splits_and_merges_wait() {
    let mut cluster = initialized(1, "");
    cluster.start(2);
    assert_eq!(cluster.done(2, "LONGBOAT SPLIT 4096"), Reply::Integer(1_000_001));
    for group in [1, 2, 1_000_000, 1_000_001] {
        move_to(&cluster, group, 2);
    }
    cluster.kill_all();
    cluster.start(2);
    let (keys, slots) = (cluster.fill(2, 1), cluster.slots(2));
    cluster.assert_postponed(2, "LONGBOAT SPLIT 12288", "catalog is unavailable");
    cluster.assert_postponed(2, "LONGBOAT MERGE 4096", "catalog is unavailable");
    assert_eq!(cluster.slots(2), slots);
    cluster.assert_has(2, &keys);

    cluster.start(1);
    assert!(matches!(cluster.done(2, "LONGBOAT SPLIT 12288"), Reply::Integer(1_000_002..)));
    assert_eq!(cluster.done(2, "LONGBOAT MERGE 4096"), Reply::Integer(1));
    cluster.assert_has(1, &keys);
}

#[test]
fn join_and_forget_refuse_a_group_that_the_catalog_does_not_record() {
    let mut cluster = initialized(1, "");
    cluster.start(2);
    let ask = |command: &str| until(command, || cluster.ask(1, command), |reply| !is_error(reply, "TRYAGAIN"));
    for command in ["LONGBOAT JOIN 1000077 2", "LONGBOAT FORGET 1000077"] {
        let reply = ask(command);
        assert!(is_error(&reply, "ERR no group 1000077"), "{reply:?}");
    }
    for command in ["LONGBOAT FORGET 1", "LONGBOAT JOIN 1 2"] {
        assert_eq!(cluster.done(2, command), Reply::Simple("OK".into()));
    }
}

#[test]
fn a_merge_waits_for_a_cluster_backup() {
    let mut cluster = initialized(3, "--replicas 1");
    let keys = cluster.fill(1, 1);
    cluster.done(1, "LONGBOAT SPLIT 4096");
    // The backup waits for group 2.
    cluster.kill(2);
    let mut backup = Process::spawn(&mut cluster.longboat("cluster backup --data-dir 1 --to backup --timeout 5m"));
    until("the backup to begin", || cluster.dir.path().join("backup/manifest").exists(), |exists| *exists);
    cluster.assert_postponed(3, "LONGBOAT MERGE 4096", "a backup at host 1");
    assert_eq!(cluster.slots(1).len(), 3);

    cluster.start(2);
    assert!(backup.0.wait().unwrap().success());
    assert_eq!(cluster.done(3, "LONGBOAT MERGE 4096"), Reply::Integer(1));
    cluster.assert_has(2, &keys);
}

#[test]
fn a_wiped_host_with_its_usual_flags_gets_its_replicas_and_the_slot_map_back() {
    let mut cluster = initialized(3, "");
    let keys = cluster.fill(1, 1);
    cluster.done(1, "LONGBOAT SPLIT 4096");
    cluster.kill(3);
    fs::remove_dir_all(cluster.dir.path().join("3")).unwrap();
    cluster.start(3);
    until("the slot map", || cluster.ask(3, "LONGBOAT INFO 1000000"), |reply| matches!(reply, Reply::Bulk(_)));
    await_health(&cluster);
    cluster.kill(1);
    cluster.assert_has(3, &keys);
    assert_eq!(cluster.done(3, "LONGBOAT MERGE 4096"), Reply::Integer(1));
}

#[test]
fn a_wiped_host_does_not_start_its_only_copy_of_a_group_again_without_keys() {
    let mut cluster = initialized(3, "--replicas 1");
    let keys = cluster.fill(1, 1);
    cluster.kill(2);
    fs::remove_dir_all(cluster.dir.path().join("2")).unwrap();
    cluster.start(2);
    assert_serves_only(&cluster, 2, &keys, |key| slot(key.as_bytes()) < 8192);
}

#[test]
fn a_restored_host_refuses_the_other_kind_of_storage_and_can_be_restarted() {
    let mut cluster = initialized(1, "--on-disk");
    let keys = cluster.fill(1, 1);
    cluster.run("cluster backup --data-dir 1 --to backup");
    cluster.kill_all();
    fs::remove_dir_all(cluster.dir.path().join("1")).unwrap();
    cluster.run("restore --from backup --data-dir 1 --host-id 1");
    cluster.assert_refused(&format!("{} --gossip --groups 2", cluster.flags(1, 1)), "restart with it");
    cluster.start(1);
    cluster.assert_has(1, &keys);
}

#[test]
fn restored_hosts_do_not_all_wait_for_a_seed() {
    let mut cluster = initialized(2, "");
    cluster.run("cluster backup --data-dir 1 --to backup");
    cluster.kill_all();
    let mut hosts = [1, 2].map(|id| {
        fs::remove_dir_all(cluster.dir.path().join(id.to_string())).unwrap();
        cluster.run(&format!("restore --from backup --data-dir {id} --host-id {id}"));
        let (own, seed) = (cluster.raft[&id], cluster.raft[&(3 - id)]);
        let flags = format!("--host-id {id} --data {id} --insecure --listen {own} --join {seed}");
        let log = cluster.dir.path().join(format!("{id}.log"));
        (Process::spawn(cluster.sharded_kv(&flags).stderr(fs::File::create(&log).unwrap())), log)
    });
    let exited = || hosts.iter_mut().find_map(|(host, log)| Some((host.0.try_wait().unwrap()?, log.clone())));
    let (status, log) = until("a host to exit", exited, Option::is_some).unwrap();
    let said = fs::read_to_string(log).unwrap();
    assert!(!status.success() && said.contains("start one with --members"), "{said}");
}

#[test]
fn a_restored_host_serves_its_keys_while_other_groups_are_down() {
    let mut cluster = initialized(2, "--replicas 1");
    let keys = cluster.fill(1, 1);
    cluster.done(1, "LONGBOAT SPLIT 4096");
    cluster.done(1, "LONGBOAT SPLIT 12288");
    cluster.run("cluster backup --data-dir 1 --to backup");
    cluster.kill_all();
    for id in ["1", "2"] {
        fs::remove_dir_all(cluster.dir.path().join(id)).unwrap();
        cluster.run(&format!("restore --from backup --data-dir {id} --host-id {id}"));
    }
    // Host 1 has the catalog, the slot map and the lower half of the slots, and does not know host 2 yet.
    cluster.start_with(1, &format!("{} --gossip --groups 2 --members 1,2 --replicas 1", cluster.flags(1, 1)));
    assert_serves_only(&cluster, 1, &keys, |key| slot(key.as_bytes()) < 8192);
    // `a` is in slot 15495.
    cluster.assert_postponed(1, "GET a", "");
    cluster.start(2);
    (1..=2).for_each(|id| cluster.assert_has(id, &keys));

    // A move is no restore, so host 2 then starts without the slot map.
    let compared = || fs::read_to_string(cluster.dir.path().join("2/kv-epochs")).unwrap_or_default();
    until("host 2 to compare all groups", compared, |epochs| epochs.lines().count() == 5);
    move_to(&cluster, 1, 2);
    cluster.kill_all();
    cluster.start(2);
    assert_serves_only(&cluster, 2, &keys, |key| matches!(slot(key.as_bytes()), 0..4096 | 8192..));
}

#[test]
fn a_recovered_slot_map_repeats_the_split_that_it_has_lost() {
    let mut cluster = initialized(2, "--replicas 1");
    cluster.start(3);
    let keys = cluster.fill(1, 1);
    // This only creates the slot map, on host 1. Its copy on host 3 misses the split.
    cluster.done(1, "LONGBOAT SPLIT 8192");
    cluster.done(1, "LONGBOAT ADD 1000000 3 3 NONVOTING");
    let applied = |host| Some(word(ok(cluster.ask(host, "LONGBOAT INFO 1000000"))?).lines().nth(5)?.to_owned());
    until("a copy of the slot map", || (applied(1), applied(3)), |(own, copy)| own.is_some() && own == copy);
    move_to(&cluster, 1, 2);
    let voters = || cluster.longboat("cluster init --data-dir 1 --json").output().unwrap().stdout;
    until("three voters of the catalog", voters, |said| String::from_utf8_lossy(said).contains(r#""voters":[1,2,3]"#));
    cluster.kill(3);
    cluster.done(2, "LONGBOAT SPLIT 12288");
    let slots = cluster.slots(2);
    cluster.kill(1);

    cluster.start(3);
    let recover = || cluster.longboat("cluster recover --data-dir 2 --lost 1 --yes").output().unwrap();
    until("the recovery", recover, |output| output.status.success());
    until("the split", || cluster.slots(3), |now| *now == slots);
    cluster.assert_has(3, &keys);
    assert_eq!(cluster.done(2, "LONGBOAT MERGE 12288"), Reply::Integer(2));
    (2..=3).for_each(|id| cluster.assert_has(id, &keys));
}

/// Repeats a `longboat` command until it succeeds.
pub fn insist(cluster: &Cluster, arguments: &str) {
    until(arguments, || cluster.longboat(arguments).output().unwrap(), |output| output.status.success());
}

#[test]
fn a_parent_from_before_its_split_serves_the_keys_of_a_child_that_was_given_up() {
    let cluster = Cluster::new(1, "");
    let keys = cluster.fill(1, 1);
    insist(&cluster, "cluster init --data-dir 1");
    cluster.done(1, "LONGBOAT SPLIT 8192");
    insist(&cluster, "cluster backup --data-dir 1 --to backup");
    let (slots, child) = (cluster.slots(1), word(cluster.done(1, "LONGBOAT SPLIT 12288")));
    for group in [&child[..], "2"] {
        insist(&cluster, &format!("cluster delete-group {group} --yes --data-dir 1"));
    }
    insist(&cluster, "cluster restore --data-dir 1 --from backup --groups 2");
    until("the parent's slots", || cluster.slots(1), |now| *now == slots);
    cluster.assert_has(1, &keys);
    assert!(matches!(cluster.done(1, "LONGBOAT SPLIT 12288"), Reply::Integer(_)));
    cluster.assert_has(1, &keys);
}

#[test]
fn a_merged_group_that_a_restore_brings_back_is_deleted_again() {
    let cluster = Cluster::new(1, "");
    cluster.fill(1, 1);
    insist(&cluster, "cluster init --data-dir 1");
    insist(&cluster, "cluster backup --data-dir 1 --to backup");
    cluster.done(1, "LONGBOAT MERGE 8192");
    let keys = cluster.fill(1, 2);
    insist(&cluster, "cluster restore --data-dir 1 --from backup --groups 2");
    until("the deletion", || cluster.ask(1, "LONGBOAT INFO 2"), |reply| is_error(reply, "ERR"));
    cluster.assert_has(1, &keys);
    await_health(&cluster);
}
