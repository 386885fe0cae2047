//! Power cuts under real RocksDB, in which each file loses its unsynced tail independently.
//!
//! These are unit tests because RocksDB's file system cannot be replaced through the public API.
#![allow(clippy::unwrap_used)]

use super::combined::Combined;
use super::rocks::Rocks;
use super::tuning::Tuning;
use crate::model::names::first_group;
use crate::model::store::{Batch, Order, ReadStore, Store};
use crate::{Kv, RangeStore, Ranges, Row, Span};
use longboat::{HostId, InitOptions};
use longboat_faultfs::PowerFs;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use testkit::{Hosts, TIMEOUT, temp_dir, until};

/// Opens a store that flushes often, and usually has several WAL files.
fn open(dir: &Path, power: &PowerFs) -> io::Result<Combined<Rocks>> {
    let overrides = "write_buffer_size=256K;max_write_buffer_number=5;min_write_buffer_number_to_merge=3";
    let tuning = Tuning { cache_bytes: 1 << 20, overrides: overrides.to_owned(), compresses: true };
    let mut options = tuning.options().unwrap();
    options.set_env(&power.env());
    Rocks::open(dir, options, tuning, Arc::default(), Arc::default(), Arc::default())
}

/// The number of power cuts, and a generator whose seed is printed.
fn plan(default_cuts: u64) -> (u64, fastrand::Rng) {
    let variable = |name| std::env::var(name).ok().map(|text| text.parse().unwrap());
    let seed = variable("LONGBOAT_SEED").unwrap_or(1);
    println!("replay with LONGBOAT_SEED={seed}; RocksDB's threads make runs differ");
    (variable("LONGBOAT_POWER_POINTS").unwrap_or(default_cuts), fastrand::Rng::with_seed(seed))
}

#[test]
fn a_prefix_of_the_batches_survives_and_includes_the_last_sync() {
    let (cuts, mut rng) = plan(60);
    let key = |table: u8, number: u32| [&[table][..], &number.to_be_bytes()].concat();
    for cut in 0..cuts {
        let dir = temp_dir();
        let power = PowerFs::new();
        let store = open(dir.path(), &power).unwrap();
        power.stop_after(power.changes() + rng.u64(..80));
        let mut synced = 0;
        let failure = (0..).try_for_each(|number| {
            let mut batch = Batch::of_rows([(key(b'w', number), vec![1; rng.usize(..400_000)])]);
            if rng.bool() {
                // A batch that deletes a span bypasses the write buffer, and goes directly to RocksDB.
                batch.delete_span(&Span::prefix("d"));
            }
            store.write(batch)?;
            match rng.u8(..10) {
                0 => store.sync().map(|()| synced = number + 1),
                1 => store.ingest(vec![(key(b'i', number), vec![2; 1 << 20])]),
                _ => Ok(()),
            }
        });
        assert!(power.is_off(), "{failure:?}");
        drop(store);
        power.restore(rng.u32(1..));

        let store = open(dir.path(), &power).unwrap();
        let found = Vec::from_iter(store.scan(&Span::prefix("w"), Order::Bulk).map(|row| row.unwrap().0));
        let prefix = Vec::from_iter((0..synced.max(found.len() as u32)).map(|number| key(b'w', number)));
        assert_eq!(found, prefix, "cut {cut}");
        let mut names = std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name());
        assert!(!names.any(|name| name.to_string_lossy().ends_with(".damaged")), "cut {cut} was taken for damage");
    }
}

/// Three hosts, whose stores each have a power switch. The Raft logs keep what was written.
struct Cluster {
    hosts: Hosts,
    /// By host ID.
    powers: Arc<[PowerFs]>,
    acknowledged: BTreeMap<Vec<u8>, Vec<u8>>,
    rng: fastrand::Rng,
}

