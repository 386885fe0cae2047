//! A prefix in an S3 bucket, as a [`Disk`] with what a backup needs. Its paths are URLs below that of the backup.
//!
//! A file is an object. It is written once from its start, and appears atomically when it is synced. A directory exists
//! as long as an object is below it. Nothing can be renamed.
//!
//! Invariants:
//! - Only the holder of the [lock](lock) changes an object, apart from the [probe](checksums).
//! - Once a request has failed for good, every later call fails at once with that error. So an unreachable bucket costs
//!   only one timeout, and after a failed read, [`Disk::sync_dir`] shows whether the whole bucket has failed or only
//!   that object.
//! - No error holds a credential: see [`failure`].

mod checksums;
mod client;
mod download;
mod failure;
mod lock;
mod settings;
mod transport;
mod upload;

use super::directory::{LOCK, MANIFEST, RemoteDisk};
use checksums::{Checksums, PROBE};
use client::{Client, read};
use download::Download;
use failure::Failure;
use lock::Lock;
use longboat_io::{Disk, DiskFile, DiskLock};
use object_store::ObjectStoreExt;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path as Key;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use upload::{PART_BYTES_MIN, Parts, Upload};

/// The most names in a directory. A manifest has no room for that many exports.
const NAMES_MAX: usize = 2_000_000;

/// Reads the settings from the environment, and sends no request yet.
pub(super) fn open(bucket: &str) -> io::Result<Arc<dyn RemoteDisk>> {
    let client = Arc::new(Client::new(settings::stores(bucket)?)?);
    Ok(Arc::new(Bucket {
        client,
        root: format!("s3://{bucket}").into(),
        writer: OnceLock::new(),
        parts: OnceLock::new(),
    }))
}

#[derive(Debug)]
struct Bucket {
    client: Arc<Client>,
    root: PathBuf,
    writer: OnceLock<Writer>,
    parts: OnceLock<Parts>,
}

/// What a backup needs in order to change objects.
#[derive(Clone, Debug)]
struct Writer {
    lock: Arc<Lock>,
    checksums: Arc<Checksums>,
}

impl Bucket {
    fn key(&self, path: &Path) -> io::Result<Key> {
        let key = path.strip_prefix(&self.root).ok().and_then(Path::to_str).and_then(|key| Key::parse(key).ok());
        key.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "it is not a valid key in the bucket"))
    }

    fn writer(&self) -> Writer {
        self.writer.get().expect("a backup locks its directory before it changes anything").clone()
    }
}

impl RemoteDisk for Bucket {
    fn cancel(&self) {
        self.client.cancel();
    }

    fn expect_uploads(&self, count: usize) {
        self.parts.get_or_init(|| Parts::new(count));
    }

    fn verifies_uploads(&self, bytes: u64) -> bool {
        self.writer().checksums.are_verified(bytes > PART_BYTES_MIN as u64)
    }
}

impl Disk for Bucket {
    fn create_dir_all(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let dir = self.key(path)?;
        self.client.run(|store| async move {
            let prefix = Some(format!("{dir}/")).filter(|prefix| prefix != "/");
            let (mut names, mut page_token) = (Vec::new(), None);
            while names.len() <= NAMES_MAX {
                let options = PaginatedListOptions { delimiter: Some("/".into()), page_token, ..Default::default() };
                let page = store.list_paginated(prefix.as_deref(), options).await?;
                let objects = page.result.objects.into_iter().map(|object| object.location);
                // Some tools make an empty object for each directory.
                let keys = objects.chain(page.result.common_prefixes).filter(|key| *key != dir);
                names.extend(keys.filter_map(|key| key.filename().map(PathBuf::from)));
                page_token = page.page_token;
                if page_token.is_none() {
                    names.sort_unstable();
                    names.dedup();
                    return Ok(names);
                }
            }
            Err(Failure::other(format!("it has more than {NAMES_MAX} names")))
        })
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(Download::open(Arc::clone(&self.client), self.key(path)?)?))
    }

    /// Replaces an object of that name.
    fn create(&self, path: &Path) -> io::Result<Box<dyn DiskFile>> {
        let parts = self.parts.get_or_init(|| Parts::new(1)).clone();
        Ok(Box::new(Upload::new(Arc::clone(&self.client), self.writer(), parts, self.key(path)?)))
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        unsupported()
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        let (lock, key) = (self.writer().lock, self.key(path)?);
        self.client.run(|store| async move {
            lock.confirm().await?;
            Ok(store.delete(&key).await?)
        })
    }

    /// Deletes the files directly in the directory, in reverse order of their names. An export's last file marks it as
    /// complete, so a half-deleted export never looks complete.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        self.list(path)?.iter().rev().try_for_each(|name| self.remove_file(&path.join(name)))
    }

    /// Finds only files.
    fn exists(&self, path: &Path) -> io::Result<bool> {
        let key = self.key(path)?;
        let found = self.client.run(|store| async move { Ok(read(&store, &key, 0).await?.is_some()) });
        // `NamedDisk` names the path in every error but this one.
        found.map_err(|error| io::Error::new(error.kind(), format!("cannot find {}: {error}", path.display())))
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        self.client.check()
    }

    fn lock_dir(&self, path: &Path) -> io::Result<Box<dyn DiskLock>> {
        let probe = self.key(&path.join(PROBE))?;
        let checksums = Arc::new(self.client.run(|_| Checksums::probe(self.client.stores.clone(), probe))?);
        let (key, manifest) = (self.key(&path.join(LOCK))?, self.key(&path.join(MANIFEST))?);
        let guard = lock::acquire(&self.client, checksums.whole(), key, manifest)?;
        let writer = Writer { lock: guard.lock(), checksums };
        self.writer.set(writer).expect("each attempt opens the bucket anew, and locks it once");
        Ok(Box::new(guard))
    }

    fn free_bytes(&self, _: &Path) -> io::Result<u64> {
        unsupported()
    }
}

fn unsupported<T>() -> io::Result<T> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "a bucket does not support this"))
}
