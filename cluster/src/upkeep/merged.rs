//! Keeps what a host remembers of merged groups from growing: their IDs replace their records and tombstones.
//!
//! Invariant: a host drops its record of a merged group's deletion only once the catalog lists that group as merged. A
//! host that missed the deletion can then learn of it only from the catalog. So hosts also report the IDs of merged
//! groups back to the catalog, which may have lost them.

use crate::catalog::state::{Command, Query};
use crate::catalog::{Catalog, REQUEST_TIMEOUT, Result};
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::state::registry::merged::MergedGroups;

/// The fewest new records that are worth a rewrite of the `placement` file.
const BATCH_RECORDS_MIN: usize = 64;
/// A batch is also at least this fraction of the other records, so that its cost per record is constant.
const BATCH_DIVISOR: usize = 8;
/// The most IDs or intervals in a request.
const REQUEST_ITEMS_MAX: usize = 1024;

/// Drops the records of merged groups, in batches.
#[derive(Default)]
pub(super) struct Pruner {
    /// The records of deletions that the last batch has left.
    kept: usize,
}

impl Pruner {
    pub(super) async fn round(&mut self, catalog: &Catalog) -> Result<()> {
        let host = catalog.node.host();
        let Some(file) = host.factories.catalog() else {
            return Ok(());
        };
        let (replicas, deletions) = file.record_counts();
        if deletions < self.kept + BATCH_RECORDS_MIN.max((replicas + self.kept) / BATCH_DIVISOR) {
            return Ok(());
        }
        let first = host.factories.deletions().into_iter().filter(|(_, history)| history.epoch() == FIRST_EPOCH);
        let (groups, mut merged) = (Vec::from_iter(first.map(|(group, _)| group)), MergedGroups::default());
        for batch in groups.chunks(REQUEST_ITEMS_MAX) {
            let found: MergedGroups = catalog.read(&Query::Merged(batch.to_vec()), REQUEST_TIMEOUT).await?;
            merged.union(&found);
        }
        catalog.node.placement().keep_only_ids(merged, catalog.record().cluster).await?;
        self.kept = groups.iter().filter(|group| !file.is_only_merged(**group)).count()
            + deletions.saturating_sub(groups.len());
        Ok(())
    }
}

/// Gives the catalog this host's merged groups. Merged groups of another cluster are forgotten instead.
pub(super) async fn report(catalog: &Catalog) -> Result<()> {
    let Some(file) = catalog.node.host().factories.catalog() else { return Ok(()) };
    let (merged, cluster) = file.merged();
    if cluster != catalog.record().cluster.0 {
        file.forget_merged();
        return Ok(());
    }
    for part in merged.parts(REQUEST_ITEMS_MAX) {
        catalog.propose::<()>(&Command::MirrorMerged(part), REQUEST_TIMEOUT).await?;
    }
    Ok(())
}
