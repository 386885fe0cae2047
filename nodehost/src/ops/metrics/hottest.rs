//! Finds the groups that commit the most entries, by comparing the commit indexes of two scrapes.

use crate::{GroupId, GroupSummary, Index};
use std::cmp::Reverse;
use std::time::{Duration, Instant};

/// The groups that a metric names.
pub(super) const NAMED_GROUPS: usize = 10;
/// The shortest time that rates cover. A scrape that comes sooner repeats them.
const WINDOW_MIN: Duration = Duration::from_secs(1);

/// What a host remembers between scrapes. It is empty until the first.
#[derive(Default)]
pub(crate) struct Hottest {
    sampled: Option<Instant>,
    /// Sorted by group.
    commits: Vec<(GroupId, Index)>,
    rates: Vec<(GroupId, f64)>,
}

impl Hottest {
    /// Returns the hottest groups, with their commits per second. `groups` is sorted.
    pub(crate) fn update(&mut self, now: Instant, groups: &[GroupSummary]) -> Vec<(GroupId, f64)> {
        let elapsed = self.sampled.map_or(Duration::MAX, |at| now.saturating_duration_since(at));
        if elapsed >= WINDOW_MIN {
            let grown = groups.iter().filter_map(|row| {
                let at = self.commits.binary_search_by_key(&row.group, |(group, _)| *group).ok()?;
                Some((row.group, row.commit.0.checked_sub(self.commits[at].1.0).filter(|commits| *commits > 0)?))
            });
            let hottest = crate::ops::admin::first(grown, NAMED_GROUPS, |&(group, commits)| (Reverse(commits), group));
            self.rates = hottest.into_iter().map(|(group, n)| (group, n as f64 / elapsed.as_secs_f64())).collect();
            (self.sampled, self.commits) = (Some(now), groups.iter().map(|row| (row.group, row.commit)).collect());
        }
        self.rates.clone()
    }
}
