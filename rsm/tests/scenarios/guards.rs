//! Regression tests for the safety checks of sessions, compression, on-disk storage and snapshots.

use crate::support::*;
use longboat_io::disk::SharedDisk;
use longboat_io::sim::{SimDisk, SimDiskConfig, SimOp};
use longboat_io::{JobState, RealDisk};
use longboat_raft::{Index, Origin, PayloadCodec, Rng, Run, RunBuilder, Term};
use longboat_rsm::packed::{self, PackedBatch, UNPACKED_BYTES_MAX};
use longboat_rsm::session::SESSION_RESULT_BYTES_MAX;
use longboat_rsm::snapshot::{
    Compression, Content, MachineKind, SaveJob, SaveTask, SharedMachine, SnapshotError, SnapshotHeader, SnapshotStore,
    verify_export,
};
use longboat_rsm::{
    Completion, Concurrent, Lookups, MachineError, OnDisk, OutputCodec, Pending, Reads, RequestError, StateMachine,
};
use parking_lot::Mutex;
use std::future::Future;
use std::io::{Read, Write};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};
use tempfile::TempDir;

const FIRST: Entry = Entry::Session { session: 1, series: 1, command: 50 };

/// A run of one command with this codec and this encoded payload.
fn coded(codec: PayloadCodec, payload: &[u8]) -> Run {
    let mut builder = RunBuilder::new();
    builder.push_coded(None, codec, 0, payload);
    builder.seal(Term(1), Index(1), Origin::default())
}

/// Incompressible bytes.
fn noise(bytes: usize) -> Vec<u8> {
    let mut rng = Rng::new(1);
    (0..bytes).map(|_| rng.next() as u8).collect()
}

#[test]
fn a_payload_that_does_not_shrink_stays_as_it_is() {
    for compression in [Compression::Lz4, Compression::Zstd] {
        let (noise, short, long) = (noise(5000), vec![7; 63], [b"again and ".repeat(1000), noise(100)].concat());
        let mut batch = PackedBatch::default();
        for raw in [&noise, &short, &long] {
            batch.add(compression, raw);
        }
        let packed: Vec<_> = batch.payloads().collect();
        assert_eq!(packed[0], (PayloadCodec::Plain, &noise[..]));
        assert_eq!(packed[1], (PayloadCodec::Plain, &short[..]));
        let (codec, payload) = packed[2];
        assert!(codec != PayloadCodec::Plain && payload.len() < 1000, "{codec:?} {}", payload.len());
        let run = coded(codec, payload);
        let entry = run.entries().next().unwrap();
        assert_eq!(packed::unpack(&entry).unwrap().unwrap(), long);
    }
}

#[test]
fn a_packed_payload_takes_no_more_memory_than_a_proposal() {
    let unpacked = |codec, payload: &[u8]| {
        let run = coded(codec, payload);
        packed::unpack(&run.entries().next().unwrap()).map_err(|e| e.to_string())
    };
    for (codec, compression) in [(PayloadCodec::Lz4, Compression::Lz4), (PayloadCodec::Zstd, Compression::Zstd)] {
        let mut batch = PackedBatch::default();
        batch.add(compression, &[7; 5000]);
        let sound = batch.payloads().next().unwrap().1.to_vec();
        assert_eq!(unpacked(codec, &sound), Ok(Some(vec![7; 5000].into())));
        let says = |bytes: u32| [&bytes.to_le_bytes(), &sound[4..]].concat();
        let error = unpacked(codec, &says(UNPACKED_BYTES_MAX as u32 + 1)).expect_err("more than any proposal has");
        assert!(error.contains("at most"), "{error}");
        // Any payload that is not valid compressed data is an error.
        for bad in [says(4999), says(5001), says(0), sound[..3].to_vec(), sound[..5].to_vec(), noise(300), vec![]] {
            assert!(unpacked(codec, &bad).is_err(), "{bad:?}");
        }
        // A command that cannot be unpacked stops the replica with the entry's index, like any unreadable command.
        let machine = shared(List::default());
        let error = machine.lock().apply_run(&coded(codec, &says(4999)), None).expect_err("not a command");
        assert!(matches!(error, MachineError::Decode { index: Index(1), .. }), "{error}");
    }
}

