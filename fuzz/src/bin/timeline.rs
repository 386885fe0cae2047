//! The files of a timeline, and sealed frames: each is rejected as invalid, or a restore can replace it.
//!
//! An input that does not start with `L` is a body, and gets a header with the right checksum.
#![no_main]

use longboat_engine::{RestorePlan, Timeline};
use longboat_fuzz::{FILE_BYTES_MAX, bounded, with_file};
use longboat_raft::{HostId, StoreId};

libfuzzer_sys::fuzz_target!(|data: &[u8]| bounded(FILE_BYTES_MAX, || {
    drop(longboat_transport::wire::timeline::open(data.to_vec().into()));
    let plan = RestorePlan { cluster: 1, backup: 2, digest: 3, hosts: [HostId(1)].into(), flags: String::new() };
    for (name, magic) in
        [("timeline", b"LBTIMEL1"), ("replaced", b"LBREPLA1"), ("excluded", b"LBEXCLU1"), ("decided", b"LBDECID1")]
    {
        let file = with_file(name, magic, data);
        match Timeline::open(file.clone()) {
            Ok(timeline) => {
                timeline.restore(StoreId(4), plan.clone()).expect("the disk works");
                let restored = Timeline::open(file).expect("a host can read what it wrote");
                assert!(restored.has_plan(&plan) && restored.is_waiting());
            }
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::InvalidData, "{error}"),
        }
    }
}));
