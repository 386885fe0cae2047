//! Addresses: each is rejected, or is printable and round-trips.
#![no_main]

use longboat_transport::discovery::fuzzing;

libfuzzer_sys::fuzz_target!(|data: &[u8]| longboat_fuzz::bounded(fuzzing::MEMORY_MAX, || fuzzing::address(data)));
