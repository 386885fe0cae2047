//! `request_compaction` returns a log's space to the file system, wherever the log is stored.

use longboat::driven::Rng;
use longboat::*;
use tempfile::TempDir;
use testkit::*;

const SEGMENT_BYTES: u64 = 1 << 20;

fn open(dir: &TempDir, segments_max: u64) -> (NodeHost, [Group<Sink>; 2]) {
    let config = NodeHostConfig {
        journal_segment_bytes: SEGMENT_BYTES,
        journal_bytes_max: segments_max * SEGMENT_BYTES,
        payload_bytes_max: 256 << 10,
        ..host_config(dir, 1)
    };
    let host = NodeHost::open(config).unwrap();
    let groups = [1, 2].map(|group| start_alone(&host, group, Sink));
    (host, groups)
}

/// Writes incompressible commands, one per journal record.
fn write(group: &Group<Sink>, commands: usize, bytes: usize) {
    let mut rng = Rng::new(group.id().0);
    for _ in 0..commands {
        let command = (0..bytes / 8).flat_map(|_| rng.next().to_le_bytes()).collect();
        group.propose(command, TIMEOUT).unwrap().wait().unwrap();
    }
}

fn compact(group: &Group<Sink>) {
    let index = snapshot(group);
    assert_eq!(group.request_compaction(Some(index), TIMEOUT).unwrap().wait().unwrap().through, index);
}

fn file_bytes(dir: &TempDir, subdirectory: &str, extension: &str) -> u64 {
    let paths = std::fs::read_dir(dir.path().join(subdirectory)).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|p| p.extension().is_some_and(|e| e == extension)).flat_map(|p| p.metadata()).map(|m| m.len()).sum()
}

#[test]
fn compaction_frees_rocksdb_rows() {
    let dir = temp_dir();
    let (host, groups) = open(&dir, 2);
    // Each record is mostly padding, so checkpoints copy the entries instead of archiving their segments.
    groups.iter().for_each(|group| write(group, 400, 800));
    // How many entries the active segment holds depends on timing. It is at most 256, and they may become rows later.
    let one_group_bytes_max = 400 * 1050;
    wait_for("checkpoint", || host.info().log.segments == 1 && file_bytes(&dir, "kv", "sst") > one_group_bytes_max);
    compact(&groups[0]);
    // RocksDB can report a compaction as done just before its thread deletes the inputs.
    wait_for("the space of one group", || file_bytes(&dir, "kv", "sst") < one_group_bytes_max);
    let kept = groups[1].query_entries(Index(2)..Index(102), EntryLimits::default(), TIMEOUT).unwrap().wait();
    assert_eq!(kept.unwrap().entries.len(), 100);
    compact(&groups[1]);
    wait_for("nearly all of the space", || file_bytes(&dir, "kv", "sst") < one_group_bytes_max / 10);
}

#[test]
fn compaction_frees_archived_and_sealed_segments() {
    let dir = temp_dir();
    let (host, groups) = open(&dir, 16);
    // A few live entries of another group must not keep a segment.
    write(&groups[1], 3, 800);
    write(&groups[0], 64, 200 << 10);
    wait_for("archived segment", || host.info().log.archived_segments > 0);
    compact(&groups[0]);
    // The active segment and two spares remain. A spare that is being created is counted when it is ready.
    let after = file_bytes(&dir, "journal", "seg");
    assert!(after <= 4 * SEGMENT_BYTES, "{after} bytes remain");
}
