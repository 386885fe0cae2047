//! Feeds arbitrary messages and requests to one Raft core. The core may report an invariant violation but must not
//! panic.
#![no_main]

use longboat_fuzz::{GROUP_BYTES_MAX, bounded, fuzzing};

libfuzzer_sys::fuzz_target!(|data: &[u8]| bounded(GROUP_BYTES_MAX, || fuzzing::one_core(data)));
