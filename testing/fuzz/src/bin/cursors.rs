//! Lineages and cursor tables in snapshots, remains of deleted groups, and change stream requests and
//! responses: each is rejected or decoded.
#![no_main]

use longboat_rsm::cursor::check_tables;
use longboat_rsm::cursor::wire::{Request, Response};
use longboat_rsm::lineage::Remains;

/// The memory limit. An empty message of 2 bytes decodes to about 100 bytes, and inputs are a few kilobytes.
const BYTES_MAX: usize = 16 << 20;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    longboat_fuzz::bounded(BYTES_MAX, || {
        let _ = check_tables(data);
        if let Some(remains) = Remains::decode(data) {
            assert_eq!(Remains::decode(&remains.to_bytes()), Some(remains));
        }
        if let Some((group, request)) = Request::decode(data) {
            assert_eq!(Request::decode(&request.encode(group)), Some((group, request)));
        }
        if let Some(response) = Response::decode(data.to_vec().into()) {
            assert_eq!(Response::decode(response.clone().encode()), Some(response));
        }
    });
});
