//! Committed entries that are corrupted on disk after their segment was checkpointed. A replica that needs such an
//! entry gets a snapshot instead.

use crate::alone::GROUP;
use crate::trio::Trio;
use longboat_engine::{Problem, ReplicaRole};
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Enough values for the whole first segment to be checkpointed.
const VALUES: u64 = 4000;

/// Corrupts the last entry of a record in the first segment. The journal's format is in `docs/internals/log-format.md`.
fn damage(dir: &Path) {
    let path = dir.join("journal/00000001.seg");
    let bytes = std::fs::read(&path).unwrap();
    let word = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap());
    let records = (4096..bytes.len()).step_by(4096).filter(|at| bytes[*at..].starts_with(b"LBRC"));
    let large: Vec<usize> = records.filter(|at| word(at + 16) > 1500).collect();
    let at = large[large.len() / 2];
    let last = at as u64 + word(at + 16) - 1;
    let file = OpenOptions::new().write(true).open(&path).unwrap();
    file.write_all_at(&[bytes[last as usize] ^ 1], last).unwrap();
}

fn damage_at(trio: &mut Trio, id: u64) {
    let path = trio.one(id).dir.path().to_owned();
    damage(&path);
}

/// Three voters with their state in memory.
fn in_memory() -> Trio {
    let mut trio = Trio::down(3, |_| {});
    (trio.in_memory, trio.short) = (true, true);
    trio.bootstrap();
    trio
}

#[test]
fn follower_gets_a_snapshot_that_covers_the_corrupt_entry() {
    let mut trio = in_memory();
    let leader = trio.leader();
    // Take a snapshot that ends before the corrupt entry.
    trio.put_on(leader, 0..10);
    let older = trio.save(leader).unwrap();
    let away = longboat_raft::HostId(leader % 3 + 1);
    trio.wires.filter(move |frame| (frame.from != away && frame.to != away).then_some(frame));
    trio.put_on(leader, 10..VALUES);
    damage_at(&mut trio, leader);
    trio.wires.open();
    trio.until_values(away.0, 0..VALUES);
    assert!(trio.recorded(leader) > older, "the leader must save a newer snapshot");
}

#[test]
fn replica_that_needs_a_corrupt_entry_recovers_from_the_leader() {
    let mut trio = in_memory();
    let leader = trio.leader();
    trio.put_on(leader, 0..VALUES);
    let victim = leader % 3 + 1;
    trio.until_values(victim, 0..VALUES);
    damage_at(&mut trio, victim);
    trio.restart(victim, |storage| storage);
    trio.until_values(victim, 0..VALUES);
    // The recovered replica works normally.
    trio.kill(leader);
    let next = trio.leader();
    trio.put_on(next, VALUES..VALUES + 10);
    trio.until_values(victim, 0..VALUES + 10);
}

/// Three voters with ten entries and automatic compaction off. Also returns the leader and one follower.
fn uncompacted() -> (Trio, u64, u64) {
    let mut trio = Trio::down(3, |config| config.auto_compaction = false);
    trio.in_memory = true;
    trio.bootstrap();
    let leader = trio.leader();
    let victim = leader % 3 + 1;
    trio.put_on(leader, 0..10);
    (trio, leader, victim)
}

/// Simulator seed 466: the leader's snapshot was older than the lost one, but the log was compacted up to the lost one.
#[test]
fn log_is_retained_when_an_older_snapshot_replaces_a_corrupt_one() {
    let (mut trio, leader, victim) = uncompacted();
    trio.until_values(victim, 0..10);
    trio.save(victim).unwrap();
    trio.compact(victim);
    trio.put_on(leader, 10..20);
    let older = trio.save(leader).unwrap();
    trio.put_on(leader, 20..60);
    trio.until_values(victim, 0..60);
    let lost = trio.save(victim).unwrap();
    trio.damage_snapshot(victim, lost);
    trio.restart(victim, |storage| storage);
    trio.until("replacement by the leader's snapshot", |trio| trio.recorded(victim) == older);
    trio.until_values(victim, 0..60);
    trio.compact(victim);
    trio.restart(victim, |storage| storage);
    trio.until_values(victim, 0..60);
}

/// Simulator seed 2194: the lost snapshot was sent again, but its sender was no longer leader when it arrived.
#[test]
fn copy_of_a_lost_snapshot_is_deleted_when_an_older_one_replaces_it() {
    let (mut trio, leader, victim) = uncompacted();
    let older = trio.save(leader).unwrap();
    trio.put_on(leader, 10..30);
    trio.until_values(victim, 0..30);
    let lost = trio.save(victim).unwrap();
    let path = trio.one(victim).dir.path().join(format!("snapshots/{GROUP}/{victim}/snapshot-{lost}"));
    let files: Vec<_> = std::fs::read_dir(&path).unwrap().map(|file| file.unwrap().path()).collect();
    let files: Vec<_> = files.into_iter().map(|file| (std::fs::read(&file).unwrap(), file)).collect();
    trio.damage_snapshot(victim, lost);
    trio.wires.filter(|_| None);
    trio.restart(victim, |storage| storage);
    trio.until("detection of the corrupt snapshot", |trio| trio.files(victim).is_empty());
    std::fs::create_dir_all(&path).unwrap();
    files.iter().for_each(|(bytes, file)| std::fs::write(file, bytes).unwrap());
    trio.wires.open();
    trio.until("replacement by the leader's snapshot", |trio| trio.recorded(victim) == older);
    trio.pass(20);
    assert_eq!(trio.files(victim), [older]);
    trio.until_values(victim, 0..30);
}

#[test]
fn replica_without_a_recovery_source_stops() {
    let mut trio = Trio::down(1, |_| {});
    (trio.in_memory, trio.short) = (true, true);
    trio.bootstrap();
    let leader = trio.leader();
    trio.put_on(leader, 0..VALUES);
    damage_at(&mut trio, leader);
    trio.restart(leader, |storage| storage);
    trio.until("quarantine", |trio| trio.one(1).host.shared.registry.is_quarantined(GROUP));
    let status = trio.one(1).host.shared.group_status(GROUP).unwrap().wait().unwrap();
    assert_eq!((status.role, status.problem), (ReplicaRole::Stopped, Some(Problem::Quarantined)));
    assert!(status.diagnoses[0].cause.contains("a committed entry is corrupt"), "{status:?}");
    assert_eq!(trio.one(1).host.shared.group_summaries(None), [status.summary]);
}
