//! Configuration files: each is rejected or fully validated.
#![no_main]
#![allow(dead_code, unreachable_pub)]

#[path = "../../../../nodehost/src/config/mod.rs"]
mod config;

/// The memory limit: a few bytes for each byte of input, plus the text of an error.
const BYTES_MAX: usize = 1 << 20;

libfuzzer_sys::fuzz_target!(|data: &[u8]| longboat_fuzz::bounded(BYTES_MAX, || {
    let _ = serde_json::from_slice::<config::NodeHostConfig>(data).map(|config| config.validate());
    let _ = serde_json::from_slice::<config::GroupConfig>(data).map(|config| config.validate());
}));
