//! The `cluster` file: each is rejected as invalid, or its record is the same after it is written and read again.
//!
//! An input that does not start with `L` is a body, and gets a header with the right checksum.
#![no_main]

use longboat_cluster::identity::{read_record, write_record};
use longboat_fuzz::{FILE_BYTES_MAX, bounded, with_file};

libfuzzer_sys::fuzz_target!(|data: &[u8]| bounded(FILE_BYTES_MAX, || {
    let file = with_file("cluster", b"LBCLUST1", data);
    match read_record(&file) {
        Ok(None) => {}
        Ok(Some(record)) => {
            write_record(&file, &record).expect("the disk works");
            assert_eq!(read_record(&file).expect("a host can read what it wrote"), Some(record));
        }
        Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::InvalidData, "{error}"),
    }
}));
