//! An arbitrary `openings` file with a valid checksum: it is rejected, or the host's incarnations continue from it.
#![no_main]

use longboat_fuzz::{HOST_BYTES_MAX, bounded, hostile};

libfuzzer_sys::fuzz_target!(|data: &[u8]| bounded(HOST_BYTES_MAX, || hostile::openings(data)));
