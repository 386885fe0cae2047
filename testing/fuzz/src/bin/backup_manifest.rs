//! Backup manifests: each is rejected with a printable message, or means the same after it is encoded and decoded
//! again.
//!
//! An input that starts with `{` is a manifest body, and is tried with each kind of first line and a valid checksum.
#![no_main]
#![allow(dead_code, unreachable_pub)]

#[path = "../../../../cluster/src/backup/manifest.rs"]
mod manifest;

use longboat_cluster::envelope;
use manifest::BackupManifest;

/// The memory limit in bytes, for any input of a few kilobytes.
const BYTES_MAX: usize = 1 << 20;

libfuzzer_sys::fuzz_target!(|data: &[u8]| longboat_fuzz::bounded(BYTES_MAX, || {
    for kind in ["longboat-backup 1", "longboat-backup 2", "longboat-backup 3"] {
        let line = format!("{kind} {:08x}\n", longboat_raft::crc::crc32c(0, data));
        let file = if data.starts_with(b"{") { [line.as_bytes(), data].concat() } else { data.to_vec() };
        match BackupManifest::decode(&file) {
            Ok(manifest) => assert_eq!(BackupManifest::decode(&manifest.encode().expect("it is valid")), Ok(manifest)),
            Err(error) => assert!(!error.contains(char::is_control), "{error:?}"),
        }
    }
}));
