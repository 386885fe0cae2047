//! One regression test for each safety check of an import.

use crate::machine::List;
use longboat::*;
use longboat_io::sim::StoppingDisk;
use longboat_io::{RealDisk, SharedDisk};
use longboat_logdb::{Bootstrap, KeyValue, LogDb, Record, SharedLog, SharedLogConfig, Update};
use longboat_raft::{HardState, Term};
use longboat_rsm::snapshot::SnapshotStore;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

const PATIENCE: Duration = Duration::from_secs(60);

/// What is left of a host: its directory, and an export of each of its two groups. Group 1 had a member 2, which was removed,
/// and has a non-voting member 3 on host 3.
struct Left {
    dir: TempDir,
    exports: Vec<PathBuf>,
}

fn config(dir: &Path) -> NodeHostConfig {
    NodeHostConfig {
        data_dir: dir.join("host"),
        host_id: HostId(1),
        journal_segment_bytes: 4 << 20,
        journal_bytes_max: 64 << 20,
        payload_bytes_max: 1 << 20,
        ..NodeHostConfig::default()
    }
}

fn group_config(group: u64) -> GroupConfig {
    GroupConfig {
        group: GroupId(group),
        replica: ReplicaId(1),
        election_timeout_ms: 200,
        heartbeat_interval_ms: 30,
        ..GroupConfig::default()
    }
}

impl Left {
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let host = NodeHost::open(config(dir.path())).expect("opens");
        let exports = (1..=2).map(|group| Self::fill(&host, group, dir.path())).collect();
        host.close(PATIENCE).expect("closes");
        Self { dir, exports }
    }

    fn fill(host: &NodeHost, group: u64, dir: &Path) -> PathBuf {
        let start = ReplicaStart::bootstrap([(ReplicaId(1), HostId(1))]);
        let list = host.start_replica(start, group_config(group), List::default).expect("starts");
        let begun = std::time::Instant::now();
        while !list.is_leader() {
            assert!(begun.elapsed() < PATIENCE, "the only voter does not lead");
            std::thread::sleep(Duration::from_millis(2));
        }
        if group == 1 {
            for id in [2, 3] {
                crate::cluster::add_absent_peer(host, id);
                list.add_non_voting(ReplicaId(id), HostId(id), PATIENCE).unwrap().wait().expect("added");
            }
            list.remove(ReplicaId(2), PATIENCE).unwrap().wait().expect("removed");
        }
        for value in 0..10 {
            list.propose(value, PATIENCE).unwrap().wait().expect("applied");
        }
        // The host's own snapshot is at the same place as the export.
        list.request_snapshot(SnapshotOptions::default(), PATIENCE).unwrap().wait().expect("saved");
        match list.request_snapshot(SnapshotOptions::export_to(dir), PATIENCE).unwrap().wait().expect("exported") {
            SnapshotOutcome::Exported { dir, .. } => dir,
            other => panic!("{other:?}"),
        }
    }

    fn members() -> FirstMembers {
        FirstMembers::voters([(ReplicaId(1), HostId(1))])
    }

    fn import(&self, group: usize, members: FirstMembers) -> Import {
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
    fn goes_on(&self) {
        let host = NodeHost::open(config(self.dir.path())).expect("opens");
        for group in 1..=2 {
            let list = host.start_replica(ReplicaStart::Restart, group_config(group), List::default).expect("starts");
            let begun = std::time::Instant::now();
            let read = || list.read((), Duration::from_secs(5)).unwrap().wait().ok();
            let values = loop {
                if let Some(values) = read() {
                    break values;
                }
                assert!(begun.elapsed() < PATIENCE, "group {group} does not answer");
            };
            assert_eq!(values, (0..10).collect::<Vec<_>>(), "group {group}");
        }
        host.close(PATIENCE).expect("closes");
    }
}

#[test]
fn a_replica_is_imported_where_the_members_name_it() {
    let left = Left::new();
    let elsewhere = FirstMembers::voters([(ReplicaId(4), HostId(4))]);
    assert!(matches!(left.refused(vec![left.import(1, elsewhere)]), ImportError::NotAMember { .. }));
    left.goes_on();
}

#[test]
fn an_id_that_was_removed_is_not_imported() {
    let left = Left::new();
    let back = Left::members().and_voter(ReplicaId(2), HostId(2));
    let error = left.refused(vec![left.import(1, back)]);
    assert!(matches!(error, ImportError::Removed { replica: ReplicaId(2), .. }), "{error}");
    left.goes_on();
}

#[test]
fn a_replica_keeps_its_host() {
    let left = Left::new();
    let moved = Left::members().and_voter(ReplicaId(3), HostId(7));
    let error = left.refused(vec![left.import(1, moved)]);
    assert!(matches!(error, ImportError::Members { .. }), "{error}");
    left.goes_on();
}

#[test]
fn import_starts_a_later_epoch() {
    let left = Left::new();
    let asked = left.import(1, Left::members()).in_epoch(GroupEpoch(1));
    let error = left.refused(vec![asked]);
    assert!(matches!(error, ImportError::EpochTaken { found: GroupEpoch(1), .. }), "{error}");
    left.goes_on();
    let later = |epoch| left.import(1, Left::members()).in_epoch(GroupEpoch(epoch));
    import_snapshots(&config(left.dir.path()), [later(5)]).expect("imported");
    assert!(matches!(left.refused(vec![later(4)]), ImportError::EpochTaken { found: GroupEpoch(5), .. }));
    left.goes_on();
}