#[test]
fn a_retry_in_a_session_is_not_applied_again() {
    let machine = shared(List::default());
    let mut machine = machine.lock();
    let results = apply(&mut **machine, 1, &[Entry::Register(9), FIRST, Entry::Command(51), FIRST]);
    assert_eq!(results[1..], [Ok(1), Ok(2), Ok(1)]);
    assert_eq!(listed::<List>(&**machine), Ok(vec![50, 51]));
}

#[test]
fn a_retry_in_an_evicted_session_is_refused() {
    let machine = shared(List::default());
    let mut machine = machine.lock();
    let results = apply(&mut **machine, 1, &[Entry::Register(1), FIRST, Entry::Register(1), FIRST]);
    assert_eq!(results[3], Err(RequestError::SessionExpired));
    assert_eq!(listed::<List>(&**machine), Ok(vec![50]));
}

#[test]
fn group_keeps_at_most_its_session_limit() {
    let machine = shared(List::default());
    let mut machine = machine.lock();
    apply(&mut **machine, 1, &[Entry::Register(5); 5]);
    let bytes = machine.sessions().len();
    apply(&mut **machine, 6, &[Entry::Register(5); 50]);
    assert_eq!(machine.sessions().len(), bytes);
}

#[test]
fn the_session_that_was_used_stays() {
    let machine = shared(List::default());
    let mut machine = machine.lock();
    apply(&mut **machine, 1, &[Entry::Register(2), Entry::Register(2), FIRST, Entry::Register(2)]);
    assert_eq!(apply(&mut **machine, 5, &[FIRST]), [Ok(1)], "session 2 was not used for longer");
}

/// A state machine whose output has as many bytes as the command requests.
struct Wordy;

impl StateMachine for Wordy {
    type Command = u64;
    type Output = Vec<u8>;
    type Query = ();
    type Answer = ();

