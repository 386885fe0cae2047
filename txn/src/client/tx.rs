//! `Tx`: the reads and writes of one attempt of a transaction.
//!
//! Invariant: a read returns only once this read and all earlier reads are known to have been valid at one instant.

use super::copy;
use super::reader::{Reader, confirm};
use super::sender::Sender;
use super::workspace::{Plan, Workspace};
use crate::entry::{Entry, Version};
use crate::error::{Error, ErrorKind, Result};
use crate::machine::{Date, Head, Value};
use longboat_ranges::{Bytes, Span};
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// One attempt of a transaction, which [`Db::transact`](crate::Db::transact) passes to its closure.
///
/// Reads see the attempt's own writes, even if the written keys have already expired. Apart from these writes, all
/// reads of an attempt see the data as it was at one instant, even if the attempt later conflicts and is rerun.
///
/// Writes stay in memory until the closure returns. A write that exceeds a [limit](crate::limits) makes the transaction
/// fail when the closure returns.
///
/// Pass the errors of reads on with `?`. A write panics if the closure has already returned.
#[derive(Clone)]
pub struct Tx(Arc<Attempt>);

struct Attempt {
    sender: Sender,
    /// The number of the transaction's earlier attempts, each of which ended in a conflict.
    conflicts: u32,
    workspace: Mutex<Workspace>,
}

impl Tx {
    pub(super) fn new(sender: Sender, conflicts: u32) -> Self {
        Self(Arc::new(Attempt { sender, conflicts, workspace: Mutex::default() }))
    }

    /// Ends the attempt. If it `commits` writes, the call first deletes the keys that have expired since they were
    /// read, so that the commit conflicts.
    pub(super) async fn end(&self, commits: bool) -> Result<Plan> {
        let now = self.0.sender.now();
        let overdue = self.workspace().overdue(now);
        let must_expire = commits && !overdue.is_empty() && self.workspace().has_writes();
        let expired = if must_expire { Box::pin(self.expire(overdue)).await } else { Ok(()) };
        let plan = self.workspace().end(now)?;
        expired.map(|()| plan)
    }

