//! Requests of the admin socket: each is rejected, or means the same after it is encoded and parsed again.
#![no_main]
#![allow(dead_code, unreachable_pub)]

#[path = "../../../../nodehost/src/ops/admin/request.rs"]
mod request;

use request::{REQUEST_BYTES_MAX, Request};

/// The memory limit in bytes: serde buffers a value for every two bytes of input at worst.
const BYTES_MAX: usize = 8 << 20;

libfuzzer_sys::fuzz_target!(|data: &[u8]| longboat_fuzz::bounded(BYTES_MAX, || {
    if let Ok(request) = Request::parse(&data[..data.len().min(REQUEST_BYTES_MAX)]) {
        let encoded = serde_json::to_vec(&request).expect("a request has only text keys");
        assert_eq!(Request::parse(&encoded), Ok(request));
    }
}));
