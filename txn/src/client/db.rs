//! `Db`: the handle to a key space with transactions.

use super::reader::Reader;
use super::sender::Sender;
use super::transact::transact;
use super::{Request, Scan, Tx, copy};
use crate::entry::Entry;
use crate::error::{Error, Result};
use crate::limits;
use crate::machine::Machine;
use longboat::{Connection, HostId};
use longboat_ranges::{Bytes, Call, RangeInfo, Ranges, Span};
use std::fmt;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// A handle to a key space with transactions. It works on any host of the cluster, and in an external client.
///
/// Every call except [`scan`](Self::scan) and [`delete_span`](Self::delete_span) is one transaction. Transactions are
/// strictly serializable: each takes effect at one instant between its start and its end. Handles are cheap to clone,
/// and keep neither their host nor their connection open.
#[derive(Clone)]
pub struct Db {
    pub(super) ranges: Ranges<Machine>,
    pub(super) timeout: Duration,
    /// Counts the backoffs after conflicts. The count is part of the random seed, so that two backoffs that start at
    /// the same time differ in length.
    pub(super) pauses: Arc<AtomicU64>,
    #[cfg(feature = "steps")]
    pub(super) hook: Option<super::steps::Hook>,
}

impl Db {
    /// Returns a handle to the key space `name` in an external client.
    ///
    /// # Errors
    /// Fails if `name` is invalid. If the key space is not transactional, the handle's calls fail instead, with
    /// [`ErrorKind::Invalid`](crate::ErrorKind::Invalid).
    pub fn connect(connection: &Connection, name: &str) -> Result<Self> {
        Ok(Self::over(Ranges::connect(connection, name)?))
    }

    pub(crate) fn over(ranges: Ranges<Machine>) -> Self {
        Self {
            ranges,
            timeout: DEFAULT_TIMEOUT,
            pauses: Arc::default(),
            #[cfg(feature = "steps")]
            hook: None,
        }
    }

