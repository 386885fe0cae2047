//! Clusters of real hosts for the tests.

use longboat::{HostId, InitOptions, NodeHost};
use longboat_ranges::RangeStore;
use longboat_txn::{Db, Entry, Transactional};
use testkit::{Hosts, TIMEOUT};

pub(crate) const SPACE: &str = "main";

pub(crate) fn store() -> RangeStore {
    RangeStore::new().transactional(SPACE)
}

pub(crate) fn db(host: &NodeHost) -> Db {
    Db::new(host, SPACE).unwrap().with_timeout(TIMEOUT)
}

/// Starts hosts with `store`, and creates the key space on all of them, with a range at each of `boundaries`.
pub(crate) fn start(count: u64, store: RangeStore, boundaries: &[&str]) -> (Hosts, Db) {
    let hosts = Hosts::start(count, move |setup| {
        let store = store.clone();
        setup.config.payload_bytes_max = longboat::NodeHostConfig::default().payload_bytes_max;
        setup.config.journal_segment_bytes = 4 * setup.config.payload_bytes_max as u64;
        setup.builder(|builder| builder.extension(store));
    });
    hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
    let db = db(&hosts[1]);
    db.create((1..=count).map(HostId)).wait().unwrap();
    boundaries.iter().for_each(|key| db.split_at(*key).wait().unwrap());
    (hosts, db)
}

pub(crate) fn keys(entries: impl IntoIterator<Item = Entry>) -> Vec<String> {
    entries.into_iter().map(|entry| String::from_utf8(entry.key).unwrap()).collect()
}
