//! Requests to the metrics listener: each is decided within the size limit, and later bytes do not change the decision.
#![no_main]
#![allow(dead_code, unreachable_pub)]

#[path = "../../../../nodehost/src/ops/metrics/http.rs"]
mod http;

use http::{REQUEST_BYTES_MAX, Request, Response};

/// The memory limit, which allows a padded request and a short response.
const BYTES_MAX: usize = 64 << 10;

libfuzzer_sys::fuzz_target!(|data: &[u8]| longboat_fuzz::bounded(BYTES_MAX, || {
    let mut padded = data[..data.len().min(REQUEST_BYTES_MAX)].to_vec();
    padded.resize(REQUEST_BYTES_MAX, b'a');
    let request = Request::parse(&padded).expect("a request at the limit is decided");
    if let Some(early) = Request::parse(data) {
        assert_eq!(early.route, request.route);
    }
    if let Err(rejection) = request.route {
        assert!(Response::rejection(rejection).format(request).starts_with(b"HTTP/1.1 4"));
    }
}));
