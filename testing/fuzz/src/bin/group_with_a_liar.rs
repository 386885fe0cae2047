//! A group whose members also receive forged messages. They may report an invariant violation but must not panic.
#![no_main]

use longboat_fuzz::{GROUP_BYTES_MAX, bounded, fuzzing};

libfuzzer_sys::fuzz_target!(|data: &[u8]| bounded(GROUP_BYTES_MAX, || fuzzing::group_with_a_liar(data)));
