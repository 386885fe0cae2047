//! `Keys`: the reads and writes from which the commands are made, for both kinds of key space.

use crate::Result;
use crate::space::Plain;
use bytes::Bytes;
use longboat_ranges::Span;
use longboat_txn::limits::{READ_BYTES_MAX, ROWS_MAX};
use longboat_txn::{Tx, Version};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

/// The values that a command reads at a time from a plain key space.
pub(crate) const READS_AT_ONCE: usize = 32;

pub(crate) enum Keys<'a> {
    /// One attempt of a transaction. `read` has the keys that the attempt has read ahead, and not written since.
    Transaction { tx: Tx, read: BTreeMap<Vec<u8>, Option<Value>> },
    /// Each call acts at once, and is refused if its keys are in several ranges.
    Plain { plain: &'a Plain, deadline: Instant },
}

#[derive(Clone)]
pub(crate) struct Value {
    pub(crate) bytes: Bytes,
    /// In milliseconds since 1970.
    pub(crate) expires_at: Option<i64>,
    /// `None` in a plain key space.
    pub(crate) version: Option<Version>,
}

/// When a key expires, in milliseconds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expiry {
    Never,
    In(i64),
    At(i64),
    /// The deadline of a key that the command has read. That key stays alive until the end of the transaction.
    Kept(i64),
}

impl Keys<'_> {
    pub(crate) fn of(tx: Tx) -> Self {
        Self::Transaction { tx, read: BTreeMap::new() }
    }

    /// Refuses `what` on a plain key space.
    pub(crate) fn transaction(&self, what: &str) -> Result<&Tx> {
        match self {
            Self::Transaction { tx, .. } => Ok(tx),
            Self::Plain { plain, .. } => Err(plain.refusal(what)),
        }
    }

    /// The date by which keys expire, in milliseconds since 1970. The call sends nothing after a read.
    pub(crate) async fn now(&self) -> Result<i64> {
        Ok(milliseconds(self.transaction("expiry")?.now().await?))
    }

    pub(crate) async fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        match self {
            Self::Transaction { tx, read } => match read.get(key) {
                Some(value) => Ok(value.clone()),
                None => Ok(tx.entry(key).await?.map(Value::of)),
            },
            Self::Plain { plain, deadline } => Ok(plain.until(*deadline)?.get(key).await?.map(Value::plain)),
        }
    }

    /// Returns the value of each key. A transaction keeps the values, so that later calls need no round trip.
    pub(crate) async fn get_many(&mut self, keys: &[&[u8]]) -> Result<Vec<Option<Value>>> {
        match self {
            Self::Transaction { tx, read } => {
                let missing =
                    BTreeSet::from_iter(keys.iter().filter(|key| !read.contains_key(**key)).map(|key| key.to_vec()));
                let entries = tx.entries(missing.clone()).await?;
                read.extend(missing.into_iter().zip(entries.into_iter().map(|entry| entry.map(Value::of))));
                Ok(keys.iter().map(|key| read[*key].clone()).collect())
            }
            Self::Plain { plain, deadline } => {
                check_one_range(plain, keys, *deadline).await?;
                let mut values = Vec::new();
                for keys in keys.chunks(READS_AT_ONCE) {
                    let batch = plain.until(*deadline)?.get_many(owned(keys));
                    values.extend(batch.await?.all()?.into_iter().map(|bytes| bytes.map(Value::plain)));
                    check_reply(values.iter().flatten().map(|value| value.bytes.len()).sum())?;
                }
                // The range may have split during the read.
                check_one_range(plain, keys, *deadline).await.map(|()| values)
            }
        }
    }

    /// Returns the keys of `span` that are `wanted`, in order.
    pub(crate) async fn list(&self, span: Span, wanted: impl Fn(&[u8]) -> bool) -> Result<Vec<Vec<u8>>> {
        match self {
            Self::Transaction { tx, .. } => {
                let entries = tx.scan(span, usize::MAX).await?;
                Ok(entries.into_iter().map(|entry| entry.key).filter(|key| wanted(key)).collect())
            }
            Self::Plain { plain, deadline } => {
                plain.check_one_range(&span, *deadline).await?;
                // Each page has the whole timeout.
                let mut scan = plain.until(*deadline)?.scan(span);
                let mut keys = Vec::new();
                while let Some(page) = scan.next_page().await? {
                    keys.extend(page.into_iter().map(|(key, _)| key).filter(|key| wanted(key)));
                    check_reply(keys.iter().map(Vec::len).sum())?;
                    if keys.len() > ROWS_MAX {
                        return Err(format!("more than {ROWS_MAX} keys match; use a longer prefix, or SCAN").into());
                    }
                }
                Ok(keys)
            }
        }
    }

    pub(crate) async fn put(&mut self, key: &[u8], bytes: &[u8], expiry: Expiry) -> Result {
        self.forget(key);
        match (&*self, expiry) {
            (Self::Plain { plain, deadline }, Expiry::Never) => plain.until(*deadline)?.put(key, bytes).await?,
            (Self::Plain { plain, .. }, _) => return Err(plain.refusal("expiry")),
            (Self::Transaction { tx, .. }, Expiry::Never) => tx.put(key, bytes),
            (Self::Transaction { tx, .. }, Expiry::In(lifetime)) => tx.put_for(key, bytes, duration(lifetime)).await?,
            (Self::Transaction { tx, .. }, Expiry::Kept(date)) => {
                tx.put_until(key, bytes, SystemTime::UNIX_EPOCH + duration(date));
            }
            (Self::Transaction { tx, .. }, Expiry::At(date)) => {
                tx.put_until(key, bytes, SystemTime::UNIX_EPOCH + duration(date));
                if date <= self.now().await? {
                    tx.delete(key);
                }
            }
        }
        Ok(())
    }

    /// Sets the keys at the even positions of `words` to the values that follow them.
    pub(crate) async fn put_many(&mut self, words: &[&[u8]]) -> Result {
        let (rows, _) = words.as_chunks();
        if let Self::Plain { plain, deadline } = self {
            let keys = Vec::from_iter(rows.iter().map(|[key, _]| *key));
            check_one_range(plain, &keys, *deadline).await?;
            let batch = plain.until(*deadline)?.put_many(rows.iter().map(|[key, bytes]| (*key, *bytes)));
            return Ok(batch.await?.all().map(drop)?);
        }
        for [key, bytes] in rows {
            self.put(key, bytes, Expiry::Never).await?;
        }
        Ok(())
    }

    /// Replaces the value `old`, which the caller has read. Returns false if the caller must read the key again, which
    /// happens only in a plain key space.
    pub(crate) async fn replace(
        &mut self,
        key: &[u8],
        old: Option<&Value>,
        new: Option<(&[u8], Expiry)>,
    ) -> Result<bool> {
        match (&*self, new) {
            (Self::Plain { plain, deadline }, None | Some((_, Expiry::Never))) => {
                let old = old.map(|old| &old.bytes[..]);
                Ok(plain.until(*deadline)?.compare_and_set(key, old, new.map(|(bytes, _)| bytes)).await?)
            }
            (_, Some((bytes, expiry))) => self.put(key, bytes, expiry).await.map(|()| true),
            (Self::Transaction { tx, .. }, None) => {
                tx.delete(key);
                self.forget(key);
                Ok(true)
            }
        }
    }

    /// Returns how many of the keys existed.
    pub(crate) async fn delete(&mut self, keys: &[&[u8]]) -> Result<usize> {
        let keys = Vec::from_iter(BTreeSet::from_iter(keys.iter().copied()));
        if let Self::Plain { plain, deadline } = self {
            check_one_range(plain, &keys, *deadline).await?;
            let batch = plain.until(*deadline)?.delete_many(owned(&keys));
            return Ok(batch.await?.all()?.into_iter().filter(|existed| *existed).count());
        }
        let values = self.get_many(&keys).await?;
        for (key, old) in keys.iter().zip(&values) {
            if old.is_some() {
                self.replace(key, old.as_ref(), None).await?;
            }
        }
        Ok(values.iter().flatten().count())
    }

    /// The transaction itself answers the reads of a key that it has written.
    fn forget(&mut self, key: &[u8]) {
        if let Self::Transaction { read, .. } = self {
            read.remove(key);
        }
    }
}

