//! The values that a host reports.

use super::{await_value, open, series, start_alone, start_without_quorum};
use longboat::*;
use std::time::Duration;
use testkit::*;

#[test]
fn each_request_is_counted_once_on_the_host_that_submitted_it() {
    let cluster = Groups::start(1, 0);
    let at = nth_after(cluster.leader(1), 1);
    let (host, group) = (cluster.host(at), cluster.group(at, 1));
    let results = group.propose_batch(vec![7; 100], TIMEOUT).unwrap().wait();
    let dropped = results.iter().filter(|result| result.is_err()).count() as u64;
    cluster.put(at, 1, 8);
    group.read_batch([(); 5], TIMEOUT).unwrap().wait();
    group.read_index(TIMEOUT).unwrap().wait().unwrap();
    group.stale_read(()).unwrap();

    await_value(host, "proposal_duration_seconds_count", 101 - dropped);
    await_value(host, "read_duration_seconds_count", 6);
    let (activity, values) = (host.activity(), series(host));
    assert_eq!((activity.proposals.count, activity.reads.count), (101 - dropped, 6));
    assert_eq!(values["proposal_duration_seconds_sum"], activity.proposals.sum_micros as f64 / 1e6);
    assert!(activity.proposals.sum_micros > 0 && activity.fsyncs.count > 0 && activity.applies.count > 0);
    assert_eq!(serde_json::from_value::<Activity>(serde_json::to_value(&activity).unwrap()).unwrap(), activity);

    let other = cluster.host(nth_after(at, 1));
    wait_for("applied entries", || other.activity().applied_entries > 101 - dropped);
    assert_eq!(other.activity().proposals.count, 0);
}

#[test]
fn latency_includes_the_wait_for_a_quorum() {
    const OUTAGE: Duration = Duration::from_millis(300);
    let mut cluster = Groups::start(1, 0);
    cluster.close(2);
    cluster.close(3);
    wait_for("loss of the leader", || cluster.group(1, 1).leader().is_none());
    let read = cluster.group(1, 1).read((), TIMEOUT).unwrap();
    std::thread::sleep(OUTAGE);
    cluster.open(2);
    read.wait().unwrap();
    let reads = until("sample", || Some(cluster.host(1).activity().reads).filter(|r| r.count > 0 && r.sum_micros > 0));
    assert!(u128::from(reads.sum_micros) >= OUTAGE.as_micros(), "{reads:?}");
    assert!(reads.buckets.contains(&(250_000, 0)), "{reads:?}");
}