impl Cluster {
    fn start(rng: fastrand::Rng) -> Self {
        let powers: Arc<[_]> = (0..=3).map(|_| PowerFs::new()).collect();
        let shared = Arc::clone(&powers);
        let hosts = Hosts::start(3, move |setup| {
            let (powers, id, dir) = (Arc::clone(&shared), setup.id, setup.storage.clone());
            let store = RangeStore::new().space::<Kv>("kv").log_bytes(1 << 20).merge_bytes(0).balance_leaders(false);
            let store = store.merge_delay(Duration::from_millis(500)).on(move || open(&dir, &powers[id as usize]));
            setup.builder(|builder| builder.extension(store));
        });
        hosts[1].cluster().init(InitOptions::default()).wait().unwrap();
        let cluster = Self { hosts, powers, acknowledged: BTreeMap::new(), rng };
        cluster.kv().create((1..=3).map(HostId)).wait().unwrap();
        cluster.kv().split_at("small").wait().unwrap();
        cluster
    }

    fn kv(&self) -> Ranges<Kv> {
        Ranges::new(&self.hosts[1], "kv").unwrap().with_timeout(TIMEOUT)
    }

    /// Writes to a large range, whose snapshots are ingested, and to ranges that are small enough to merge.
    fn write(&mut self, count: usize) {
        let kv = self.kv();
        for _ in 0..count {
            let large = (format!("large{}", self.rng.u8(..24)), self.rng.usize(..400_000));
            for (key, bytes) in [large, (format!("small{}", self.rng.u32(..)), 100)] {
                let value = vec![self.rng.u8(..); bytes];
                kv.put(key.clone(), value.clone()).wait().unwrap();
                self.acknowledged.insert(key.into(), value);
            }
        }
    }

    fn cut_and_restart(&mut self, ids: &[u64]) {
        ids.iter().for_each(|id| self.powers[*id as usize].cut());
        ids.iter().for_each(|id| self.hosts.abort(*id));
        for id in ids {
            self.powers[*id as usize].restore(self.rng.u32(1..));
            self.hosts.open(*id);
        }
    }

    fn verify(&self) {
        let rows: Vec<Row> = self.kv().scan(..).collect::<Result<_, _>>().unwrap();
        assert!(BTreeMap::from_iter(rows) == self.acknowledged, "the rows are not those that were acknowledged");
        until("a comparison of all replicas", || {
            self.kv().list(..).wait().ok()?.iter().try_for_each(|range| {
                let mut replicas = self.hosts.iter().filter_map(|host| host.replica(range.group).ok());
                let report = replicas.find(|replica| replica.is_leader())?.verify(TIMEOUT / 8).ok()?.wait().ok()?;
                report.not_compared.is_empty().then(|| assert!(report.is_equal(), "{report:?}"))
            })
        });
    }
}

#[test]
fn replicas_keep_every_row_through_flushes_ingests_splits_and_merges() {
    let (cuts, rng) = plan(6);
    let mut cluster = Cluster::start(rng);
    let mut installs = 0;
    for cut in 0..cuts {
        // Host 3 loses power at some point of a split or a merge. It restarts so far behind that it needs a snapshot.
        let power = &cluster.powers[3];
        power.stop_after(power.changes() + cluster.rng.u64(..12));
        let kv = cluster.kv();
        let change = || if cut % 2 == 0 { kv.split_at("small2") } else { kv.merge_at("small2") };
        let interrupted = change();
        cluster.write(16);
        cluster.cut_and_restart(&[3]);

        // Host 3 loses power again while it catches up.
        let power = &cluster.powers[3];
        power.stop_after(power.changes() + cluster.rng.u64(..30));
        cluster.write(12);
        cluster.cut_and_restart(&[3]);
        drop(interrupted.wait());
        until("the split or merge", || change().wait().ok());
        if cut % 2 == 0 {
            kv.release_boundary("small2").wait().unwrap();
        }
        cluster.verify();
        installs += cluster.hosts[3].replica(first_group("kv")).unwrap().info().snapshots_installed;

        cluster.write(5);
        cluster.cut_and_restart(&[1, 2, 3]);
        cluster.verify();
    }
    assert!(installs > 0, "host 3 never needed a snapshot");
}
