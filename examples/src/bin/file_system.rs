//! The metadata of a file system, on transactions. The key space shards itself, and no code here knows about ranges.
//!
//! | Key | Value |
//! | --- | --- |
//! | `entries/DIRECTORY/NAME` | The [`Inode`] that has this name in the directory with this ID |
//! | `locks/FILE` | The owner of the lock on the file with this ID. The key expires |
//!
//! Invariant: the entries form one tree. Each operation resolves its paths inside its transaction, so the operation
//! conflicts with any rename of a directory on those paths. Two renames therefore cannot form a loop together.

#![forbid(unsafe_code)]

use longboat_ranges::RangeStore;
use longboat_txn::{Db, Lease, Span, Transactional, Tx};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

pub(crate) type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
/// The entries of a directory, by name.
pub(crate) type Listing = BTreeMap<String, Inode>;

pub(crate) const ROOT: u128 = 0;
const CACHED_DIRECTORIES_MAX: usize = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Inode {
    /// Random, because every creation would conflict on a counter.
    pub(crate) id: u128,
    pub(crate) is_directory: bool,
    pub(crate) size: u64,
}

pub(crate) struct FileSystem(pub(crate) Db);

impl FileSystem {
    pub(crate) async fn create(&self, path: &str, is_directory: bool) -> Result {
        let random = || u128::from(RandomState::new().hash_one(path));
        let inode = Inode { id: random() << 64 | random(), is_directory, size: 0 };
        let create = self.0.transact(async |tx| {
            let (_, key) = locate(&tx, path).await?;
            if read(&tx, &key).await?.is_some() {
                return Err(format!("{path} exists").into());
            }
            tx.put(key, serde_json::to_vec(&inode)?);
            Ok(())
        });
        create.await
    }

    /// Moves one entry, however much lies below it.
    pub(crate) async fn rename(&self, from: &str, to: &str) -> Result {
        let rename = self.0.transact(async |tx| {
            let (old_key, inode) = find(&tx, from).await?;
            let (ancestors, new_key) = locate(&tx, to).await?;
            if ancestors.contains(&inode.id) {
                return Err(format!("{to} is inside {from}").into());
            }
            if read(&tx, &new_key).await?.is_some() {
                return Err(format!("{to} exists").into());
            }
            tx.delete(old_key);
            tx.put(new_key, serde_json::to_vec(&inode)?);
            Ok(())
        });
        rename.await
    }

    /// Lists a directory of up to about 10,000 entries, which is what a transaction may read.
    pub(crate) async fn list(&self, path: &str) -> Result<Listing> {
        let list = self.0.transact(async |tx| {
            let ancestors = resolve(&tx, path).await?;
            children(&tx, ancestors[ancestors.len() - 1]).await
        });
        list.await
    }

    /// Removes a file, or an empty directory.
    pub(crate) async fn unlink(&self, path: &str) -> Result {
        let unlink = self.0.transact(async |tx| {
            let (key, inode) = find(&tx, path).await?;
            // A scan also conflicts with an insertion, so no file can appear in the directory before the commit.
            if !tx.scan(Span::prefix(prefix(inode.id)), 1).await?.is_empty() {
                return Err(format!("{path} is not empty").into());
            }
            tx.delete(key);
            Ok(())
        });
        unlink.await
    }

    /// Returns `None` if the file is locked. The lock follows a rename, and expires unless its owner renews it.
    pub(crate) async fn lock(&self, path: &str, owner: &str, lifetime: Duration) -> Result<Option<Lease>> {
        let (_, inode) = self.0.transact(async |tx| find(&tx, path).await).await?;
        Ok(self.0.acquire(lock_key(inode.id), owner, lifetime).await?)
    }

    /// Fails once `lock` has expired, even if its owner was paused and has not noticed.
    pub(crate) async fn resize(&self, path: &str, size: u64, lock: &Lease) -> Result {
        let resize = self.0.transact(async |tx| {
            let (key, inode) = find(&tx, path).await?;
            if lock.key() != lock_key(inode.id).as_bytes() {
                return Err(format!("the lock is for another file than {path}").into());
            }
            tx.require(lock.key(), lock.token()).await?;
            tx.put(key, serde_json::to_vec(&Inode { size, ..inode })?);
            Ok(())
        });
        resize.await
    }
}

/// Returns the IDs of the root and of each directory on `path`.
async fn resolve(tx: &Tx, path: &str) -> Result<Vec<u128>> {
    let mut ids = vec![ROOT];
    for name in names(path) {
        let inode = read(tx, &(prefix(ids[ids.len() - 1]) + name)).await?;
        ids.push(directory_id(inode, path)?);
    }
    Ok(ids)
}

/// Returns the IDs of the directories above `path`, and the key of its entry, which need not exist.
async fn locate(tx: &Tx, path: &str) -> Result<(Vec<u128>, String)> {
    let (parent, name) =
        path.rsplit_once('/').filter(|(_, name)| !name.is_empty()).ok_or("expected a path like /a/b")?;
    let ancestors = resolve(tx, parent).await?;
    let key = prefix(ancestors[ancestors.len() - 1]) + name;
    Ok((ancestors, key))
}

/// Returns the key and the inode of an entry that must exist.
async fn find(tx: &Tx, path: &str) -> Result<(String, Inode)> {
    let (_, key) = locate(tx, path).await?;
    let inode = read(tx, &key).await?.ok_or_else(|| format!("{path} does not exist"))?;
    Ok((key, inode))
}

