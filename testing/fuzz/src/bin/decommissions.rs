//! The `decommissions` file: each is rejected, or means the same after it is encoded and decoded again.
//!
//! An input that does not start with `L` is a body, and gets a header with the right checksum.
#![no_main]
#![allow(dead_code, unreachable_pub)]

#[path = "../../../../cluster/src/survey/marks.rs"]
mod marks;

use marks::Marks;

/// The memory limit in bytes, for any input of a few kilobytes.
const BYTES_MAX: usize = 1 << 20;

libfuzzer_sys::fuzz_target!(|data: &[u8]| longboat_fuzz::bounded(BYTES_MAX, || {
    let crc = longboat_raft::crc::crc32c(0, data).to_le_bytes();
    let file = if data.starts_with(b"L") { data.to_vec() } else { [b"LBDECOM1".as_slice(), &crc, data].concat() };
    if let Some(marks) = Marks::decode(&file) {
        assert_eq!(Marks::decode(&marks.encode().expect("it is within the limit")), Some(marks));
    }
}));