impl Value {
    fn of(entry: longboat_txn::Entry) -> Self {
        Self { bytes: entry.value.into(), expires_at: entry.expires_at.map(milliseconds), version: Some(entry.version) }
    }

    fn plain(bytes: Vec<u8>) -> Self {
        Self { bytes: bytes.into(), expires_at: None, version: None }
    }

    /// The expiry that keeps the deadline of `value`.
    pub(crate) fn kept_expiry(value: Option<&Self>) -> Expiry {
        value.and_then(|value| value.expires_at).map_or(Expiry::Never, Expiry::Kept)
    }
}

/// A reply has the limit of a transaction's reads. A reply may repeat a value, which a transaction counts once.
pub(crate) fn check_reply(bytes: usize) -> Result {
    if bytes > READ_BYTES_MAX {
        return Err(format!("the reply would exceed {READ_BYTES_MAX} bytes; ask for fewer keys, or use SCAN").into());
    }
    Ok(())
}

pub(crate) fn milliseconds(date: SystemTime) -> i64 {
    date.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis().try_into().unwrap_or(i64::MAX)
}

fn duration(milliseconds: i64) -> Duration {
    Duration::from_millis(milliseconds.max(0).unsigned_abs())
}

fn owned(keys: &[&[u8]]) -> Vec<Vec<u8>> {
    keys.iter().map(|key| key.to_vec()).collect()
}

async fn check_one_range(plain: &Plain, keys: &[&[u8]], deadline: Instant) -> Result {
    match (keys.iter().min(), keys.iter().max()) {
        (Some(first), Some(last)) if first != last => {
            plain.check_one_range(&Span::from(*first..=*last), deadline).await
        }
        _ => Ok(()),
    }
}
