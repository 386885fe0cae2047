//! An arbitrary `peers` file with a valid checksum: it is rejected, or the host runs with it.
#![no_main]

use longboat_fuzz::{HOST_BYTES_MAX, bounded, hostile};

libfuzzer_sys::fuzz_target!(|data: &[u8]| bounded(HOST_BYTES_MAX, || hostile::peers(data)));
