//! Compares stores with the model over random steps, which include reopening the store.

use crate::driver::Driver;
use crate::support::*;
use crate::workload::steps;
use longboat_logdb::KeyValue;
use proptest::prelude::*;

fn agree(host: &mut dyn Host, steps: &[crate::workload::Step]) {
    Driver::run(host, steps).open().expect("it opens again");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn simulated_disk_matches_the_model(steps in steps(1..300), seed in any::<u64>()) {
        agree(&mut SimHost::new(seed), &steps);
    }

    #[test]
    fn simulated_disk_with_archived_segments_matches_the_model(steps in steps(1..500), seed in any::<u64>()) {
        agree(&mut SimHost::tiny(seed).keeping(), &steps);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 6, ..ProptestConfig::default() })]

    #[test]
    fn real_disk_with_rocksdb_matches_the_model(steps in steps(100..300)) {
        agree(&mut RealHost::new(KeyValue::RocksDb), &steps);
    }

    #[test]
    fn real_disk_with_archived_segments_matches_the_model(steps in steps(100..500)) {
        agree(&mut RealHost::new(KeyValue::RocksDb).keeping(), &steps);
    }

    #[test]
    fn real_disk_with_rows_in_memory_matches_the_model(steps in steps(100..300)) {
        agree(&mut RealHost::new(KeyValue::Memory), &steps);
    }
}
