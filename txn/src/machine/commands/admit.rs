//! The conditions that [`Commit`](super::Commit) and [`Prepare`](super::Prepare) share. Neither command ever waits.

use super::Output;
use crate::limits::REPLACED_BYTES_MAX;
use crate::machine::{CONFLICTS, Cell, Locks, Stamp, Write};
use longboat_ranges::{Abort, Bytes, Rows};

/// The size at which the list of blocking locks in a `Conflict` output is cut off. Outputs are replicated, so this
/// limit must never change.
const LISTED_BYTES: usize = 64 << 10;
/// The fixed overhead that each listed lock adds to the size of the list, besides its keys.
const LOCK_BYTES: usize = 24;

/// Returns the cell of each write if all cells are unlocked and the stamps are still valid, or else the output that
/// refuses the command.
pub(super) fn admit(rows: &Rows<'_>, writes: &[Write], stamps: &[Stamp]) -> Result<Result<Vec<Cell>, Output>, Abort> {
    let mut cells = Vec::with_capacity(writes.len());
    let mut locks = Locks::new();
    let mut listed_bytes = 0;
    let mut replaced_bytes = 0;
    for Write { key, .. } in writes {
        let cell = Cell::load(rows, key)?;
        replaced_bytes += cell.value_bytes();
        if replaced_bytes > REPLACED_BYTES_MAX {
            return Ok(Err(Output::ReplacesTooMuch(replaced_bytes)));
        }
        let Some(lock) = cell.lock else {
            cells.push(cell);
            continue;
        };
        listed_bytes += key.len() + lock.id.primary.len() + LOCK_BYTES;
        locks.entry(lock.id).or_default().push(key.clone());
        if listed_bytes >= LISTED_BYTES {
            break;
        }
    }
    if !locks.is_empty() {
        rows.count(CONFLICTS, 1);
        return Ok(Err(Output::Conflict(locks)));
    }
    let loaded = |key: &Bytes| Some(&cells[writes.binary_search_by(|write| write.key.cmp(key)).ok()?]);
    let holds = Stamp::all_hold(stamps, rows, rows.position()?, None, loaded)?;
    Ok(if holds { Ok(cells) } else { Err(Output::Conflict(locks)) })
}