#[test]
fn refusals_and_failures_are_counted_by_cause() {
    let dir = temp_dir();
    let host = open(&dir, 1, HostOptions::default());
    let (group, soon) = (start_without_quorum(&host, 1), Duration::from_millis(20));
    assert!(group.propose_batch([1, 2, 3], soon).unwrap().wait().iter().all(Result::is_err));
    group.read((), soon).unwrap().wait().unwrap_err();
    group.read_batch(vec![(); 10_000_000], soon).unwrap_err();
    let poisoned = start_alone(&host, 2, List::failing_at(9));
    poisoned.propose(9, TIMEOUT).unwrap().wait().unwrap_err();
    poisoned.propose(1, TIMEOUT).unwrap_err();

    let values = series(&host);
    let failed = |cause: &str, operation: &str| {
        values[&format!(r#"request_failures_total{{cause="{cause}",operation="{operation}"}}"#)]
    };
    assert_eq!(failed("no_leader", "proposal"), 3.0);
    // A read alternates between asking for an index and waiting to ask again.
    assert_eq!(failed("no_leader", "read") + failed("quorum_timeout", "read"), 1.0);
    assert_eq!((failed("too_large", "read"), failed("machine_failed", "proposal")), (1e7, 2.0));
    let activity = host.activity();
    assert_eq!((activity.failed_proposals, activity.failed_reads, activity.proposals.count), (5, 10_000_001, 0));
    await_value(&host, r#"replica_problems{problem="machine_failed"}"#, 1);
    await_value(&host, r#"replica_failures_total{cause="state_machine"}"#, 1);
    await_value(&host, "leaderless_groups", 1);
}

#[test]
fn recording_can_be_turned_off() {
    let (dir, mut options) = (temp_dir(), HostOptions::default());
    options.metrics.record_requests = false;
    let host = open(&dir, 1, options);
    let group = start_alone(&host, 1, List::default());
    group.propose(1, TIMEOUT).unwrap().wait().unwrap();
    group.read((), TIMEOUT).unwrap().wait().unwrap();
    group.read_batch(vec![(); 10_000_000], TIMEOUT).unwrap_err();
    let a = host.activity();
    assert_eq!([a.proposals.count, a.reads.count, a.fsyncs.count, a.applied_entries, a.failed_reads], [0; 5]);
    assert!(!a.recording && !host.metrics().contains("_duration_"));
    await_value(&host, r#"replicas{role="leader"}"#, 1);
    assert_eq!(host.metrics_address(), None);
}

#[test]
fn a_lost_host_shows_in_groups_peers_lag_and_snapshots() {
    let mut cluster = Groups::start(1, 10);
    let lost = cluster.leader(1);
    cluster.put(lost, 1, 0);
    cluster.close(lost);
    let leader = cluster.leader(1);
    let (host, peer) = (cluster.host(leader).clone(), format!(r#"{{peer="{}"}}"#, lost));
    cluster.put_all(leader, 1, 1..=40);
    await_value(&host, "under_replicated_groups", 1);
    await_value(&host, &format!("peer_up{peer}"), 0);
    await_value(&host, &format!("peer_connected{peer}"), 0);
    wait_for("compaction", || series(&host)[r#"snapshots_total{operation="save"}"#] > 0.0);
    let values = series(&host);
    assert!(values["elections_total"] >= 1.0 && values["elections_won_total"] >= 1.0, "{values:?}");
    until("lag", || cluster.iter().find(|host| series(host)["follower_lag_max_entries"] >= 40.0));

    cluster.open(lost);
    await_value(cluster.host(lost), r#"snapshots_total{operation="install"}"#, 1);
    until("send", || cluster.iter().find(|h| series(h)[r#"snapshots_total{operation="send"}"#] > 0.0));
    await_value(&host, &format!("peer_up{peer}"), 1);
    await_value(&host, "under_replicated_groups", 0);
    await_value(&host, "follower_lag_max_entries", 0);
    assert!(series(&host)[&format!("peer_sent_bytes_total{peer}")] > 0.0);
}

#[test]
fn series_do_not_grow_with_groups_and_a_scrape_wakes_none() {
    const GROUPS: u64 = 200;
    let mut cluster = Groups::start(0, 0);
    let start = |cluster: &mut Groups, groups: std::ops::RangeInclusive<u64>| {
        for i in 1..=3 {
            let config =
                |group| GroupConfig { election_timeout_ms: 5_000, quiesce_after_ms: 100, ..cluster.config(i, group) };
            let spec = |group| (bootstrap(1..=3), config(group), List::default());
            cluster.host(i).start_replicas(groups.clone().map(spec)).unwrap();
        }
        (1..=3).for_each(|i| await_value(cluster.host(i), "quiesced_replicas", *groups.end()));
        let (named, others): (Vec<_>, Vec<_>) = series(cluster.host(1))
            .into_keys()
            .partition(|name| name.starts_with("hottest_group") || name.starts_with("unhealthy_group"));
        assert!(named.len() <= 20, "{named:?}");
        others
    };
    assert_eq!(start(&mut cluster, 1..=1), start(&mut cluster, 2..=GROUPS));

    // A woken group would stay awake for `quiesce_after_ms`. A starved host may wake some too, hence the retries.
    wait_for("series of scrapes that all find every group quiesced", || {
        let is_quiesced = |i: u64| series(cluster.host(i % 3 + 1))["quiesced_replicas"] == GROUPS as f64;
        (0..30).all(is_quiesced)
    });
}
