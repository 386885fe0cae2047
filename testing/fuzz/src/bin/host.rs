//! A host that receives arbitrary messages. An invariant violation stops only the addressed replica, and nothing
//! panics.
#![no_main]

use longboat_fuzz::{HOST_BYTES_MAX, bounded, hostile};

libfuzzer_sys::fuzz_target!(init: hostile::prepare(), |data: &[u8]| bounded(HOST_BYTES_MAX, || hostile::host(data)));
