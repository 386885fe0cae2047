//! The cursors of `SCAN`. Clients expect a 64-bit number, which is too short for a key, so the server keeps the keys.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};

/// A scan in progress has two.
const CURSORS_MAX: usize = 2_048;

/// The newest cursors.
#[derive(Default)]
pub(crate) struct Cursors(VecDeque<Cursor>);

struct Cursor {
    id: u64,
    next_key: Vec<u8>,
    previous: u64,
}

impl Cursors {
    /// Returns the key at which a scan continues. A client may repeat its last request, but no earlier one.
    pub(crate) fn next_key(&mut self, id: u64) -> Option<Vec<u8>> {
        if id == 0 {
            return Some(Vec::new());
        }
        let cursor = self.0.iter().find(|cursor| cursor.id == id)?;
        let (next_key, previous) = (cursor.next_key.clone(), cursor.previous);
        self.0.retain(|cursor| cursor.id != previous);
        Some(next_key)
    }

    /// Returns the new cursor's ID. It is random, so that another server does not take it for one of its own.
    pub(crate) fn add(&mut self, next_key: &[u8], previous: u64) -> u64 {
        if self.0.len() == CURSORS_MAX {
            self.0.pop_front();
        }
        // The top bit stays clear, because some clients parse the cursor ID as a signed number.
        let id = (RandomState::new().hash_one(previous) >> 1) | 1;
        self.0.push_back(Cursor { id, next_key: next_key.to_vec(), previous });
        id
    }
}
