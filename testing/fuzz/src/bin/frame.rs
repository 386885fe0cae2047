//! Frames from a peer: each is rejected or survives an encoding round trip. A core that receives its messages may
//! report an invariant violation but must not panic.
#![no_main]

use longboat_raft::{Core, CoreConfig, Member, Membership, ReplicaId, Restored, Time};
use longboat_transport::tcp::fuzzing;

fn received(data: &[u8]) {
    let messages = fuzzing::frames(data);
    if messages.is_empty() {
        return;
    }
    let config = CoreConfig { replica: ReplicaId(1), ..CoreConfig::default() };
    let voters = (1..4).map(|n| (ReplicaId(n), Member::default()));
    let restored = Restored { membership: Membership::from_voters(voters).into(), ..Restored::default() };
    let mut core = Core::new(config, restored, Time::ZERO).expect("an empty log is consistent");
    for incoming in messages {
        if core.step(Time(1), incoming.message).is_err() {
            return;
        }
    }
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| longboat_fuzz::bounded(fuzzing::FRAMES_MEMORY_MAX, || received(data)));
