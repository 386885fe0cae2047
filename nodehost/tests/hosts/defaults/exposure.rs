//! Neither the network nor another local user can reach the data.

use longboat::*;
use std::fs::{self, Permissions};
use std::ops::ControlFlow;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use testkit::*;

#[test]
fn a_raft_port_beyond_loopback_needs_tls_or_insecure() {
    let dir = temp_dir();
    for address in ["0.0.0.0:0", "[::]:0", "192.0.2.1:7000"] {
        let config = NodeHostConfig { listen_address: address.parse().unwrap(), ..host_config(&dir, 1) };
        assert_has(&NodeHost::open(config).unwrap_err().to_string(), "or `insecure = true`");
        assert_eq!(count_files(&dir), 0);
    }

    let path = dir.path().join("host.toml");
    let check = |more: &str| {
        fs::write(&path, format!("[host]\nhost_id = 1\ndata_dir = 'data'\nlisten_address = '0.0.0.0:0'\n{more}"))
            .unwrap();
        ConfigFile::check(&path)
    };
    assert_has(&check("").unwrap_err().to_string(), "host.listen_address is 0.0.0.0:0");
    assert_has(&check("[discovery]\ninsecure = true").unwrap_err().to_string(), "under [host]");
    NodeHost::open(check("insecure = true").unwrap().host).unwrap().close(TIMEOUT).unwrap();
}

/// The files under `dir` that another user can read, if that user can enter `dir`.
fn readable(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let shared = paths.filter(|path| fs::metadata(path).is_ok_and(|it| it.permissions().mode() & 0o077 != 0));
    shared.flat_map(|path| if path.is_dir() { readable(&path) } else { vec![path] }).collect()
}

fn share(path: &Path) {
    fs::set_permissions(path, Permissions::from_mode(if path.is_dir() { 0o755 } else { 0o644 })).unwrap();
    fs::read_dir(path).into_iter().flatten().for_each(|entry| share(&entry.unwrap().path()));
}

#[test]
fn data_journal_exports_and_backups_are_private() {
    let root = temp_dir();
    let [data, journal, backup] = ["data", "journal", "backup"].map(|name| root.path().join(name));
    // Create the directories as an operator with the umask 022 would.
    for dir in [&data, &journal, &backup] {
        fs::create_dir(dir).unwrap();
    }
    share(root.path());
    let config = NodeHostConfig { journal_dir: Some(journal.clone()), ..host_config(&data, 1) };
    let host = NodeHost::open(config.clone()).unwrap();
    let group = start_alone(&host, 1, Sum::default());
    put(&group, 1);
    snapshot(&group);
    export(&group, &root);
    let report =
        with_a_catalog(&host).backup(&backup, BackupOptions::default(), |_| ControlFlow::Continue(())).wait().unwrap();
    assert!(report.manifest.is_complete());
    host.close(TIMEOUT).unwrap();
    assert_eq!(readable(root.path()), Vec::<PathBuf>::new());

    // Give the files the permissions that release 0.1.4 left. The small files beside the stores hold no values.
    share(root.path());
    NodeHost::open(config).unwrap().close(TIMEOUT).unwrap();
    let mut left = [readable(&data), readable(&journal)].concat();
    left.retain(|path| path.parent() != Some(&data));
    assert_eq!(left, Vec::<PathBuf>::new());
}
