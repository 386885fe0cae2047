//! One regression test for each safety check of an import.

use longboat::*;
use longboat_io::sim::StoppingDisk;
use longboat_io::{RealDisk, SharedDisk};
use longboat_logdb::{Bootstrap, KeyValue, LogDb, Record, SharedLog, SharedLogConfig, Update};
use longboat_raft::{HardState, Term};
use longboat_rsm::snapshot::SnapshotStore;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tempfile::TempDir;
use testkit::*;

/// A stopped host: its directory, and an export of each of its two groups. Group 1 had a member 2, which was removed,
/// and has a non-voting member 3 on host 3.
struct Stopped {
    dir: TempDir,
    exports: Vec<PathBuf>,
}

fn config(dir: &Path) -> NodeHostConfig {
    host_config(dir.join("host"), 1)
}

impl Stopped {
    fn new() -> Self {
        let dir = temp_dir();
        let host = NodeHost::open(config(dir.path())).expect("opens");
        let exports = (1..=2).map(|group| Self::fill(&host, group, dir.path())).collect();
        host.close(TIMEOUT).expect("closes");
        Self { dir, exports }
    }

    fn fill(host: &NodeHost, group: u64, dir: &Path) -> PathBuf {
        let list = start_alone(host, group, List::default());
        wait_for("a leader", || list.is_leader());
        if group == 1 {
            for id in [2, 3] {
                add_absent_peer(host, id);
                list.add_non_voting(ReplicaId(id), HostId(id), TIMEOUT).unwrap().wait().expect("added");
            }
            list.remove(ReplicaId(2), TIMEOUT).unwrap().wait().expect("removed");
        }
        (0..10).for_each(|value| _ = put(&list, value));
        // The host's own snapshot is at the same index as the export.
        snapshot(&list);
        export(&list, dir)
    }

    fn import(&self, group: usize, members: InitialMembers) -> Import {
        Import::new(&self.exports[group - 1], ReplicaId(1), members)
    }

    fn refused(&self, imports: Vec<Import>) -> ImportError {
        import_snapshots(&config(self.dir.path()), imports).expect_err("refused")
    }

    fn snapshot_of_group_1(&self) -> Vec<u8> {
        let dir = self.dir.path().join("host/snapshots/1/1");
        let mut found = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        let snapshot = found.next().expect("one is there");
        assert!(found.next().is_none(), "one is there");
        std::fs::read(snapshot.join("snapshot.bin")).unwrap()
    }

    /// The host opens again, and its groups have what they had.
    fn assert_intact(&self) {
        let host = NodeHost::open(config(self.dir.path())).expect("opens");
        for group in 1..=2 {
            let list =
                host.start_replica(ReplicaStart::Restart, group_config(group, 1), List::default).expect("starts");
            assert_eq!(read(&list), (0..10).collect::<Vec<_>>(), "group {group}");
        }
        host.close(TIMEOUT).expect("closes");
    }
}

#[test]
fn a_replica_is_imported_where_the_members_name_it() {
    let stopped = Stopped::new();
    let elsewhere = voters([4]);
    assert!(matches!(stopped.refused(vec![stopped.import(1, elsewhere)]), ImportError::NotAMember { .. }));
    stopped.assert_intact();
}

#[test]
fn an_id_that_was_removed_is_not_imported() {
    let stopped = Stopped::new();
    let back = voters([1]).and_voter(ReplicaId(2), HostId(2));
    let error = stopped.refused(vec![stopped.import(1, back)]);
    assert!(matches!(error, ImportError::Removed { replica: ReplicaId(2), .. }), "{error}");
    stopped.assert_intact();
}

#[test]
fn a_replica_keeps_its_host() {
    let stopped = Stopped::new();
    let moved = voters([1]).and_voter(ReplicaId(3), HostId(7));
    let error = stopped.refused(vec![stopped.import(1, moved)]);
    assert!(matches!(error, ImportError::Members { .. }), "{error}");
    stopped.assert_intact();
}

#[test]
fn import_starts_a_later_epoch() {
    let stopped = Stopped::new();
    let asked = stopped.import(1, voters([1])).in_epoch(GroupEpoch(1));
    let error = stopped.refused(vec![asked]);
    assert!(matches!(error, ImportError::EpochTaken { found: GroupEpoch(1), .. }), "{error}");
    stopped.assert_intact();
    let later = |epoch| stopped.import(1, voters([1])).in_epoch(GroupEpoch(epoch));
    import_snapshots(&config(stopped.dir.path()), [later(5)]).expect("imported");
    assert!(matches!(stopped.refused(vec![later(4)]), ImportError::EpochTaken { found: GroupEpoch(5), .. }));
    stopped.assert_intact();
}

/// Its own snapshot of the first group, at the very place of the export, is what the host goes on from.
#[test]
fn one_corrupt_export_rejects_the_whole_import() {
    let stopped = Stopped::new();
    let file = stopped.exports[1].join("snapshot.bin");
    let mut bytes = std::fs::read(&file).unwrap();
    // In the state, which is looked at when all is copied.
    let value = bytes.windows(8).rposition(|word| word == 9u64.to_le_bytes()).expect("a value of the list");
    bytes[value] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    let own = stopped.snapshot_of_group_1();
    let both = vec![stopped.import(1, voters([1])), stopped.import(2, voters([1]))];
    assert!(matches!(stopped.refused(both), ImportError::Snapshot { .. }));
    assert!(own == stopped.snapshot_of_group_1(), "the host's own snapshot was replaced");
    stopped.assert_intact();
    // As nothing was changed, nothing of it is imported.
    let again = import_snapshots(&config(stopped.dir.path()), [stopped.import(1, voters([1]))]).expect("imported");
    assert!(!again[0].was_done);
    stopped.assert_intact();
}

