//! Large rows, which make ranges split as they are written, and merge once they are deleted.

use crate::connection::{Connection, send_each};
use crate::ranges;
use longboat_drivers::Result;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::thread;

/// The number of rows that fill a range.
pub(crate) const PER_RANGE: usize = 64;
const VALUE_BYTES: usize = ranges::SPLIT_BYTES / PER_RANGE;
/// The number of writes in progress at a time.
const CONCURRENT_WRITES: usize = 8;
/// Keys per `MGET`.
const KEYS_PER_READ: usize = 128;

/// Whether each key must exist.
#[derive(Clone, Default)]
pub(crate) struct Rows(BTreeMap<String, bool>);

impl Rows {
    pub(crate) fn write(&mut self, keys: &[String], addresses: &[SocketAddr]) -> Result {
        send(keys.iter().map(|key| set(key)).collect(), addresses)?;
        self.note_written(keys);
        Ok(())
    }

    /// Adds keys whose [`set`] was acknowledged.
    pub(crate) fn note_written(&mut self, keys: &[String]) {
        self.0.extend(keys.iter().map(|key| (key.clone(), true)));
    }

    pub(crate) fn delete(&mut self, keys: &[String], addresses: &[SocketAddr]) -> Result {
        send(keys.iter().map(|key| format!("DEL {key}")).collect(), addresses)?;
        self.0.extend(keys.iter().map(|key| (key.clone(), false)));
        Ok(())
    }

    /// Fails if a row is missing or wrong, or a deleted one is back. Returns the number of keys.
    pub(crate) fn check(&self, addresses: &[SocketAddr]) -> Result<usize> {
        let mut connection = Connection::new(addresses);
        let keys: Vec<_> = self.0.keys().map(String::as_str).collect();
        for keys in keys.chunks(KEYS_PER_READ) {
            for (&key, found) in keys.iter().zip(connection.get(keys)?) {
                match (self.0[key], found) {
                    (true, None) => return Err(format!("{key} was written, and is lost").into()),
                    (true, Some(found)) if found != value(key) => return Err(format!("{key} is {found:.40}").into()),
                    (false, Some(_)) => return Err(format!("{key} was deleted, and is back").into()),
                    _ => {}
                }
            }
            connection.switch_host();
        }
        Ok(keys.len())
    }
}

/// Returns the command that writes a row.
pub(crate) fn set(key: &str) -> String {
    format!("SET {key} {}", value(key))
}

fn value(key: &str) -> String {
    format!("{key:.<VALUE_BYTES$}")
}

fn send(commands: Vec<String>, addresses: &[SocketAddr]) -> Result {
    let commands = &Mutex::new(commands);
    thread::scope(|scope| {
        let spawn = |n| {
            let mut addresses = addresses.to_vec();
            let own = n % addresses.len();
            addresses.rotate_left(own);
            scope.spawn(move || send_each(commands, &addresses).map_err(|error| error.to_string()))
        };
        let writers: Vec<_> = (0..CONCURRENT_WRITES).map(spawn).collect();
        Ok(writers.into_iter().try_for_each(|writer| writer.join().expect("a writer does not panic"))?)
    })
}
