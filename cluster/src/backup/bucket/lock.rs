//! Keeps two backups from writing to one prefix, with a lease in the object `LOCK`.
//!
//! The object is empty if the lock is free. Its holder changes it every [`RENEWAL`], and every write of it is
//! conditional on the version that the writer has seen. Another backup watches the object: it gives up if the object
//! changes, and takes over if the object stays the same for [`EXPIRY`]. So no two clocks are compared. Release 0.1.4
//! follows the same rules, and deletes exports once it has taken over, so a holder cannot do without the renewals.
//!
//! Invariants: the lock's holder begins to write or delete an object only if it has renewed the lease within the last
//! [`TRUST`]. A holder replaces the manifest only if nobody else has replaced it since the holder took the lock. This
//! rule holds however long the holder was paused.

use super::client::{Client, Object, Request, read};
use super::failure::Failure;
use bytes::Bytes;
use longboat_io::DiskLock;
use object_store::aws::AmazonS3;
use object_store::path::Path as Key;
use object_store::{ObjectStore, PutMode, UpdateVersion};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};
use std::{fmt, io};
use tokio::sync::Mutex;
use tokio::time::sleep;

const RENEWAL: Duration = Duration::from_secs(2);
const TRUST: Duration = Duration::from_secs(10);
const EXPIRY: Duration = Duration::from_secs(30);
const WATCH_INTERVAL: Duration = Duration::from_millis(500);
/// A renewal that takes longer than [`TRUST`] is repeated.
const CONFIRM_ATTEMPTS: usize = 4;
/// A size limit above the length of an owner's ID and its counter.
const LOCK_BYTES_MAX: usize = 64;

/// The outcome of a conditional write. `Ok` has the precondition for the object's next write. `Err` has the object that
/// was found instead of the expected version, if there is one.
type Swapped = Result<PutMode, Option<Object>>;

pub(super) struct Lock {
    store: AmazonS3,
    key: Key,
    /// This backup's random ID, which it writes at the start of the lock object.
    owner: String,
    lease: Mutex<Lease>,
    manifest: Key,
    /// The condition for the next write of the manifest.
    manifest_version: Mutex<PutMode>,
    /// Whether the store takes an ETag in `If-Match` only without its quotes, as Ceph does.
    needs_bare_etags: AtomicBool,
}

struct Lease {
    /// The condition for the next write of the object.
    version: PutMode,
    /// A counter that is written into the lock object, so that each renewal changes the object's contents.
    renewals: u64,
    /// When the last successful renewal began. `None` once the lock is released.
    renewed: Option<Instant>,
}

/// Renews the lease, and releases it when dropped.
#[derive(Debug)]
pub(super) struct Guard {
    client: Arc<Client>,
    lock: Arc<Lock>,
    renewer: Option<Request<()>>,
}

/// Fails with `WouldBlock` if another backup holds the lock.
pub(super) fn acquire(client: &Arc<Client>, store: AmazonS3, key: Key, manifest: Key) -> io::Result<Guard> {
    let owner = format!("{:032x}", u128::from_le_bytes(longboat_io::random()?));
    let lock = client.run(|_| async move {
        let lease = Mutex::new(Lease { version: await_free(&store, &key).await?, renewals: 0, renewed: None });
        let manifest_version = Mutex::new(PutMode::Create);
        let lock = Lock { store, key, owner, lease, manifest, manifest_version, needs_bare_etags: false.into() };
        lock.renew(&mut *lock.lease.lock().await).await?;
        Ok(Arc::new(lock))
    })?;
    let mut guard = Guard { client: Arc::clone(client), lock, renewer: None };
    let (renewed, checked) = (guard.lock(), guard.lock());
    guard.renewer = Some(client.start(|_| async move {
        loop {
            sleep(RENEWAL).await;
            // Ignore a failed renewal here. If renewals keep failing, `confirm` reports that before the backup's next
            // write.
            let _ = renewed.renew(&mut *renewed.lease.lock().await).await;
        }
    })?);
    client.run(|store| async move {
        checked.check_conditions().await?;
        *checked.manifest_version.lock().await = condition(read(&store, &checked.manifest, 0).await?);
        Ok(())
    })?;
    Ok(guard)
}

impl Lock {
    /// Fails unless this backup holds the lock, and will keep the lock for a while.
    pub(super) async fn confirm(&self) -> Result<(), Failure> {
        let mut lease = self.lease.lock().await;
        for _ in 0..CONFIRM_ATTEMPTS {
            if lease.renewed.ok_or_else(in_use)?.elapsed() < TRUST {
                return Ok(());
            }
            self.renew(&mut lease).await?;
        }
        Err(Failure::other("the S3 server answers too slowly for the backup to keep its lock"))
    }

    /// Whether `key` is the manifest's key.
    pub(super) fn guards(&self, key: &Key) -> bool {
        *key == self.manifest
    }

    pub(super) async fn replace_manifest(&self, bytes: Bytes) -> Result<(), Failure> {
        let mut version = self.manifest_version.lock().await;
        *version = self.swap(&self.manifest, bytes, &version).await?.map_err(|_| in_use())?;
        Ok(())
    }

    /// Fails unless the store refuses a write under each kind of false condition.
    async fn check_conditions(&self) -> Result<(), Failure> {
        let mut lease = self.lease.lock().await;
        let outdated = lease.version.clone();
        // This also finds the form of `If-Match` that the store takes.
        self.renew(&mut lease).await?;
        for (header, version) in [("If-None-Match", PutMode::Create), ("If-Match", outdated)] {
            if self.swap(&self.key, Bytes::new(), &version).await?.is_ok() {
                return Err(unfit(&format!("ignores conditional writes ({header})")));
            }
        }
        Ok(())
    }

