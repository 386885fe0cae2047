//! A backup volume that stops responding stalls only the backup.

use super::{attempt, patient, proceed};
use longboat::*;
use parking_lot::{Condvar, Mutex};
use std::ffi::OsString;
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use tempfile::TempDir;
use testkit::*;

/// The directory that freezes. It is below the data directory, since a custom file system gets no other paths.
const VOLUME: &str = "volume";
const GROUPS: u64 = 6;
/// The number of 8-byte words in the large group's snapshot, so that its export spans many blocks.
const LARGE: u64 = 300_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Create,
    Write,
    Rename,
    /// One rename of an export takes effect, and returns late.
    LateRename,
    /// One sync of the volume's directory fails late.
    FailingSync,
}

/// The real file system, except that one kind of call blocks in the volume.
#[derive(Clone, Default)]
struct Volume(Arc<Shared>);

#[derive(Default)]
struct Shared {
    frozen: Mutex<Option<Action>>,
    thawed: Condvar,
    blocked: AtomicU64,
    /// The finished syncs and removals of directories in the volume.
    directory_calls: AtomicU64,
    /// Whether creating a file in the snapshot directory fails, as on a full disk.
    is_data_full: AtomicBool,
}

impl Volume {
    fn freeze(&self, action: Option<Action>) {
        *self.0.frozen.lock() = action;
        self.0.thawed.notify_all();
    }

    fn enter(&self, action: Action, path: &Path) -> io::Result<OsFileSystem> {
        let is_in = |name| path.iter().any(|part| part == name);
        if is_in("snapshots") && self.0.is_data_full.load(SeqCst) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut frozen = self.0.frozen.lock();
        if is_in(VOLUME) && *frozen == Some(action) {
            self.0.blocked.fetch_add(1, SeqCst);
            self.0.thawed.wait_while_for(&mut frozen, |frozen| frozen.is_some(), 2 * TIMEOUT);
        }
        Ok(OsFileSystem::default())
    }

    /// Blocks only the first call. Returns whether this call was the first.
    fn enter_once(&self, action: Action) -> bool {
        let mut frozen = self.0.frozen.lock();
        let is_first = *frozen == Some(action) && self.0.blocked.compare_exchange(0, 1, SeqCst, SeqCst).is_ok();
        if is_first {
            self.0.thawed.wait_while_for(&mut frozen, |frozen| frozen.is_some(), 2 * TIMEOUT);
        }
        is_first
    }

    fn count_directory_call(&self, dir: &Path) {
        self.0.directory_calls.fetch_add(dir.iter().any(|part| part == VOLUME).into(), SeqCst);
    }

    fn wait_until_blocked(&self) {
        wait_for("a blocked call", || self.0.blocked.load(SeqCst) > 0);
    }
}

impl FileSystem for Volume {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.enter(Action::Create, dir)?.create_dir_all(dir)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>> {
        OsFileSystem::default().list(dir)
    }

    fn create(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        let file = self.enter(Action::Create, path)?.create(path)?;
        Ok(Box::new(File(file, path.to_owned(), self.clone())))
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn FileHandle>> {
        OsFileSystem::default().open(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        OsFileSystem::default().exists(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.enter(Action::Rename, from)?.rename(from, to)?;
        if to.iter().any(|part| part == VOLUME) && to.is_dir() {
            self.enter_once(Action::LateRename);
        }
        Ok(())
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        OsFileSystem::default().remove_file(path)
    }

    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        OsFileSystem::default().remove_dir_all(dir).inspect(|()| self.count_directory_call(dir))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        if dir.ends_with(VOLUME) && self.enter_once(Action::FailingSync) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        OsFileSystem::default().sync_dir(dir).inspect(|()| self.count_directory_call(dir))
    }

    fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn Send + Sync>> {
        OsFileSystem::default().lock_dir(dir)
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<Option<u64>> {
        OsFileSystem::default().free_bytes(dir)
    }
}

struct File(Box<dyn FileHandle>, PathBuf, Volume);

impl FileHandle for File {
    fn size(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buf, offset)
    }

    fn write_all_at(&mut self, buf: &[u8], offset: u64) -> io::Result<()> {
        self.2.enter(Action::Write, &self.1)?;
        self.0.write_all_at(buf, offset)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.0.sync()
    }

    fn allocate(&mut self, size: u64) -> io::Result<()> {
        self.0.allocate(size)
    }
}

/// Adds up its commands. A snapshot has as many words as the sum.
type Padded = InMemory<Padding>;

#[derive(Clone, Default)]
struct Padding(u64);

impl State for Padding {
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, value: u64) -> u64 {
        self.0.apply(value)
    }

    fn lookup(&self, (): ()) -> Result<u64, MachineError> {
        Ok(self.0)
    }

    fn to_words(&self) -> Vec<u64> {
        (0..self.0).collect()
    }

    fn from_words(words: &[u64]) -> Self {
        Self(words.len() as u64)
    }
}

/// A host with small groups and one large one.
struct Single<M: Machine> {
    groups: Vec<Group<M>>,
    host: NodeHost,
    volume: Volume,
    backup: PathBuf,
    _dir: TempDir,
}

impl<M: TestMachine> Single<M> {
    fn start() -> Self {
        let (dir, volume) = (temp_dir(), Volume::default());
        let host = NodeHost::builder(host_config(&dir, 1)).file_system(Arc::new(volume.clone())).open().unwrap();
        let groups: Vec<_> = (1..=GROUPS).map(|id| start_alone(&host, id, M::probed(&Probe::default()))).collect();
        for group in &groups {
            put(group, if group.id().0 == 1 { LARGE } else { 1 });
        }
        let backup = dir.path().join(VOLUME);
        std::fs::create_dir(&backup).unwrap();
        Self { groups, host, volume, backup, _dir: dir }
    }

