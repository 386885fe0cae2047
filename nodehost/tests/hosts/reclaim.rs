//! `request_compaction` returns a log's space to the file system, wherever the log is stored.

use crate::cluster::{PATIENCE, config, until};
use longboat::driven::Rng;
use longboat::*;
use std::io::{Read, Write};
use tempfile::TempDir;

const SEGMENT_BYTES: u64 = 1 << 20;

/// Discards its commands.
pub(crate) struct Sink;

impl StateMachine for Sink {
    type Command = Vec<u8>;
    type Output = ();
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _: Index, _: Vec<u8>) -> Result<(), MachineError> {
        Ok(())
    }

    fn lookup(&self, (): ()) -> Result<(), MachineError> {
        Ok(())
    }

    fn save(&self, _: &mut dyn Write) -> Result<(), MachineError> {
        Ok(())
    }

    fn recover(&mut self, _: &mut dyn Read) -> Result<(), MachineError> {
        Ok(())
    }
}

fn open(dir: &TempDir, segments_max: u64) -> (NodeHost, [Group<Sink>; 2]) {
    let config = NodeHostConfig {
        journal_segment_bytes: SEGMENT_BYTES,
        journal_bytes_max: segments_max * SEGMENT_BYTES,
        payload_bytes_max: 256 << 10,
        ..config(dir, 1)
    };
    let host = NodeHost::open(config).unwrap();
    let groups = [1, 2].map(|group| {
        let (group, replica) = (GroupId(group), ReplicaId(1));
        let config = GroupConfig { group, replica, ..GroupConfig::default() };
        host.start_replica(ReplicaStart::bootstrap([(replica, HostId(1))]), config, || Sink).unwrap()
    });
    (host, groups)
}

/// Writes incompressible commands, one per journal record.
fn write(group: &Group<Sink>, commands: usize, bytes: usize) {
    let mut rng = Rng::new(group.id().0);
    for _ in 0..commands {
        let command = (0..bytes / 8).flat_map(|_| rng.next().to_le_bytes()).collect();
        group.propose(command, PATIENCE).unwrap().wait().unwrap();
    }
}

fn compact(group: &Group<Sink>) {
    let saved = group.request_snapshot(SnapshotOptions::default(), PATIENCE).unwrap().wait().unwrap();
    let SnapshotOutcome::Saved { index } = saved else { panic!("{saved:?}") };
    assert_eq!(group.request_compaction(Some(index), PATIENCE).unwrap().wait().unwrap().through, index);
}

fn file_bytes(dir: &TempDir, subdirectory: &str, extension: &str) -> u64 {
    let paths = std::fs::read_dir(dir.path().join(subdirectory)).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|p| p.extension().is_some_and(|e| e == extension)).flat_map(|p| p.metadata()).map(|m| m.len()).sum()
}

#[test]
fn compaction_frees_rocksdb_rows() {
    let dir = TempDir::new().unwrap();
    let (host, groups) = open(&dir, 2);
    // Each record is mostly padding, so checkpoints copy the entries instead of archiving their segments.
    groups.iter().for_each(|group| write(group, 400, 800));
    until("checkpoint", || (host.info().log.settled_entries > 600 && host.info().log.segments == 1).then_some(()));
    let before = file_bytes(&dir, "kv", "sst");
    compact(&groups[0]);
    let half = file_bytes(&dir, "kv", "sst");
    assert!(half < before * 2 / 3, "{half} of {before} bytes remain");
    let kept = groups[1].query_entries(Index(2)..Index(102), EntryLimits::default(), PATIENCE).unwrap().wait();
    assert_eq!(kept.unwrap().entries.len(), 100);
    compact(&groups[1]);
    let after = file_bytes(&dir, "kv", "sst");
    assert!(after < before / 16, "{after} of {before} bytes remain");
}

#[test]
fn compaction_frees_archived_and_sealed_segments() {
    let dir = TempDir::new().unwrap();
    let (host, groups) = open(&dir, 16);
    // A few live entries of another group must not keep a segment.
    write(&groups[1], 3, 800);
    write(&groups[0], 64, 200 << 10);
    until("archived segment", || (host.info().log.archived_segments > 0).then_some(()));
    compact(&groups[0]);
    // The active segment and two spares remain. A spare that is being created is counted when it is ready.
    let after = file_bytes(&dir, "journal", "seg");
    assert!(after <= 4 * SEGMENT_BYTES, "{after} bytes remain");
}
