//! The retry policy of clients, change streams and the range store: a request is repeated only on evidence that it has
//! failed, never just because time has passed.
//!
//! The evidence is a refusal, a broken connection, a host that answers no pings, or a probe which shows that the
//! request or its reply is lost (`longboat_engine::calls`). An attempt's timeout tells the serving replica when to
//! refuse a request that it is not working on, so that another replica can take it.

use std::time::Duration;

/// The timeout of a request's next attempt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AttemptTimeout(Duration);

impl AttemptTimeout {
    pub(crate) const FIRST: Self = Self(Duration::from_secs(1));

    /// The timeout for a request that has `remaining` time.
    pub(crate) fn within(self, remaining: Duration) -> Duration {
        self.0.min(remaining)
    }

    /// Records that an attempt has timed out. The timeout doubles, so that an overloaded group is not flooded with
    /// copies of the request.
    pub(crate) fn double(&mut self) {
        self.0 = self.0.saturating_mul(2);
    }
}
