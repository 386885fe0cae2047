//! The `recovery` file: each is rejected as invalid, or keeps its bans and takes one order per epoch across a restart.
//!
//! An input that does not start with `L` is a body, and gets a header with the right checksum.
#![no_main]

use longboat_engine::{EpochOrder, PeerStores};
use longboat_fuzz::{FILE_BYTES_MAX, bounded, with_file};
use longboat_raft::{GroupEpoch, GroupId, HostId, ReplicaId};

fn order(host: u64) -> EpochOrder {
    let (lost, children) = Default::default();
    let (group, epoch, replica) = (GroupId(7), GroupEpoch(3), ReplicaId(host));
    EpochOrder { group, epoch, host: HostId(host), replica, is_whole: true, lost, children }
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| bounded(FILE_BYTES_MAX, || {
    let file = with_file("recovery", b"LBRECOV1", data);
    let accept = |stores: PeerStores, host| {
        (stores.recoveries.accept(vec![order(host)]).expect("the disk works"), stores.recoveries.bans())
    };
    match PeerStores::open(file.clone()) {
        Ok(stores) => {
            let first = accept(stores, 1);
            assert_eq!(accept(PeerStores::open(file).expect("a host can read what it wrote"), 3), first);
        }
        Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::InvalidData, "{error}"),
    }
}));