    fn apply(&mut self, _: Index, bytes: u64) -> Result<Vec<u8>, MachineError> {
        Ok(vec![0; bytes as usize])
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

    fn session_results() -> Option<OutputCodec<Vec<u8>>> {
        Some(OutputCodec::new())
    }
}

#[test]
fn a_session_keeps_no_more_results_than_a_group_may() {
    let machine = shared(Wordy);
    let mut machine = machine.lock();
    let command = |series| Entry::Session { session: 1, series, command: SESSION_RESULT_BYTES_MAX / 2 + 1 };
    let entries = [Entry::Register(9), command(1), command(1), command(2), command(1)];
    let results = Completion::<Vec<u8>>::new();
    machine.apply_run(&run_of(1, &entries), Some((&*results, 0))).unwrap();
    let came = |n| Pending::new(Arc::clone(&results), n).wait().map(|bytes| bytes.len());
    let half = SESSION_RESULT_BYTES_MAX as usize / 2 + 1;
    assert_eq!([came(1), came(2), came(3)], [Ok(half), Ok(half), Ok(half)]);
    assert_eq!(came(4), Err(RequestError::SessionExpired), "it ended with its results");
    assert!(machine.sessions().is_empty(), "and its group has no table that is too large for a snapshot");
}

/// Session 1 was registered after the export, so the imported group does not know that session. A different session is
/// registered at the same index.
#[test]
fn a_client_of_before_an_import_is_not_taken_for_a_new_one() {
    let machine = shared(List::default());
    let results = apply(&mut **machine.lock(), 1, &[Entry::RegisterAfterImport(9), FIRST]);
    assert_eq!(results[1], Err(RequestError::SessionExpired));
    assert_eq!(listed::<List>(&**machine.lock()), Ok(vec![]));
}

#[test]
fn sessions_survive_a_snapshot() {
    let dir = TempDir::new().unwrap();
    let (before, after) = (shared(List::default()), shared(List::default()));
    apply(&mut **before.lock(), 1, &[Entry::Register(9), FIRST]);
    save(&store(&dir), &before, 2, Content::Full);
    recover(&store(&dir), &after, 2).unwrap();
    assert_eq!(apply(&mut **after.lock(), 3, &[FIRST]), [Ok(1)]);
    assert_eq!(listed::<List>(&**after.lock()), Ok(vec![50]));
}

/// Inspects the state machine at the moment when a client is notified of its result.
struct LooksAtOnce {
    lookups: Arc<dyn Lookups>,
    seen: Mutex<Option<Vec<u64>>>,
}

impl Wake for LooksAtOnce {
    fn wake(self: Arc<Self>) {
        let mut reads = Reads::<Concurrent<Versions>>::new();
        let pending = reads.add(());
        self.lookups.lookup(Box::new(reads));
        *self.seen.lock() = Some(pending.wait().unwrap());
    }
}

#[test]
fn effect_is_visible_once_its_result_is_delivered() {
    let machine = shared(Concurrent(Versions::default()));
    let mut machine = machine.lock();
    let client = Arc::new(LooksAtOnce { lookups: machine.lookups().unwrap(), seen: Mutex::default() });
    let results = Completion::<u64>::new();
    let mut pending = Pending::new(Arc::clone(&results), 0);
    let waker = Waker::from(Arc::clone(&client));
    assert!(Pin::new(&mut pending).poll(&mut Context::from_waker(&waker)).is_pending());
    machine.apply_run(&commands(1, &[50]), Some((&*results, 0))).unwrap();
    assert_eq!(*client.seen.lock(), Some(vec![50]));
}

/// An on-disk machine that has applied 50, 51 and 52, and its disk.
fn with_three_commands() -> (Arc<Mutex<Stored>>, SharedMachine) {
    let disk = Arc::<Mutex<Stored>>::default();
    let machine = opened(&disk, false);
    machine.lock().apply_run(&commands(1, &[50, 51, 52]), None).unwrap();
    (disk, machine)
}

#[test]
fn an_on_disk_machine_is_fed_no_entry_twice() {
    let (disk, machine) = with_three_commands();
    drop(machine);
    // The log is applied again from its start, in runs that overlap the stored commands.
    let machine = opened(&disk, false);
    let mut machine = machine.lock();
    machine.apply_run(&commands(1, &[50, 51]), None).unwrap();
    machine.apply_run(&commands(3, &[52, 53]), None).unwrap();
    assert_eq!(listed::<OnDisk<DiskList>>(&**machine), Ok(vec![50, 51, 52, 53]));
}

#[test]
fn storage_that_lost_entries_is_not_taken_for_a_snapshot() {
    let dir = TempDir::new().unwrap();
    let (disk, machine) = with_three_commands();
    save(&store(&dir), &machine, 3, Content::Metadata);
    // The storage is replaced with an older copy.
    disk.lock().seen = (vec![50], 1);
    let refused = recover(&store(&dir), &opened(&disk, false), 3);
    assert!(matches!(&refused, Err(SnapshotError::Behind(text)) if text.contains("full snapshot")), "{refused:?}");
}

/// The newest snapshot is corrupt, the older snapshot holds only metadata, and the storage is lost. The state machine
/// has not failed, so the replica must ask the leader for a snapshot.
#[test]
fn an_older_snapshot_without_state_is_of_no_use_to_storage_that_was_lost() {
    let dir = TempDir::new().unwrap();
    let (disk, machine) = with_three_commands();
    save(&store(&dir), &machine, 3, Content::Metadata);
    machine.lock().apply_run(&commands(4, &[53]), None).unwrap();
    save(&store(&dir), &machine, 4, Content::Full);
    std::fs::write(snapshot_file(&dir, 4), b"damaged").unwrap();
    disk.lock().seen = (Vec::new(), 0);
    let lost = recover_from(&store(&dir), &opened(&disk, false), 4, &[3]).expect_err("nothing to begin from");
    assert!(lost.is_unusable() && matches!(lost, SnapshotError::Behind(_)), "{lost}");
    assert_eq!(store(&dir).list(GROUP, REPLICA).unwrap(), [Index(3)], "only what is damaged is set aside");
}

#[test]
fn a_snapshot_without_state_waits_for_the_storage() {
    let dir = TempDir::new().unwrap();
    let (disk, machine) = with_three_commands();
    save(&store(&dir), &machine, 3, Content::Metadata);
    // Power loss: the log before 3 is lost.
    let durable = disk.lock().durable.clone();
    disk.lock().seen = durable;
    let machine = opened(&disk, false);
    recover(&store(&dir), &machine, 3).unwrap();
    assert_eq!(listed::<OnDisk<DiskList>>(&**machine.lock()), Ok(vec![50, 51, 52]));
}

#[test]
fn a_stop_ends_a_save_at_the_next_block() {
    let dir = TempDir::new().unwrap();
    let stop = Arc::default();
    let mut writer = store(&dir).begin(header(5, Content::Full), REPLICA, Arc::clone(&stop)).unwrap();
    writer.write_all(&[1; 1000]).unwrap();
    stop.store(true, Ordering::Relaxed);
    assert!(writer.write_all(&vec![1; 2 * longboat_rsm::snapshot::BLOCK_BYTES]).is_err());
    drop(writer);
    let machine = shared(List::default());
    let job = SaveTask {
        prepared: prepared(&machine, Content::Full),
        header: header(5, Content::Full),
        replica: REPLICA,
        store: store(&dir),
        export_to: None,
        stop,
        on_done: Box::new(|saved| assert!(matches!(saved, Err(SnapshotError::Stopped)))),
    };
    assert_eq!(longboat_io::Job::step(&mut SaveJob::new(job), 1), JobState::Done);
    assert_eq!(store(&dir).list(GROUP, REPLICA).unwrap(), []);
}

/// The receiver of the report may reopen the storage that the view holds open.
#[test]
fn view_is_dropped_before_the_save_is_reported() {
    let dir = TempDir::new().unwrap();
    let (disk, machine) = with_three_commands();
    for stopped in [false, true] {
        let (viewed, told) = (Arc::clone(&disk.lock().viewed), Arc::<AtomicBool>::default());
        let is_free = Arc::clone(&told);
        let mut job = SaveJob::new(SaveTask {
            prepared: prepared(&machine, Content::Full),
            header: header(if stopped { 6 } else { 3 }, Content::Full),
            replica: REPLICA,
            store: store(&dir),
            export_to: None,
            stop: Arc::new(AtomicBool::new(stopped)),
            // The two remaining references are the storage's own handle and this closure's handle.
            on_done: Box::new(move |_| is_free.store(Arc::strong_count(&viewed) == 2, Ordering::Relaxed)),
        });
        while longboat_io::Job::step(&mut job, 1 << 20) != JobState::Done {}
        assert!(told.load(Ordering::Relaxed), "its storage is in use, stopped: {stopped}");
    }
}

/// A small snapshot frees more space in the log than the snapshot takes.
#[test]
fn a_full_disk_takes_small_snapshots_and_no_large_ones() {
    let dir = TempDir::new().unwrap();
    let full = store(&dir).with_disk_full_flag(Arc::new(AtomicBool::new(true)));
    let save = |index, bytes: usize| {
        let mut writer = full.begin(header(index, Content::Full), REPLICA, Arc::default())?;
        // Ignore write errors, as a state machine may. `finish` must still report the failure.
        let _ = writer.write_all(&noise(bytes));
        writer.finish().map(drop)
    };
    assert!(matches!(save(5, 4 << 20), Err(SnapshotError::NoDiskSpace)));
    assert_eq!(save(6, 500_000).map_err(|error| error.to_string()), Ok(()));
}

/// A snapshot at 3 with a damaged byte in its only block.
fn damaged(dir: &TempDir) {
    let machine = shared(List((0..100).collect()));
    save(&store(dir), &machine, 3, Content::Full);
    damage_last_block(dir, 3);
}

#[test]
fn a_corrupt_block_is_not_recovered() {
    let dir = TempDir::new().unwrap();
    damaged(&dir);
    let refused = recover(&store(&dir), &shared(List::default()), 3);
    assert!(matches!(refused, Err(SnapshotError::Corrupt(_))), "{refused:?}");
}

/// Simulator seed 2746: a flipped bit in a snapshot's version field stopped the replica. A flipped bit anywhere else
/// would have made the replica ask its leader for a snapshot.
#[test]
fn corrupt_header_is_distinguished_from_a_later_version() {
    let dir = TempDir::new().unwrap();
    save(&store(&dir), &shared(List(vec![9])), 3, Content::Full);
    let good = std::fs::read(snapshot_file(&dir, 3)).unwrap();
    let header_bytes = 16 + u32::from_le_bytes(good[12..16].try_into().unwrap()) as usize + 4;
    let opened = |bytes: &[u8]| {
        std::fs::write(snapshot_file(&dir, 3), bytes).unwrap();
        store(&dir).open(GROUP, REPLICA, Index(3)).map(drop)
    };
    for bit in 0..8 * header_bytes {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        let error = opened(&bad).expect_err("a bit of the header is another");
        assert!(error.is_unusable(), "bit {bit}: {error}");
    }
    // A version, and a flag, that a later build wrote.
    for at in [8, 10] {
        let mut later = good.clone();
        later[at] += 1;
        let crc_at = header_bytes - 4;
        let crc = crc32c::crc32c(&later[..crc_at]);
        later[crc_at..header_bytes].copy_from_slice(&crc.to_le_bytes());
        let error = opened(&later).expect_err("no build of today wrote that");
        assert!(matches!(error, SnapshotError::Unsupported { .. }) && !error.is_unusable(), "{error}");
    }
    opened(&good).unwrap();
}

#[test]
fn a_corrupt_snapshot_is_set_aside() {
    let dir = TempDir::new().unwrap();
    save(&store(&dir), &shared(List(vec![9])), 2, Content::Full);
    damaged(&dir);
    let machine = shared(List::default());
    let used = recover_from(&store(&dir), &machine, 3, &[2]).unwrap();
    assert_eq!(used.pos.index, Index(2));
    assert_eq!(listed::<List>(&**machine.lock()), Ok(vec![9]));
    assert_eq!(store(&dir).list(GROUP, REPLICA).unwrap(), [Index(2)], "nothing finds the damaged one again");
}

/// A replica is stopped while its snapshot is being renamed. The replica restarts and saves again before the first save
/// job notices the stop.
#[test]
fn save_of_an_earlier_incarnation_keeps_a_later_ones_snapshot() {
    let dir = TempDir::new().unwrap();
    let store = store(&dir);
    let job = |stop: &Arc<AtomicBool>| {
        SaveJob::new(SaveTask {
            prepared: prepared(&shared(List(vec![9])), Content::Full),
            header: header(3, Content::Full),
            replica: REPLICA,
            store: store.clone(),
            export_to: None,
            stop: Arc::clone(stop),
            on_done: Box::new(|_| {}),
        })
    };
    let stop = Arc::default();
    let mut earlier = job(&stop);
    while !snapshot_file(&dir, 3).exists() {
        assert_ne!(longboat_io::Job::step(&mut earlier, 1 << 20), JobState::Done, "it is not durable yet");
    }
    let mut later = job(&Arc::default());
    while longboat_io::Job::step(&mut later, 1 << 20) != JobState::Done {}
    stop.store(true, Ordering::Relaxed);
    while longboat_io::Job::step(&mut earlier, 1 << 20) != JobState::Done {}
    assert!(store.verify(GROUP, REPLICA, Index(3)).is_ok(), "what the later life has recorded is gone");
}

/// A simulated disk with snapshots at 2 and 3, and a store on it.
fn two_simulated() -> (SimDisk, SnapshotStore) {
    let disk = SimDisk::new(1, SimDiskConfig::default());
    disk.process().create_dir_all(std::path::Path::new("/data")).unwrap();
    let store = SnapshotStore::new(disk.process(), "/data/snapshots".into());
    for index in [2, 3] {
        let prepared = prepared(&shared(List((0..1000 * index).collect())), Content::Full);
        let (sender, saved) = crossbeam_channel::unbounded();
        let mut job = SaveJob::new(SaveTask {
            prepared,
            header: header(index, Content::Full),
            replica: REPLICA,
            store: store.clone(),
            export_to: None,
            stop: Arc::default(),
            on_done: Box::new(move |outcome| sender.send(outcome).unwrap()),
        });
        while longboat_io::Job::step(&mut job, 1 << 20) != JobState::Done {
            disk.next_completion().into_iter().for_each(|at| disk.set_now(at));
        }
        saved.recv().unwrap().unwrap();
    }
    (disk, store)
}

const EIO: i32 = 5;
const EMFILE: i32 = 24;
const EINTR: i32 = 4;
const ENOMEM: i32 = 12;

/// The fallback must work whichever read of the snapshot fails.
#[test]
fn a_snapshot_that_the_disk_can_not_read_gives_way_to_an_older_one() {
    for skip in 0.. {
        let (disk, store) = two_simulated();
        disk.inject_code(SimOp::Read, skip, EIO);
        let machine = shared(List::default());
        let used = recover_from(&store, &machine, 3, &[2]).unwrap().pos.index;
        if !disk.has_faulted() {
            assert!(used == Index(3) && skip > 3, "a snapshot is read in {skip} reads");
            break;
        }
        assert_eq!((used, listed::<List>(&**machine.lock()).unwrap().len()), (Index(2), 2000), "read {skip}");
        assert_eq!(store.list(GROUP, REPLICA).unwrap(), [Index(2)], "the other is set aside");
    }
    // Without an older snapshot, the replica must ask its leader.
    let (disk, store) = two_simulated();
    disk.inject_code(SimOp::Read, 0, EIO);
    let lost = recover_from(&store, &shared(List::default()), 3, &[]).expect_err("there is no other");
    assert!(lost.is_unusable() && matches!(lost, SnapshotError::Unreadable(_)), "{lost}");
}

#[test]
fn an_error_of_the_moment_costs_no_snapshot() {
    for code in [EMFILE, EINTR, ENOMEM] {
        for skip in 0..4 {
            let (disk, store) = two_simulated();
            disk.inject_code(SimOp::Read, skip, code);
            let machine = shared(List::default());
            let failed = recover_from(&store, &machine, 3, &[2]).expect_err("a read failed");
            assert!(!failed.is_unusable(), "{failed}");
            assert_eq!(store.list(GROUP, REPLICA).unwrap(), [Index(2), Index(3)], "both are there");
            assert_eq!(
                recover_from(&store, &machine, 3, &[2]).unwrap().pos.index,
                Index(3),
                "the next time it is read"
            );
        }
    }
}

#[test]
fn an_export_does_not_make_the_users_directory() {
    let (dir, to) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let machine = shared(List::default());
    let path = to.path().join("mistyped");
    let prepared = prepared(&machine, Content::Full);
    let refused = save_to(&store(&dir), prepared, header(3, Content::Full), Some(path.clone()), &Arc::default());
    assert!(matches!(refused, Err(SnapshotError::ExportDirectory(_))), "{refused:?}");
    assert!(!path.exists());
}

#[test]
fn an_export_is_refused_with_the_metadata_of_another() {
    let dir = TempDir::new().unwrap();
    let exported = [vec![1], vec![2]].map(|list| {
        let to = TempDir::new().unwrap();
        let prepared = prepared(&shared(List(list)), Content::Full);
        let export_to = Some(to.path().to_owned());
        save_to(&store(&dir), prepared, header(3, Content::Full), export_to, &Arc::default()).unwrap();
        to
    });
    let disk: SharedDisk = Arc::new(RealDisk);
    let path = |to: &TempDir| to.path().join("snapshot-7-3");
    verify_export(&disk, &path(&exported[0])).unwrap();
    std::fs::copy(path(&exported[1]).join("snapshot.meta"), path(&exported[0]).join("snapshot.meta")).unwrap();
    verify_export(&disk, &path(&exported[0])).unwrap_err();
}

#[test]
fn an_unpublished_import_leaves_no_replica_and_removes_no_snapshot() {
    let (dir, to) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let (store, export) = (store(&dir), to.path().join("snapshot-7-3"));
    let prepared = prepared(&shared(List(vec![1])), Content::Full);
    save_to(&store, prepared, header(3, Content::Full), Some(to.path().to_owned()), &Arc::default()).unwrap();
    let stage = || store.import(&export, REPLICA, |_| ()).unwrap();
    drop(stage());
    assert_eq!(store.replicas().unwrap(), []);

    let (first, second) = (stage(), stage());
    drop(first);
    second.publish().unwrap();
    drop(stage());
    store.verify(GROUP, REPLICA, Index(3)).unwrap();
}

#[test]
fn an_import_rolls_storage_back_once() {
    let (dir, to) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let (disk, machine) = with_three_commands();
    let export_to = Some(to.path().to_owned());
    let on_disk = SnapshotHeader { kind: MachineKind::OnDisk, ..header(3, Content::Full) };
    let epoch = on_disk.epoch;
    save_to(&store(&dir), prepared(&machine, Content::Full), on_disk, export_to, &Arc::default()).unwrap();
    // The following commands belong to the history that the import abandons.
    machine.lock().apply_run(&commands(4, &[60, 61]), None).unwrap();
    for _ in 0..2 {
        let staged = store(&dir).import(&to.path().join("snapshot-7-3"), REPLICA, |_| ()).unwrap();
        staged.distrust_storage().unwrap();
        staged.publish().unwrap();
    }
    let machine = opened(&disk, false);
    recover(&store(&dir), &machine, 3).unwrap();
    assert_eq!(listed::<OnDisk<DiskList>>(&**machine.lock()), Ok(vec![50, 51, 52]));
    assert!(!store(&dir).distrusts_storage(GROUP, REPLICA, epoch).unwrap(), "from now on the storage counts");
    // Commands of the new history survive a restart.
    machine.lock().apply_run(&commands(4, &[70]), None).unwrap();
    let machine = opened(&disk, false);
    recover(&store(&dir), &machine, 3).unwrap();
    assert_eq!(listed::<OnDisk<DiskList>>(&**machine.lock()), Ok(vec![50, 51, 52, 70]));
}
