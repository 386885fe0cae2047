//! `longboat kv copy`, against a host in this process.

use crate::{expect, json_of};
use longboat::NodeHost;
use longboat_ranges::{Kv, RangeStore, Ranges};
use longboat_txn::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use longboat_txn::{Db, Transactional};
use serde_json::json;
use std::process::Output;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use tempfile::TempDir;
use testkit::process::tied;
use testkit::{TIMEOUT, temp_dir};

const COPY: &str = "--from old --to new";

struct Host {
    source: Ranges<Kv>,
    target: Db,
    host: NodeHost,
    _dir: TempDir,
}

impl Host {
    fn open() -> Self {
        let dir = temp_dir();
        let store = RangeStore::new().space::<Kv>("old").transactional("new");
        let host = store.open_dev_at(dir.path().join("data"), ([127, 0, 0, 1], 0).into()).unwrap();
        let source = Ranges::new(&host, "old").unwrap().with_timeout(TIMEOUT);
        let target = Db::new(&host, "new").unwrap().with_timeout(TIMEOUT);
        Self { source, target, host, _dir: dir }
    }

    fn copy(&self, flags: &str) -> Output {
        let words = format!("kv copy {flags} --timeout 100s --endpoint {}", self.host.endpoint_address().unwrap());
        tied(env!("CARGO_BIN_EXE_longboat")).args(words.split(' ')).output().unwrap()
    }

    fn put_numbered(&self, keys: u32) {
        let rows = (0..keys).map(|number| (format!("k{number:04}"), number.to_string()));
        self.source.put_many(rows).wait().unwrap().all().unwrap();
    }

    #[track_caller]
    fn assert_equal(&self) {
        let copied = self.target.scan(..).map(Result::unwrap).inspect(|entry| assert_eq!(entry.expires_at, None));
        assert!(copied.map(|entry| (entry.key, entry.value)).eq(self.source.scan(..).map(Result::unwrap)));
    }
}

#[test]
fn a_copy_takes_keys_of_every_size_across_ranges_and_continues_a_partial_copy() {
    let host = Host::open();
    host.put_numbered(2_500);
    let long_keys = (0..100).map(|byte| (vec![byte; KEY_BYTES_MAX], Vec::new()));
    host.source.put_many(long_keys).wait().unwrap().all().unwrap();
    for key in ["", "large-1", "large-2", "large-3"] {
        host.source.put(key, vec![7; VALUE_BYTES_MAX]).wait().unwrap();
    }
    host.source.split_at("k0700").wait().unwrap();
    host.target.split_at("k1500").wait().unwrap();
    assert_eq!(json_of(&host.copy("--from old --to new --json")), json!({ "keys": 2_604, "changed": 2_604 }));
    host.assert_equal();

    // An interrupted copy lacks some of its batches.
    host.target.delete_span("k1000".."k2100").wait().unwrap();
    expect(&host.copy(COPY), true, "(keys: 2604, changed by this run: 1100)");
    host.assert_equal();
}

#[test]
fn a_copy_that_would_mix_or_lose_data_changes_nothing() {
    let host = Host::open();
    host.put_numbered(3);
    expect(&host.copy("--from new --to old"), false, "--from needs a key space of plain keys");
    expect(&host.copy("--from old --to old"), false, "--to needs a key space with transactions");
    host.source.put("z\n", vec![0; VALUE_BYTES_MAX + 1]).wait().unwrap();
    expect(&host.copy(COPY), false, r#"the key "z\n" in "old" has 1048577 bytes"#);
    assert_eq!(host.target.scan(..).count(), 0);
    host.source.delete("z\n").wait().unwrap();

    // Each round has a key that is earlier than the keys of the former rounds.
    host.target.put("other", "").wait().unwrap();
    expect(&host.copy(COPY), false, r#""new" has the key "other""#);
    host.target.put("k0002", "newer").wait().unwrap();
    expect(&host.copy(COPY), false, r#""new" has the key "k0002""#);
    host.target.put_for("k0001", "1", 100 * TIMEOUT).wait().unwrap();
    expect(&host.copy(COPY), false, r#""new" has the key "k0001""#);
    host.target.put("a", "").wait().unwrap();
    expect(&host.copy(COPY), false, r#""new" has the key "a""#);
    assert_eq!(host.target.get("k0000").wait().unwrap(), None);

    expect(&host.copy("--from old --to new --overwrite"), true, "(keys: 3, changed by this run: 5)");
    host.assert_equal();
}

#[test]
fn a_copy_notices_a_writer_of_its_source() {
    let host = Host::open();
    host.put_numbered(1_500);
    let has_ended = AtomicBool::new(false);
    let source = &host.source;
    let failure = thread::scope(|scope| {
        scope.spawn(|| {
            for count in (0u64..).take_while(|_| !has_ended.load(Ordering::Relaxed)) {
                source.put("counter", count.to_string()).wait().unwrap();
            }
        });
        // A starved writer may write nothing during a whole copy.
        let mut copies = (0..100).map(|_| host.copy("--from old --to new --overwrite"));
        let failure = copies.find(|output| !output.status.success());
        has_ended.store(true, Ordering::Relaxed);
        failure
    });
    expect(&failure.unwrap(), false, r#"the key "counter" was written during the copy"#);
    expect(&host.copy("--from old --to new --overwrite"), true, "keys: 1501");
    host.assert_equal();
}
