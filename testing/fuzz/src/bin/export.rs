//! Exported snapshot directories: each is rejected or inspected completely.
#![no_main]

use longboat_rsm::snapshot::fuzzing;

libfuzzer_sys::fuzz_target!(|data: &[u8]| longboat_fuzz::bounded(fuzzing::BYTES_MAX, || fuzzing::export(data)));
