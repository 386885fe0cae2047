//! Frames of calls, and the client service's requests and replies: each is rejected, or round-trips.
#![no_main]

#[path = "../../../../nodehost/tests/hosts/client/messages.rs"]
mod messages;

/// The memory limit for any input of a few kilobytes.
const BYTES_MAX: usize = 1 << 20;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    longboat_fuzz::bounded(BYTES_MAX, || messages::check(data));
});
