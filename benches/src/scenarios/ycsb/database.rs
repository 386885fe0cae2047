//! The two stores, behind the same calls.

use super::{Store, rows};
use crate::harness::cluster::BoxError;
use longboat::{HostId, NodeHostConfig};
use longboat_ranges::{Kv, RangeStore, Ranges, Row};
use rocksdb::{BlockBasedOptions, Cache, DB, DBCompressionType, Direction, IteratorMode};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use testkit::Hosts;

const SPACE: &str = "ycsb";
const HOSTS: [u64; 3] = [1, 2, 3];
const TIMEOUT: Duration = Duration::from_secs(60);
/// As much as a host's store has by default.
const CACHE_BYTES: usize = 256 << 20;
/// The rows from which the hosts' shares are estimated.
const SAMPLED_ROWS: u64 = 10_000;

pub(super) enum Database {
    Ranges { hosts: Box<Hosts>, root: PathBuf },
    Bare(Arc<DB>),
}

pub(super) enum Connection {
    Ranges(Ranges<Kv>),
    Bare(Arc<DB>),
}

impl Database {
    pub(super) fn open(store: Store, dir: &Path) -> Result<Self, BoxError> {
        if store == Store::Rocksdb {
            return Ok(Self::Bare(Arc::new(DB::open(&bare_options(), dir)?)));
        }
        let root = dir.to_owned();
        let mut hosts = Hosts::start(0, move |setup| {
            let data_dir = root.join(setup.id.to_string());
            setup.config = NodeHostConfig { data_dir, host_id: HostId(setup.id), ..Default::default() };
            setup.builder(|builder| builder.extension(RangeStore::new().space::<Kv>(SPACE)));
        });
        HOSTS.into_iter().try_for_each(|id| hosts.try_open_with(id, |_| {}))?;
        handle(&hosts, 1)?.create(HOSTS.map(HostId)).wait()?;
        Ok(Self::Ranges { hosts: Box::new(hosts), root: dir.to_owned() })
    }

    /// Returns a connection for each host.
    pub(super) fn connections(&self) -> Result<Vec<Connection>, BoxError> {
        match self {
            Self::Ranges { hosts, .. } => HOSTS.iter().map(|id| Ok(Connection::Ranges(handle(hosts, *id)?))).collect(),
            Self::Bare(db) => Ok(vec![Connection::Bare(Arc::clone(db))]),
        }
    }

    /// The directory of each RocksDB that has the rows.
    pub(super) fn dirs(&self) -> Vec<PathBuf> {
        match self {
            Self::Ranges { root, .. } => HOSTS.map(|id| root.join(id.to_string()).join("ranges")).into(),
            Self::Bare(db) => vec![db.path().to_owned()],
        }
    }

    /// The size of all table and blob files.
    pub(super) fn table_bytes(&self) -> io::Result<u64> {
        let mut bytes = 0;
        for dir in self.dirs() {
            for entry in std::fs::read_dir(dir)? {
                let path = entry?.path();
                if path.extension().is_some_and(|extension| extension == "sst" || extension == "blob") {
                    bytes += path.metadata().map_or(0, |file| file.len());
                }
            }
        }
        Ok(bytes)
    }

    /// The number of ranges, and the smallest share of the first `rows` that a host leads.
    pub(super) fn leadership(&self, rows: u64) -> Result<Option<(usize, f64)>, BoxError> {
        let Self::Ranges { hosts, .. } = self else { return Ok(None) };
        let ranges = handle(hosts, 1)?.list(..).wait()?;
        let map = hosts[1].cluster().ranges(TIMEOUT).wait()?;
        let leaders = BTreeMap::from_iter(map.ranges.iter().map(|range| (range.group, range.leader)));
        let leader_of = |row| {
            let key = rows::key(row);
            *leaders.get(&ranges.iter().find(|range| range.span.contains(&key))?.group)?
        };
        let sampled = Vec::from_iter((0..rows.min(SAMPLED_ROWS)).map(leader_of));
        let led = HOSTS.map(|id| sampled.iter().filter(|leader| **leader == Some(HostId(id))).count());
        Ok(Some((ranges.len(), led.into_iter().min().unwrap_or(0) as f64 / sampled.len() as f64)))
    }
}

fn handle(hosts: &Hosts, id: u64) -> Result<Ranges<Kv>, BoxError> {
    Ok(Ranges::new(&hosts[id], SPACE)?.with_timeout(TIMEOUT))
}

fn bare_options() -> rocksdb::Options {
    let (mut options, mut blocks) = (rocksdb::Options::default(), BlockBasedOptions::default());
    blocks.set_block_cache(&Cache::new_lru_cache(CACHE_BYTES));
    blocks.set_bloom_filter(10.0, false);
    options.set_block_based_table_factory(&blocks);
    options.create_if_missing(true);
    options.set_compression_type(DBCompressionType::Lz4);
    options
}

impl Connection {
    pub(super) async fn get(&self, key: Vec<u8>) -> Result<Option<Vec<u8>>, BoxError> {
        match self {
            Self::Ranges(kv) => Ok(kv.get(key).await?),
            Self::Bare(db) => Ok(db.get(key)?),
        }
    }

    pub(super) async fn put(&self, key: Vec<u8>, value: Vec<u8>) -> Result<(), BoxError> {
        match self {
            Self::Ranges(kv) => Ok(kv.put(key, value).await?),
            Self::Bare(db) => Ok(db.put(key, value)?),
        }
    }

    /// The first `count` rows from `start` on.
    pub(super) async fn scan(&self, start: Vec<u8>, count: usize) -> Result<Vec<Row>, BoxError> {
        match self {
            Self::Ranges(kv) => {
                let (mut scan, mut rows) = (kv.scan(start..), Vec::new());
                while rows.len() < count {
                    scan = scan.page_rows((count - rows.len()) as u32);
                    let Some(page) = scan.next_page().await? else { break };
                    rows.extend(page);
                }
                Ok(rows)
            }
            Self::Bare(db) => {
                let rows = db.iterator(IteratorMode::From(&start, Direction::Forward)).take(count);
                Ok(rows.map(|row| row.map(|(key, value)| (key.into(), value.into()))).collect::<Result<_, _>>()?)
            }
        }
    }
}
