//! On-disk state machines that complete their syncs later.

use longboat::{
    Commands, DiskMachine, Group, GroupConfig, HostId, Index, MachineError, OnDisk, Problem, ReplicaId, ReplicaStart,
    RequestError, SavePart, SnapshotOptions, SnapshotOutcome, StopSignal, SyncRequest,
};
use std::io::{Read, Write};
use std::sync::mpsc::{self, Receiver, Sender};
use testkit::{Hosts, TIMEOUT, assert_has, group_config, temp_dir, until, wait_for};

/// The entries between periodic snapshots.
const PERIOD: u64 = 10;

/// A state machine that stores nothing, and leaves its syncs to the test.
struct Later(Sender<SyncRequest>);

impl DiskMachine for Later {
    type Command = ();
    type Output = u64;
    type Query = ();
    type Answer = ();
    type Reader = ();
    type View = ();

    fn open(&mut self, _: &StopSignal) -> Result<Index, MachineError> {
        Ok(Index::ZERO)
    }

    fn reader(&self) {}

    fn lookup((): &(), (): ()) -> Result<(), MachineError> {
        Ok(())
    }

    fn apply_batch(&mut self, commands: &mut Commands<'_, ()>, outputs: &mut Vec<u64>) -> Result<(), MachineError> {
        outputs.extend(commands.map(|(index, ())| index.0));
        Ok(())
    }

    fn sync(&mut self) -> Result<(), MachineError> {
        unreachable!("snapshots request their syncs")
    }

    fn request_sync(&mut self, request: SyncRequest) {
        self.0.send(request).unwrap();
    }

    fn prepare(&mut self) -> Result<(), MachineError> {
        Ok(())
    }

    fn save_part((): &mut (), out: &mut dyn Write) -> Result<SavePart, MachineError> {
        out.write_all(b"state")?;
        Ok(SavePart::Done)
    }

    fn recover(&mut self, _: &mut dyn Read) -> Result<(), MachineError> {
        unreachable!("the group has one member")
    }
}

struct Scene {
    group: Group<OnDisk<Later>>,
    requests: Receiver<SyncRequest>,
    _hosts: Hosts,
}

impl Scene {
    fn start() -> Self {
        Self::with_period(PERIOD)
    }

    fn with_period(snapshot_entries: u64) -> Self {
        let (hosts, (sender, requests)) = (Hosts::start(1, |_| {}), mpsc::channel());
        let config = GroupConfig { snapshot_entries, compaction_overhead: 0, ..group_config(1, 1) };
        let members = ReplicaStart::bootstrap([(ReplicaId(1), HostId(1))]);
        let group = hosts[1].start_replica(members, config, || OnDisk(Later(sender))).unwrap();
        Self { group, requests, _hosts: hosts }
    }

    /// Writes through the next multiple of the period, and returns that index with the request of its snapshot.
    fn periodic(&self) -> (Index, SyncRequest) {
        let indexes = std::iter::repeat_with(|| self.group.propose((), TIMEOUT).unwrap().wait().unwrap());
        let index = { indexes }.find(|index| index % PERIOD == 0).unwrap();
        (Index(index), self.requests.recv_timeout(TIMEOUT).unwrap())
    }

    fn saved(&self) -> u64 {
        self.group.log_info(TIMEOUT).unwrap().wait().unwrap();
        self.group.info().snapshots_saved
    }
}

#[test]
fn a_snapshot_waits_for_its_sync_while_commands_and_exports_go_on() {
    let (scene, dir) = (Scene::start(), temp_dir());
    let ((first, early), (second, late)) = (scene.periodic(), scene.periodic());
    assert!(!early.is_awaited() && !late.is_awaited());
    let export = scene.group.request_snapshot(SnapshotOptions::export_to(dir.path()), TIMEOUT).unwrap().wait();
    assert!(matches!(export, Ok(SnapshotOutcome::Exported { index, .. }) if index == second), "{export:?}");
    let compacted = || scene.group.request_compaction(None, TIMEOUT).unwrap().wait().unwrap().through;
    assert_eq!((scene.saved(), compacted()), (0, Index::ZERO));

    early.complete(Ok(()));
    wait_for("the first snapshot", || scene.saved() == 1);
    assert_eq!(compacted(), first);
    late.complete(Ok(()));
    wait_for("the second snapshot", || scene.saved() == 2);
    assert_eq!(compacted(), second);
}

#[test]
fn a_request_at_the_index_of_a_waiting_snapshot_asks_for_a_prompt_sync() {
    let scene = Scene::start();
    let (index, _unanswered) = scene.periodic();
    let snapshot = scene.group.request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap();
    let request = scene.requests.recv_timeout(TIMEOUT).unwrap();
    assert!(request.is_awaited());
    request.complete(Ok(()));
    assert_eq!(snapshot.wait(), Ok(SnapshotOutcome::Saved { index }));
}

#[test]
fn many_waiting_snapshots_ask_for_a_prompt_sync() {
    let scene = Scene::start();
    let requests = Vec::from_iter((0..80).map(|_| scene.periodic().1));
    let awaited = Vec::from_iter((0..80).filter(|nth| requests[*nth].is_awaited()));
    assert!(matches!(awaited[..], [64..=66] | [64..=66, 65..=67]), "{awaited:?}");
}

#[test]
fn a_long_log_asks_for_a_prompt_sync_before_it_is_reported() {
    const ENTRIES: usize = 5_000;
    let scene = Scene::with_period(ENTRIES as u64);
    let next_request = || {
        let outputs = scene.group.propose_batch([(); ENTRIES], TIMEOUT).unwrap().wait();
        assert!(outputs.iter().all(Result::is_ok));
        scene.requests.recv_timeout(TIMEOUT).unwrap()
    };
    let status = || scene.group.status().unwrap().wait().unwrap();
    let early = Vec::from_iter((0..16).map(|_| next_request()));
    assert!(!early[0].is_awaited() && early[15].is_awaited());
    assert_eq!(status().problem, None);

    let _late = Vec::from_iter((0..8).map(|_| next_request()));
    let status = until("the finding", || Some(status()).filter(|it| it.problem == Some(Problem::LogNotCompacted)));
    assert_has(&status.diagnoses[0].cause, "to complete a `SyncRequest`");
}

#[test]
fn a_failed_or_dropped_sync_stops_the_replica() {
    for end in [drop, |request: SyncRequest| request.complete(Err(MachineError::user("the disk has failed")))] {
        let scene = Scene::start();
        let (_, request) = scene.periodic();
        scene.group.propose((), TIMEOUT).unwrap().wait().unwrap();
        end(request);
        wait_for("the stop", || matches!(scene.group.read((), TIMEOUT), Err(RequestError::MachineFailed { .. })));
        assert_eq!(scene.group.info().snapshots_saved, 0);
    }
}
