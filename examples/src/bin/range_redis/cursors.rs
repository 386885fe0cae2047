//! The cursors of `SCAN`. Clients expect a number, which is too short for a key, so the server keeps the keys.
//!
//! A client that reconnects may reach a server that does not know its cursor. The scan then restarts at the first key:
//! `SCAN` may return a key twice, but must miss no key. A cursor's ID counts these restarts, so that a scan that keeps
//! changing servers fails instead of running forever.

use std::collections::VecDeque;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;

/// A scan in progress has two.
const CURSORS_MAX: usize = 2_048;
/// A JavaScript number holds these integers exactly.
const IDS: Range<u64> = 1 << 52..1 << 53;
/// Enough for a rolling restart of a few servers. It is also the mask of the count in an ID.
const RESTARTS_MAX: u64 = 0b111;

/// The newest cursors.
#[derive(Default)]
pub(crate) struct Cursors(VecDeque<Cursor>);

struct Cursor {
    id: u64,
    next_key: Vec<u8>,
    previous: u64,
}

/// How often a scan has gone back to the first key.
pub(crate) struct Restarts(u64);

impl Cursors {
    /// Returns the key at which a scan continues. A client may repeat its last request; an earlier request restarts.
    pub(crate) fn resume(&mut self, id: u64) -> Result<(Vec<u8>, Restarts), &'static str> {
        let restarts = id & RESTARTS_MAX;
        let Some(cursor) = self.0.iter().find(|cursor| cursor.id == id) else {
            return match id {
                0 => Ok((Vec::new(), Restarts(0))),
                _ if !IDS.contains(&id) => Err("invalid cursor"),
                _ if restarts < RESTARTS_MAX => Ok((Vec::new(), Restarts(restarts + 1))),
                _ => Err("the scan has lost its cursor too often; start again at 0, and stay with one server"),
            };
        };
        let next_key = cursor.next_key.clone();
        let previous = cursor.previous;
        self.0.retain(|cursor| cursor.id != previous);
        Ok((next_key, Restarts(restarts)))
    }

    /// Returns the new cursor's ID. It is random, so that another server does not take it for one of its own.
    pub(crate) fn add(&mut self, next_key: &[u8], previous: u64, Restarts(restarts): Restarts) -> u64 {
        if self.0.len() == CURSORS_MAX {
            self.0.pop_front();
        }
        let random = IDS.start + RandomState::new().hash_one(previous) % (IDS.end - IDS.start);
        let id = (random & !RESTARTS_MAX) | restarts;
        self.0.push_back(Cursor { id, next_key: next_key.to_vec(), previous });
        id
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a page that ends before `m`. Returns the key at which the page started, and the next cursor.
    fn page(server: &mut Cursors, id: u64) -> (Vec<u8>, u64) {
        let (start, restarts) = server.resume(id).expect("the scan has restarts left");
        (start, server.add(b"m", id, restarts))
    }

    #[test]
    fn a_cursor_survives_a_floating_point_number() {
        let mut server = Cursors::default();
        let (_, mut id) = page(&mut server, 0);
        for _ in 0..100 {
            let (start, next) = page(&mut server, id as f64 as u64);
            assert_eq!(start, b"m", "{id}");
            id = next;
        }
    }

    #[test]
    fn a_scan_restarts_at_another_server_but_not_forever() {
        let (_, mut id) = page(&mut Cursors::default(), 0);
        for _ in 0..RESTARTS_MAX {
            let mut server = Cursors::default();
            for expected in ["", "m"] {
                let (start, next) = page(&mut server, id);
                assert_eq!(start, expected.as_bytes(), "{id}");
                id = next;
            }
        }
        assert!(Cursors::default().resume(id).is_err());
    }
}
