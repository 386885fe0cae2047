//! Hosts on a file system and a log back end of the application's own.

mod image_backend;
mod memory_fs;

use crate::metrics::{get, listening};
use image_backend::ImageBackend;
use longboat::*;
use memory_fs::MemoryFs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use testkit::*;

fn small_config(dir: &Path, host: u64) -> NodeHostConfig {
    let (journal_segment_bytes, journal_bytes_max, payload_bytes_max) = (1 << 20, 2 << 20, 1 << 16);
    NodeHostConfig { journal_segment_bytes, journal_bytes_max, payload_bytes_max, ..host_config(dir, host) }
}

fn builder(dir: &Path, host: u64) -> NodeHostBuilder {
    NodeHost::builder(small_config(dir, host)).waive_catalog()
}

fn backend(fs: impl FileSystem, data_dir: &Path) -> Arc<ImageBackend> {
    Arc::new(ImageBackend::open(Arc::new(fs), data_dir.join("backend")).unwrap())
}

fn in_memory(fs: &MemoryFs, dir: &Path, host: u64) -> NodeHostBuilder {
    builder(dir, host).file_system(Arc::new(fs.clone())).log_backend(backend(fs.clone(), dir))
}

/// Opens a host, adds `value` to its only group and closes it. Returns all values.
fn append(builder: NodeHostBuilder, value: u64) -> Vec<u64> {
    let host = builder.open().unwrap();
    let group = start_alone(&host, 1, List::default());
    group.propose(value, TIMEOUT).unwrap().wait().unwrap();
    let values = group.read((), TIMEOUT).unwrap().wait().unwrap();
    host.close(TIMEOUT).unwrap();
    values
}

/// Writes one journal record per value until a checkpoint has moved entries to the back end.
fn fill(host: &NodeHost, mut put: impl FnMut(u64)) -> Vec<u64> {
    (0..).take_while(|_| host.info().log.checkpointed_entries == 0).inspect(|&value| put(value)).take(20_000).collect()
}

