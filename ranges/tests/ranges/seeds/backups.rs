//! Backs up the cluster. A complete backup must have every key once, and is checked as a read that began when the
//! backup began.

use super::checker::Contents;
use super::workload::Workload;
use crate::support::key;
use longboat::GroupId;
use longboat_range_sim::MILLI;
use longboat_ranges::{Row, Span};
use longboat_sim::workload::mixed::Feature;
use longboat_sim::workload::splits::Backup;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The mean time between two backups.
const PAUSE_NANOS: u64 = 1_000 * MILLI;

/// A complete backup.
pub(super) struct Saved {
    pub(super) backup: Backup,
    pub(super) began: u64,
    pub(super) spans: BTreeMap<GroupId, Span>,
    pub(super) contents: Contents,
}

impl Saved {
    pub(super) fn owner(&self, number: usize) -> GroupId {
        *self.spans.iter().find(|(_, span)| span.contains(key(number))).unwrap().0
    }
}

impl Workload {
    pub(super) async fn run_backups(&self) {
        while self.sim.has(Feature::Backups) && !self.sim.is_stopped() {
            self.rest(PAUSE_NANOS).await;
            self.back_up().await;
        }
    }

    /// Draws an earlier backup, or takes a new one.
    pub(super) async fn draw_backup(&self) -> Rc<Saved> {
        let mut saved = self.sim.pick(&self.backups.borrow()).filter(|_| self.chance(600));
        loop {
            match saved {
                Some(saved) => return saved,
                None => saved = self.back_up().await,
            }
        }
    }

    async fn back_up(&self) -> Option<Rc<Saved>> {
        let (backup, began) = self.try_backup().await?;
        // A recovery that loses the catalog and every range leaves no trace of the key space.
        if backup.manifest.groups.is_empty() && self.has_lost_all(&backup) {
            return None;
        }
        let saved = Rc::new(self.check_backup(backup, began));
        self.count("backups", 1);
        self.backups.borrow_mut().push(Rc::clone(&saved));
        Some(saved)
    }

    /// Whether the backup is of a rebuilt catalog, and no host has a range.
    fn has_lost_all(&self, backup: &Backup) -> bool {
        let owners = self.owners.borrow();
        backup.manifest.cluster.as_ref().is_some_and(|cluster| cluster.generation > 1)
            && owners.ranges.keys().all(|group| !owners.is_stored(*group))
    }

    fn check_backup(&self, backup: Backup, began: u64) -> Saved {
        let states = self.sim.saved_states(&backup).unwrap_or_else(|error| panic!("a complete backup: {error}"));
        let mut ranges = Vec::from_iter(states.iter().map(|(group, state)| (*group, parse_snapshot(state))));
        ranges.sort_by(|(_, one), (_, other)| one.0.start().cmp(other.0.start()));
        let spans = BTreeMap::from_iter(ranges.iter().map(|(group, (span, _))| (*group, span.clone())));
        let starts = ranges.iter().map(|(_, (span, _))| Some(span.start())).chain([None]);
        let ends = [Some(&[][..])].into_iter().chain(ranges.iter().map(|(_, (span, _))| span.end()));
        assert!(starts.eq(ends), "a complete backup does not have every key once: {spans:?}");
        let rows = Vec::from_iter(ranges.into_iter().flat_map(|(_, (_, rows))| rows));
        Saved { backup, began, spans, contents: self.record_rows(began, &rows) }
    }
}

/// Returns a range's span and rows. `docs/internals/ranges.md` has the format.
fn parse_snapshot(state: &[u8]) -> (Span, Vec<Row>) {
    let mut rest = state.strip_prefix(b"LBRANGE1").unwrap();
    let mut field = || {
        let length = u32::from_le_bytes(rest.split_off(..4).unwrap().try_into().unwrap());
        (length != u32::MAX).then(|| rest.split_off(..length as usize).unwrap().to_vec())
    };
    let (_space, span) = postcard::from_bytes::<Option<(String, Span)>>(&field().unwrap()).unwrap().unwrap();
    (span, std::iter::from_fn(|| Some((field()?, field()?))).collect())
}
