//! An arbitrary `peers` file with a valid checksum: it is rejected, or the host runs with it.
#![no_main]
#![allow(dead_code, unreachable_pub)]

#[path = "../../../raft/tests/scenarios/anything.rs"]
mod anything;
#[path = "../../../engine/tests/rounds/hostile.rs"]
mod hostile;
#[path = "../../../engine/tests/rounds/single_host.rs"]
mod single_host;
#[path = "../../../engine/tests/rounds/wire.rs"]
mod wire;

libfuzzer_sys::fuzz_target!(|data: &[u8]| longboat_fuzz::bounded(longboat_fuzz::HOST_BYTES_MAX, || hostile::peers(
    data
)));
