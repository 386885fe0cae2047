//! `Entry`: a key with its value, versions and expiry, as the application sees it.

use crate::machine::{Date, Head, Value};
use longboat_ranges::{Bytes, Position};
use std::fmt;
use std::time::SystemTime;

/// A key and all that is stored about it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// The key.
    pub key: Vec<u8>,
    /// The key's value.
    pub value: Vec<u8>,
    /// The version of the key's last write.
    pub version: Version,
    /// The version of the write that created the key. It is the fencing token of a [`Lease`](crate::Lease). If a key
    /// has an expiry deadline, writing a different value resets this version, as if the key were created anew.
    pub created: Version,
    /// When the key expires, on the hosts' wall clocks and to the millisecond.
    pub expires_at: Option<SystemTime>,
}

/// A number that rises with each write of a key, also through deletions, splits, merges and restores. Versions of
/// different keys are unrelated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version(pub u128);

impl Entry {
    pub(crate) fn stored(key: Bytes, head: Head) -> Self {
        Self::new(key, head.value, Version::of(head.version), Version::of(head.created))
    }

    pub(crate) fn uncommitted(key: Bytes, value: Value) -> Self {
        Self::new(key, value, Version::UNCOMMITTED, Version::UNCOMMITTED)
    }

    fn new(key: Bytes, value: Value, version: Version, created: Version) -> Self {
        let expires_at = value.deadline.map(Date::system_time);
        Self { key: key.into(), value: value.bytes.into(), version, created, expires_at }
    }
}

impl Version {
    /// The `version` and `created` of a key that the reading transaction has written itself. In a backup, this value
    /// also stands for a write that was committed, but had not been assigned its version when the backup was taken.
    pub const UNCOMMITTED: Self = Self(u128::MAX);

    pub(crate) fn of(position: Position) -> Self {
        Self(u128::from(position.tenure) << u64::BITS | u128::from(position.index))
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
