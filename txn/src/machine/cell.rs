//! `Cell`: the row of a key. The row's key is the application's key.
//!
//! Invariants: an empty cell has no row. Deleting a committed value always calls `Rows::raise_mark`, so that readers
//! can detect the deletion. A cell stays below the size limit of a row, because it contains at most two values, one
//! key, and [`RECORDS_BYTES_MAX`] of commit records.

use super::Date;
use longboat_ranges::{Abort, Bytes, Position, Rows};
use serde::{Deserialize, Serialize};

/// The maximum total size of a cell's commit records. Even the largest possible record fits if it is the only one.
/// Replicas use this limit to decide a command's outcome, so it must never change.
const RECORDS_BYTES_MAX: usize = 3 << 19;
/// The fixed overhead of a commit record and of each key that it lists, as charged to the size limit.
const RECORD_BYTES: usize = 40;
const RECORD_KEY_BYTES: usize = 2;

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Cell {
    pub(crate) head: Option<Head>,
    pub(crate) lock: Option<Lock>,
    /// The commit records of the transactions whose primary key is this key. A record stays while other keys may still
    /// have the transaction's locks.
    records: Vec<Record>,
}

/// A key's committed state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Head {
    pub(crate) value: Value,
    pub(crate) version: Position,
    pub(crate) created: Position,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Value {
    pub(crate) bytes: Bytes,
    pub(crate) deadline: Option<Date>,
}

/// A lock on a key, with the write that stays pending until the transaction commits or aborts at its primary key.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lock {
    pub(crate) id: TxnId,
    pub(crate) date: Date,
    /// `None` deletes the key.
    pub(crate) value: Option<Value>,
}

/// Names a transaction that takes locks. The log positions of the commands for a key only increase, so no ID is ever
/// repeated.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct TxnId {
    pub(crate) primary: Bytes,
    /// The position of the command that has locked the primary key.
    pub(crate) locked_at: Position,
}

/// The proof that a transaction has committed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) locked_at: Position,
    pub(crate) date: Date,
    /// The keys that were still locked at the commit.
    pub(crate) keys: Vec<Bytes>,
}

/// A transaction's change of one key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Write {
    pub(crate) key: Bytes,
    /// `None` deletes the key.
    pub(crate) value: Option<Value>,
}

/// The versions of a row's format.
#[derive(Serialize, Deserialize)]
enum Stored<C> {
    First(C),
}

impl Cell {
    pub(super) fn load(rows: &Rows<'_>, key: &[u8]) -> Result<Self, Abort> {
        rows.get(key)?.map_or_else(|| Ok(Self::default()), |row| Self::decode(&row))
    }

    /// Fails for the row of another machine, which a restore from bare exports can bring into the key space.
    pub(crate) fn decode(row: &[u8]) -> Result<Self, Abort> {
        match postcard::take_from_bytes::<Stored<Self>>(row) {
            Ok((Stored::First(cell), [])) if !cell.is_empty() => Ok(cell),
            _ => Err(Abort::new("a row is not of a key space with transactions")),
        }
    }

    fn is_empty(&self) -> bool {
        self.head.is_none() && self.lock.is_none() && self.records.is_empty()
    }

    pub(super) fn save(&self, rows: &mut Rows<'_>, key: &[u8]) -> Result<(), Abort> {
        if self.is_empty() { rows.delete(key) } else { rows.put(key, self.encode()?) }
    }

    fn encode(&self) -> postcard::Result<Vec<u8>> {
        let stored = Stored::First(self);
        postcard::to_extend(&stored, Vec::with_capacity(self.value_bytes() + RECORD_BYTES))
    }

    /// The size of the committed value.
    pub(super) fn value_bytes(&self) -> usize {
        self.head.as_ref().map_or(0, |head| head.value.bytes.len())
    }

    /// Replaces the key's committed value, or deletes it if `value` is `None`.
    pub(super) fn set(&mut self, rows: &mut Rows<'_>, value: Option<Value>) -> Result<(), Abort> {
        let version = rows.position()?;
        match (value, self.head.take()) {
            (Some(value), old) => {
                // A command has no clock, so it cannot tell whether the old value has expired. So a key with a deadline
                // keeps its `created` version only if the same value is written again, as in the renewal of a lease.
                let continued = old.filter(|old| old.value.deadline.is_none() || old.value.bytes == value.bytes);
                self.head = Some(Head { value, version, created: continued.map_or(version, |old| old.created) });
            }
            (None, Some(old)) => rows.raise_mark(old.created),
            (None, None) => {}
        }
        Ok(())
    }

