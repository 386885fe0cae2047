//! Creating and inspecting exports, and detecting a change to any byte.

use super::content::{Parts, recover_parts, rich, save_parts};
use super::*;

fn exported(dir: &TempDir, to: &TempDir) -> PathBuf {
    let compression = Compression::Lz4;
    let parts = Arc::new(Mutex::new(rich(dir)));
    save_parts(&real_store(dir), &parts, SnapshotHeader { compression, ..header(5) }, Some(to.path())).unwrap();
    to.path().join("snapshot-7-5")
}

fn disk() -> SharedDisk {
    Arc::new(RealDisk)
}

#[test]
fn an_export_has_a_directory_of_its_own_and_leaves_the_store_alone() {
    let (dir, to) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let path = exported(&dir, &to);
    assert_eq!(names(to.path()), ["snapshot-7-5"]);
    assert_eq!(names(&path), ["snapshot.bin", "snapshot.meta"]);
    assert!(!dir.path().join("snapshots").exists(), "the store knows nothing of it");
    let found = inspect_export(&disk(), &path);
    assert!(matches!(&found, Err(SnapshotError::Corrupt(what)) if what.contains("session table")), "{found:?}");
    let header = verify_export(&disk(), &path).unwrap();
    assert_eq!((header.group, &header.meta), (GROUP, &super::header(5).meta));
}

#[test]
fn inspection_reports_the_contents_of_an_export() {
    let (dir, to) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let parts = Parts { sessions: Vec::new(), ..rich(&dir) };
    let state_bytes = parts.state.len() + parts.files.iter().map(|f| f.1.len() + 16 + f.2.len()).sum::<usize>();
    let saved = save_parts(&real_store(&dir), &Arc::new(Mutex::new(parts)), header(5), Some(to.path())).unwrap();
    let found = inspect_export(&disk(), &to.path().join("snapshot-7-5")).unwrap();
    assert_eq!((found.file_bytes, found.state_bytes, found.sessions), (saved.bytes, state_bytes as u64, 0));
    assert_eq!(
        found.files.iter().map(|f| (f.id, f.bytes)).collect::<Vec<_>>(),
        [(7, BLOCK_BYTES as u64 + 5), (3, 0), (9, 90)]
    );
    assert_eq!(found.header, header(5));
}

#[test]
fn an_export_needs_a_directory_and_replaces_nothing() {
    let (dir, to) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let parts = Arc::new(Mutex::new(Parts::default()));
    let missing = to.path().join("mistyped");
    let refused = save_parts(&real_store(&dir), &parts, header(5), Some(&missing));
    assert!(matches!(refused, Err(SnapshotError::ExportDirectory(path)) if path == missing));
    assert!(!missing.exists());
    let path = exported(&dir, &to);
    let before = std::fs::read(path.join("snapshot.bin")).unwrap();
    let again = save_parts(&real_store(&dir), &parts, header(5), Some(to.path()));
    assert!(matches!(&again, Err(SnapshotError::Io(e)) if e.kind() == io::ErrorKind::AlreadyExists), "{again:?}");
    assert_eq!(std::fs::read(path.join("snapshot.bin")).unwrap(), before);
    assert_eq!(names(to.path()), ["snapshot-7-5"]);
}

#[test]
fn an_export_with_any_one_byte_flipped_is_refused() {
    let (dir, to) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    // The export is small, so that 5,000 positions cover most of its bytes. It has every section and a compressed
    // block.
    let parts = Parts {
        state: [state(2000), vec![7; 3000]].concat(),
        files: vec![(4, state(500), b"four".to_vec())],
        ..rich(&dir)
    };
    let compression = Compression::Zstd;
    let header = SnapshotHeader { compression, ..header(5) };
    save_parts(&real_store(&dir), &Arc::new(Mutex::new(parts)), header, Some(to.path())).unwrap();
    let path = to.path().join("snapshot-7-5");
    verify_export(&disk(), &path).unwrap();
    let files =
        ["snapshot.bin", "snapshot.meta"].map(|name| (path.join(name), std::fs::read(path.join(name)).unwrap()));
    let total = files.iter().map(|f| f.1.len()).sum::<usize>();
    let mut rng = Rng::new(1);
    for n in 0..5000 {
        let (at, flip) = (rng.below(total as u64) as usize, rng.between(1, 255) as u8);
        let (file, at) = if at < files[0].1.len() { (&files[0], at) } else { (&files[1], at - files[0].1.len()) };
        let mut bad = file.1.clone();
        bad[at] ^= flip;
        std::fs::write(&file.0, &bad).unwrap();
        let flipped = || format!("flip {n}: byte {at} of {} by {flip:#x}", file.0.display());
        assert!(verify_export(&disk(), &path).is_err(), "{}", flipped());
        assert!(real_store(&dir).import(&path, ReplicaId(9), |_| ()).is_err(), "imported: {}", flipped());
        std::fs::write(&file.0, &file.1).unwrap();
    }
    verify_export(&disk(), &path).unwrap();
}

