//! Whether an online restore may bring back a lost range, given the existing ones and what its backup lists.

use super::range::{KEYS, Range, State};
use super::{Rule, Rules};

/// What a complete backup says about the groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Manifest {
    /// A bit for each group that the backup has.
    listed: u8,
    /// The number of group IDs in use when the backup was taken.
    groups: u8,
    /// The number of recoveries and restores before the backup.
    epoch: u8,
}

/// The cluster when the restore begins.
pub(super) struct Census<'a> {
    pub(super) ranges: &'a [Option<Range>],
    /// For each group, a bit for each of its children.
    pub(super) children: &'a [u8],
    /// For each group, the epoch of its last recovery or restore.
    pub(super) epochs: &'a [u8],
    /// A bit for each group that the catalog shows as lost, and not as merged.
    pub(super) lost: u8,
    pub(super) rules: Rules,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    Refused,
    /// The restore skips the export and succeeds, since all the export's keys have owners.
    Skipped,
    Admitted,
}

impl Manifest {
    /// The manifest of a backup taken at this moment, if that backup is complete.
    pub(super) fn of(ranges: &[Option<Range>], groups: u8, epoch: u8) -> Option<Self> {
        let exports = || ranges.iter().flatten().filter(|range| range.claims());
        let is_cover = (0..KEYS as u8).all(|key| exports().any(|range| range.has(key)));
        let listed = (0..).zip(ranges).map(|(group, range)| u8::from(range.is_some_and(|it| it.claims())) << group);
        let is_complete = is_cover && exports().all(|range| range.state == State::Serving);
        is_complete.then(|| Self { listed: listed.sum(), groups, epoch })
    }
}

impl Census<'_> {
    pub(super) fn decide(&self, restored: usize, export: &Range, manifest: Manifest) -> Admission {
        let ranges = || self.ranges.iter().enumerate().filter_map(|(group, range)| Some((group, range.as_ref()?)));
        let is_free = |key: u8| !ranges().any(|(_, range)| range.claims() && range.has(key));
        // The restored range would give up its keys from the first one that already has an owner, so it would end
        // there.
        let end = export.keys().find(|key| !is_free(*key)).unwrap_or(export.end);
        let is_in_one_gap = end > export.start && !(end..export.end).any(is_free);
        let is_later = |other: &Range| other.version.generation > export.version.generation;
        let cuts_short = |(_, other): (usize, &Range)| {
            !other.claims() && is_later(other) && export.start < other.end && other.end < end && is_free(other.start)
        };
        let is_outdated = |(group, other): (usize, &Range)| {
            let is_behind = !is_later(other) && self.epochs[group] > 0;
            (is_behind && self.rules.has(Rule::RestoreRefusesOlderOwner))
                || self.has_gone_back(group, restored, manifest)
        };
        let mut owners = ranges().filter(|(_, other)| other.claims() && export.keys().any(|key| other.has(key)));
        if !export.claims() || owners.any(is_outdated) {
            Admission::Refused
        } else if !self.rules.has(Rule::RestoreNeedsGap) || (is_in_one_gap && !ranges().any(cuts_short)) {
            Admission::Admitted
        } else if export.keys().any(is_free) {
            Admission::Refused
        } else {
            Admission::Skipped
        }
    }

    /// Whether `owner` or its ancestor has begun a new epoch, and the backup shows that `owner` cannot have the keys of
    /// `restored`.
    fn has_gone_back(&self, owner: usize, restored: usize, manifest: Manifest) -> bool {
        let parent = |child: &usize| self.children.iter().position(|children| children & (1 << child) != 0);
        let mut has_new_epoch = false;
        for group in std::iter::successors(Some(owner), parent) {
            if manifest.listed & (1 << group) != 0 {
                // Only a merge takes keys from one range of the backup to another.
                let is_lost = self.lost & (1 << restored) != 0 && self.rules.has(Rule::RestoreRefusesOtherExport);
                return is_lost && group != restored && (has_new_epoch || self.epochs[group] > manifest.epoch);
            }
            has_new_epoch |= self.epochs[group] > 0;
            let had_merged = group < usize::from(manifest.groups) && self.rules.has(Rule::RestoreRefusesMergedOwner);
            if had_merged && self.epochs[group] > 0 {
                return true;
            }
        }
        false
    }
}
