//! The `unchecked` file: each is rejected with a printable message, or read. A list that replaces it reads back the
//! same.
//!
//! An input that starts with `[` is a body, and gets a first line with the right checksum.
#![no_main]

use longboat_cluster::epochs::List;
use longboat_fuzz::{FILE_BYTES_MAX, bounded, with_bytes};
use longboat_raft::GroupId;

libfuzzer_sys::fuzz_target!(|data: &[u8]| bounded(FILE_BYTES_MAX, || {
    let line = format!("longboat-unchecked 1 {:08x}\n", longboat_raft::crc::crc32c(0, data));
    let bytes = if data.starts_with(b"[") { [line.as_bytes(), data].concat() } else { data.to_vec() };
    let file = with_bytes("unchecked", &bytes);
    let mut groups = List::UNCHECKED.read(&file).unwrap_or_else(|error| {
        assert_eq!(error.kind(), std::io::ErrorKind::InvalidData, "{error}");
        assert!(!error.to_string().contains(char::is_control), "{error:?}");
        Default::default()
    });
    groups.insert(GroupId(7));
    List::UNCHECKED.write(&file, &groups).expect("the disk works");
    assert_eq!(List::UNCHECKED.read(&file).expect("a host can read what it wrote"), groups);
}));
