//! Subscriptions. A key's value and its lock share one row under the key itself, so the notices of the range store need
//! no translation.

use super::Db;
use longboat_ranges::{Call, Span, Subscription};

impl Db {
    /// Subscribes to notices of the keys in `span` that may have changed, as a cache needs them. A read that begins
    /// after a notice sees the change. See [`Subscription`].
    ///
    /// A transaction may cause several notices for a key, even if the transaction does not commit. The notice for an
    /// expired key comes only when the key is deleted, by a read or by the hosts' background cleanup. So a cache must
    /// check [`Entry`](crate::Entry)'s expiry itself. The errors of the call and of the subscription convert into
    /// [`Error`](crate::Error) with `?`.
    pub fn subscribe(&self, span: impl Into<Span>) -> Call<Subscription> {
        self.ranges.subscribe(span)
    }
}
