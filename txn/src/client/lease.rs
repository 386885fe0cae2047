//! `Lease`: a key that expires unless its holder renews it.

use super::transact::transact;
use super::{Db, Request, Tx, copy};
use crate::entry::Version;
use crate::error::{Error, ErrorKind, Result};
use longboat_ranges::Bytes;
use std::time::Duration;

/// A lock that expires, from [`Db::acquire`]. Dropping the value does not release the lease.
///
/// Writing another value to the key also ends the lease.
///
/// A holder can lose its lease without noticing, for example while its process is paused. So let each transaction of
/// the holder [require](Tx::require) the lease. Send the [token](Self::token) with requests to other systems, so that
/// they can refuse a token that is lower than a token they have seen.
#[derive(Clone, Debug)]
pub struct Lease {
    db: Db,
    key: Bytes,
    value: Bytes,
    lifetime: Duration,
    token: Version,
}

impl Db {
    /// Creates `key` with `value`, which expires after `lifetime` on the hosts' wall clocks. Returns `None` if the key
    /// exists.
    ///
    /// # Errors
    /// If the error's `may_have_applied` is set, the key may have been created. It then exists without a holder until
    /// it expires.
    pub fn acquire<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        &self,
        key: K,
        value: V,
        lifetime: Duration,
    ) -> Request<impl Future<Output = Result<Option<Lease>>> + Send + use<K, V>> {
        let lease =
            Lease { db: self.clone(), key: copy(key), value: copy(value), lifetime, token: Version::UNCOMMITTED };
        Request::new(async move {
            let create = |tx: Tx| {
                let lease = lease.clone();
                async move { if tx.get(lease.key()).await?.is_none() { lease.put(&tx).await } else { Ok(()) } }
            };
            let ((), created) = transact(lease.db.clone(), create, true).await?;
            Ok(created.map(|created| Lease { token: Version::of(created), ..lease }))
        })
    }
}

impl Lease {
    /// The lease's key.
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// The fencing token, which is higher for each later holder of the key. It is the key's
    /// [`created`](crate::Entry::created).
    pub fn token(&self) -> Version {
        self.token
    }

    /// Extends the lease, so that it expires one full lifetime from now. Call this a few times per lifetime.
    ///
    /// # Errors
    /// [`ErrorKind::LeaseLost`] if the lease has expired or was released.
    pub fn renew(&self) -> Request<impl Future<Output = Result<()>> + Send + use<>> {
        let lease = self.clone();
        self.db.transact(move |tx| {
            let lease = lease.clone();
            async move {
                tx.require(lease.key(), lease.token).await?;
                lease.put(&tx).await
            }
        })
    }

    /// Deletes the key, unless the lease is already lost. Returns whether the lease was still held.
    pub fn release(self) -> Request<impl Future<Output = Result<bool>> + Send> {
        let Self { db, key, token, .. } = self;
        let deletion = db.transact(move |tx| {
            let key = key.clone();
            async move { tx.require(&key, token).await.map(|()| tx.delete(key)) }
        });
        Request::new(async {
            match deletion.await {
                Err(Error { kind: ErrorKind::LeaseLost, .. }) => Ok(false),
                result => result.map(|()| true),
            }
        })
    }

    async fn put(&self, tx: &Tx) -> Result<()> {
        tx.put_for(self.key(), &self.value, self.lifetime).await
    }
}