#[test]
fn an_export_that_lacks_a_file_or_has_another_ones_is_refused() {
    let (dir, to, other) = (TempDir::new().unwrap(), TempDir::new().unwrap(), TempDir::new().unwrap());
    let path = exported(&dir, &to);
    let parts = Arc::new(Mutex::new(Parts::default()));
    save_parts(&real_store(&dir), &parts, header(5), Some(other.path())).unwrap();
    let foreign = other.path().join("snapshot-7-5");
    for name in ["snapshot.bin", "snapshot.meta"] {
        let good = std::fs::read(path.join(name)).unwrap();
        std::fs::copy(foreign.join(name), path.join(name)).unwrap();
        assert!(verify_export(&disk(), &path).is_err(), "{name} of another snapshot");
        std::fs::remove_file(path.join(name)).unwrap();
        assert!(verify_export(&disk(), &path).is_err(), "no {name}");
        std::fs::write(path.join(name), good).unwrap();
    }
    verify_export(&disk(), &path).unwrap();
}

#[test]
fn one_failing_call_fails_the_export_and_leaves_nothing_partial() {
    for call in 0.. {
        let (dir, to) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let disk = Arc::new(StoppingDisk::failing_once(Arc::new(RealDisk), call));
        let store = SnapshotStore::new(Arc::clone(&disk) as SharedDisk, dir.path().join("snapshots"));
        let parts = Arc::new(Mutex::new(Parts { state: state(1000), ..Parts::default() }));
        let outcome = save_parts(&store, &parts, header(5), Some(to.path()));
        if !disk.is_stopped() {
            assert!(outcome.is_ok() && call > 8);
            break;
        }
        assert!(outcome.is_err(), "call {call}");
        for name in names(to.path()) {
            assert_eq!(name, "snapshot-7-5", "call {call}");
            verify_export(&self::disk(), &to.path().join(name)).unwrap();
        }
    }
}

#[test]
fn recovery_reads_the_contents_of_an_export() {
    let (dir, to) = (TempDir::new().unwrap(), TempDir::new().unwrap());
    let path = exported(&dir, &to);
    // Place the file in the store as a snapshot, as an import does.
    std::fs::create_dir_all(file_path(&dir, 5).parent().unwrap()).unwrap();
    std::fs::copy(path.join("snapshot.bin"), file_path(&dir, 5)).unwrap();
    let found = Arc::new(Mutex::new(Parts::default()));
    recover_parts(&real_store(&dir), &found, 5, &[]).unwrap();
    assert!(found.lock().state == rich(&dir).state && found.lock().files == rich(&dir).files);
}

#[test]
fn external_files_beyond_the_limits_of_a_save_are_refused() {
    use crate::files::{FILE_METADATA_BYTES_MAX, FILES_MAX};
    // Each file has an ID, a stated length and a size of metadata, and holds one byte.
    let verify = |files: Vec<(u64, u64, usize)>| {
        let (dir, to) = (TempDir::new().unwrap(), TempDir::new().unwrap());
        let mut writer = real_store(&dir).begin_export(to.path(), header(5), REPLICA, Arc::default()).unwrap();
        for (id, bytes, metadata) in files {
            writer.begin_file(id, bytes, &vec![0; metadata]).unwrap();
            writer.write_file_part(&[0]).unwrap();
        }
        writer.finish().unwrap().complete().unwrap();
        verify_export(&disk(), &to.path().join("snapshot-7-5")).err().map(|error| error.to_string())
    };
    let many = |count: usize| (0..count as u64).map(|id| (id, 1, 0)).collect();
    assert_eq!((verify(many(FILES_MAX)), verify(vec![(1, 1, FILE_METADATA_BYTES_MAX)])), (None, None));
    for (files, reason) in [
        (many(FILES_MAX + 1), "more than 4096"),
        (vec![(1, 1, FILE_METADATA_BYTES_MAX + 1)], "bytes of metadata"),
        (vec![(1, 1, 0), (1, 1, 0)], "duplicate"),
        (vec![(1, 0, 0)], "length mismatch"),
        (vec![(1, 2, 0)], "length mismatch"),
        (vec![(1, 2, 0), (2, 1, 0)], "length mismatch"),
    ] {
        assert!(verify(files).is_some_and(|error| error.contains(reason)), "{reason}");
    }
}
