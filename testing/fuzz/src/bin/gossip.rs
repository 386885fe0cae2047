//! Gossip messages and `hosts` files: each is rejected, or merges and round-trips.
#![no_main]

use longboat_transport::discovery::fuzzing;

libfuzzer_sys::fuzz_target!(|data: &[u8]| longboat_fuzz::bounded(fuzzing::MEMORY_MAX, || fuzzing::gossip(data)));
