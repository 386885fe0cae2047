//! The result of the `top` request: rates and latencies over an interval, and the groups that stand out.
//!
//! Groups are ranked here, so the size of the result does not depend on the number of groups. Between requests nothing
//! is kept.

use super::commands::Outcome;
use super::server::Reply;
use super::status;
use crate::{Activity, GroupId, GroupSummary, HostInfo, Latencies, NodeHost};
use serde::Serialize;
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::time::{Duration, Instant};

/// The cumulative counts at one moment.
struct Sample {
    at: Instant,
    activity: Activity,
    /// The commits and reads of each group, sorted by group.
    counts: Vec<(GroupId, [u64; 2])>,
    info: HostInfo,
}

#[derive(Serialize)]
struct Hot<'a> {
    #[serde(flatten)]
    summary: &'a GroupSummary,
    commits_per_s: f64,
    reads_per_s: f64,
}

impl Sample {
    fn of(host: &NodeHost) -> Self {
        let (at, activity, groups) = (Instant::now(), host.activity(), host.shared_groups());
        let mut counts: Vec<_> =
            groups.iter().map(|g| (g.group, [g.published.commit().0, g.published.reads()])).collect();
        counts.sort_unstable();
        Self { at, activity, counts, info: host.info() }
    }

    /// The groups that have committed entries or answered reads since `earlier`, each with those numbers.
    fn counts_since(&self, earlier: &Self) -> impl Iterator<Item = (GroupId, [u64; 2])> {
        self.counts.iter().filter_map(|&(group, now)| {
            let at = earlier.counts.binary_search_by_key(&group, |(group, _)| *group).ok()?;
            let growth = [0, 1].map(|kind| now[kind].saturating_sub(earlier.counts[at].1[kind]));
            (growth != [0, 0]).then_some((group, growth))
        })
    }
}

pub(super) fn measure(host: &NodeHost, interval: Duration, rows: usize, reply: &Reply) -> Outcome {
    let before = Sample::of(host);
    reply.pause(interval)?;
    let after = Sample::of(host);
    let seconds = (after.at - before.at).as_secs_f64();
    let rate = |count: fn(&Sample) -> u64| count(&after).saturating_sub(count(&before)) as f64 / seconds;
    let timed = |of: fn(&Activity) -> &Latencies| {
        let recent = of(&after.activity).since(of(&before.activity));
        let micros = |quantile| recent.quantile(quantile).map(|latency| latency.as_micros() as u64);
        json!({ "per_s": recent.count as f64 / seconds, "p50_us": micros(0.5), "p99_us": micros(0.99) })
    };
    let summaries = host.group_summaries();
    let hottest =
        first(after.counts_since(&before), rows, |&(group, [commits, reads])| (Reverse(commits + reads), group));
    let hottest = hottest.into_iter().filter_map(|(group, [commits, reads])| {
        let summary = &summaries[summaries.binary_search_by_key(&group, |row| row.group).ok()?];
        Some(Hot { summary, commits_per_s: commits as f64 / seconds, reads_per_s: reads as f64 / seconds })
    });
    let behind = |row: &GroupSummary| row.lag.max(row.commit.0.saturating_sub(row.applied.0));
    let lagging = summaries.iter().filter(|row| status::is_unhealthy(row) || behind(row) > 0);
    let lagging = first(lagging, rows, |row| (row.problem.is_none(), row.problem, Reverse(behind(row)), row.group));
    let per_s: Value = json!({
        "applied_entries": rate(|s| s.activity.applied_entries),
        "failed_requests": rate(|s| s.activity.failed_proposals + s.activity.failed_reads),
        "elections": rate(|s| s.activity.elections),
        "bytes_written": rate(|s| s.info.log.journal_bytes_written),
        "bytes_sent": rate(|s| s.info.transport.bytes_sent),
        "bytes_received": rate(|s| s.info.transport.bytes_received),
    });
    Ok(json!({
        "status": status::of(host, &after.info, &summaries),
        "seconds": seconds,
        "recording": after.activity.recording,
        "proposals": timed(|a| &a.proposals),
        "reads": timed(|a| &a.reads),
        "fsyncs": timed(|a| &a.fsyncs),
        "applies": timed(|a| &a.applies),
        "per_s": per_s,
        "hottest": hottest.collect::<Vec<_>>(),
        "lagging": lagging,
    }))
}

/// Returns the `count` items with the smallest keys, in order, without sorting the others.
pub(crate) fn first<T, K: Ord>(items: impl Iterator<Item = T>, count: usize, key: impl Fn(&T) -> K) -> Vec<T> {
    let mut items: Vec<T> = items.collect();
    if items.len() > count {
        items.select_nth_unstable_by_key(count, &key);
        items.truncate(count);
    }
    items.sort_unstable_by_key(key);
    items
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_first_items_are_selected_and_sorted() {
        let scrambled = || (0..1000).map(|n| n * 7 % 1000);
        assert_eq!(super::first(scrambled(), 3, |n| std::cmp::Reverse(*n)), [999, 998, 997]);
        assert_eq!(super::first(scrambled(), 1000, |n| *n), Vec::from_iter(0..1000));
    }
}
