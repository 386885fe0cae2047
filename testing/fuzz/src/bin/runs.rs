//! Encoded runs of log entries: each is rejected or supports all operations on runs.
#![no_main]

#[path = "../../../../raft/tests/scenarios/decoding.rs"]
mod decoding;

/// The memory limit. A run is decoded from a few kilobytes, and its parts share the run's memory.
const BYTES_MAX: usize = 1 << 20;

libfuzzer_sys::fuzz_target!(|data: &[u8]| longboat_fuzz::bounded(BYTES_MAX, || decoding::runs(data)));
