//! `Date`: a host's wall-clock time, in the form that rows and messages store.
//!
//! Dates decide when a key expires and when a lock counts as abandoned. No commit depends on them.

use longboat_ranges::{Abort, Rows};
use serde::{Deserialize, Serialize};
use std::time::{Duration, SystemTime};

/// Milliseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Date(u64);

impl Date {
    /// Rounds down. A time before 1970 becomes 1970.
    pub(crate) fn of(time: SystemTime) -> Self {
        Self(0).plus(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
    }

    /// The date of the host that answers a query.
    pub(super) fn today(rows: &Rows<'_>) -> Result<Self, Abort> {
        rows.date().map(Self::of)
    }

    pub(crate) fn plus(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration.as_millis().try_into().unwrap_or(u64::MAX)))
    }

    /// The time between two dates, whichever is first. So a date that a wrong clock has put into the future counts as
    /// old.
    pub(super) fn distance(self, other: Self) -> Duration {
        Duration::from_millis(self.0.abs_diff(other.0))
    }

    pub(crate) fn system_time(self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.0)
    }
}
