//! Fragmented handshakes: each is accepted, or rejected with the matching reason.
#![no_main]

use longboat_transport::tcp::fuzzing;

libfuzzer_sys::fuzz_target!(|data: &[u8]| longboat_fuzz::bounded(
    fuzzing::HANDSHAKE_MEMORY_MAX,
    || fuzzing::handshake(data)
));
