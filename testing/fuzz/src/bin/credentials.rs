//! PEM files of CAs, certificates and keys: they are accepted, or rejected with a printable reason.
#![no_main]

use longboat_transport::tcp::fuzzing;

/// The memory limit, which allows a few copies of the input, and the parsed certificates.
const BYTES_MAX: usize = 1 << 20;

libfuzzer_sys::fuzz_target!(|data: &[u8]| longboat_fuzz::bounded(BYTES_MAX, || fuzzing::credentials(data)));
