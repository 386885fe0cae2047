//! A cluster that keeps only the IDs of its merged ranges, shared by the generator and the test. Committed fixtures depend on
//! these values: add to them, but do not change them.
//!
//! | path in `pruned/` | content |
//! | --- | --- |
//! | `host-1`, `host-2` | version 4 of the file `placement`, and the catalog's entry that mirrors the merged IDs |
//! | `host-3` | a host that has been down since the key space was split at [`BOUNDARY`] and [`MERGED`] |
//! | `source` | the ID of the range from [`MERGED`] on, which was merged, deleted and pruned |
//!
//! Afterwards the range from [`BOUNDARY`] on merged into the first, which was deleted. `fill_gaps` revived it, and created an
//! empty first range. So the revived one's log has the steps of both sides of a merge, and verdicts.
//! Host 3 has yet to apply them.

use crate::key_space::{SPACE, config};
use crate::layout::{Result, TIMEOUT};
use longboat::{GroupId, NodeHost};
use longboat_ranges::{Kv, RangeStore, Ranges};
use std::fs;
use std::path::Path;
use std::time::Duration;

/// The root for [`open`].
pub(crate) const DIR: &str = "pruned";
pub(crate) const BOUNDARY: &str = "m";
pub(crate) const MERGED: &str = "x";
/// A row from before host 3 stopped, and one from after.
pub(crate) const ROWS: [[&str; 2]; 2] = [["y", "early"], ["z", "late"]];
/// A `merge_delay` for which a retired range stays.
pub(crate) const LONG_DELAY: Duration = Duration::from_secs(24 * 60 * 60);

pub(crate) fn open(root: &Path, host: u64, merge_delay: Duration) -> Result<(NodeHost, Ranges<Kv>)> {
    let store = RangeStore::new().space::<Kv>(SPACE).cache_bytes(1 << 20).balance_leaders(false);
    let host = NodeHost::builder(config(root, host)).extension(store.merge_bytes(0).merge_delay(merge_delay)).open()?;
    let ranges = Ranges::new(&host, SPACE)?.with_timeout(TIMEOUT);
    Ok((host, ranges))
}

/// Whether host 1 knows merged groups, by `docs/internals/log-format.md`.
pub(crate) fn has_placement_4(root: &Path) -> bool {
    fs::read(root.join("host-1/placement")).is_ok_and(|file| file.starts_with(b"LBPLACE4"))
}

/// Whether the journal of host 1 has the catalog's command 15, whose first interval begins at `source`.
pub(crate) fn has_mirror_entry(root: &Path, source: GroupId) -> Result<bool> {
    let (mut varint, mut rest) = (Vec::new(), source.0);
    while rest >= 0x80 {
        varint.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    varint.push(rest as u8);
    let factory = [&[1, 9], &b"ranges.kv"[..]].concat();
    for segment in fs::read_dir(root.join("host-1/journal"))? {
        let bytes = fs::read(segment?.path())?;
        let mut starts = (0..bytes.len().saturating_sub(2)).filter(|at| bytes[*at] == 15);
        let is_entry = |at: usize| {
            // Each number of the intervals ends with a byte below 0x80.
            let mut ends = (at + 2..bytes.len()).filter(|end| bytes[*end] < 0x80);
            let last = (2 * usize::from(bytes[at + 1])).checked_sub(1).and_then(|last| ends.nth(last));
            bytes[at + 2..].starts_with(&varint) && last.is_some_and(|last| bytes[last + 1..].starts_with(&factory))
        };
        if starts.any(is_entry) {
            return Ok(true);
        }
    }
    Ok(false)
}
