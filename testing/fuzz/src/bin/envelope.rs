//! Frames of a custom transport: each is rejected or round-trips.
#![no_main]

/// The memory limit, which allows a few copies of the input.
const BYTES_MAX: usize = 1 << 20;

libfuzzer_sys::fuzz_target!(|data: &[u8]| longboat_fuzz::bounded(BYTES_MAX, || longboat_transport::custom::fuzz(data)));