/// Its own snapshot of the first group, at the very place of the export, is what the host goes on from.
#[test]
fn one_corrupt_export_rejects_the_whole_import() {
    let left = Left::new();
    let file = left.exports[1].join("snapshot.bin");
    let mut bytes = std::fs::read(&file).unwrap();
    // In the state, which is looked at when all is copied.
    let value = bytes.windows(8).rposition(|word| word == 9u64.to_le_bytes()).expect("a value of the list");
    bytes[value] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    let own = left.snapshot_of_group_1();
    let both = vec![left.import(1, Left::members()), left.import(2, Left::members())];
    assert!(matches!(left.refused(both), ImportError::Snapshot { .. }));
    assert!(own == left.snapshot_of_group_1(), "the host's own snapshot was replaced");
    left.goes_on();
    // As nothing was changed, nothing of it is imported.
    let again = import_snapshots(&config(left.dir.path()), [left.import(1, Left::members())]).expect("imported");
    assert!(!again[0].was_done);
    left.goes_on();
}

#[test]
fn an_import_is_not_reported_as_done_once_its_group_has_taken_a_write() {
    let left = Left::new();
    import_snapshots(&config(left.dir.path()), [left.import(1, Left::members())]).expect("imported");
    let host = NodeHost::open(config(left.dir.path())).expect("opens");
    let list = host.start_replica(ReplicaStart::Restart, group_config(1), List::default).expect("starts");
    list.propose(10, PATIENCE).unwrap().wait().expect("applied");
    host.close(PATIENCE).expect("closes");
    let error = left.refused(vec![left.import(1, Left::members())]);
    assert!(matches!(error, ImportError::EpochTaken { found: GroupEpoch(2), .. }), "{error}");
}

/// Adds up, on storage of its own that nobody reads.
#[derive(Default)]
struct Tally(u64, u64);

impl DiskMachine for Tally {
    type Command = u64;
    type Output = u64;
    type Query = ();
    type Answer = ();
    type Reader = ();
    type View = u64;

    fn open(&mut self, _: &StopSignal) -> Result<Index, MachineError> {
        Ok(Index(self.1))
    }

    fn reader(&self) {}

    fn lookup((): &(), (): ()) -> Result<(), MachineError> {
        Ok(())
    }

    fn apply_batch(&mut self, commands: &mut Commands<'_, u64>, outputs: &mut Vec<u64>) -> Result<(), MachineError> {
        for (index, value) in commands {
            (self.0, self.1) = (self.0 + value, index.0);
            outputs.push(self.0);
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), MachineError> {
        Ok(())
    }

    fn prepare(&mut self) -> Result<u64, MachineError> {
        Ok(self.0)
    }

    fn save_part(view: &mut u64, out: &mut dyn Write) -> Result<SavePart, MachineError> {
        out.write_all(&view.to_le_bytes())?;
        Ok(SavePart::Done)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        input.read_to_end(&mut Vec::new())?;
        Ok(())
    }
}

/// An export of a group whose state machine has storage of its own.
fn exported_from_disk(dir: &Path) -> PathBuf {
    let host = NodeHost::open(config(dir)).expect("opens");
    let start = ReplicaStart::bootstrap([(ReplicaId(1), HostId(1))]);
    let tally = host.start_replica(start, group_config(3), || OnDisk(Tally::default())).expect("starts");
    let begun = std::time::Instant::now();
    while tally.propose(7, PATIENCE).unwrap().wait().is_err() {
        assert!(begun.elapsed() < PATIENCE, "the only voter does not lead");
    }
    let exported = tally.request_snapshot(SnapshotOptions::export_to(dir), PATIENCE).unwrap().wait();
    host.close(PATIENCE).expect("closes");
    match exported {
        Ok(SnapshotOutcome::Exported { dir, .. }) => dir,
        other => panic!("{other:?}"),
    }
}

/// Wherever the call dies: once the group is in its next history, what its state machine has stored is known to be of the one before.
#[test]
fn an_import_that_is_cut_short_leaves_no_storage_of_before_that_is_trusted() {
    let dir = TempDir::new().unwrap();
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
        let import = Import::new(&export, replica, Left::members());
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
    let left = Left::new();
    let config = config(left.dir.path());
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
    import_snapshots(&config, [left.import(1, Left::members())]).expect("goes on where it was cut short");
    let found = open().groups.into_iter().find(|state| state.group == group).expect("imported").hard_state;
    assert_eq!((found.term, found.vote), (voted.term, voted.vote));
}

#[test]
fn a_directory_in_use_is_not_imported_into() {
    let left = Left::new();
    let host = NodeHost::open(config(left.dir.path())).expect("opens");
    let error = left.refused(vec![left.import(1, Left::members())]);
    assert!(matches!(error, ImportError::Log(_)) && error.to_string().contains("is in use by another host"), "{error}");
    let error = NodeHost::open(config(left.dir.path())).expect_err("it is open");
    assert!(error.to_string().contains("is in use by another host"), "{error}");
    host.close(PATIENCE).expect("closes");
    left.goes_on();
}
