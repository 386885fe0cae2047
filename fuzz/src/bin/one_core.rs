//! One core under arbitrary messages and requests. It may report an invariant violation but must not panic.
#![no_main]
#![allow(dead_code, unreachable_pub)]

#[path = "../../../raft/tests/scenarios/anything.rs"]
mod anything;
#[path = "../../../raft/tests/scenarios/cluster.rs"]
mod cluster;
#[path = "../../../raft/tests/scenarios/fuzzing.rs"]
mod fuzzing;
#[path = "../../../raft/tests/scenarios/random.rs"]
mod random;

libfuzzer_sys::fuzz_target!(|data: &[u8]| longboat_fuzz::bounded(
    longboat_fuzz::GROUP_BYTES_MAX,
    || fuzzing::one_core(data)
));
