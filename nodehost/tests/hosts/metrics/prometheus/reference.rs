//! The tables of `docs/reference/metrics.md`, from a scrape. `UPDATE_DOCS=1` rewrites them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

/// The marker of each table, and how the names of its metrics begin. A metric is in the first table that matches, and
/// the last table takes the rest.
const TABLES: [(&str, &[&str]); 9] = [
    ("requests", &["proposal_", "read_", "fsync_duration_", "apply_duration_", "applied_", "slow_", "request_"]),
    ("host", &["host_", "upgrade_", "feature_", "finalized_", "external_", "events_", "tls_"]),
    ("queues", &["queued_", "receive_queue_", "unsynced_", "log_memory_"]),
    ("disk", &["disk_", "log_", "journal_", "appended_", "fsync_", "snapshot"]),
    ("ranges", &["ranges", "store_"]),
    ("cursors", &["cursor"]),
    ("cluster", &["cluster_", "last_backup_"]),
    ("peers", &["peer_", "network_", "connection", "dropped_"]),
    ("groups", &[""]),
];

/// The labels that a scrape has only while a group is hot or unhealthy.
const OCCASIONAL_LABELS: [(&str, &[&str]); 3] = [
    ("longboat_hottest_group_commits_per_second", &["group"]),
    ("longboat_hottest_group_reads_per_second", &["group"]),
    ("longboat_unhealthy_group", &["group", "problem"]),
];

#[derive(Default)]
struct Metric<'a> {
    help: &'a str,
    kind: &'a str,
    labels: BTreeSet<&'a str>,
}

/// Checks that the page's tables describe the metrics of `scrape`, and returns the page.
pub(super) fn compare(scrape: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/metrics.md");
    let mut page = fs::read_to_string(&path).unwrap();
    let mut metrics = parse(scrape);
    for (marker, prefixes) in TABLES {
        let mut table = "| Metric | Type | Labels | Meaning |\n| --- | --- | --- | --- |\n".to_owned();
        metrics.retain(|name, Metric { help, kind, labels }| {
            let belongs = prefixes.iter().any(|prefix| name.starts_with(&format!("longboat_{prefix}")));
            if belongs {
                let labels = Vec::from_iter(labels.iter().map(|label| format!("`{label}`"))).join(", ");
                table += &format!("| `{name}` | {kind} | {labels} | {help} |\n");
            }
            !belongs
        });
        let begin = format!("<!-- generated: {marker} -->");
        let (before, rest) = page.split_once(&begin).expect(&begin);
        let (_, after) = rest.split_once("<!-- end -->").unwrap();
        page = format!("{before}{begin}\n\n{table}\n<!-- end -->{after}");
    }
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(&path, &page).unwrap();
    }
    assert!(fs::read_to_string(&path).unwrap() == page, "metrics.md is out of date: run this test with UPDATE_DOCS=1");
    page
}

fn parse(scrape: &str) -> BTreeMap<&str, Metric<'_>> {
    let mut metrics = BTreeMap::<_, Metric<'_>>::new();
    for family in scrape.split("# HELP ").skip(1) {
        let mut lines = family.lines();
        let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
        let metric = metrics.entry(name).or_default();
        metric.help = help;
        metric.kind = lines.next().unwrap().rsplit(' ').next().unwrap();
        let pairs = lines.flat_map(|series| series.split(['{', ',']).skip(1));
        metric.labels.extend(pairs.filter_map(|pair| Some(pair.split_once('=')?.0)).filter(|label| *label != "le"));
    }
    for (name, labels) in OCCASIONAL_LABELS {
        metrics.get_mut(name).unwrap().labels.extend(labels);
    }
    metrics
}
