//! Keeps a store with its host's data directory. Either one alone, or beside another version of the other, would serve
//! ranges that lack keys or that no replica owns.
//!
//! Both hold a random token, which changes at each start and clean stop. Their [contents](super::contents) must agree too,
//! since a copy from the same run has the same token. A store without a token, as of release 0.1.2, is judged by its
//! contents alone. So removing a store's token undoes any pairing.

use super::{Store, contents::Replicas};
use longboat::{GroupEpoch, GroupId, NodeHostConfig};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The name of the file in each of the two. The store's is in RocksDB's directory, so that it is lost with the keys.
const FILE: &str = "range-pairing";

/// The store's file. That of the data directory holds only the token.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Record {
    token: Option<u64>,
    /// The token that the data directory is about to get.
    next: Option<u64>,
    /// The restored replicas that the store was started with, and whose ranges it may have loaded since.
    restored: BTreeSet<(GroupId, GroupEpoch)>,
}

/// A store and a data directory that belong together.
#[derive(Debug)]
pub struct Pairing {
    in_store: PathBuf,
    in_data_dir: PathBuf,
    restored: BTreeSet<(GroupId, GroupEpoch)>,
}

impl Pairing {
    /// Opens the store in `dir`, if it belongs to the closed host of `config`. Open the host next, and [`renew`](Self::renew).
    pub fn open(config: &NodeHostConfig, dir: &Path) -> Result<(Arc<Store>, Self)> {
        let (db, replicas) = (Store::db_dir(dir), Replicas::read(config)?);
        let (in_store, in_data_dir) = (db.join(FILE), config.data_dir.join(FILE));
        let refuse = |cause: &str| -> Result<(Arc<Store>, Self)> {
            let remedy = match replicas.need_store {
                true => "or, if the right one is lost, move both aside and repair the host or restore a backup",
                false => "or move the store aside if the data directory was wiped or restored on purpose",
            };
            let (store, data_dir) = (dir.display(), config.data_dir.display());
            let problem = format!("the store {store} does not belong to the data directory {data_dir}");
            Err(format!("{problem}: {cause}; correct the paths, {remedy}").into())
        };
        // Before the store is created, since it would then pass for one of release 0.1.2.
        if replicas.need_store && !db.join("CURRENT").try_exists()? {
            return refuse("the store is empty, but the data directory has replicas");
        }
        let store = Store::open(dir)?;
        let (record, token): (Record, Option<u64>) = (read(&in_store)?, read(&in_data_dir)?);
        let (ranges, mismatch) = (store.ranges()?, replicas.mismatch(&store)?);
        let is_paired = token.is_some() && [record.token, record.next].contains(&token);
        if !replicas.need_store {
            // A restore in place keeps the token.
            let resumed: BTreeSet<GroupId> = record.restored.intersection(&replicas.restored).map(|id| id.0).collect();
            let is_restored = |group: &GroupId| replicas.restored.iter().any(|id| id.0 == *group);
            if ranges.keys().any(|group| !resumed.contains(group) && (!is_paired || is_restored(group))) {
                return refuse("the store has ranges, but the data directory needs none or was restored");
            }
        }
        if let Some(mismatch) = mismatch {
            return refuse(&mismatch);
        }
        if !is_paired && !ranges.is_empty() && ranges.keys().all(|group| replicas.removed.contains(group)) {
            return refuse("the store has only ranges that have left this host");
        }
        if !is_paired && record.token.is_some() {
            let undo = format!("to adopt the store if it is the right one, remove the file {}", in_store.display());
            return refuse(&format!("they were not last used together ({undo})"));
        }
        if !is_paired && replicas.need_store {
            let (store, data_dir) = (dir.display(), config.data_dir.display());
            tracing::info!(%store, %data_dir, "adopting a store that is not paired");
        }
        if !replicas.need_store {
            // A restore removes replicas without calling `on_delete`.
            ranges
                .keys()
                .filter(|group| replicas.removed.contains(group))
                .try_for_each(|group| store.delete(*group))?;
        }
        if ranges.is_empty() {
            // The host begins to load them before the token is renewed.
            write(&in_store, &Record { restored: replicas.restored.clone(), ..record })?;
        }
        Ok((store, Self { in_store, in_data_dir, restored: replicas.restored }))
    }

    /// Gives both a new token, so that no earlier copy of either matches the other. They also match after a crash in between.
    pub fn renew(&self) -> Result {
        let (token, next) = (read(&self.in_data_dir)?, Some(RandomState::new().hash_one(std::time::SystemTime::now())));
        let record = Record { token, next, restored: self.restored.clone() };
        write(&self.in_store, &record)?;
        write(&self.in_data_dir, &next)?;
        write(&self.in_store, &Record { token: next, next: None, ..record })
    }
}

/// Returns the default if the file does not exist.
fn read<T: DeserializeOwned + Default>(path: &Path) -> Result<T> {
    let value: io::Result<T> = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        bytes => bytes.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
    };
    Ok(value.map_err(|error| format!("cannot read {}: {error}", path.display()))?)
}

/// Replaces a file atomically and durably.
fn write(path: &Path, value: &impl Serialize) -> Result {
    let replace = || -> io::Result<()> {
        let next = path.with_extension("next");
        let mut file = File::create(&next)?;
        file.write_all(&serde_json::to_vec(value)?)?;
        file.sync_all()?;
        fs::rename(&next, path)?;
        File::open(path.with_file_name("."))?.sync_all()
    };
    Ok(replace().map_err(|error| format!("cannot write {}: {error}", path.display()))?)
}
