//! Tables are compressed, unless the application opts out.

use crate::support::*;
use longboat_ranges::Kv;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use testkit::Hosts;

const ROWS: usize = 200;
const VALUE_BYTES: usize = 10_000;
const BYTES: u64 = (ROWS * VALUE_BYTES) as u64;

/// Writes rows that compress well, and returns the size of host 1's tables. Opening turns RocksDB's log into a table.
fn table_bytes_after_writes(hosts: &mut Hosts, first: usize) -> u64 {
    let rows = Vec::from_iter((first..first + ROWS).map(|number| (key(number).into_bytes(), vec![7; VALUE_BYTES])));
    kv(&hosts[1]).put_many(rows.clone()).wait().unwrap().all().unwrap();
    hosts.restart(1);
    hosts.connected();
    assert!(collect(kv(&hosts[1]).scan(key(first)..)) == rows);
    let paths = std::fs::read_dir(hosts.dir(1).join("ranges")).unwrap().map(|entry| entry.unwrap().path());
    let tables = paths.filter(|path| path.extension().is_some_and(|extension| extension == "sst"));
    tables.map(|path| path.metadata().unwrap().len()).sum()
}

#[test]
fn an_application_can_opt_out_and_still_reads_its_compressed_tables() {
    for plain in [store().compression(false), store().rocksdb_options("compression=kNoCompression")] {
        let has_opted_out = Arc::new(AtomicBool::new(false));
        let shared = Arc::clone(&has_opted_out);
        let mut hosts = start(1, move |_| if shared.load(Ordering::SeqCst) { plain.clone() } else { store() });
        create::<Kv>(&hosts, "kv", 1);
        assert!(table_bytes_after_writes(&mut hosts, 0) < BYTES / 4);
        assert!(hosts.dir(1).join("ranges/COMPRESSED").exists());

        has_opted_out.store(true, Ordering::SeqCst);
        assert!(table_bytes_after_writes(&mut hosts, ROWS) > BYTES);
        assert_eq!(collect(kv(&hosts[1]).scan(..)).len(), 2 * ROWS);
    }
}