    /// Returns a handle whose transactions time out after `timeout`, with all their attempts. The default is 10
    /// seconds. A commit that has begun may take up to two seconds more to learn its outcome. The timeout does not
    /// interrupt a closure that awaits something else.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { ranges: self.ranges.with_timeout(timeout), timeout, ..self.clone() }
    }

    /// Runs `closure` as a transaction, and commits its writes if it returns `Ok`.
    ///
    /// After a conflict with another transaction, **the closure is run again**, so it should have no effect outside its
    /// [`Tx`]. A closure that returns an error, panics or is dropped writes nothing. But if you drop the call after the
    /// closure has returned `Ok`, the transaction may still commit.
    ///
    /// An `async |tx|` closure can borrow from its caller, but not change the caller's variables. To move or change a
    /// variable, write `|tx| { let key = key.clone(); async move { .. } }`.
    ///
    /// # Errors
    /// The closure's own error, or an [`Error`]. Check [`Error::may_have_applied`] before you repeat the transaction.
    pub fn transact<T, E, F, C>(&self, closure: C) -> Request<impl Future<Output = Result<T, E>> + use<T, E, F, C>>
    where
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
        C: FnMut(Tx) -> F,
    {
        let db = self.clone();
        Request::new(async { Ok(transact(db, closure, false).await?.0) })
    }

    /// Returns a key's value.
    pub fn get<K: AsRef<[u8]>>(
        &self,
        key: K,
    ) -> Request<impl Future<Output = Result<Option<Vec<u8>>>> + Send + use<K>> {
        let entry = read_entry(self.clone(), copy(key));
        Request::new(async { Ok(entry.await?.map(|entry| entry.value)) })
    }

    /// Returns a key's value, versions and expiry.
    pub fn entry<K: AsRef<[u8]>>(
        &self,
        key: K,
    ) -> Request<impl Future<Output = Result<Option<Entry>>> + Send + use<K>> {
        Request::new(read_entry(self.clone(), copy(key)))
    }

    /// Returns the values that the keys have at one instant.
    pub fn get_many<K: AsRef<[u8]>, I: IntoIterator<Item = K>>(
        &self,
        keys: I,
    ) -> Request<impl Future<Output = Result<Vec<Option<Vec<u8>>>>> + Send + use<K, I>> {
        let keys = Vec::from_iter(keys.into_iter().map(copy));
        self.transact(move |tx| {
            let keys = keys.clone();
            async move { tx.get_many(keys).await }
        })
    }

    /// Sets a key's value. The key does not expire, even if it had an expiry time before.
    pub fn put<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        &self,
        key: K,
        value: V,
    ) -> Request<impl Future<Output = Result<()>> + Send + use<K, V>> {
        let key = copy(key);
        let value = copy(value);
        self.transact(move |tx| {
            tx.set(key.clone(), value.clone(), None);
            ready(Ok(()))
        })
    }

    /// Sets a key's value, and lets the key expire after `lifetime`, as measured by the hosts' wall clocks.
    pub fn put_for<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        &self,
        key: K,
        value: V,
        lifetime: Duration,
    ) -> Request<impl Future<Output = Result<()>> + Send + use<K, V>> {
        let row = (copy(key), copy(value));
        self.transact(move |tx| {
            let (key, value) = row.clone();
            async move { tx.put_for(key, value, lifetime).await }
        })
    }

    /// Deletes a key, if it exists.
    pub fn delete<K: AsRef<[u8]>>(&self, key: K) -> Request<impl Future<Output = Result<()>> + Send + use<K>> {
        let key = copy(key);
        self.transact(move |tx| {
            tx.delete(&key);
            ready(Ok(()))
        })
    }

    /// Returns the entries of `span` page by page, outside a transaction, so the span may have any size.
    pub fn scan(&self, span: impl Into<Span>) -> Scan {
        Scan::new(self.clone(), span.into())
    }

    /// Deletes the keys of `span`, with one transaction for each page of a [`scan`](Self::scan). After an error, the
    /// first pages may have been deleted.
    pub fn delete_span<S: Into<Span>>(&self, span: S) -> Request<impl Future<Output = Result<()>> + Send + use<S>> {
        let db = self.clone();
        let mut scan = self.scan(span);
        Request::new(async move {
            let mut has_deleted = false;
            let in_part =
                |error: Error, has_deleted| Error { may_have_applied: error.may_have_applied || has_deleted, ..error };
            while let Some(page) = scan.next_page().await.map_err(|error| in_part(error, has_deleted))? {
                let longest = page.iter().map(|entry| entry.key.len()).fold(1, usize::max);
                for entries in page.chunks(limits::KEYS_BYTES_MAX / longest) {
                    let deletion = db.transact(|tx| {
                        entries.iter().for_each(|entry| tx.delete(&entry.key));
                        ready(Ok(()))
                    });
                    deletion.await.map_err(|error| in_part(error, has_deleted))?;
                    has_deleted = true;
                }
            }
            Ok(())
        })
    }

    /// Creates the key space. `RangeStore::open` and `longboat serve` create it automatically. See [`Ranges::create`].
    pub fn create(&self, hosts: impl IntoIterator<Item = HostId>) -> Call<()> {
        self.ranges.create(hosts)
    }

    /// Accepts the loss of the data in lost ranges, so that their keys can be used again. Only some of a committed
    /// transaction's writes may then remain. See [`Ranges::fill_gaps`].
    pub fn fill_gaps(&self, hosts: impl IntoIterator<Item = HostId>) -> Call<()> {
        self.ranges.fill_gaps(hosts)
    }

    /// Lists the ranges that overlap `span`. See [`Ranges::list`].
    pub fn list(&self, span: impl Into<Span>) -> Call<Vec<RangeInfo>> {
        self.ranges.list(span)
    }

    /// Makes a range start at `key`, to spread a load before the data has grown. See [`Ranges::split_at`].
    pub fn split_at(&self, key: impl AsRef<[u8]>) -> Call<()> {
        self.ranges.split_at(key.as_ref())
    }

    /// Undoes [`split_at`](Self::split_at), so that the ranges may merge. See [`Ranges::release_boundary`].
    pub fn release_boundary(&self, key: impl AsRef<[u8]>) -> Call<()> {
        self.ranges.release_boundary(key.as_ref())
    }

    /// Merges the range that starts at `key` into its left neighbour. See [`Ranges::merge_at`].
    pub fn merge_at(&self, key: impl AsRef<[u8]>) -> Call<()> {
        self.ranges.merge_at(key.as_ref())
    }
}

/// Reads one key without a stamp, because a single read is atomic and needs no later validation.
async fn read_entry(db: Db, key: Bytes) -> Result<Option<Entry>> {
    limits::check_key(&key)?;
    let sender = Sender::new(db);
    let mut reader = Reader::plain(&sender);
    let mut keys = vec![key];
    loop {
        let mut heads = reader.some_keys(&mut keys).await?;
        if keys.is_empty() {
            return Ok(heads.pop().map(|(key, head)| Entry::stored(key, head)));
        }
    }
}

impl fmt::Debug for Db {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Db").field("ranges", &self.ranges).finish_non_exhaustive()
    }
}