#[track_caller]
fn assert_mismatch(builder: NodeHostBuilder, reason: &str) {
    match builder.open() {
        Err(OpenError::Log(error @ StoreError::StorageMismatch { .. })) => {
            assert!(error.to_string().contains(reason), "{error}");
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_cluster_in_memory_survives_a_power_loss() {
    let (root, fs) = (temp_dir(), MemoryFs::new());
    let mut cluster: Groups = Groups::new(Hosts::start(0, |_| {}), Hosts::machine);
    let open = |cluster: &mut Groups, fs: &MemoryFs, i: u64| {
        let builder = in_memory(fs, &root.path().join(i.to_string()), i);
        cluster.open_with(i, |host| host.builder(|_| builder));
        for (group, snapshot_entries) in [(1, 0), (2, 10)] {
            let config = GroupConfig { snapshot_entries, election_timeout_ms: 1000, ..cluster.config(i, group) };
            cluster[i].start_replica(bootstrap(1..=3), config, List::default).unwrap();
        }
    };
    (1..=2).for_each(|i| open(&mut cluster, &fs, i));
    let mut snapshotted: Vec<u64> = (0..50).collect();
    snapshotted.iter().for_each(|&value| assert!(cluster.put(1, 2, value) > 0));
    wait_for("compacted logs", || (1..=2).all(|i| cluster.group(i, 2).info().first_index > Index(10)));
    open(&mut cluster, &fs, 3);
    assert_eq!(cluster.read(3, 2), snapshotted);
    let logged = fill(cluster.host(1), |value| assert!(cluster.put(1, 1, value) > 0));
    assert!(cluster.host(1).info().log.checkpointed_entries > 0);
    snapshotted.push(50);
    cluster.put(2, 2, 50);

    let fs = fs.after_power_loss();
    (1..=3).for_each(|i| cluster.close(i));
    (1..=3).for_each(|i| open(&mut cluster, &fs, i));
    for i in 1..=3 {
        assert_eq!((&cluster.read(i, 1), &cluster.read(i, 2)), (&logged, &snapshotted));
    }
    (1..=3).for_each(|i| cluster.close(i));
    assert_eq!(root.path().read_dir().unwrap().count(), 0, "nothing bypassed the file system");
}

#[test]
fn a_custom_back_end_replaces_rocksdb_on_the_real_disk() {
    let dir = temp_dir();
    let custom = || builder(dir.path(), 1).log_backend(backend(OsFileSystem::default(), dir.path()));
    let host = custom().open().unwrap();
    let group = start_alone(&host, 1, List::default());
    let mut values = fill(&host, |value| assert!(group.propose(value, TIMEOUT).unwrap().wait().is_ok()));
    assert!(host.info().log.checkpointed_entries > 0);
    host.close(TIMEOUT).unwrap();

    // The stored keys are those of docs/internals/log-format.md.
    let (rows, mut keys) = (backend(OsFileSystem::default(), dir.path()), Vec::new());
    rows.scan(&[], &mut |key, _| {
        keys.push(key.to_vec());
        true
    })
    .unwrap();
    let (group, first) = (1_u64.to_be_bytes(), 1_u64.to_be_bytes());
    let (group_row, log_row) = ([&[0, 1][..], &group].concat(), [&[1][..], &group, &first].concat());
    for key in [&b"\0\0created"[..], b"\0\0identity", b"\0\0settled", &group_row, &log_row] {
        assert!(keys.iter().any(|stored| stored == key), "{key:?} is not in {keys:?}");
    }

    assert_mismatch(builder(dir.path(), 1), "none is set");
    assert_mismatch(builder(dir.path(), 1).log_backend(backend(MemoryFs::new(), dir.path())), "is empty");
    values.push(7);
    assert_eq!(append(custom(), 7), values);
    assert!(!dir.path().join("kv").exists());
}

#[test]
fn a_default_store_refuses_other_storage() {
    let dir = temp_dir();
    let default = || builder(dir.path(), 1);
    append(default(), 1);
    assert_mismatch(default().log_backend(backend(OsFileSystem::default(), dir.path())), "created with RocksDB");
    assert_mismatch(default().file_system(Arc::new(MemoryFs::new())), "operating system's file system");
    assert_mismatch(in_memory(&MemoryFs::new(), dir.path(), 1), "operating system's file system");
    assert_eq!(append(default().file_system(Arc::new(OsFileSystem::default())), 2), [1, 2]);
    assert_eq!(append(default(), 3), [1, 2, 3]);
}

#[test]
fn a_back_end_refuses_a_file_system_without_its_journal() {
    let (dir, fs) = (temp_dir(), MemoryFs::new());
    let on = |fs: &MemoryFs| builder(dir.path(), 1).file_system(Arc::new(fs.clone()));
    append(on(&fs), 1);
    assert_mismatch(builder(dir.path(), 1), "not on this file system");
    assert_mismatch(on(&MemoryFs::new()), "not on this file system");
    assert_eq!(append(on(&fs), 2), [1, 2]);

    let (dir, wiped) = (temp_dir(), temp_dir());
    let rows = backend(MemoryFs::new(), dir.path());
    append(builder(dir.path(), 1).log_backend(rows.clone()), 1);
    assert_mismatch(builder(wiped.path(), 1).log_backend(rows.clone()), "not on this file system");
    assert_eq!(append(builder(dir.path(), 1).log_backend(rows), 2), [1, 2]);
}

#[test]
fn exports_are_real_files_and_can_be_restored() {
    let (root, fs) = (temp_dir(), MemoryFs::new());
    let (old, new) = (root.path().join("old"), root.path().join("new"));
    let host = in_memory(&fs, &old, 1).open().unwrap();
    let second = builder(&old, 1).file_system(Arc::new(fs.clone())).open();
    assert!(matches!(second, Err(OpenError::Log(StoreError::Locked(_)))), "{second:?}");
    let group = start_alone(&host, 1, List::default());
    group.propose(1, TIMEOUT).unwrap().wait().unwrap();
    group.request_snapshot(SnapshotOptions::export_to(root.path()), TIMEOUT).unwrap().wait().unwrap();
    host.close(TIMEOUT).unwrap();

    let export = root.path().read_dir().unwrap().next().unwrap().unwrap().path();
    assert_eq!(inspect_snapshot(&export).unwrap().group, GroupId(1));
    let mut strict = HostOptions::default();
    strict.cluster.strict = true;
    let host = in_memory(&fs, &new, 1).options(strict).open().unwrap();
    let _ = host.cluster().init_from_backup(export, TIMEOUT, |_| {}).wait().unwrap();
    host.close(TIMEOUT).unwrap();
    assert_eq!(append(in_memory(&fs.after_power_loss(), &new, 1), 2), [1, 2]);
}

/// Panics in `flush` once it is told to.
struct Breaking(Arc<ImageBackend>, AtomicBool);

impl LogBackend for Breaking {
    fn write(&self, batch: &[(&[u8], Option<&[u8]>)]) -> io::Result<()> {
        self.0.write(batch)
    }

    fn flush(&self) -> io::Result<()> {
        assert!(!self.1.load(Ordering::SeqCst), "out of order");
        self.0.flush()
    }

    fn floor(&self, key: &[u8]) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        self.0.floor(key)
    }

    fn scan(&self, from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> io::Result<()> {
        self.0.scan(from, visit)
    }
}

#[test]
fn a_failing_back_end_stops_the_host_and_loses_nothing() {
    let (dir, fs) = (Path::new("/longboat-in-memory"), MemoryFs::new());
    let breaking = Arc::new(Breaking(backend(fs.clone(), dir), AtomicBool::new(false)));
    let host = builder(dir, 1).file_system(Arc::new(fs.clone())).log_backend(breaking.clone());
    let host = host.options(listening()).open().unwrap();
    let group = start_alone(&host, 1, List::default());
    breaking.1.store(true, Ordering::SeqCst);
    let acknowledged: Vec<u64> =
        (0..20_000).take_while(|&value| group.propose(value, TIMEOUT).and_then(Pending::wait).is_ok()).collect();
    let failure = host.info().failed.expect("the checkpoint failed");
    assert!(failure.contains("cannot flush the log back end") && failure.contains("out of order"), "{failure}");
    let ask = |path| get(host.metrics_address().unwrap(), path);
    assert!(["/healthz", "/readyz"].into_iter().all(|path| ask(path) == (503, "failed\n".to_owned())));
    assert!(ask("/metrics").1.contains("\nlongboat_host_failed 1\n"));
    assert!(matches!(host.close(TIMEOUT), Err(CloseError::Log(_))));
    assert!(append(in_memory(&fs.after_power_loss(), dir, 1), 0).starts_with(&acknowledged));
}
