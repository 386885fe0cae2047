//! Committed entries that are corrupted on disk after their segment was checkpointed. A replica that needs such an
//! entry gets a snapshot instead.

use crate::single_host::{GROUP, outcome};
use crate::three_hosts::ThreeHosts;
use longboat_engine::{Problem, ReplicaRole};
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;

/// Enough values for the whole first segment to be checkpointed.
const VALUES: u64 = 4000;

/// Corrupts the last entry of a record in the first segment. The journal's format is in `docs/internals/log-format.md`.
fn damage_at(three: &mut ThreeHosts, id: u64) {
    let path = three.one(id).dir.path().join("journal/00000001.seg");
    let bytes = std::fs::read(&path).unwrap();
    let word = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap());
    let records = (4096..bytes.len()).step_by(4096).filter(|at| bytes[*at..].starts_with(b"LBRC"));
    let large: Vec<usize> = records.filter(|at| word(at + 16) > 1500).collect();
    let at = large[large.len() / 2];
    let last = at as u64 + word(at + 16) - 1;
    let file = OpenOptions::new().write(true).open(&path).unwrap();
    file.write_all_at(&[bytes[last as usize] ^ 1], last).unwrap();
}

/// Voters with their state in memory, and their leader.
fn in_memory(voters: u64) -> (ThreeHosts, u64) {
    let mut three = ThreeHosts::down(voters, |_| {});
    (three.in_memory, three.short) = (true, true);
    three.bootstrap();
    let leader = three.leader();
    (three, leader)
}

#[test]
fn follower_gets_a_snapshot_that_covers_the_corrupt_entry() {
    let (mut three, leader) = in_memory(3);
    // Take a snapshot that ends before the corrupt entry.
    three.put_on(leader, 0..10);
    let older = three.save(leader).unwrap();
    let away = leader % 3 + 1;
    three.wires.isolate(away);
    three.put_on(leader, 10..VALUES);
    damage_at(&mut three, leader);
    three.wires.open();
    three.until_values(away, 0..VALUES);
    assert!(three.recorded(leader) > older, "the leader must save a newer snapshot");
}

#[test]
fn replica_that_needs_a_corrupt_entry_recovers_from_the_leader() {
    let (mut three, leader) = in_memory(3);
    three.put_on(leader, 0..VALUES);
    let victim = leader % 3 + 1;
    three.until_values(victim, 0..VALUES);
    damage_at(&mut three, victim);
    three.restart(victim, |storage| storage);
    three.until_values(victim, 0..VALUES);
    // The recovered replica works normally.
    three.kill(leader);
    let next = three.leader();
    three.put_on(next, VALUES..VALUES + 10);
    three.until_values(victim, 0..VALUES + 10);
}

/// Three voters with ten entries and automatic compaction off. Also returns the leader and one follower.
pub fn uncompacted() -> (ThreeHosts, u64, u64) {
    let mut three = ThreeHosts::down(3, |config| config.auto_compaction = false);
    three.in_memory = true;
    three.bootstrap();
    let leader = three.leader();
    let victim = leader % 3 + 1;
    three.put_on(leader, 0..10);
    (three, leader, victim)
}

/// Simulator seed 466: the leader's snapshot was older than the lost snapshot, but the log was compacted up to the lost
/// snapshot.
#[test]
fn log_is_retained_when_an_older_snapshot_replaces_a_corrupt_one() {
    let (mut three, leader, victim) = uncompacted();
    three.until_values(victim, 0..10);
    three.save(victim).unwrap();
    three.compact(victim);
    three.put_on(leader, 10..20);
    let older = three.save(leader).unwrap();
    three.put_on(leader, 20..60);
    three.until_values(victim, 0..60);
    let lost = three.save(victim).unwrap();
    three.damage_snapshot(victim, lost);
    three.restart(victim, |storage| storage);
    three.until("replacement by the leader's snapshot", |three| three.recorded(victim) == older);
    three.until_values(victim, 0..60);
    three.compact(victim);
    three.restart(victim, |storage| storage);
    three.until_values(victim, 0..60);
}

/// Simulator seed 2194: the lost snapshot was sent again, but its sender was no longer leader when it arrived.
#[test]
fn copy_of_a_lost_snapshot_is_deleted_when_an_older_one_replaces_it() {
    let (mut three, leader, victim) = uncompacted();
    let older = three.save(leader).unwrap();
    three.put_on(leader, 10..30);
    three.until_values(victim, 0..30);
    let lost = three.save(victim).unwrap();
    let restore = three.copy_snapshot(victim, lost);
    three.damage_snapshot(victim, lost);
    three.wires.filter(|_| None);
    three.restart(victim, |storage| storage);
    three.until("detection of the corrupt snapshot", |three| three.files(victim).is_empty());
    restore();
    three.wires.open();
    three.until("replacement by the leader's snapshot", |three| three.recorded(victim) == older);
    three.pass(20);
    assert_eq!(three.files(victim), [older]);
    three.until_values(victim, 0..30);
}

#[test]
fn replica_without_a_recovery_source_stops_and_its_data_can_be_removed() {
    let (mut three, leader) = in_memory(1);
    three.put_on(leader, 0..VALUES);
    damage_at(&mut three, leader);
    three.restart(leader, |storage| storage);
    three.until("quarantine", |three| three.one(1).host.shared.registry.is_quarantined(GROUP));
    let status = three.one(1).host.shared.group_status(GROUP).unwrap().wait().unwrap();
    assert_eq!((status.role, status.problem), (ReplicaRole::Stopped, Some(Problem::Quarantined)));
    assert!(status.diagnoses[0].cause.contains("a committed entry is corrupt"), "{status:?}");
    assert_eq!(three.one(1).host.shared.group_summaries(None), [status.summary]);

    let removal = three.one(1).host.starter.remove_data(GROUP).expect("it has data");
    three.pass(100);
    assert_eq!(outcome(removal), Ok(()));
    assert!(three.one(1).host.shared.registry.failed().is_empty());
}
