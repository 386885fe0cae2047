//! Saved serde state: each input is rejected, or recovers to a value that saves and recovers unchanged.
#![no_main]

use longboat_rsm::codec::StateFormat;
use std::collections::BTreeMap;

type State = (BTreeMap<String, Vec<u8>>, Option<u64>);

const FORMAT: StateFormat = StateFormat::new(7);
/// Serde reserves up to 1 MiB for a sequence before it reads the elements.
const BYTES_MAX: usize = 4 << 20;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    longboat_fuzz::bounded(BYTES_MAX, || {
        let Ok(state) = FORMAT.recover::<State>(&mut &*data) else { return };
        let mut saved = Vec::new();
        FORMAT.save(&state, &mut saved).expect("a recovered state can be saved");
        assert_eq!(FORMAT.recover::<State>(&mut &saved[..]).expect("a saved state can be recovered"), state);
    });
});
