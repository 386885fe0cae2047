//! An arbitrary `placement` file with a valid checksum: it is rejected, or read.
#![no_main]

use longboat_fuzz::{HOST_BYTES_MAX, bounded, hostile};

libfuzzer_sys::fuzz_target!(|data: &[u8]| bounded(HOST_BYTES_MAX, || hostile::placement(data)));
