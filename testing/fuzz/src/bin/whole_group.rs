//! A group under faults chosen by the input. Raft's safety properties must hold.
#![no_main]

use longboat_fuzz::{GROUP_BYTES_MAX, bounded, fuzzing};

libfuzzer_sys::fuzz_target!(|data: &[u8]| bounded(GROUP_BYTES_MAX, || fuzzing::whole_group(data)));
