//! The soak's rows. A value follows from its row's number and version, so any read can be checked.

use crate::BoxError;

/// The first byte of the keys.
pub(super) const PREFIX: &str = "r";

fn hash(row: usize) -> u64 {
    fastrand::Rng::with_seed(row as u64).u64(..)
}

pub(super) fn key(row: usize) -> Vec<u8> {
    [PREFIX.as_bytes(), &hash(row).to_be_bytes(), &(row as u64).to_be_bytes()].concat()
}

pub(super) fn row_of(key: &[u8]) -> Result<usize, BoxError> {
    let row = key.last_chunk().map(|bytes| u64::from_be_bytes(*bytes) as usize);
    Ok(row.filter(|row| self::key(*row) == key).ok_or_else(|| format!("nobody has written the key {key:?}"))?)
}

pub(super) fn value_bytes(row: usize) -> usize {
    match hash(row) % 1000 {
        0 => 1 << 20,
        1..150 => 16 << 10,
        150..400 => 1 << 10,
        _ => 100,
    }
}

pub(super) fn value(row: usize, version: u32) -> Vec<u8> {
    let mut value = vec![0; value_bytes(row)];
    fastrand::Rng::with_seed(hash(row) ^ u64::from(version)).fill(&mut value);
    value[..4].copy_from_slice(&version.to_be_bytes());
    value
}

/// Checks that `found` is the row's value in one of these versions.
pub(super) fn check(row: usize, found: Option<&[u8]>, versions: std::ops::RangeInclusive<u32>) -> Result<(), BoxError> {
    let version = found.and_then(<[u8]>::first_chunk).map(|bytes| u32::from_be_bytes(*bytes));
    match version.filter(|version| versions.contains(version)) {
        Some(version) if found == Some(&value(row, version)) => Ok(()),
        Some(_) => Err(format!("row {row} is corrupt").into()),
        None => Err(format!("row {row} has the version {version:?}, instead of one in {versions:?}").into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_stale_and_foreign_values_are_errors() {
        assert_eq!(row_of(&key(7)).ok(), Some(7));
        assert!(check(7, Some(&value(7, 3)), 3..=4).is_ok());
        for found in [None, Some(value(7, 2)), Some(value(8, 3))] {
            assert!(check(7, found.as_deref(), 3..=4).is_err());
        }
    }
}