    /// Aborts an export once it is blocked in the frozen volume.
    fn abandon_an_export(&self, dir: &Path) {
        let before = self.volume.0.blocked.load(SeqCst);
        let _export = self.groups[1].request_snapshot(SnapshotOptions::export_to(dir), TIMEOUT).unwrap();
        wait_for("a blocked export", || self.volume.0.blocked.load(SeqCst) > before);
        self.groups[1].abort_snapshots();
    }

    fn write_and_save_every_group(&self) {
        for group in &self.groups {
            put(group, 1);
            snapshot(group);
        }
    }
}

#[test]
fn exclusive_groups_take_writes_and_snapshots_while_their_exports_are_stalled() {
    groups_continue::<Padded>();
}

#[test]
fn on_disk_groups_take_writes_and_snapshots_while_their_exports_are_stalled() {
    groups_continue::<Filed<Padded>>();
}

fn groups_continue<M: TestMachine>() {
    for action in [Action::Create, Action::Write, Action::Rename] {
        let single = Single::<M>::start();
        let progress = |at: BackupProgress| {
            if (at.phase, at.groups_done) == (BackupPhase::Export, 0) && single.volume.0.blocked.load(SeqCst) == 0 {
                single.volume.freeze(Some(action));
            }
            proceed(at)
        };
        std::thread::scope(|scope| {
            let backup = scope.spawn(|| attempt(&single.host, &single.backup, patient(), progress));
            single.volume.wait_until_blocked();
            single.write_and_save_every_group();
            single.volume.freeze(None);
            assert!(backup.join().unwrap().unwrap().manifest.is_complete(), "{action:?}");
        });
        assert!(verify_backup(&single.backup, proceed).unwrap().corrupt.is_empty());
    }
}

fn cancel_once_stalled(host: &NodeHost, volume: &Volume, dir: &Path) -> Result<BackupReport, BackupError> {
    let volume = volume.clone();
    let cancel = move |at: BackupProgress| {
        if at.stalled_ms > 0 && volume.0.blocked.load(SeqCst) > 0 { ControlFlow::Break(()) } else { proceed(at) }
    };
    with_a_catalog(host).backup(dir, patient(), cancel).wait()
}

#[test]
fn a_stalled_backup_says_so_and_can_be_cancelled_and_its_host_closed() {
    let Single { groups, host, volume, backup, _dir } = Single::<Padded>::start();
    volume.freeze(Some(Action::Write));
    assert!(matches!(cancel_once_stalled(&host, &volume, &backup), Err(BackupError::Cancelled)));
    drop(groups);
    host.close(TIMEOUT).unwrap();
    volume.freeze(None);
}

#[test]
fn an_export_goes_straight_to_its_directory_if_the_data_disk_is_full() {
    let single = Single::<Padded>::start();
    single.volume.0.is_data_full.store(true, SeqCst);
    let exported = export(&single.groups[0], &single.backup);
    assert!(inspect_snapshot(&exported).unwrap().state_bytes >= 8 * LARGE);
}

#[test]
fn export_of_a_cancelled_backup_spares_the_resumed_one() {
    let single = Single::<Padded>::start();
    let (host, volume, dir) = (&single.host, &single.volume, &single.backup);
    volume.freeze(Some(Action::LateRename));
    assert!(matches!(cancel_once_stalled(host, volume, dir), Err(BackupError::Cancelled)));
    wait_for("the resumption", || attempt(host, dir, patient(), proceed).is_ok_and(|done| done.manifest.is_complete()));
    let before = volume.0.directory_calls.load(SeqCst);
    volume.freeze(None);
    wait_for("the cancelled export", || volume.0.directory_calls.load(SeqCst) > before);
    assert!(verify_backup(dir, proceed).unwrap().corrupt.is_empty());
}

#[test]
fn export_that_fails_late_spares_its_successful_retry() {
    let single = Single::<Padded>::start();
    single.volume.freeze(Some(Action::FailingSync));
    let first = single.groups[1].request_snapshot(SnapshotOptions::export_to(&single.backup), TIMEOUT).unwrap();
    single.volume.wait_until_blocked();
    let exported = export(&single.groups[1], &single.backup);
    single.volume.freeze(None);
    assert!(matches!(first.wait(), Err(RequestError::Snapshot(_))));
    inspect_snapshot(&exported).unwrap();
}

#[test]
fn export_to_a_healthy_volume_beside_a_frozen_one() {
    let single = Single::<Padded>::start();
    single.volume.freeze(Some(Action::Create));
    (0..4).for_each(|_| single.abandon_an_export(&single.backup));
    let mut options = patient();
    options.export_timeout = TIMEOUT;
    let report = attempt(&single.host, single.backup.with_file_name("healthy"), options, proceed).unwrap();
    single.volume.freeze(None);
    assert!(report.manifest.is_complete(), "{:?}", report.manifest.skipped);
}

#[test]
fn export_beyond_the_hosts_limit_is_refused_and_names_the_frozen_directory() {
    let single = Single::<Padded>::start();
    single.volume.freeze(Some(Action::Create));
    for number in 0..256 {
        let dir = single.backup.join(number.to_string());
        std::fs::create_dir(&dir).unwrap();
        single.abandon_an_export(&dir);
    }
    let attempt = || single.groups[2].request_snapshot(SnapshotOptions::export_to(&single.backup), TIMEOUT)?.wait();
    let refusal = SnapshotRefusal::ExportsStalled(single.backup.join("0"));
    assert_eq!(attempt(), Err(RequestError::SnapshotRefused(refusal)));
    single.volume.freeze(None);
    until("an export", || attempt().ok());
}
