//! Unexpected files in a host's directories, and files that cannot be examined.

use longboat::*;
use std::fs;
use std::path::{Path, PathBuf};
use testkit::*;

fn add_strays(dir: &Path, names: &[&str]) -> Vec<PathBuf> {
    let paths: Vec<_> = names.iter().map(|name| dir.join(name)).collect();
    for path in &paths {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, "stray").unwrap();
    }
    paths
}

#[test]
fn stray_files_are_ignored_and_kept() {
    let (dir, exports) = (temp_dir(), temp_dir());
    let system = [".nfs0001", ".DS_Store", "lost+found/#12", "Thumbs.db"];
    let mut strays = add_strays(exports.path(), &system);
    for sub in ["", "journal"] {
        strays.extend(add_strays(&dir.path().join(sub), &system));
    }
    let host = NodeHost::open(host_config(&dir, 1)).unwrap();
    let group = start_alone(&host, 1, List::default());
    group.propose(7, TIMEOUT).unwrap().wait().unwrap();
    group.request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap().wait().unwrap();
    host.stop_replica(GroupId(1)).unwrap();
    host.close(TIMEOUT).unwrap();

    for sub in ["", "journal", "kv", "snapshots", "snapshots/1", "snapshots/1/1", "snapshots/8/1"] {
        strays.extend(add_strays(&dir.path().join(sub), &system));
        strays.extend(add_strays(&dir.path().join(sub), &["notes.txt", "2024", "00000001.seg.bak"]));
    }
    let orphan = add_strays(dir.path(), &["snapshots/8/1/snapshot-3/snapshot.bin"]).remove(0);
    export_snapshot(&host_config(&dir, 1), GroupId(1), exports.path()).unwrap();
    let host = NodeHost::open(host_config(&dir, 1)).unwrap();
    assert!(!orphan.exists(), "stray files must not stop the cleanup");
    assert_eq!(start_alone(&host, 1, List::default()).read((), TIMEOUT).unwrap().wait().unwrap(), [7]);
    host.stop_replica(GroupId(1)).unwrap();
    host.remove_data(GroupId(1)).unwrap().wait().unwrap();
    host.close(TIMEOUT).unwrap();
    strays.retain(|path| !path.exists());
    assert!(strays.is_empty(), "deleted: {strays:?}");
}

#[test]
fn a_file_that_cannot_be_examined_is_not_taken_for_absent() {
    // `stat` fails on a link to itself, and on a link into a volume that is not mounted.
    for (name, target) in
        [("peers", "peers"), ("peers", "unmounted/peers"), ("openings", "openings"), ("store", "store")]
    {
        let dir = temp_dir();
        NodeHost::open(host_config(&dir, 1)).unwrap().close(TIMEOUT).unwrap();
        let (link, path) = (dir.path().join("link"), dir.path().join(name));
        std::os::unix::fs::symlink(target, &link).unwrap();
        fs::rename(link, &path).unwrap();
        assert!(NodeHost::open(host_config(&dir, 1)).is_err(), "opened without `{name}`");
        assert!(path.is_symlink());
    }
}
