//! The keys that make ranges grow and shrink. Each is written once, and may be deleted afterwards.

use super::{QUEUE, server};
use longboat_drivers::{Result, retry};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;

pub(super) const VALUE_BYTES: usize = 1 << 10;
/// Queue values are larger than other fillers, so that the queue leaves ranges behind after few requests.
pub(super) const QUEUE_VALUE_BYTES: usize = 4 << 10;

/// Whether a key must exist, according to the replies to its requests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Written,
    Deleted,
    /// A request for the key has failed, but may still take effect at any time.
    Unknown,
}

#[derive(Default)]
pub(super) struct Fillers {
    fates: Mutex<BTreeMap<String, Fate>>,
}

impl Fillers {
    pub(super) fn put(&self, address: SocketAddr, key: &str) {
        let fate = server::put(address, key, &value(key)).map_or(Fate::Unknown, |()| Fate::Written);
        self.fates.lock().insert(key.to_owned(), fate);
    }

    /// Fails if the key was written, and the server says that it is absent.
    pub(super) fn delete(&self, address: SocketAddr, key: &str) -> Result {
        let (existed, mut fates) = (server::delete(address, key), self.fates.lock());
        let fate = fates.get_mut(key).ok_or("only a written key is deleted")?;
        *fate = match (*fate, existed) {
            (Fate::Written, Ok(false)) => return Err(format!("the acknowledged write of {key} is lost").into()),
            (Fate::Written, Ok(true)) => Fate::Deleted,
            _ => Fate::Unknown,
        };
        Ok(())
    }

    /// The bounds of the number of keys that exist.
    pub(super) fn count(&self) -> RangeInclusive<u64> {
        let fates = self.fates.lock();
        let count = |fate| fates.values().filter(|own| **own == fate).count() as u64;
        count(Fate::Written)..=count(Fate::Written) + count(Fate::Unknown)
    }

    /// Reads each key, at the hosts in turn. Returns the number of acknowledged writes and deletions that it has
    /// confirmed.
    pub(super) fn check(&self, addresses: &[SocketAddr]) -> Result<usize> {
        let fates = self.fates.lock();
        for ((key, fate), address) in fates.iter().zip(addresses.iter().cycle()) {
            let problem = match (retry("a read", || server::get(*address, key))?, fate) {
                (Some(found), _) if found != value(key) => "has a value that was not written",
                (Some(_), Fate::Deleted) => "exists after an acknowledged deletion",
                (None, Fate::Written) => "is absent after an acknowledged write",
                _ => continue,
            };
            return Err(format!("key {key} {problem}, at {address}").into());
        }
        Ok(fates.values().filter(|fate| **fate != Fate::Unknown).count())
    }
}

fn value(key: &str) -> String {
    let bytes = if key.starts_with(QUEUE) { QUEUE_VALUE_BYTES } else { VALUE_BYTES };
    format!("{key:v<bytes$}")
}