    /// Removes the lock if it belongs to the transaction `id`.
    pub(super) fn unlock(&mut self, id: &TxnId) -> Option<Lock> {
        self.lock.take_if(|lock| lock.id == *id)
    }

    pub(crate) fn records(&self) -> &[Record] {
        &self.records
    }

    pub(crate) fn has_record(&self, id: &TxnId) -> bool {
        self.records.iter().any(|record| record.locked_at == id.locked_at)
    }

    /// Returns `false` if the cell has no room for the record.
    pub(super) fn add_record(&mut self, record: Record) -> bool {
        let has_room = self.records.iter().chain([&record]).map(Record::bytes).sum::<usize>() <= RECORDS_BYTES_MAX;
        self.records.extend(has_room.then_some(record));
        has_room
    }

    pub(super) fn remove_record(&mut self, id: &TxnId) {
        self.records.retain(|record| record.locked_at != id.locked_at);
    }
}

impl Head {
    pub(super) fn is_expired(&self, today: Date) -> bool {
        self.value.deadline.is_some_and(|deadline| deadline <= today)
    }
}

impl Record {
    fn bytes(&self) -> usize {
        RECORD_BYTES + self.keys.iter().map(|key| key.len() + RECORD_KEY_BYTES).sum::<usize>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::{KEY_BYTES_MAX, KEYS_BYTES_MAX, ROWS_MAX, VALUE_BYTES_MAX};
    use std::time::{Duration, SystemTime};

    fn date(millis: u64) -> Date {
        Date::of(SystemTime::UNIX_EPOCH + Duration::from_millis(millis))
    }

    #[test]
    fn a_row_is_read_and_written_unchanged() {
        let at = |tenure, index| Position { tenure, index };
        let value = Value { bytes: "v".into(), deadline: Some(date(9)) };
        let cell = Cell {
            head: Some(Head { value, version: at(1, 2), created: at(3, 4) }),
            lock: Some(Lock { id: TxnId { primary: "p".into(), locked_at: at(5, 6) }, date: date(7), value: None }),
            records: vec![Record { locked_at: at(8, 9), date: date(10), keys: vec!["k".into()] }],
        };
        let row = [0, 1, 1, b'v', 1, 9, 1, 2, 3, 4, 1, 1, b'p', 5, 6, 7, 0, 1, 8, 9, 10, 1, 1, b'k'];
        assert_eq!(cell.encode(), Ok(row.to_vec()));
        assert_eq!(Cell::decode(&row), Ok(cell));
    }

    #[test]
    fn the_value_of_a_plain_key_is_not_taken_for_a_cell() {
        let with_a_suffix = [0, 1, 1, b'v', 0, 1, 2, 3, 4, 0, 0, 7];
        for row in [&b""[..], b"text", &0_u32.to_be_bytes(), &7_u64.to_be_bytes(), &with_a_suffix] {
            assert!(Cell::decode(row).is_err(), "{row:?}");
        }
        assert!(Cell::decode(&with_a_suffix[..11]).is_ok());
    }

    #[test]
    fn the_fullest_cell_fits_a_row() {
        let at = Position { tenure: u64::MAX, index: u64::MAX };
        let value = Value { bytes: vec![0; VALUE_BYTES_MAX].into(), deadline: Some(date(u64::MAX)) };
        let id = TxnId { primary: vec![0; KEY_BYTES_MAX].into(), locked_at: at };
        let mut cell = Cell {
            head: Some(Head { value: value.clone(), version: at, created: at }),
            lock: Some(Lock { id, date: date(u64::MAX), value: Some(value) }),
            records: Vec::new(),
        };
        let record = |keys| Record { locked_at: at, date: date(u64::MAX), keys };
        assert!(cell.add_record(record(vec![vec![0; KEYS_BYTES_MAX.div_ceil(ROWS_MAX)].into(); ROWS_MAX])));
        while cell.add_record(record(vec![vec![0; 500].into()])) {}
        assert!(cell.encode().is_ok_and(|row| row.len() <= longboat_ranges::VALUE_BYTES_MAX));
    }
}
