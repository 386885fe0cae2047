//! The transaction of one connection: the keys of `WATCH`, and the commands between `MULTI` and `EXEC`.
//!
//! Invariant: clients send a transaction without waiting for replies. So after a failed `WATCH` or a refused command,
//! `EXEC` runs nothing.

use crate::Result;
use crate::memory::Held;
use bytes::Bytes;
use longboat_txn::Version;
use std::collections::BTreeMap;

/// The memory that a word takes besides its bytes.
const WORD_BYTES: usize = 64;

#[derive(Default)]
pub(crate) struct Multi {
    /// The version that each watched key had, or `None` if the key did not exist.
    pub(crate) watched: BTreeMap<Vec<u8>, Option<Version>>,
    pub(crate) has_failed_watch: bool,
    /// `None` before `MULTI`.
    pub(crate) queue: Option<Vec<Queued>>,
    pub(crate) has_refused_command: bool,
    memory: Held,
}

pub(crate) enum Queued {
    /// A command that `Command::parse` has accepted.
    Command(Vec<Bytes>),
    /// The reply to a command that needs no keys, such as `PING`.
    Reply(Vec<u8>),
}

impl Multi {
    pub(crate) fn is_open(&self) -> bool {
        self.queue.is_some()
    }

    /// A key that is already watched keeps its first version.
    pub(crate) fn watch(&mut self, keys: &[&[u8]], versions: Vec<Option<Version>>) -> Result {
        for (key, version) in keys.iter().zip(versions) {
            if !self.watched.contains_key(*key) {
                self.memory.grow(key.len() + WORD_BYTES)?;
                self.watched.insert(key.to_vec(), version);
            }
        }
        Ok(())
    }

    /// Copies the words, since they would otherwise keep the connection's whole input alive.
    pub(crate) fn queue_command(&mut self, words: &[Bytes]) -> Result {
        self.memory.grow(words.iter().map(|word| word.len() + WORD_BYTES).sum())?;
        let words = words.iter().map(|word| Bytes::copy_from_slice(word)).collect();
        self.queue.get_or_insert_default().push(Queued::Command(words));
        Ok(())
    }

    pub(crate) fn queue_reply(&mut self, reply: Vec<u8>) -> Result {
        self.memory.grow(reply.capacity() + WORD_BYTES)?;
        self.queue.get_or_insert_default().push(Queued::Reply(reply));
        Ok(())
    }
}
