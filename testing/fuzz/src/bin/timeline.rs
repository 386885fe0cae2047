//! The files of a timeline, and sealed frames: each is rejected as invalid, or read.
//!
//! An input that does not start with `L` is a body, and gets a header with the right checksum.
#![no_main]

use longboat_engine::Timeline;
use longboat_fuzz::{FILE_BYTES_MAX, bounded, with_file};

libfuzzer_sys::fuzz_target!(|data: &[u8]| bounded(FILE_BYTES_MAX, || {
    drop(longboat_transport::wire::timeline::open(data.to_vec().into()));
    for (name, magic) in
        [("timeline", b"LBTIMEL1"), ("replaced", b"LBREPLA1"), ("excluded", b"LBEXCLU1"), ("decided", b"LBDECID1")]
    {
        if let Err(error) = Timeline::open(with_file(name, magic, data)) {
            assert_eq!(error.kind(), std::io::ErrorKind::InvalidData, "{error}");
        }
    }
}));