async fn read(tx: &Tx, key: &str) -> Result<Option<Inode>> {
    Ok(tx.get(key).await?.map(|value| serde_json::from_slice(&value)).transpose()?)
}

async fn children(tx: &Tx, directory: u128) -> Result<Listing> {
    let prefix = prefix(directory);
    let mut listing = Listing::new();
    for entry in tx.scan(Span::prefix(&prefix), usize::MAX).await? {
        listing.insert(str::from_utf8(&entry.key[prefix.len()..])?.to_owned(), serde_json::from_slice(&entry.value)?);
    }
    Ok(listing)
}

fn names(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|name| !name.is_empty())
}

fn directory_id(inode: Option<Inode>, path: &str) -> Result<u128> {
    Ok(inode.filter(|inode| inode.is_directory).ok_or_else(|| format!("{path} is not a directory"))?.id)
}

/// The start of the keys of a directory's entries.
pub(crate) fn prefix(directory: u128) -> String {
    format!("entries/{directory:032x}/")
}

fn lock_key(file: u128) -> String {
    format!("locks/{file:032x}")
}

/// The listings that one client has read. A listing may be stale until the notice of a change has arrived.
pub(crate) struct Cache {
    db: Db,
    state: Arc<Mutex<Cached>>,
    invalidator: tokio::task::JoinHandle<()>,
}

#[derive(Default)]
struct Cached {
    listings: BTreeMap<u128, Arc<Listing>>,
    notices: u64,
}

impl Cache {
    /// Subscribes before the first read, so that the cache misses no change.
    pub(crate) async fn start(db: &Db) -> Result<Self> {
        let mut subscription = db.subscribe(Span::prefix("entries/")).await?;
        let state = Arc::<Mutex<Cached>>::default();
        let shared = Arc::clone(&state);
        let invalidator = tokio::spawn(async move {
            loop {
                let notice = subscription.next().await;
                let mut cached = shared.lock();
                cached.notices += 1;
                match notice {
                    Ok(span) => {
                        cached.listings.retain(|id, _| span.intersection(&Span::prefix(prefix(*id))).is_empty())
                    }
                    // While a range is out of reach, any key may change.
                    Err(error) if error.kind != longboat_ranges::ErrorKind::Closed => cached.listings.clear(),
                    Err(_) => return cached.listings.clear(),
                }
            }
        });
        Ok(Self { db: db.clone(), state, invalidator })
    }

    /// Like [`FileSystem::list`], but sends nothing if the directories on the path are cached.
    pub(crate) async fn list(&self, path: &str) -> Result<Arc<Listing>> {
        let mut listing = self.children(ROOT).await?;
        for name in names(path) {
            listing = self.children(directory_id(listing.get(name).copied(), path)?).await?;
        }
        Ok(listing)
    }

    async fn children(&self, directory: u128) -> Result<Arc<Listing>> {
        let notices = {
            let cached = self.state.lock();
            if let Some(listing) = cached.listings.get(&directory) {
                return Ok(Arc::clone(listing));
            }
            cached.notices
        };
        let listing = Arc::new(self.db.transact(async |tx| children(&tx, directory).await).await?);
        let mut cached = self.state.lock();
        // A notice that came during the read may be of a change that the read has missed.
        if cached.notices == notices {
            if cached.listings.len() == CACHED_DIRECTORIES_MAX {
                cached.listings.pop_first();
            }
            cached.listings.insert(directory, Arc::clone(&listing));
        }
        Ok(listing)
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        self.invalidator.abort();
    }
}

/// Opening a host blocks, so it stays outside the runtime.
fn main() -> Result {
    let dir = tempfile::tempdir()?;
    let host = RangeStore::new().transactional("files").open_dev(dir.path())?;
    let db = Db::new(&host, "files")?.with_timeout(Duration::from_secs(60));
    tokio::runtime::Runtime::new()?.block_on(tour(db))
}

async fn tour(db: Db) -> Result {
    let cache = Cache::start(&db).await?;
    let files = FileSystem(db);
    for (path, is_directory) in [("/boats", true), ("/docks", true), ("/boats/log", false)] {
        files.create(path, is_directory).await?;
    }
    println!("the cache lists {:?} in /", cache.list("/").await?.keys());

    files.rename("/boats", "/docks/boats").await?;
    if let Err(error) = files.rename("/docks", "/docks/boats/docks").await {
        println!("no loop forms: {error}");
    }
    while cache.list("/").await?.contains_key("boats") {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    println!("after a rename, the cache lists {:?} in /", cache.list("/").await?.keys());

    let path = "/docks/boats/log";
    let expired = files.lock(path, "ada", Duration::from_millis(200)).await?.ok_or("the file is locked")?;
    let lock = loop {
        match files.lock(path, "bo", Duration::from_secs(600)).await? {
            Some(lock) => break lock,
            None => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    };
    files.resize(path, 42, &lock).await?;
    println!("a write under the expired lock is refused: {}", files.resize(path, 7, &expired).await.is_err());
    println!("the file has {} bytes", files.list("/docks/boats").await?["log"].size);
    lock.release().await?;

    if let Err(error) = files.unlink("/docks/boats").await {
        println!("no file is orphaned: {error}");
    }
    files.unlink(path).await?;
    files.unlink("/docks/boats").await?;
    println!("/docks has {} entries", files.list("/docks").await?.len());
    Ok(())
}
