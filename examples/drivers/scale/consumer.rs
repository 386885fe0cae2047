//! A change stream consumer that rebuilds the server's data.
//!
//! It learns of a child group only from its parent's stream, so it applies the changes of each key in order.

use crate::connection::{Connection, array, integer, text, unexpected};
use crate::slot_map;
use longboat_examples::client::Reply;
use longboat_examples::drivers::{Result, retry};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

/// The name of the cursor in every group.
const CURSOR: &str = "mirror";
/// Keys per `MGET`.
const KEYS_PER_READ: usize = 256;

pub(crate) struct Consumer {
    connection: Connection,
    mirror: Mirror,
}

/// The data rebuilt so far.
#[derive(Default)]
pub(crate) struct Mirror {
    data: BTreeMap<String, String>,
    /// The position in each group's stream, or `None` for a child that has not been read.
    positions: BTreeMap<u64, Option<u64>>,
    changes: u64,
}

impl Consumer {
    /// Creates a cursor in every group. The server must have no keys yet.
    pub(crate) fn subscribe(addresses: &[SocketAddr]) -> Result<Self> {
        let mut connection = Connection::new(addresses);
        let mut mirror = Mirror::default();
        for group in slot_map::groups(&mut connection)? {
            let position = integer(&connection.call(&format!("LONGBOAT CURSOR CREATE {group} {CURSOR}"))?)?;
            mirror.positions.insert(group, Some(position));
        }
        Ok(Self { connection, mirror })
    }

    /// Reads and acknowledges a batch from each group, all at the next host. Returns whether every stream is at its end.
    pub(crate) fn poll(&mut self) -> Result<bool> {
        self.connection.switch_host();
        let positions = self.mirror.positions.clone();
        let mut at_end = true;
        for (&group, &position) in &positions {
            let after = position.map(|position| format!(" AFTER {position}")).unwrap_or_default();
            let reply = self.connection.call(&format!("LONGBOAT CHANGES {group} {CURSOR}{after}"))?;
            let [position, end, changes] = array(&reply)? else { return unexpected(&reply) };
            let (position, changes) = (integer(position)?, array(changes)?);
            self.mirror.apply(group, changes, position).map_err(|error| format!("group {group}: {error}"))?;
            at_end &= integer(end)? == 1;
            if !changes.is_empty() {
                self.connection.call(&format!("LONGBOAT CURSOR ACK {group} {CURSOR} {position}"))?;
            }
        }
        Ok(at_end && positions.len() == self.mirror.positions.len())
    }

    /// Reads the streams to their ends, and fails unless the result equals the server's data. Writes must have
    /// stopped. Returns a summary.
    pub(crate) fn check(&mut self) -> Result<String> {
        retry("the ends of the change streams", || match self.poll() {
            Ok(false) => Err("a stream has not reached its end".into()),
            outcome => Ok(outcome),
        })??;
        self.mirror.compare(&mut self.connection)?;
        let Mirror { data, positions, changes } = &self.mirror;
        Ok(format!("{} keys from {changes} changes in {} groups", data.len(), positions.len()))
    }
}

impl Mirror {
    /// Applies a batch of a group's changes that ends at `position`.
    pub(crate) fn apply(&mut self, group: u64, changes: &[Reply], position: u64) -> Result {
        // The clients send no transactions, so no two changes share an index.
        let mut previous = self.positions.insert(group, Some(position)).flatten();
        for change in changes {
            let [index, words @ ..] = array(change)? else { return unexpected(change) };
            let index = integer(index)?;
            if let Some(previous) = previous.replace(index).filter(|&previous| index <= previous) {
                return Err(format!("the change at index {index} was delivered after index {previous}").into());
            }
            match words.iter().map(text).collect::<Result<Vec<_>>>()?[..] {
                ["SET", key, value] => _ = self.data.insert(key.to_owned(), value.to_owned()),
                ["INCRBY", key, amount] => {
                    let value = self.data.entry(key.to_owned()).or_insert_with(|| "0".to_owned());
                    *value = (value.parse::<i64>()? + amount.parse::<i64>()?).to_string();
                }
                ["SPLIT", child, ..] => _ = self.positions.entry(child.parse()?).or_default(),
                ref words => return Err(format!("no client sent the change {words:?}").into()),
            }
            self.changes += 1;
        }
        Ok(())
    }

    /// Fails unless the server has the same groups, keys and values.
    pub(crate) fn compare(&self, connection: &mut Connection) -> Result {
        let followed: BTreeSet<_> = self.positions.keys().copied().collect();
        if let Some(group) = followed.symmetric_difference(&slot_map::groups(connection)?).next() {
            return Err(format!("the streams and the slot map disagree on whether group {group} exists").into());
        }
        let keys: Vec<_> = self.data.keys().map(String::as_str).collect();
        for keys in keys.chunks(KEYS_PER_READ) {
            for (&key, stored) in keys.iter().zip(connection.get(keys)?) {
                let rebuilt = self.data.get(key);
                if rebuilt != stored.as_ref() {
                    return Err(format!("{key} was rebuilt as {rebuilt:?}, but the server has {stored:?}").into());
                }
            }
        }
        match integer(&connection.call("DBSIZE")?)? {
            stored if stored == keys.len() as u64 => Ok(()),
            stored => Err(format!("{} keys were rebuilt, but the server has {stored}", keys.len()).into()),
        }
    }
}