    /// Like [`swap`], with the ETag in the form that the store takes.
    async fn swap(&self, key: &Key, bytes: Bytes, version: &PutMode) -> Result<Swapped, Failure> {
        let PutMode::Update(UpdateVersion { e_tag: seen, .. }) = version else {
            return swap(&self.store, key, bytes, version).await;
        };
        let bare = |etag: &Option<String>| etag.as_ref().map(|etag| etag.trim_matches('"').to_owned());
        let is_wrongly_refused = |outcome: &Swapped| matches!(outcome, Err(Some(it)) if bare(&it.etag) == bare(seen));
        if !self.needs_bare_etags.load(Relaxed) {
            let outcome = swap(&self.store, key, bytes.clone(), version).await?;
            if !is_wrongly_refused(&outcome) {
                return Ok(outcome);
            }
        }
        let outcome = swap(&self.store, key, bytes, &update(bare(seen))).await?;
        if is_wrongly_refused(&outcome) {
            return Err(unfit("refuses conditional writes (If-Match) although their condition holds"));
        }
        self.needs_bare_etags.fetch_or(outcome.is_ok(), Relaxed);
        Ok(outcome)
    }

    async fn renew(&self, lease: &mut Lease) -> Result<(), Failure> {
        let began = Instant::now();
        lease.renewals += 1;
        self.write(lease, format!("{} {}\n", self.owner, lease.renewals).into()).await?;
        lease.renewed = Some(began);
        Ok(())
    }

    async fn write(&self, lease: &mut Lease, bytes: Bytes) -> Result<(), Failure> {
        let mut outcome = self.swap(&self.key, bytes.clone(), &lease.version).await?;
        // The lock object still names this owner, so an earlier renewal succeeded and its reply was lost. Retry against
        // the object's current ETag.
        if let Err(Some(Object { bytes: Some(found), etag })) = &outcome
            && found.starts_with(self.owner.as_bytes())
        {
            outcome = self.swap(&self.key, bytes, &update(etag.clone())).await?;
        }
        lease.version = outcome.map_err(|_| in_use())?;
        Ok(())
    }
}

/// Not derived, because the `Debug` output of `AmazonS3` would show the access key.
impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lock").field("key", &self.key).finish_non_exhaustive()
    }
}

impl Guard {
    pub(super) fn lock(&self) -> Arc<Lock> {
        Arc::clone(&self.lock)
    }
}

impl DiskLock for Guard {}

impl Drop for Guard {
    fn drop(&mut self) {
        self.renewer = None;
        let lock = self.lock();
        let is_released = self.client.clean_up(|_| async move {
            let mut lease = lock.lease.lock().await;
            lease.renewed = None;
            lock.write(&mut lease, Bytes::new()).await.is_ok()
        });
        if !is_released {
            tracing::info!(key = %self.lock.key, "cannot release the lock of the backup; it will expire");
        }
    }
}

/// Waits until the lock is free or has expired, and returns the condition on which it may be taken.
async fn await_free(store: &AmazonS3, key: &Key) -> Result<PutMode, Failure> {
    let mut first: Option<(Option<String>, Instant)> = None;
    loop {
        let asked = Instant::now();
        let held = match read(store, key, LOCK_BYTES_MAX).await? {
            Some(found) if found.bytes.as_ref().is_none_or(|bytes| !bytes.is_empty()) => found,
            free => return Ok(condition(free)),
        };
        let (etag, since) = first.get_or_insert_with(|| {
            tracing::info!(%key, "the prefix is locked; waiting to see whether that backup still runs");
            (held.etag.clone(), Instant::now())
        });
        if *etag != held.etag {
            return Err(in_use());
        } else if asked.saturating_duration_since(*since) >= EXPIRY {
            return Ok(update(held.etag));
        }
        sleep(WATCH_INTERVAL).await;
    }
}

/// Writes an object on a condition.
async fn swap(store: &AmazonS3, key: &Key, bytes: Bytes, version: &PutMode) -> Result<Swapped, Failure> {
    use object_store::Error::{AlreadyExists, Precondition};
    match store.put_opts(key, bytes.clone().into(), version.clone().into()).await {
        Ok(written) => Ok(Ok(update(written.e_tag))),
        Err(AlreadyExists { .. } | Precondition { .. }) => {
            match read(store, key, bytes.len().max(LOCK_BYTES_MAX)).await? {
                // The object already has our bytes: the request was retried, and its first attempt had succeeded.
                Some(found) if found.bytes == Some(bytes) => Ok(Ok(update(found.etag))),
                found => Ok(Err(found)),
            }
        }
        Err(error) => Err(match Failure::from(error) {
            failure if failure.refusal.status == Some(501) => {
                unfit(&format!("does not support conditional writes ({})", failure.refusal))
            }
            failure => failure,
        }),
    }
}

/// The condition that the object is still as it was found.
fn condition(found: Option<Object>) -> PutMode {
    found.map_or(PutMode::Create, |found| update(found.etag))
}

fn update(e_tag: Option<String>) -> PutMode {
    PutMode::Update(UpdateVersion { e_tag, version: None })
}

fn in_use() -> Failure {
    Failure::new(io::ErrorKind::WouldBlock, "another backup has taken the prefix; wait for it or use another prefix")
}

fn unfit(fault: &str) -> Failure {
    Failure::other(format!(
        "the S3 server {fault}, so it cannot keep two backups apart; back up to a directory, and copy that directory"
    ))
}
