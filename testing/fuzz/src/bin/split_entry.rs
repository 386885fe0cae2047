//! The body of a split's control entry: each is rejected, or survives another encoding.
#![no_main]

use longboat_rsm::split::SplitEntry;

/// The memory limit. An input is a few kilobytes, and each of its bytes can name a member.
const BYTES_MAX: usize = 1 << 20;

fn round_trip(data: &[u8]) {
    if let Some(entry) = SplitEntry::decode(data) {
        assert_eq!(SplitEntry::decode(&entry.encode()), Some(entry));
    }
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| longboat_fuzz::bounded(BYTES_MAX, || round_trip(data)));
