//! Finds the groups that commit the most entries or answer the most reads, by comparing the counts of two scrapes.
//!
//! Invariant: a group that appears in a metric's labels (a *named* group) stays there until a clearly hotter group
//! takes its place. Each newly named group creates a new time series. Without this rule, each scrape would name
//! different groups by chance when many groups have equal load.

use crate::GroupId;
use longboat_engine::GroupShared;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The maximum number of groups that appear in the labels of one metric.
pub(super) const NAMED_GROUPS: usize = 10;
/// The minimum interval over which rates are computed. A scrape that comes sooner repeats the previous rates.
const WINDOW_MIN: Duration = Duration::from_secs(1);
/// The half-life of a group's heat, which is a decaying count of its recent commits or reads.
const HALF_LIFE: Duration = Duration::from_secs(30);
/// A group replaces a named group only if its heat exceeds the named group's heat by this factor and margin. Chance
/// rarely causes such a difference, even among thousands of equal groups.
const FACTOR: f64 = 1.5;
const MARGIN: f64 = 30.0;

/// The named groups with their rates per second, hottest first.
pub(crate) type Rates = Vec<(GroupId, f64)>;

/// What a host remembers between scrapes. The state is empty until the first scrape.
#[derive(Default)]
pub(crate) struct Hottest {
    sampled: Option<Instant>,
    commits: Ranking,
    reads: Ranking,
}

impl Hottest {
    /// Returns the hottest groups by commits, and by reads.
    pub(crate) fn update(&mut self, now: Instant, mut groups: Vec<Arc<GroupShared>>) -> [Rates; 2] {
        let elapsed = self.sampled.map_or(Duration::MAX, |at| now.saturating_duration_since(at));
        if elapsed >= WINDOW_MIN {
            groups.sort_unstable_by_key(|shared| shared.group);
            self.commits.update(elapsed, groups.iter().map(|shared| (shared.group, shared.published.commit().0)));
            self.reads.update(elapsed, groups.iter().map(|shared| (shared.group, shared.published.reads())));
            self.sampled = Some(now);
        }
        [&self.commits, &self.reads].map(Ranking::rates)
    }
}

/// The hottest groups by one measure: either commits or reads.
#[derive(Default)]
struct Ranking {
    /// Sorted by group.
    loads: Vec<Load>,
    named: Vec<Load>,
}

#[derive(Clone, Copy)]
struct Load {
    group: GroupId,
    count: u64,
    per_second: f64,
    /// The sum of the recent increases of `count`, with exponential decay.
    heat: f64,
}

impl Ranking {
    /// `counts` is sorted by group.
    fn update(&mut self, elapsed: Duration, counts: impl Iterator<Item = (GroupId, u64)>) {
        let decay = 0.5f64.powf(elapsed.div_duration_f64(HALF_LIFE));
        let load = |(group, count): (GroupId, u64)| {
            let before = self.load_of(group);
            let growth = before.map_or(0, |before| count.saturating_sub(before.count)) as f64;
            let heat = before.map_or(0.0, |before| before.heat * decay) + growth;
            Load { group, count, per_second: growth / elapsed.as_secs_f64(), heat }
        };
        self.loads = counts.map(load).collect();
        self.named = self.named.iter().filter_map(|named| self.load_of(named.group)).collect();
        let is_named = |load: &Load| self.named.iter().any(|named| named.group == load.group);
        let others = self.loads.iter().copied().filter(|load| load.per_second > 0.0 && !is_named(load));
        let hottest_first = |load: &Load| (std::cmp::Reverse(load.heat as u64), load.group);
        for challenger in crate::ops::admin::first(others, NAMED_GROUPS, hottest_first) {
            if self.named.len() < NAMED_GROUPS {
                self.named.push(challenger);
            } else if let Some(coldest) = self.named.iter_mut().min_by(|a, b| a.heat.total_cmp(&b.heat))
                && challenger.heat > coldest.heat * FACTOR + MARGIN
            {
                *coldest = challenger;
            }
        }
        self.named.sort_by(|a, b| b.per_second.total_cmp(&a.per_second));
    }

    fn load_of(&self, group: GroupId) -> Option<Load> {
        self.loads.binary_search_by_key(&group, |load| load.group).ok().map(|at| self.loads[at])
    }

    fn rates(&self) -> Rates {
        self.named.iter().map(|load| (load.group, load.per_second)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn equal_groups_keep_their_series_and_a_hot_one_gets_one() {
        for requests in [100, 1000, 30_000] {
            let (mut ranking, mut counts, mut series) = (Ranking::default(), [0; 1000], BTreeSet::new());
            let mut scrape = |counts: &[u64]| {
                ranking.update(WINDOW_MIN, (0..).map(GroupId).zip(counts.iter().copied()));
                ranking.rates()
            };
            let mut rng = longboat_raft::Rng::new(requests);
            for _ in 0..100 {
                (0..requests).for_each(|_| counts[rng.next() as usize % 1000] += 1);
                series.extend(scrape(&counts).into_iter().map(|(group, _)| group));
            }
            assert_eq!(series.len(), NAMED_GROUPS, "{requests} requests per scrape");
            counts[777] += 5000;
            assert_eq!(scrape(&counts)[0], (GroupId(777), 5000.0));
        }
    }
}
