//! A host whose RocksDB stalls gives up its leaders. The test stops the compactions of its whole process, so it has its
//! own test binary.
#![allow(clippy::unwrap_used)]

use longboat::{HostId, ReplicaId};
use longboat_ranges::{Kv, RangeStore, Ranges};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use testkit::{Hosts, SetOnDrop, TIMEOUT, until, wait_for};

/// Without compactions, the second flush stops all writes.
const FRAGILE: &str = "write_buffer_size=64K;level0_file_num_compaction_trigger=2;level0_slowdown_writes_trigger=2;level0_stop_writes_trigger=2";

struct NoCompactions(rocksdb::Env);

impl Drop for NoCompactions {
    fn drop(&mut self) {
        self.0.set_background_threads(2);
    }
}

#[test]
fn leadership_leaves_a_host_whose_store_stalls_and_writes_go_on() {
    let hosts = Hosts::start(3, |setup| {
        let options = if setup.id == 1 { FRAGILE } else { "" };
        let store = RangeStore::new().space::<Kv>("kv").rocksdb_options(options).balance_leaders(false);
        setup.builder(|builder| builder.extension(store));
    });
    let kv = Ranges::<Kv>::new(&hosts[2], "kv").unwrap().with_timeout(TIMEOUT);
    kv.create((1..=3).map(HostId)).wait().unwrap();
    hosts.finalized();
    let group = kv.list(..).wait().unwrap()[0].group;
    let replica = until("the replica", || hosts[1].replica(group).ok());
    wait_for("the transfer", || {
        let leader = hosts[hosts.leader(group)].replica(group).unwrap();
        drop(leader.transfer_leader(ReplicaId(1), TIMEOUT).map(|transfer| transfer.wait()));
        replica.is_leader()
    });

    let mut stopped = NoCompactions(rocksdb::Env::new().unwrap());
    stopped.0.set_background_threads(0);
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _over = SetOnDrop(&is_over);
        // These writes are too small to fill the store's buffer, so that no state machine stalls.
        scope.spawn(|| {
            for number in (0..2_000_u32).take_while(|_| !is_over.load(SeqCst)) {
                kv.put([number as u8], vec![1; 1_000]).wait().unwrap();
                std::thread::sleep(std::time::Duration::from_millis(2));
            }
        });
        let cause = || hosts[2].health_of(HostId(1)).cause().map(|cause| cause.name());
        wait_for("the stall", || cause() == Some("store_stalled"));
        wait_for("another leader", || !replica.is_leader());
    });
    assert!(hosts[1].metrics().contains("\nlongboat_store_throttled 1\n"));
    kv.put("after", "the stall").wait().unwrap();

    drop(stopped);
    wait_for("the recovery", || hosts[2].health_of(HostId(1)).is_fit());
}
