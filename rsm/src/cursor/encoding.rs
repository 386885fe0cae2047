//! The session section of a snapshot, for a group with cursors. See `docs/internals/snapshot-format.md`.
//!
//! Invariants: a group without cursors writes its session table alone. Equal tables have equal
//! encodings, and only valid tables decode.

use super::table::{CHILDREN_MAX, Cursor, Table};
use super::wire::{nonzero, pb};
use super::{CURSORS_MAX, Cursors, LAG_BYTES_LIMIT, StreamPosition, is_valid_name};
use crate::lineage::Lineage;
use crate::machine::MachineError;
use crate::session::SessionTable;
use bytes::BufMut;
use longboat_raft::{GroupEpoch, GroupId, Index};
use prost::Message;
use std::collections::BTreeMap;

/// The first bytes of a section with cursors. A session table alone starts with version 1.
const VERSION: [u8; 4] = 2u32.to_le_bytes();

/// Builds a session section from an encoded session table, which may be empty, and the cursors.
pub(crate) fn join_tables(sessions: Vec<u8>, cursors: Option<&Cursors>) -> Vec<u8> {
    let Some(cursors) = cursors.filter(|cursors| !cursors.0.lock().is_empty()) else { return sessions };
    // The message shares the table's payloads, so it is encoded after the lock is released and readers need not wait.
    let message = to_message(&cursors.0.lock());
    let mut out = Vec::with_capacity(8 + sessions.len() + message.encoded_len());
    out.put_slice(&VERSION);
    out.put_u32_le(sessions.len() as u32);
    out.put_slice(&sessions);
    message.encode(&mut out).expect("a vector grows as needed");
    out
}

/// Splits the part of a session section that follows the lineage into the encoded session table and the cursors.
pub(crate) fn split_tables(section: &[u8]) -> Result<(&[u8], Option<Cursors>), MachineError> {
    let Some(rest) = section.strip_prefix(&VERSION) else { return Ok((section, None)) };
    let parts =
        rest.split_first_chunk().and_then(|(len, rest)| rest.split_at_checked(u32::from_le_bytes(*len) as usize));
    let (sessions, cursors) = parts.ok_or_else(|| invalid("truncated"))?;
    let message = pb::Table::decode(cursors).map_err(|error| invalid(&error.to_string()))?;
    Ok((sessions, Some(Cursors::new(from_message(message)?))))
}

/// Validates a snapshot's session section, and returns the number of client sessions in it.
///
/// # Errors
/// If the section is invalid.
pub fn check_tables(section: &[u8]) -> Result<usize, MachineError> {
    let (sessions, _) = split_tables(Lineage::split_off(section)?.1)?;
    if sessions.is_empty() { Ok(0) } else { Ok(SessionTable::decode(sessions)?.len()) }
}

/// The session section that the snapshot at `index` has after it is imported into `epoch`.
pub(crate) fn imported_tables(section: Vec<u8>, epoch: GroupEpoch, index: Index) -> Result<Vec<u8>, MachineError> {
    let (sessions, Some(cursors)) = split_tables(&section)? else { return Ok(section) };
    let before = cursors.0.lock().epoch();
    // Without a later epoch, stream positions would repeat.
    if epoch <= before {
        return Err(invalid(&format!(
            "cannot continue in epoch {epoch}; import the export in an epoch after {before}"
        )));
    }
    cursors.0.lock().begin_epoch(epoch, index);
    Ok(join_tables(sessions.to_vec(), Some(&cursors)))
}

fn to_message(table: &Table) -> pb::Table {
    let cursors = table.cursors().map(|(name, cursor)| pb::Cursor {
        name: name.clone(),
        position: Some(cursor.position.into()),
        lag_bytes_max: cursor.lag_bytes_max,
        expired: cursor.expired,
        children: cursor.children.iter().map(|child| child.0).collect(),
        generation: nonzero(cursor.generation),
        ..pb::Cursor::default()
    });
    let changes = table
        .records()
        .map(|record| pb::Change { refused: record.is_refused, ..pb::Change::of(record.position, &record.kind) });
    pb::Table {
        epoch: table.epoch().0,
        cursors: cursors.collect(),
        changes: changes.collect(),
        fence: nonzero(table.fence()),
    }
}

fn from_message(message: pb::Table) -> Result<Table, MachineError> {
    let (epoch, fence) = (GroupEpoch(message.epoch), StreamPosition::from(message.fence.unwrap_or_default()));
    if message.cursors.len() > CURSORS_MAX || (message.cursors.is_empty() && fence == StreamPosition::default()) {
        return Err(invalid(&format!("{} cursors, expected 1 to {CURSORS_MAX}", message.cursors.len())));
    }
    let mut cursors = BTreeMap::new();
    for pb::Cursor { name, position, lag_bytes_max, expired, children, generation, .. } in message.cursors {
        let position = StreamPosition::from(position.unwrap_or_default());
        let is_bounded = lag_bytes_max <= LAG_BYTES_LIMIT && children.len() <= CHILDREN_MAX && position.epoch <= epoch;
        let (children, generation) =
            (children.into_iter().map(GroupId).collect(), generation.unwrap_or_default().into());
        let cursor = Cursor { position, lag_bytes_max, expired, children, generation };
        if !is_bounded || !is_valid_name(&name) || cursors.insert(name, cursor).is_some() {
            return Err(invalid("invalid or duplicate cursor"));
        }
    }
    let (mut table, mut last) = (Table::with_cursors(epoch, cursors, fence), StreamPosition::default());
    for change in message.changes {
        let is_refused = change.refused;
        let (position, kind) = change.parse().ok_or_else(|| invalid("unknown kind of change"))?;
        if position <= last || position.epoch > epoch {
            return Err(invalid("changes are not in order"));
        }
        table.push(position, kind, is_refused);
        last = position;
    }
    table.enforce_bounds();
    Ok(table)
}

fn invalid(reason: &str) -> MachineError {
    MachineError::Sessions(format!("cursors: {reason}"))
}
