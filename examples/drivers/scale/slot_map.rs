//! Reads the server's slot map.

use crate::connection::{Connection, array, integer, unexpected};
use longboat_examples::client::Reply;
use longboat_examples::drivers::Result;
use std::collections::BTreeSet;

/// The group that holds the slot map. The first split creates it.
pub(crate) const GROUP: u64 = 1_000_000;

/// The slots of one group, from `first` to `last` inclusive.
pub(crate) struct SlotRange {
    pub(crate) first: u64,
    pub(crate) last: u64,
    pub(crate) group: u64,
}

pub(crate) fn ranges(connection: &mut Connection) -> Result<Vec<SlotRange>> {
    let range = |reply: &Reply| {
        let [first, last, group, ..] = array(reply)? else { return unexpected(reply) };
        Ok(SlotRange { first: integer(first)?, last: integer(last)?, group: integer(group)? })
    };
    array(&connection.call("LONGBOAT SLOTS")?)?.iter().map(range).collect()
}

/// Returns the groups that own slots.
pub(crate) fn groups(connection: &mut Connection) -> Result<BTreeSet<u64>> {
    Ok(ranges(connection)?.iter().map(|range| range.group).collect())
}
