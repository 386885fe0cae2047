//! Snapshot files that are received, read back and imported: each is rejected or read completely.
#![no_main]

use longboat_rsm::snapshot::fuzzing;

libfuzzer_sys::fuzz_target!(|data: &[u8]| longboat_fuzz::bounded(fuzzing::BYTES_MAX, || fuzzing::snapshot(data)));