#[test]
fn an_import_is_not_reported_as_done_once_its_group_has_taken_a_write() {
    let stopped = Stopped::new();
    import_snapshots(&config(stopped.dir.path()), [stopped.import(1, voters([1]))]).expect("imported");
    let host = NodeHost::open(config(stopped.dir.path())).expect("opens");
    let list = host.start_replica(ReplicaStart::Restart, group_config(1, 1), List::default).expect("starts");
    list.propose(10, TIMEOUT).unwrap().wait().expect("applied");
    host.close(TIMEOUT).expect("closes");
    let error = stopped.refused(vec![stopped.import(1, voters([1]))]);
    assert!(matches!(error, ImportError::EpochTaken { found: GroupEpoch(2), .. }), "{error}");
}

/// An export of a group whose state machine has storage of its own.
fn exported_from_disk(dir: &Path) -> PathBuf {
    let host = NodeHost::open(config(dir)).expect("opens");
    let sum = start_alone(&host, 3, Filed::<Sum>::probed(&Probe::default()));
    put(&sum, 7);
    export(&sum, dir)
}

/// Wherever the call dies: once the group is in its next history, what its state machine has stored is known to be of the one before.
#[test]
fn an_import_that_is_cut_short_leaves_no_storage_of_before_that_is_trusted() {
    let dir = temp_dir();
    let export = exported_from_disk(dir.path());
    let (group, replica, mut begun) = (GroupId(3), ReplicaId(1), 0);
    for changes in 0.. {
        let disk = StoppingDisk::new(Arc::new(RealDisk));
        let data = dir.path().join(format!("cut-{changes}"));
        std::fs::create_dir(&data).unwrap();
        let snapshots = |disk| SnapshotStore::new(disk, data.join("snapshots"));
        let open = |disk| {
            let log = SharedLogConfig {
                segment_bytes: 1 << 20,
                journal_bytes_max: 16 << 20,
                key_value: KeyValue::Memory,
                ..SharedLogConfig::new(&data, HostId(1))
            };
            SharedLog::open(disk, log).expect("opens")
        };
        let (opened, shared): (_, SharedDisk) = (open(Arc::new(RealDisk)), Arc::new(disk.clone()));
        disk.stop_after(changes);
        let import = Import::new(&export, replica, voters([1]));
        let imported = driven::import_into(opened, &snapshots(Arc::clone(&shared)), &shared, HostId(1), [import]);
        assert!(disk.is_stopped() || imported.is_ok(), "{imported:?}");
        let found = open(Arc::new(RealDisk)).groups.into_iter().find(|state| state.group == group);
        if let Some(state) = &found {
            let epoch = state.bootstrap.epoch;
            let distrusted = snapshots(Arc::new(RealDisk)).distrusts_storage(group, replica, epoch).unwrap();
            assert!(distrusted, "after {changes} changes it is in epoch {epoch}, with storage of any");
            begun += usize::from(state.snapshot.is_none());
        }
        std::fs::remove_dir_all(&data).unwrap();
        if !disk.is_stopped() {
            assert!(found.is_some() && begun > 0, "no call died between the two records");
            return;
        }
    }
}

/// The first call died between its two records. The host was opened all the same, and its replica voted.
#[test]
fn an_import_that_is_made_again_keeps_the_vote_of_meanwhile() {
    let stopped = Stopped::new();
    let config = config(stopped.dir.path());
    let open = || {
        let log = SharedLogConfig {
            segment_bytes: config.journal_segment_bytes,
            journal_bytes_max: config.journal_bytes_max,
            ..SharedLogConfig::new(&config.data_dir, config.host_id)
        };
        SharedLog::open(Arc::new(RealDisk), log).expect("opens")
    };
    let (group, voted) = (GroupId(1), HardState { term: Term(99), vote: ReplicaId(3), commit: Index::ZERO });
    let begun = Bootstrap { replica: ReplicaId(1), epoch: GroupEpoch(2), ..Bootstrap::default() };
    let record = Some(Box::new(Record::Bootstrap(begun)));
    let mut log = open().log;
    let seq = log.submit(vec![Update { group, hard_state: voted, record, ..Update::default() }]);
    while log.poll().expect("written").durable_through < seq {}
    log.close().expect("closes");
    drop(log);
    import_snapshots(&config, [stopped.import(1, voters([1]))]).expect("goes on where it was cut short");
    let found = open().groups.into_iter().find(|state| state.group == group).expect("imported").hard_state;
    assert_eq!((found.term, found.vote), (voted.term, voted.vote));
}

#[test]
fn a_directory_in_use_is_not_imported_into() {
    let stopped = Stopped::new();
    let host = NodeHost::open(config(stopped.dir.path())).expect("opens");
    let error = stopped.refused(vec![stopped.import(1, voters([1]))]);
    assert!(matches!(error, ImportError::Log(_)) && error.to_string().contains("is in use by another host"), "{error}");
    let error = NodeHost::open(config(stopped.dir.path())).expect_err("it is open");
    assert!(error.to_string().contains("is in use by another host"), "{error}");
    host.close(TIMEOUT).expect("closes");
    stopped.assert_intact();
}
