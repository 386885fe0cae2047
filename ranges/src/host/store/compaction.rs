//! Compacts spans of RocksDB on request. The bindings return no error from a compaction, so this module checks whether
//! the files have changed.

use super::rocks::Db;
use crate::model::span::Span;
use rocksdb::{BottommostLevelCompaction, CompactOptions};
use std::collections::VecDeque;

/// See [`Store::reclaim`](crate::model::store::Store::reclaim).
pub(super) fn reclaim(db: &Db, spans: &mut VecDeque<Span>) -> Result<(), Span> {
    let Some(mut span) = spans.pop_front() else { return Ok(()) };
    let before = last_level(db);
    // A compaction rewrites whole files, so the spans in one file share a compaction.
    let is_near = |span: &Span, next: &Span| {
        let gap = |end: &[u8]| Span::from(end..next.start());
        span.end().map(gap).is_none_or(|gap| gap.is_empty() || before.iter().any(|(_, keys)| keys.covers(&gap)))
    };
    while let Some(next) = spans.front().filter(|next| before.is_empty() || is_near(&span, next)) {
        span = span.hull(next);
        spans.pop_front();
    }
    let mut options = CompactOptions::default();
    options.set_exclusive_manual_compaction(false);
    // Force a rewrite of the last level, because a file that is merely moved there keeps its tombstones.
    options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
    db.compact_range_opt(Some(span.start()), span.end(), &options);
    // The last level is compacted last, so an unchanged file there suggests a failure. A file also stays unchanged if
    // the span has no garbage left. That false alarm only costs a retry.
    let is_left = |file: &(String, Span)| !file.1.intersection(&span).is_empty() && before.contains(file);
    if last_level(db).iter().any(is_left) { Err(span) } else { Ok(()) }
}

/// The names and keys of the files in the deepest level.
fn last_level(db: &Db) -> Vec<(String, Span)> {
    let files = db.live_files().unwrap_or_default();
    let deepest = files.iter().map(|file| file.level).max();
    let files = files.into_iter().filter(|file| Some(file.level) == deepest);
    files.filter_map(|file| Some((file.name, Span::from(file.start_key?..=file.end_key?)))).collect()
}