    /// Returns a key's value.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>> {
        Ok(self.entry(key).await?.map(|entry| entry.value))
    }

    /// Returns a key's value, versions and expiry.
    pub async fn entry(&self, key: impl AsRef<[u8]>) -> Result<Option<Entry>> {
        Ok(self.entries([key]).await?.pop().flatten())
    }

    /// Returns the value of each key. The keys are read in parallel, so this is much faster than a `get` per key.
    pub fn get_many<K: AsRef<[u8]>, I: IntoIterator<Item = K>>(
        &self,
        keys: I,
    ) -> impl Future<Output = Result<Vec<Option<Vec<u8>>>>> + Send + use<'_, K, I> {
        let entries = self.entries(keys);
        async { Ok(entries.await?.into_iter().map(|entry| entry.map(|entry| entry.value)).collect()) }
    }

    /// Like [`get_many`](Self::get_many), with versions and expiry.
    pub fn entries<K: AsRef<[u8]>, I: IntoIterator<Item = K>>(
        &self,
        keys: I,
    ) -> impl Future<Output = Result<Vec<Option<Entry>>>> + Send + use<'_, K, I> {
        let keys = Vec::from_iter(keys.into_iter().map(copy));
        async { self.noting(self.read_entries(keys).await) }
    }

    /// Returns the first `limit` entries of `span`, in ascending order. The transaction conflicts with any insertion,
    /// change or deletion from the start of `span` to the last returned key. If the span has fewer than `limit`
    /// entries, that applies to the whole span.
    pub async fn scan(&self, span: impl Into<Span>, limit: usize) -> Result<Vec<Entry>> {
        self.noting(self.read_span(span.into(), false, limit).await)
    }

    /// Like [`scan`](Self::scan), for the last `limit` entries of `span`, in descending order.
    pub async fn scan_back(&self, span: impl Into<Span>, limit: usize) -> Result<Vec<Entry>> {
        self.noting(self.read_span(span.into(), true, limit).await)
    }

    /// Sets a key's value. The key does not expire, even if it had an expiry time before.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.put_until(key, value, None);
    }

    /// Sets a key's value, and when the key expires. The deadline refers to the hosts' wall clocks, so compute it from
    /// [`now`](Self::now), or pass on an [`Entry::expires_at`].
    pub fn put_until(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, deadline: impl Into<Option<SystemTime>>) {
        self.set(copy(key), copy(value), deadline.into().map(Date::of));
    }

    /// Sets a key's value, and lets the key expire `lifetime` from [`now`](Self::now).
    pub async fn put_for(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>, lifetime: Duration) -> Result<()> {
        let key = copy(key);
        let deadline = self.date(key.clone()).await?.plus(lifetime);
        self.set(key, copy(value), Some(deadline));
        Ok(())
    }

    /// Deletes a key, if it exists.
    pub fn delete(&self, key: impl AsRef<[u8]>) {
        self.workspace().write(copy(key), None);
    }

    /// Returns the time on a host's wall clock, against which expiry deadlines are checked. The call sends no request
    /// if the attempt has already read a key.
    pub async fn now(&self) -> Result<SystemTime> {
        let key = self.workspace().some_key();
        self.date(key).await.map(Date::system_time)
    }

    /// Lets the transaction commit only while the [lease](crate::Lease) on `key` has this `token`. Renewals of the
    /// lease do not conflict with the transaction.
    ///
    /// # Errors
    /// [`ErrorKind::LeaseLost`] if the lease has expired or was released. The transaction then cannot commit.
    pub async fn require(&self, key: impl AsRef<[u8]>, token: Version) -> Result<()> {
        self.noting(self.read_lease(copy(key), token).await)
    }

    async fn read_lease(&self, key: Bytes, token: Version) -> Result<()> {
        let (heads, index) = self.read_stored(vec![key.clone()]).await?;
        let Some(head) = heads.get(&key).filter(|head| Version::of(head.created) == token) else {
            let detail = format_args!("the key \"{}\" no longer has the token {token}", key.escape_ascii());
            return Err(Error::new(ErrorKind::LeaseLost, detail));
        };
        self.workspace().weaken(index, key, head.created);
        Ok(())
    }

    async fn read_entries(&self, keys: Vec<Bytes>) -> Result<Vec<Option<Entry>>> {
        let mut unwritten = keys.clone();
        unwritten.retain(|key| self.workspace().written(key).is_none());
        unwritten.sort();
        unwritten.dedup();
        let heads = if unwritten.is_empty() { BTreeMap::new() } else { self.read_stored(unwritten).await?.0 };
        let workspace = self.workspace();
        workspace.check_is_live()?;
        let entry = |key: Bytes| match workspace.written(&key) {
            Some(value) => value.clone().map(|value| Entry::uncommitted(key, value)),
            None => heads.get(&key).map(|head| Entry::stored(key, head.clone())),
        };
        Ok(keys.into_iter().map(entry).collect())
    }

    /// Returns the committed state of the `keys`, which must be sorted, and the index of the read's first stamp.
    async fn read_stored(&self, mut keys: Vec<Bytes>) -> Result<(BTreeMap<Bytes, Head>, usize)> {
        let stamps = self.workspace().begin_read(&keys)?;
        let earlier = stamps.len();
        let mut reader = Reader::stamped(&self.0.sender, stamps);
        let mut heads = BTreeMap::new();
        while !keys.is_empty() {
            let found = reader.some_keys(&mut keys).await?;
            self.workspace().count(&found, false)?;
            heads.extend(found);
        }
        Ok((heads, self.end_read(earlier, reader).await?))
    }

    async fn read_span(&self, mut span: Span, is_reverse: bool, limit: usize) -> Result<Vec<Entry>> {
        let stamps = self.workspace().begin_read(&[])?;
        let earlier = stamps.len();
        let mut reader = Reader::stamped(&self.0.sender, stamps);
        let mut entries = Vec::new();
        let mut rows_max = limit;
        let mut pages = Vec::new();
        while entries.len() < limit && !span.is_empty() {
            let before = span.clone();
            let known = self.workspace().scan_again(&mut span, is_reverse, limit - entries.len());
            let is_new = known.is_none();
            let heads = match known {
                Some(heads) => heads,
                None => reader.page(&mut span, is_reverse, rows_max).await?,
            };
            let covered = covered(&before, &span, is_reverse);
            let mut workspace = self.workspace();
            let page = overlay(&workspace, &heads, &covered, is_reverse);
            let stored = heads.len();
            if is_new && !covered.is_empty() {
                workspace.count(&heads, true)?;
                pages.push((covered, heads));
            }
            // The attempt's own deletions hide stored keys. Without growing pages, each hidden key would cost a query.
            let growth = if page.len() < stored { 2 * stored } else { 0 };
            entries.extend(page);
            rows_max = limit.saturating_sub(entries.len()).max(growth);
        }
        entries.truncate(limit);
        self.end_read(earlier, reader).await?;
        self.workspace().note_scanned(pages);
        Ok(entries)
    }

    /// Validates a read together with all earlier reads, and stores its stamps in the workspace. Returns the index of
    /// its first stamp.
    async fn end_read(&self, earlier: usize, mut reader: Reader<'_>) -> Result<usize> {
        let sender = &self.0.sender;
        if let Some(today) = reader.today() {
            self.workspace().learn_date(today, reader.began(), sender.now());
        }
        // This read may have found a key absent because the key has expired. For a consistent view, a key with the same
        // deadline that was read earlier must then be deleted too.
        let overdue = self.workspace().overdue(sender.now());
        if !overdue.is_empty() {
            Box::pin(self.expire(overdue)).await?;
            reader.doubt_all();
        }
        let stamps = reader.confirm().await?;
        let added = stamps.len() - earlier;
        let Some(mut all) = self.workspace().end_read(earlier, stamps)? else { return Ok(earlier) };
        let count = all.len();
        confirm(sender, &mut all, count, None).await.map(|()| count - added)
    }

    /// Reads the keys of `overdue` outside the attempt. That deletes the keys that have expired, so the attempt's
    /// earlier reads of them fail validation.
    async fn expire(&self, overdue: Vec<(Date, Bytes)>) -> Result<()> {
        let mut keys = Vec::from_iter(BTreeSet::from_iter(overdue.iter().map(|(_, key)| key.clone())));
        let mut reader = Reader::plain(&self.0.sender);
        let mut heads = Vec::new();
        while !keys.is_empty() {
            heads.extend(reader.some_keys(&mut keys).await?);
        }
        self.workspace().update_deadlines(&overdue, &heads);
        Ok(())
    }

    /// A host's wall-clock time, extrapolated from the last answer to a query, or else requested from a host that has
    /// `key`.
    async fn date(&self, key: Bytes) -> Result<Date> {
        let sender = &self.0.sender;
        let known = self.workspace().date(sender.now());
        if let Some(date) = known {
            return Ok(date);
        }
        let asked_at = sender.now();
        let date = sender.date(key).await?;
        self.workspace().learn_date(date, asked_at, sender.now());
        Ok(date)
    }

    pub(super) fn set(&self, key: Bytes, bytes: Bytes, deadline: Option<Date>) {
        self.workspace().write(key, Some(Value { bytes, deadline }));
    }

    fn noting<T>(&self, result: Result<T>) -> Result<T> {
        result
            .map_err(|error| error.after_conflicts(self.0.conflicts))
            .inspect_err(|it| self.workspace().note_error(it))
    }

    fn workspace(&self) -> MutexGuard<'_, Workspace> {
        self.0.workspace.lock()
    }
}

/// The keys that a page has passed: the keys of `span` that are not in `rest`.
fn covered(span: &Span, rest: &Span, is_reverse: bool) -> Span {
    match (rest.is_empty(), is_reverse) {
        (true, _) => span.clone(),
        (false, false) => Span::from(span.start()..rest.start()),
        (false, true) => rest.end().map_or(Span::from(..[]), |end| span.intersection(&Span::from(end..))),
    }
}

/// Merges the attempt's uncommitted writes into a page of committed entries.
fn overlay(workspace: &Workspace, heads: &[(Bytes, Head)], covered: &Span, is_reverse: bool) -> Vec<Entry> {
    let stored = heads.iter().filter(|(key, _)| workspace.written(key).is_none());
    let mut entries = Vec::from_iter(stored.map(|(key, head)| Entry::stored(key.clone(), head.clone())));
    let own = workspace.written_in(covered);
    entries.extend(own.filter_map(|(key, value)| Some(Entry::uncommitted(key.clone(), value.clone()?))));
    entries.sort_by(|one, other| if is_reverse { other.key.cmp(&one.key) } else { one.key.cmp(&other.key) });
    entries
}

impl fmt::Debug for Tx {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tx").finish_non_exhaustive()
    }
}
